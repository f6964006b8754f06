//! Pod.

mod part;
mod status;
mod table;
mod validate;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, PodCondition, PodIP, PodSpec, PodStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use crate::field::{Errors, Path, default_text};
use crate::kind::{Kind, with_generations};
use crate::metadata::MetadataField;
use crate::pod_spec;
use crate::strategy::{Cell, Column, Subresource};
use crate::warning;

pub(crate) struct Pods;

impl Kind for Pods {
    type Object = Pod;

    const RETURNS_DELETED: bool = true;
    const SHORT_NAMES: &'static [&'static str] = &["po"];
    const CATEGORIES: &'static [&'static str] = &["all"];
    const SUBRESOURCES: &'static [Subresource] = &[
        Subresource::Status,
        Subresource::Binding,
        Subresource::Log,
        Subresource::Exec,
        Subresource::Attach,
        Subresource::PortForward,
        Subresource::Proxy,
        Subresource::EphemeralContainers,
        Subresource::Eviction,
        Subresource::Resize,
    ];
    // Old kubelets corrupted owner references, which broke garbage collection.
    const STATUS_RESETS: &'static [MetadataField] = &[MetadataField::OwnerReferences];
    const COLUMNS: &'static [Column] = table::COLUMNS;
    const FIELDS: &'static [&'static str] = &[
        "metadata.name",
        "metadata.namespace",
        "spec.nodeName",
        "spec.restartPolicy",
        "spec.schedulerName",
        "spec.serviceAccountName",
        "spec.hostNetwork",
        "status.phase",
        "status.podIP",
        "status.podIPs",
        "status.nominatedNodeName",
    ];

    fn default(object: &mut Pod) {
        let spec = object.spec.get_or_insert_default();
        pod_spec::default_spec(spec);
        pod_spec::default_pod(spec);
        // A negative grace period means the shortest one.
        if spec
            .termination_grace_period_seconds
            .is_some_and(|seconds| seconds < 0)
        {
            spec.termination_grace_period_seconds = Some(1);
        }
    }

    fn set_status(object: &mut Pod, from: Option<&Pod>) {
        object.status = from.and_then(|from| from.status.clone());
    }

    fn prepare_for_create(object: &mut Pod) {
        let spec = object.spec.get_or_insert_default();
        admit(spec);
        pod_spec::default_pod_level(spec);
        if let Some(labels) = &object.metadata.labels {
            pod_spec::merge_label_keys(spec, labels);
        }
        if let Some(annotations) = &object.metadata.annotations {
            pod_spec::copy_app_armor(spec, annotations);
        }
        let gated = spec
            .scheduling_gates
            .iter()
            .flatten()
            .next()
            .map(|_| PodCondition {
                type_: "PodScheduled".to_owned(),
                status: "False".to_owned(),
                reason: Some("SchedulingGated".to_owned()),
                message: Some("Scheduling is blocked due to non-empty scheduling gates".to_owned()),
                ..Default::default()
            });
        object.status = Some(PodStatus {
            conditions: gated.map(|gated| vec![gated]),
            phase: Some("Pending".to_owned()),
            qos_class: Some(pod_spec::qos_class(spec).to_owned()),
            ..Default::default()
        });
    }

    fn record_times(new: &mut Pod, old: Option<&Pod>, now: Timestamp) {
        if old.is_none() {
            let conditions = new
                .status
                .iter_mut()
                .flat_map(|status| status.conditions.iter_mut().flatten());
            conditions.for_each(|condition| condition.last_transition_time = Some(Time(now)));
        }
    }

    fn prepare_for_update(new: &mut Pod, old: &Pod) {
        Self::set_status(new, Some(old));
        // The client may not know pod-level resources.
        if let Some((spec, was)) = new
            .spec
            .as_mut()
            .zip(old.spec.as_ref())
            .filter(|(spec, _)| spec.resources.is_none())
        {
            spec.resources.clone_from(&was.resources);
        }
    }

    fn prepare_for_status_update(new: &mut Pod, old: &Pod) {
        let mut status = new.status.take().unwrap_or_default();
        if let Some(old) = &old.status {
            if status.qos_class.as_deref().unwrap_or_default().is_empty() {
                status.qos_class.clone_from(&old.qos_class);
            }
            retain_observed_generations(&mut status, old);
            // A client that does not know DRA must not detach the pod from its claims.
            if status.resource_claim_statuses.is_none() {
                status
                    .resource_claim_statuses
                    .clone_from(&old.resource_claim_statuses);
            }
            if status.extended_resource_claim_status.is_none() {
                status
                    .extended_resource_claim_status
                    .clone_from(&old.extended_resource_claim_status);
            }
        }
        match (
            &status.pod_ip,
            status.pod_ips.as_deref().unwrap_or_default(),
        ) {
            // Clients that know only the older field win.
            (Some(ip), all)
                if !ip.is_empty() && all.first().is_none_or(|first| first.ip != *ip) =>
            {
                status.pod_ips = Some(vec![PodIP { ip: ip.clone() }]);
            }
            (_, [first, ..]) => status.pod_ip = Some(first.ip.clone()),
            _ => {}
        }
        new.spec.clone_from(&old.spec);
        new.status = Some(status);
    }

    with_generations!(Pod);

    fn prepare_for_part_update(part: Subresource, new: &mut Pod, old: &Pod) {
        part::prepare(part, new, old);
    }

    fn validate_part_update(errors: &mut Errors, part: Subresource, new: &Pod, old: &Pod) {
        part::validate(errors, part, new, old);
    }

    fn grace_period_seconds(object: &Pod, requested: Option<i64>) -> i64 {
        let spec = object.spec.as_ref();
        let bound = spec
            .and_then(|spec| spec.node_name.as_deref())
            .is_some_and(|node| !node.is_empty());
        if !bound || matches!(phase(object), "Failed" | "Succeeded") {
            return 0;
        }
        let period = requested
            .or_else(|| spec?.termination_grace_period_seconds)
            .unwrap_or(0);
        if period < 0 { 1 } else { period }
    }

    fn bind(object: &mut Pod, node: &str, now: Timestamp) -> Result<(), String> {
        let name = object.metadata.name.as_deref().unwrap_or_default();
        if object.metadata.deletion_timestamp.is_some() {
            return Err(format!(
                "pod {name} is being deleted, cannot be assigned to a host"
            ));
        }
        let spec = object.spec.get_or_insert_default();
        if let Some(node) = spec.node_name.as_deref().filter(|node| !node.is_empty()) {
            return Err(format!("pod {name} is already assigned to node {node:?}"));
        }
        if spec
            .scheduling_gates
            .as_deref()
            .is_some_and(|gates| !gates.is_empty())
        {
            return Err(format!("pod {name} has non-empty .spec.schedulingGates"));
        }
        spec.node_name = Some(node.to_owned());
        let status = object.status.get_or_insert_default();
        status.nominated_node_name = None;
        let conditions = status.conditions.get_or_insert_default();
        conditions.retain(|condition| condition.type_ != "PodScheduled");
        conditions.push(PodCondition {
            type_: "PodScheduled".to_owned(),
            status: "True".to_owned(),
            last_transition_time: Some(Time(now)),
            observed_generation: object.metadata.generation,
            ..Default::default()
        });
        Ok(())
    }

    fn row(object: &Pod, now: Timestamp) -> Vec<Cell> {
        table::row(object, now)
    }

    fn fields(object: &Pod) -> Vec<(&'static str, String)> {
        let text = |value: Option<&String>| value.cloned().unwrap_or_default();
        let spec = object.spec.as_ref();
        let status = object.status.as_ref();
        let ips: Vec<&str> = status
            .iter()
            .flat_map(|s| s.pod_ips.iter().flatten())
            .map(|ip| ip.ip.as_str())
            .collect();
        vec![
            (
                "spec.nodeName",
                text(spec.and_then(|s| s.node_name.as_ref())),
            ),
            (
                "spec.restartPolicy",
                text(spec.and_then(|s| s.restart_policy.as_ref())),
            ),
            (
                "spec.schedulerName",
                text(spec.and_then(|s| s.scheduler_name.as_ref())),
            ),
            (
                "spec.serviceAccountName",
                text(spec.and_then(|s| s.service_account_name.as_ref())),
            ),
            (
                "spec.hostNetwork",
                spec.is_some_and(|s| s.host_network == Some(true))
                    .to_string(),
            ),
            ("status.phase", phase(object).to_owned()),
            (
                "status.podIP",
                ips.first().map_or_else(
                    || text(status.and_then(|s| s.pod_ip.as_ref())),
                    |ip| (*ip).to_owned(),
                ),
            ),
            ("status.podIPs", ips.join(",")),
            (
                "status.nominatedNodeName",
                text(status.and_then(|s| s.nominated_node_name.as_ref())),
            ),
        ]
    }

    fn validate(errors: &mut Errors, object: &Pod) {
        validate::create(errors, object);
        validate_images(errors, object);
    }

    fn warnings(new: &Pod, old: Option<&Pod>) -> Vec<String> {
        warning::pod(new, old)
    }

    fn validate_update(errors: &mut Errors, new: &Pod, old: &Pod) {
        validate::update(errors, new, old);
        validate_images(errors, new);
        validate::mirror_update(errors, new, old);
    }

    fn validate_status_update(errors: &mut Errors, new: &Pod, old: &Pod) {
        status::validate(errors, new, old);
        validate::mirror_update(errors, new, old);
    }
}

