//! The pods of a StatefulSet. Their names contain their ordinals.

use std::collections::{BTreeMap, HashSet};
use std::ops::Range;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{ContainerStatus, Pod, PodTemplateSpec};

use super::claims;
use crate::history::REVISION;
use crate::objects::name;
use crate::pod;

/// The ordinal of a pod. `None` if its name does not match the set.
pub(super) fn ordinal(set: &StatefulSet, pod: &Pod) -> Option<i32> {
    let digits = name(pod).strip_prefix(name(set))?.strip_prefix('-')?;
    digits
        .parse()
        .ok()
        .filter(|ordinal| pod_name(set, *ordinal) == name(pod))
}

/// The ordinals that should have a pod.
pub(super) fn wanted(set: &StatefulSet) -> Range<i32> {
    let start = set
        .spec
        .ordinals
        .as_ref()
        .and_then(|ordinals| ordinals.start)
        .unwrap_or(0);
    start..start.saturating_add(set.spec.replicas.unwrap_or(1))
}

pub(super) fn pod_name(set: &StatefulSet, ordinal: i32) -> String {
    format!("{}-{ordinal}", name(set))
}

/// The labels that distinguish the pods of a set.
pub(super) fn identity(set: &StatefulSet, ordinal: i32) -> BTreeMap<String, String> {
    BTreeMap::from([
        (
            "statefulset.kubernetes.io/pod-name".to_owned(),
            pod_name(set, ordinal),
        ),
        (
            "apps.kubernetes.io/pod-index".to_owned(),
            ordinal.to_string(),
        ),
    ])
}

/// A new pod with the template of a revision.
pub(super) fn new_pod(
    set: &StatefulSet,
    ordinal: i32,
    template: &PodTemplateSpec,
    revision: &str,
) -> Pod {
    let mut pod = pod::from_template(set, template);
    let name = pod_name(set, ordinal);
    let labels = pod.metadata.labels.get_or_insert_default();
    labels.extend(identity(set, ordinal));
    labels.insert(REVISION.to_owned(), revision.to_owned());
    let spec = pod.spec.get_or_insert_default();
    spec.hostname = Some(name.clone());
    spec.subdomain.clone_from(&set.spec.service_name);
    // A claim replaces the volume with the same name.
    let mut volumes = claims::volumes(set, ordinal);
    let others = spec.volumes.take().unwrap_or_default();
    let claimed: HashSet<&str> = volumes.iter().map(|volume| volume.name.as_str()).collect();
    let others: Vec<_> = others
        .into_iter()
        .filter(|volume| !claimed.contains(volume.name.as_str()))
        .collect();
    volumes.extend(others);
    spec.volumes = (!volumes.is_empty()).then_some(volumes);
    pod.metadata.name = Some(name);
    pod
}

/// Whether a container of the pod cannot run now, e.g. because its image is missing or it crashes.
pub(super) fn is_blocked(pod: &Pod) -> bool {
    let waits = |status: &ContainerStatus| {
        status
            .state
            .as_ref()
            .is_some_and(|state| state.waiting.is_some())
    };
    let mut containers = pod
        .status
        .iter()
        .flat_map(|status| status.container_statuses.iter().flatten());
    pod::phase(pod) == "Pending" || containers.any(waits)
}
