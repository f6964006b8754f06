//! Bounds the work of scheduling one pod. Plugins multiply these sizes with each other and with the
//! number of nodes, while all other pods wait.

use crate::pod_info::PodInfo;

/// Pod affinity and anti-affinity terms of a pod. A pod with more stays Pending with a
/// `FailedScheduling` Event. If the pod names its node, the excess terms are ignored.
#[doc(alias = "limit")]
pub(crate) const AFFINITY_TERMS_MAX: usize = 64;

/// `spec.topologySpreadConstraints` of a pod. A pod with more stays Pending with a
/// `FailedScheduling` Event.
#[doc(alias = "limit")]
const SPREAD_CONSTRAINTS_MAX: usize = 16;

/// Host ports of a pod. A pod with more stays Pending with a `FailedScheduling` Event.
#[doc(alias = "limit")]
const HOST_PORTS_MAX: usize = 4096;

/// `spec.volumes` of a pod. A pod with more stays Pending with a `FailedScheduling` Event.
#[doc(alias = "limit")]
const VOLUMES_MAX: usize = 1024;

/// Affinity, node selector, tolerations and spread constraints of a pod, together. A pod with more
/// stays Pending with a `FailedScheduling` Event.
#[doc(alias = "limit")]
const CONSTRAINTS_BYTES_MAX: usize = 256 << 10;

/// Checks that the scheduler can place a pod.
///
/// # Errors
/// A field exceeds its limit. The message names both.
pub(crate) fn check(pod: &PodInfo) -> Result<(), String> {
    let Some(spec) = pod.spec() else {
        return Ok(());
    };
    let spread = &spec.topology_spread_constraints;
    let constraints = (
        &spec.affinity,
        &spec.node_selector,
        &spec.tolerations,
        spread,
    );
    let bytes = serde_json::to_vec(&constraints).map_or(usize::MAX, |json| json.len());
    let sizes = [
        (
            "spec.affinity",
            "pod affinity terms",
            crate::affinity_term::all(&pod.pod).count(),
            AFFINITY_TERMS_MAX,
        ),
        (
            "spec.topologySpreadConstraints",
            "items",
            spread.as_ref().map_or(0, Vec::len),
            SPREAD_CONSTRAINTS_MAX,
        ),
        (
            "spec.containers[*].ports",
            "host ports",
            pod.resources.host_ports.len(),
            HOST_PORTS_MAX,
        ),
        (
            "spec.volumes",
            "items",
            spec.volumes.as_ref().map_or(0, Vec::len),
            VOLUMES_MAX,
        ),
        (
            "spec.{affinity,nodeSelector,tolerations,topologySpreadConstraints}",
            "bytes",
            bytes,
            CONSTRAINTS_BYTES_MAX,
        ),
    ];
    match sizes.into_iter().find(|(_, _, size, limit)| size > limit) {
        Some((field, unit, size, limit)) => Err(format!(
            "{field} has {size} {unit}; the scheduler's limit is {limit}"
        )),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use skep_codec::from_value;

    use super::*;

    #[test]
    fn pods_pass_at_each_limit_and_not_beyond() {
        let cases: [(&str, usize, fn(usize) -> Value); 5] = [
            ("spec.affinity", AFFINITY_TERMS_MAX, |count| {
                let terms = vec![json!({"topologyKey": "zone"}); count];
                json!({
                    "affinity": {
                        "podAntiAffinity": {
                            "requiredDuringSchedulingIgnoredDuringExecution": terms,
                        },
                    },
                })
            }),
            (
                "spec.topologySpreadConstraints",
                SPREAD_CONSTRAINTS_MAX,
                |count| {
                    json!({
                        "topologySpreadConstraints": vec![json!({"topologyKey": "zone"}); count],
                    })
                },
            ),
            (
                "spec.containers",
                HOST_PORTS_MAX,
                |count| json!({"containers": [{"ports": vec![json!({"hostPort": 1}); count]}]}),
            ),
            (
                "spec.volumes",
                VOLUMES_MAX,
                |count| json!({"volumes": vec![json!({"name": "v"}); count]}),
            ),
            ("spec.{", CONSTRAINTS_BYTES_MAX, |bytes| {
                json!({
                    "nodeSelector": {
                        "": "x".repeat(bytes - r#"[null,{"":""},null,null]"#.len()),
                    },
                })
            }),
        ];
        for (field, limit, spec) in cases {
            let pod = |size| {
                PodInfo::new(std::sync::Arc::new(
                    from_value(json!({"spec": spec(size)})).unwrap(),
                ))
            };
            assert_eq!(check(&pod(limit)), Ok(()));
            let message = check(&pod(limit + 1)).unwrap_err();
            assert!(
                message.starts_with(field) && message.ends_with(&format!("limit is {limit}")),
                "{message}"
            );
        }
    }
}