/// Clients that do not know `observedGeneration` do not clear it. Several conditions can have the
/// same type.
fn retain_observed_generations(new: &mut PodStatus, old: &PodStatus) {
    let is_set = |generation: &Option<i64>| generation.is_some_and(|generation| generation != 0);
    if !is_set(&new.observed_generation) {
        new.observed_generation = old.observed_generation;
    }
    let mut previous: Vec<&PodCondition> = old.conditions.iter().flatten().collect();
    for condition in new.conditions.iter_mut().flatten() {
        let Some(i) = previous.iter().position(|it| it.type_ == condition.type_) else {
            continue;
        };
        let old = previous.remove(i);
        if !is_set(&condition.observed_generation) {
            condition.observed_generation = old.observed_generation;
        }
    }
}

/// Templates may have whitespace for an image, which an admission webhook or a trigger replaces.
fn validate_images(errors: &mut Errors, pod: &Pod) {
    let Some(spec) = &pod.spec else { return };
    let init = spec.init_containers.as_deref().unwrap_or_default();
    for (field, containers) in [
        ("spec.containers", spec.containers.as_slice()),
        ("spec.initContainers", init),
    ] {
        for (i, container) in containers.iter().enumerate() {
            if let Some(image) = container
                .image
                .as_deref()
                .filter(|image| image.trim() != *image)
            {
                let detail = "must not have leading or trailing whitespace";
                errors.invalid(&Path::root(field).index(i).child("image"), image, detail);
            }
        }
    }
}

