//! Validation of pods and their updates.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{
    NodeSelectorRequirement, NodeSelectorTerm, Pod, PodSpec, Toleration,
};
use skep_kubernetes::nodeaffinity::required_node_affinity;

use super::part::MIRROR;
use crate::field::{Errors, Path};
use crate::pod_spec;

const UPDATABLE: &str = "pod updates may not change fields other than `spec.containers[*].image`,\
    `spec.initContainers[*].image`,`spec.activeDeadlineSeconds`,`spec.tolerations` (only additions to existing \
    tolerations),`spec.terminationGracePeriodSeconds` (allow it to be set to 1 if it was previously negative)";

/// Validates a new pod.
pub(super) fn create(errors: &mut Errors, pod: &Pod) {
    let path = Path::root("spec");
    let spec = pod.spec.clone().unwrap_or_default();
    pod_spec::validate_spec(errors, &path, &spec);
    if spec
        .ephemeral_containers
        .as_ref()
        .is_some_and(|containers| !containers.is_empty())
    {
        errors.forbidden(
            &path.child("ephemeralContainers"),
            "cannot be set on create",
        );
    }
    let bound = spec
        .node_name
        .as_deref()
        .is_some_and(|node| !node.is_empty());
    if bound
        && spec
            .scheduling_gates
            .as_ref()
            .is_some_and(|gates| !gates.is_empty())
    {
        errors.forbidden(
            &path.child("nodeName"),
            "cannot be set until all schedulingGates have been cleared",
        );
    }
    if let Some(annotations) = &pod.metadata.annotations {
        let path = Path::root("metadata.annotations");
        pod_spec::validate_annotations(errors, &path, annotations, &spec);
        if let Some(hash) = annotations.get(MIRROR).filter(|_| !bound) {
            errors.invalid(
                &path.key(MIRROR),
                hash.as_str(),
                "must set spec.nodeName if mirror pod annotation is set",
            );
        }
    }
}

/// The mirror annotation is immutable, since it decides what the pod's node may read.
pub(super) fn mirror_update(errors: &mut Errors, new: &Pod, old: &Pod) {
    let [now, before] = [new, old].map(|pod| {
        pod.metadata
            .annotations
            .as_ref()
            .and_then(|all| all.get(MIRROR))
    });
    if now != before {
        let change = if before.is_some() {
            "remove or update"
        } else {
            "add"
        };
        let path = Path::root("metadata.annotations");
        errors.forbidden(
            &path.key(MIRROR),
            &format!("may not {change} mirror pod annotation"),
        );
    }
}

/// Validates an update. Few fields of the spec may change.
pub(super) fn update(errors: &mut Errors, new: &Pod, old: &Pod) {
    validate_changed_annotations(errors, new, old);
    if new.spec == old.spec {
        return;
    }
    let path = Path::root("spec");
    let spec = new.spec.clone().unwrap_or_default();
    let was = old.spec.clone().unwrap_or_default();
    let added_or_removed = "pod updates may not add or remove containers";
    let count = |spec: &PodSpec| spec.init_containers.as_ref().map_or(0, Vec::len);
    if spec.containers.len() != was.containers.len() {
        errors.forbidden(&path.child("containers"), added_or_removed);
        return;
    }
    if count(&spec) != count(&was) {
        errors.forbidden(&path.child("initContainers"), added_or_removed);
        return;
    }
    validate_deadline(errors, &path.child("activeDeadlineSeconds"), &spec, &was);
    validate_added_tolerations(errors, &path.child("tolerations"), &spec, &was);
    let gates = |spec: &PodSpec| -> Vec<String> {
        spec.scheduling_gates
            .iter()
            .flatten()
            .map(|gate| gate.name.clone())
            .collect()
    };
    let had: BTreeSet<String> = gates(&was).into_iter().collect();
    for gate in gates(&spec).iter().filter(|gate| !had.contains(*gate)) {
        let detail = format!("only deletion is allowed, but found new scheduling gate '{gate}'");
        errors.forbidden(&path.child("schedulingGates"), &detail);
    }
    if without_updatable(&spec, &was) != was {
        errors.forbidden(&path, UPDATABLE);
    }
    pod_spec::validate_spec(errors, &path, &spec);
}

