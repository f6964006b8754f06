//! Eviction of pods by `NoExecute` taints.

use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Pod, Taint};
use skep_kubernetes::tolerates;

use crate::pod;

/// Returns the pods to delete now, and the time until the next one must be deleted.
pub(crate) fn plan_eviction(
    taints: &[Taint],
    pods: &[Arc<Pod>],
    now: Timestamp,
) -> (Vec<Arc<Pod>>, Option<SignedDuration>) {
    let hard: Vec<_> = taints
        .iter()
        .filter(|taint| taint.effect == "NoExecute")
        .collect();
    let mut evict = Vec::new();
    let mut next: Option<SignedDuration> = None;
    for pod in pods.iter().filter(|pod| pod::is_active(pod)) {
        match min_toleration_time(pod, &hard, now) {
            TolerationTime::Infinite => {}
            TolerationTime::For(left) if left.is_positive() => {
                next = Some(next.map_or(left, |next| next.min(left)));
            }
            TolerationTime::For(_) => evict.push(Arc::clone(pod)),
        }
    }
    (evict, next)
}

enum TolerationTime {
    Infinite,
    For(SignedDuration),
}

/// How long a pod may stay: the shortest `tolerationSeconds` of all taints. A taint without a
/// matching toleration allows no time.
fn min_toleration_time(pod: &Pod, taints: &[&Taint], now: Timestamp) -> TolerationTime {
    let tolerations = pod
        .spec
        .as_ref()
        .and_then(|spec| spec.tolerations.as_deref())
        .unwrap_or_default();
    let mut shortest: Option<SignedDuration> = None;
    for taint in taints {
        let mut covering = tolerations
            .iter()
            .filter(|toleration| tolerates(toleration, taint))
            .peekable();
        if covering.peek().is_none() {
            return TolerationTime::For(SignedDuration::ZERO);
        }
        let Some(seconds) = covering
            .filter_map(|toleration| toleration.toleration_seconds)
            .min()
        else {
            continue;
        };
        let since = taint.time_added.as_ref().map_or(now, |added| added.0);
        let left =
            SignedDuration::from_secs(seconds.max(0)).saturating_sub(now.duration_since(since));
        shortest = Some(shortest.map_or(left, |shortest| shortest.min(left)));
    }
    shortest.map_or(TolerationTime::Infinite, TolerationTime::For)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use skep_codec::from_value;

    use super::*;

    #[test]
    fn pods_are_evicted_when_their_toleration_expires() {
        let taint: Taint = from_value(json!({
            "key": "node.kubernetes.io/unreachable",
            "effect": "NoExecute",
            "timeAdded": "2026-01-01T00:00:00Z",
        }))
        .unwrap();
        let pod = |name: &str, tolerations: Value| {
            Arc::new(
                from_value::<Pod>(json!({
                    "metadata": {"name": name},
                    "spec": {"containers": [], "tolerations": tolerations},
                }))
                .unwrap(),
            )
        };
        let for_seconds = |seconds| {
            json!([{
                "key": "node.kubernetes.io/unreachable",
                "operator": "Exists",
                "tolerationSeconds": seconds,
            }])
        };
        let pods = [
            pod("now", json!([])),
            pod("over", for_seconds(60)),
            pod("later", for_seconds(300)),
            pod("never", json!([{"operator": "Exists"}])),
        ];
        let now = "2026-01-01T00:01:30Z".parse().unwrap();
        let (evicted, next) = plan_eviction(&[taint], &pods, now);
        let names: Vec<_> = evicted
            .iter()
            .filter_map(|pod| pod.metadata.name.as_deref())
            .collect();
        assert_eq!(names, ["now", "over"]);
        assert_eq!(next, Some(SignedDuration::from_secs(210)));
        assert!(plan_eviction(&[], &pods, now).0.is_empty());
    }
}