fn phase(pod: &Pod) -> &str {
    pod.status
        .as_ref()
        .and_then(|status| status.phase.as_deref())
        .unwrap_or_default()
}

/// Sets the defaults of upstream's `ServiceAccount` admission plugin.
fn admit(spec: &mut PodSpec) {
    default_text(&mut spec.service_account_name, "default");
    spec.service_account.clone_from(&spec.service_account_name);
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn a_status_update_keeps_observed_generations() {
        let pod =
            |status: Value| -> Pod { skep_codec::from_value(json!({"status": status})).unwrap() };
        let ready =
            |seen: i64| json!({"type": "Ready", "status": "True", "observedGeneration": seen});
        let old = pod(json!({
            "observedGeneration": 3,
            "qosClass": "Burstable",
            "conditions": [ready(1), ready(2)],
        }));
        let mut new = pod(json!({"conditions": [ready(0), ready(5), ready(0)]}));
        Pods::prepare_for_status_update(&mut new, &old);
        let status = new.status.unwrap();
        assert_eq!(
            (status.observed_generation, status.qos_class.as_deref()),
            (Some(3), Some("Burstable"))
        );
        let seen: Vec<_> = status
            .conditions
            .iter()
            .flatten()
            .map(|condition| condition.observed_generation)
            .collect();
        assert_eq!(seen, [Some(1), Some(5), Some(0)]);
    }

    #[test]
    fn a_status_update_keeps_the_names_of_claims() {
        let claims = json!([{"name": "gpu", "resourceClaimName": "p-gpu-x"}]);
        let old: Pod =
            skep_codec::from_value(json!({"status": {"resourceClaimStatuses": claims}})).unwrap();
        let mut new = Pod::default();
        Pods::prepare_for_status_update(&mut new, &old);
        assert_eq!(new.status, old.status);
    }
}