/// An update may keep a stored invalid value.
fn validate_changed_annotations(errors: &mut Errors, new: &Pod, old: &Pod) {
    let (Some(all), Some(spec)) = (&new.metadata.annotations, &new.spec) else {
        return;
    };
    let is_changed = |key: &String, value| {
        old.metadata
            .annotations
            .as_ref()
            .and_then(|all| all.get(key))
            != Some(value)
    };
    let changed = all.iter().filter(|(key, value)| is_changed(key, *value));
    let changed = changed
        .map(|(key, value)| (key.clone(), value.clone()))
        .collect();
    pod_spec::validate_annotations(
        errors,
        &Path::root("metadata").child("annotations"),
        &changed,
        spec,
    );
}

/// A copy of `spec` whose mutable fields are those of `was`.
fn without_updatable(spec: &PodSpec, was: &PodSpec) -> PodSpec {
    let mut spec = spec.clone();
    for (container, was) in spec.containers.iter_mut().zip(&was.containers) {
        container.image.clone_from(&was.image);
    }
    let init = spec
        .init_containers
        .iter_mut()
        .flatten()
        .zip(was.init_containers.iter().flatten());
    for (container, was) in init {
        container.image.clone_from(&was.image);
    }
    spec.active_deadline_seconds = was.active_deadline_seconds;
    spec.tolerations.clone_from(&was.tolerations);
    spec.scheduling_gates.clone_from(&was.scheduling_gates);
    // While a pod has scheduling gates, its node selector and affinity may become stricter.
    if was
        .scheduling_gates
        .as_ref()
        .is_some_and(|gates| !gates.is_empty())
    {
        let had = was.node_selector.clone().unwrap_or_default();
        let has = spec.node_selector.clone().unwrap_or_default();
        if had.iter().all(|(key, value)| has.get(key) == Some(value)) {
            spec.node_selector.clone_from(&was.node_selector);
        }
        if only_narrows(&spec, was) {
            let mut affinity = spec.affinity.take().unwrap_or_default();
            affinity.node_affinity = was
                .affinity
                .as_ref()
                .and_then(|affinity| affinity.node_affinity.clone());
            spec.affinity = Some(affinity)
                .filter(|affinity| was.affinity.is_some() || *affinity != Default::default());
        }
    }
    spec
}

/// Whether each term of the required node affinity has at most gained requirements.
fn only_narrows(spec: &PodSpec, was: &PodSpec) -> bool {
    let [new, old] = [spec, was].map(|spec| {
        required_node_affinity(spec).map_or(&[][..], |required| &required.node_selector_terms)
    });
    let extends = |new: &Option<Vec<NodeSelectorRequirement>>,
                   old: &Option<Vec<NodeSelectorRequirement>>| {
        new.as_deref()
            .unwrap_or_default()
            .starts_with(old.as_deref().unwrap_or_default())
    };
    // An empty term matches no node, so a requirement would widen it.
    let is_empty = |term: &NodeSelectorTerm| {
        term.match_expressions
            .iter()
            .chain(&term.match_fields)
            .all(Vec::is_empty)
    };
    let narrows = |(new, old): (&NodeSelectorTerm, &NodeSelectorTerm)| {
        is_empty(new) == is_empty(old)
            && extends(&new.match_expressions, &old.match_expressions)
            && extends(&new.match_fields, &old.match_fields)
    };
    old.is_empty() || (new.len() == old.len() && new.iter().zip(old).all(narrows))
}

fn validate_deadline(errors: &mut Errors, path: &Path<'_>, spec: &PodSpec, was: &PodSpec) {
    match (spec.active_deadline_seconds, was.active_deadline_seconds) {
        (Some(now), Some(before)) if now > before => {
            errors.invalid(path, now, "must be less than or equal to previous value");
        }
        (None, Some(_)) => {
            errors.invalid(
                path,
                serde_json::Value::Null,
                "must not update from a positive integer to nil value",
            );
        }
        _ => {}
    }
}

