//! FieldLimits: bounds the fields that validation leaves unbounded, and that the network stream
//! sends to all nodes or that are matched against other objects. Sizes are those of the JSON. A
//! stored field that exceeds its limit can be kept, but cannot grow.

use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{
    Namespace, Node, PersistentVolumeClaim, Pod, ReplicationController, Service,
};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::Serialize;
use skep_netmodel::{AUDIT, WEIGHTS};
use skep_registry::{Object, typed_ref};

use super::{Admission, Attributes};
use crate::response::status::ApiError;

pub(super) const NAME: &str = "FieldLimits";

/// A Service's `clusterIP`, `externalName`, `loadBalancerIP` and `service.skep.io/` annotations, a
/// Node's `providerID`, and a policy's audit annotation, each. A larger one is refused.
#[doc(alias = "limit")]
const TEXT_BYTES_MAX: usize = 2 << 10;
/// The selector of a workload, Service, PodDisruptionBudget or claim, and a pod's `podAffinity`,
/// `podAntiAffinity` and `topologySpreadConstraints`, each. A larger one is refused.
#[doc(alias = "limit")]
const SELECTOR_BYTES_MAX: usize = 16 << 10;
/// The labels of a Pod, Namespace or Node, each list of addresses of a Service or Node, and the
/// weights of an EndpointSlice. A larger one is refused.
#[doc(alias = "limit")]
const LIST_BYTES_MAX: usize = 64 << 10;
/// The ports of a pod that have a name or a `hostPort`. A pod with more is refused.
#[doc(alias = "limit")]
const POD_PORTS_BYTES_MAX: usize = 256 << 10;
/// The ports of a Service, the ports or endpoints of an EndpointSlice, and the spec of a
/// NetworkPolicy, each. A larger one is refused.
#[doc(alias = "limit")]
const TABLE_BYTES_MAX: usize = 1 << 20;

