//! Ranks pods for eviction, and builds the eviction message. Pure.

use std::cmp::Reverse;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;

use super::threshold::{Signal, Threshold};
use crate::quantity;

/// Pods of this priority or higher are critical.
pub(crate) const CRITICAL: i32 = 2_000_000_000;

/// The usage and the request of a pod or container.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Share {
    pub(super) used: u64,
    pub(super) requested: u64,
}

/// A pod that uses the starved resource.
pub(super) struct Candidate {
    pub(super) pod: Arc<Pod>,
    pub(super) share: Share,
    /// Keyed by container name.
    pub(super) containers: Vec<(String, Share)>,
}

/// The pod that is evicted first: one that uses more than it has requested, of the lowest priority,
/// with the greatest excess. `None` if there are only critical pods.
pub(super) fn first(candidates: Vec<Candidate>) -> Option<Candidate> {
    let priority = |it: &Candidate| {
        it.pod
            .spec
            .as_ref()
            .and_then(|spec| spec.priority)
            .unwrap_or(0)
    };
    candidates
        .into_iter()
        .filter(|candidate| priority(candidate) < CRITICAL)
        .min_by_key(|candidate| {
            let excess = i128::from(candidate.share.used) - i128::from(candidate.share.requested);
            (excess <= 0, priority(candidate), Reverse(excess))
        })
}

/// The eviction message, worded as upstream.
pub(super) fn message(threshold: &Threshold, available: u64, evicted: &Candidate) -> String {
    let amount = |units: u64| match threshold.signal {
        Signal::InodesFree | Signal::PidAvailable => units.to_string(),
        _ => quantity::binary(units),
    };
    let resource = threshold.signal.resource_name();
    let mut text = format!(
        "The node was low on resource: {resource}. Threshold quantity: {}, available: {}. ",
        threshold.below,
        amount(available)
    );
    for (name, share) in evicted
        .containers
        .iter()
        .filter(|(_, share)| share.used > share.requested)
    {
        let used = amount(share.used);
        let requested = amount(share.requested);
        text.push_str(&format!(
            "Container {name} was using {used}, request is {requested}, has larger consumption of \
             {resource}. "
        ));
    }
    text
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use skep_codec::from_value;

    use super::*;

    fn candidate(name: &str, priority: i32, used: u64, requested: u64) -> Candidate {
        let pod =
            json!({"metadata": {"name": name}, "spec": {"priority": priority, "containers": []}});
        let share = Share { used, requested };
        Candidate {
            pod: Arc::new(from_value(pod).unwrap()),
            share,
            containers: vec![("c".to_owned(), share)],
        }
    }

    #[test]
    fn excess_then_priority_then_its_amount_decide() {
        let mut pods = vec![
            ("system", CRITICAL, 900, 0),
            ("within", -5, 80, 100),
            ("small", 0, 30, 10),
            ("large", 0, 70, 10),
            ("important", 9, 900, 10),
        ];
        let mut order = Vec::new();
        while let Some(next) = first(
            pods.iter()
                .map(|(name, p, u, r)| candidate(name, *p, *u, *r))
                .collect(),
        ) {
            let name = next.pod.metadata.name.clone().unwrap();
            pods.retain(|(it, ..)| *it != name);
            order.push(name);
        }
        assert_eq!(
            order,
            ["large", "small", "important", "within"],
            "a critical pod stays"
        );
    }

    #[test]
    fn the_message_matches_upstream() {
        let threshold: Threshold = "memory.available<100Mi".parse().unwrap();
        let text = message(
            &threshold,
            50 << 20,
            &candidate("a", 0, 200 << 20, 100 << 20),
        );
        let expected = "The node was low on resource: memory. Threshold quantity: 100Mi, available: 50Mi. Container c \
                        was using 200Mi, request is 100Mi, has larger consumption of memory. ";
        assert_eq!(text, expected);
    }
}