fn validate_added_tolerations(errors: &mut Errors, path: &Path<'_>, spec: &PodSpec, was: &PodSpec) {
    let unbounded =
        |Toleration {
             key,
             operator,
             value,
             effect,
             toleration_seconds: _,
         }: &Toleration| { [key, operator, value, effect].map(Clone::clone) };
    let now: BTreeSet<_> = spec.tolerations.iter().flatten().map(unbounded).collect();
    if was
        .tolerations
        .iter()
        .flatten()
        .any(|toleration| !now.contains(&unbounded(toleration)))
    {
        errors.forbidden(
            path,
            "existing toleration can not be modified except its tolerationSeconds",
        );
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::super::Pods;
    use super::*;
    use crate::kind::Kind as _;

    fn pod(change: impl FnOnce(&mut Value)) -> Pod {
        let mut value = json!({
            "metadata": {"name": "p"},
            "spec": {
                "containers": [{"name": "c", "image": "i:1"}],
                "activeDeadlineSeconds": 10,
                "tolerations": [{"key": "a", "operator": "Exists"}],
            },
        });
        change(&mut value);
        let mut pod = Pods::defaulted(value);
        Pods::prepare_for_create(&mut pod);
        pod
    }

    fn text(change: impl FnOnce(&mut Value)) -> Vec<String> {
        Pods::update_errors(&pod(change), &pod(|_| {}))
            .iter()
            .map(ToString::to_string)
            .collect()
    }

    #[test]
    fn mutable_fields_can_change() {
        assert!(text(|v| v["spec"]["containers"][0]["image"] = json!("i:2")).is_empty());
        assert!(text(|v| v["spec"]["activeDeadlineSeconds"] = json!(5)).is_empty());
        let more = json!([{"key": "a", "operator": "Exists"}, {"key": "b", "operator": "Exists"}]);
        assert!(text(|v| v["spec"]["tolerations"] = more).is_empty());
    }

    #[test]
    fn immutable_fields_cannot_change() {
        let forbidden = format!("spec: Forbidden: {UPDATABLE}");
        assert_eq!(
            text(|v| v["spec"]["containers"][0]["command"] = json!(["x"])),
            std::slice::from_ref(&forbidden)
        );
        assert_eq!(text(|v| v["spec"]["nodeName"] = json!("n")), [forbidden]);
        let more = json!([{"name": "c", "image": "i:1"}, {"name": "d", "image": "i"}]);
        assert_eq!(
            text(|v| v["spec"]["containers"] = more),
            ["spec.containers: Forbidden: pod updates may not add or remove containers"]
        );
        assert_eq!(
            text(|v| v["spec"]["activeDeadlineSeconds"] = json!(20)),
            [
                "spec.activeDeadlineSeconds: Invalid value: 20: must be less than or equal to previous value"
            ]
        );
        assert_eq!(
            text(|v| v["spec"]["tolerations"] = json!([])),
            [
                "spec.tolerations: Forbidden: existing toleration can not be modified except its tolerationSeconds"
            ]
        );
    }

    #[test]
    fn creation_sets_initial_status() {
        let pod = pod(|_| {});
        assert!(Pods::create_errors(&pod).is_empty());
        let value = serde_json::to_value(&pod).unwrap();
        assert_eq!(
            value["status"],
            json!({"phase": "Pending", "qosClass": "BestEffort"})
        );
        assert_eq!(value["spec"]["serviceAccountName"], "default");
        assert_eq!(Pods::grace_period_seconds(&pod, None), 0);
    }

    #[test]
    fn pods_are_bound_only_once() {
        let mut pod = pod(|_| {});
        let now = jiff::Timestamp::UNIX_EPOCH;
        Pods::bind(&mut pod, "n", now).unwrap();
        assert_eq!(
            Pods::bind(&mut pod, "n", now).unwrap_err(),
            "pod p is already assigned to node \"n\""
        );
        assert_eq!(Pods::grace_period_seconds(&pod, None), 30);
        assert_eq!(Pods::grace_period_seconds(&pod, Some(0)), 0);
        assert_eq!(Pods::grace_period_seconds(&pod, Some(-1)), 1);
        let condition = &pod.status.unwrap().conditions.unwrap()[0];
        assert_eq!(
            (condition.type_.as_str(), condition.status.as_str()),
            ("PodScheduled", "True")
        );
    }

    #[test]
    fn the_node_affinity_of_a_gated_pod_can_only_narrow() {
        let gated = |keys: &[&str]| {
            pod(|v| {
                v["spec"]["schedulingGates"] = json!([{"name": "example.com/wait"}]);
                let all: Vec<_> = keys
                    .iter()
                    .map(|key| json!({"key": key, "operator": "Exists"}))
                    .collect();
                let required = json!({"nodeSelectorTerms": [{"matchExpressions": all}]});
                if !keys.is_empty() {
                    v["spec"]["affinity"] = json!({
                        "nodeAffinity": {
                            "requiredDuringSchedulingIgnoredDuringExecution": required,
                        },
                    });
                }
            })
        };
        let is_allowed =
            |old: &[&str], new: &[&str]| Pods::update_errors(&gated(new), &gated(old)).is_empty();
        assert!(is_allowed(&[], &["a"]) && is_allowed(&["a"], &["a", "b"]));
        assert!(!is_allowed(&["a"], &[]) && !is_allowed(&["a"], &["b"]));
    }
}
