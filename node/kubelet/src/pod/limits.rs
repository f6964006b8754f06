//! Limits of a pod's lists. The kubelet's work and the node's mounts grow with their product.

use k8s_openapi::api::core::v1::{ContainerPort, PodSpec, VolumeMount};

/// The containers and init containers of a pod. The node rejects a pod with more, with an Event.
#[doc(alias = "limit")]
const POD_CONTAINERS_MAX: usize = 128;
/// The volumes of a pod. The node rejects a pod with more, with an Event.
#[doc(alias = "limit")]
const POD_VOLUMES_MAX: usize = 512;
/// The `volumeMounts` of all containers of a pod. The node rejects a pod with more, with an Event.
#[doc(alias = "limit")]
const POD_MOUNTS_MAX: usize = 4_096;
/// The `volumeMounts` with a `subPath` or `subPathExpr` in a pod; each is a mount on the node. The
/// node rejects a pod with more, with an Event.
#[doc(alias = "limit")]
const POD_SUB_PATHS_MAX: usize = 256;
/// The ports with a `hostPort` in a pod. The node rejects a pod with more, with an Event.
#[doc(alias = "limit")]
const POD_HOST_PORTS_MAX: usize = 1_024;

/// The first list that is too long, as the message of an event.
pub(super) fn excess(spec: &PodSpec) -> Option<String> {
    let containers = || {
        spec.init_containers
            .iter()
            .flatten()
            .chain(&spec.containers)
    };
    let mounts = || containers().flat_map(|container| container.volume_mounts.iter().flatten());
    let has_sub_path = |mount: &&VolumeMount| {
        mount
            .sub_path
            .iter()
            .chain(&mount.sub_path_expr)
            .any(|path| !path.is_empty())
    };
    let ports = containers().flat_map(|container| container.ports.iter().flatten());
    let has_host_port = |port: &&ContainerPort| port.host_port.is_some_and(|port| port > 0);
    let lists = [
        (
            "spec.containers and spec.initContainers",
            containers().count(),
            POD_CONTAINERS_MAX,
        ),
        (
            "spec.volumes",
            spec.volumes.as_ref().map_or(0, Vec::len),
            POD_VOLUMES_MAX,
        ),
        (
            "spec.containers[*].volumeMounts",
            mounts().count(),
            POD_MOUNTS_MAX,
        ),
        (
            "spec.containers[*].volumeMounts[*].subPath",
            mounts().filter(has_sub_path).count(),
            POD_SUB_PATHS_MAX,
        ),
        (
            "spec.containers[*].ports[*].hostPort",
            ports.filter(has_host_port).count(),
            POD_HOST_PORTS_MAX,
        ),
    ];
    let (field, len, limit) = lists.into_iter().find(|(_, len, limit)| len > limit)?;
    Some(format!(
        "{field}: {len} entries exceed the limit of {limit} for a pod"
    ))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn each_list_is_accepted_at_its_limit_and_refused_beyond() {
        let cases: [(&str, usize, fn(usize) -> Value); 5] = [
            (
                "spec.containers and",
                POD_CONTAINERS_MAX,
                |len| json!({"containers": vec![json!({"name": "c"}); len]}),
            ),
            (
                "spec.volumes:",
                POD_VOLUMES_MAX,
                |len| json!({"volumes": vec![json!({"name": "v"}); len]}),
            ),
            ("volumeMounts:", POD_MOUNTS_MAX, |len| {
                with("volumeMounts", json!({"name": "v"}), len)
            }),
            ("subPath:", POD_SUB_PATHS_MAX, |len| {
                with("volumeMounts", json!({"subPathExpr": "a"}), len)
            }),
            ("hostPort:", POD_HOST_PORTS_MAX, |len| {
                with("ports", json!({"hostPort": 80}), len)
            }),
        ];
        for (field, limit, spec) in cases {
            let excess = |len| excess(&skep_codec::from_value(spec(len)).unwrap());
            assert_eq!(excess(limit), None);
            assert!(excess(limit + 1).unwrap().contains(field), "{field}");
        }
    }

    fn with(list: &str, entry: Value, len: usize) -> Value {
        json!({"containers": [{"name": "c", list: vec![entry; len]}]})
    }
}