/// A field's path, size and limit.
type Field = (&'static str, usize, usize);

pub(super) fn check(
    _: &Admission,
    attributes: &Attributes<'_>,
    new: Option<&dyn Object>,
) -> Result<(), ApiError> {
    // A binding adds the node's topology labels, and must not fail for them.
    let request = attributes.request;
    let Some(new) = new.filter(|_| !(request.internal && request.user.account().is_system()))
    else {
        return Ok(());
    };
    excess(new, attributes.old).map_or(Ok(()), |(path, size, limit)| {
        Err(attributes.forbidden(&format!(
            "{path}: has {size} bytes as JSON, but may have at most {limit}"
        )))
    })
}

fn excess(new: &dyn Object, old: Option<&dyn Object>) -> Option<Field> {
    let was_as_large = |path, size| {
        old.into_iter()
            .flat_map(fields)
            .any(|it| it.0 == path && it.1 >= size)
    };
    fields(new)
        .into_iter()
        .find(|&(path, size, limit)| size > limit && !was_as_large(path, size))
}

fn fields(object: &dyn Object) -> Vec<Field> {
    let meta = object.meta();
    let labels = || ("metadata.labels", len(&meta.labels), LIST_BYTES_MAX);
    if let Some(pod) = typed_ref::<Pod>(object) {
        of_pod(pod)
            .into_iter()
            .flatten()
            .chain([labels()])
            .collect()
    } else if let Some(service) = typed_ref::<Service>(object) {
        of_service(service)
    } else if let Some(node) = typed_ref::<Node>(object) {
        vec![
            labels(),
            (
                "spec.providerID",
                len(&node.spec.as_ref().map(|spec| &spec.provider_id)),
                TEXT_BYTES_MAX,
            ),
            (
                "status.addresses",
                len(&node.status.as_ref().map(|status| &status.addresses)),
                LIST_BYTES_MAX,
            ),
        ]
    } else if let Some(slice) = typed_ref::<EndpointSlice>(object) {
        vec![
            (WEIGHTS, annotations_len(meta, WEIGHTS), LIST_BYTES_MAX),
            ("endpoints", len(&slice.endpoints), TABLE_BYTES_MAX),
            ("ports", len(&slice.ports), TABLE_BYTES_MAX),
        ]
    } else if typed_ref::<Namespace>(object).is_some() {
        vec![labels()]
    } else {
        vec![
            (AUDIT, annotations_len(meta, AUDIT), TEXT_BYTES_MAX),
            (
                "spec",
                typed_ref::<NetworkPolicy>(object).map_or(0, |policy| len(&policy.spec)),
                TABLE_BYTES_MAX,
            ),
            (
                "spec.selector",
                selector_len(object).unwrap_or(0),
                SELECTOR_BYTES_MAX,
            ),
        ]
    }
}

fn of_pod(pod: &Pod) -> Option<[Field; 4]> {
    let spec = pod.spec.as_ref()?;
    let containers = spec
        .init_containers
        .iter()
        .flatten()
        .chain(&spec.containers);
    let affinity = spec.affinity.as_ref();
    let ports = containers.flat_map(|container| container.ports.iter().flatten());
    let streamed = ports.filter(|port| port.name.is_some() || port.host_port.is_some());
    Some([
        (
            "spec.containers[*].ports",
            streamed.map(len).sum(),
            POD_PORTS_BYTES_MAX,
        ),
        (
            "spec.affinity.podAffinity",
            len(&affinity.map(|it| &it.pod_affinity)),
            SELECTOR_BYTES_MAX,
        ),
        (
            "spec.affinity.podAntiAffinity",
            len(&affinity.map(|it| &it.pod_anti_affinity)),
            SELECTOR_BYTES_MAX,
        ),
        (
            "spec.topologySpreadConstraints",
            len(&spec.topology_spread_constraints),
            SELECTOR_BYTES_MAX,
        ),
    ])
}

fn of_service(
    Service {
        metadata,
        spec,
        status,
    }: &Service,
) -> Vec<Field> {
    let Some(spec) = spec else { return Vec::new() };
    vec![
        (
            "metadata.annotations[service.skep.io/*]",
            annotations_len(metadata, "service.skep.io/"),
            TEXT_BYTES_MAX,
        ),
        ("spec.clusterIP", len(&spec.cluster_ip), TEXT_BYTES_MAX),
        (
            "spec.externalName",
            len(&spec.external_name),
            TEXT_BYTES_MAX,
        ),
        (
            "spec.loadBalancerIP",
            len(&spec.load_balancer_ip),
            TEXT_BYTES_MAX,
        ),
        ("spec.selector", len(&spec.selector), SELECTOR_BYTES_MAX),
        ("spec.externalIPs", len(&spec.external_ips), LIST_BYTES_MAX),
        (
            "spec.loadBalancerSourceRanges",
            len(&spec.load_balancer_source_ranges),
            LIST_BYTES_MAX,
        ),
        ("spec.ports", len(&spec.ports), TABLE_BYTES_MAX),
        (
            "status.loadBalancer",
            len(&status.as_ref().map(|status| &status.load_balancer)),
            LIST_BYTES_MAX,
        ),
    ]
}

fn selector_len(object: &dyn Object) -> Option<usize> {
    let selector = typed_ref::<Deployment>(object)
        .map(|deployment| &deployment.spec.selector)
        .or_else(|| Some(&typed_ref::<ReplicaSet>(object)?.spec.selector))
        .or_else(|| Some(&typed_ref::<StatefulSet>(object)?.spec.selector))
        .or_else(|| Some(&typed_ref::<DaemonSet>(object)?.spec.selector))
        .or_else(|| typed_ref::<Job>(object)?.spec.as_ref()?.selector.as_ref())
        .or_else(|| {
            typed_ref::<PodDisruptionBudget>(object)?
                .spec
                .as_ref()?
                .selector
                .as_ref()
        })
        .or_else(|| {
            typed_ref::<PersistentVolumeClaim>(object)?
                .spec
                .as_ref()?
                .selector
                .as_ref()
        });
    selector.map(len).or_else(|| {
        Some(len(&typed_ref::<ReplicationController>(object)?
            .spec
            .as_ref()?
            .selector))
    })
}

fn annotations_len(meta: &ObjectMeta, prefix: &str) -> usize {
    meta.annotations
        .iter()
        .flatten()
        .filter(|(key, _)| key.starts_with(prefix))
        .map(|pair| len(&pair))
        .sum()
}

fn len(value: &impl Serialize) -> usize {
    serde_json::to_vec(value).map_or(usize::MAX, |json| json.len())
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::ServiceSpec;
    use skep_registry::TypedObject;

    use super::*;

    #[test]
    fn a_stored_field_beyond_its_limit_can_stay_but_not_grow() {
        let [full, beyond, larger] = [0, 1, 2].map(|more| {
            let spec = ServiceSpec {
                external_name: Some("a".repeat(TEXT_BYTES_MAX - 2 + more)),
                ..Default::default()
            };
            TypedObject(Service {
                spec: Some(spec),
                ..Service::default()
            })
        });
        assert_eq!(excess(&full, None), None);
        assert_eq!(
            excess(&beyond, Some(&full)),
            Some(("spec.externalName", TEXT_BYTES_MAX + 1, TEXT_BYTES_MAX))
        );
        assert_eq!(excess(&beyond, Some(&beyond)), None);
        assert!(excess(&larger, Some(&beyond)).is_some());
    }
}
