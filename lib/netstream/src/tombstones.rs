//! Keeps the entries of pods that were deleted by force, while they may still run (ADR 379).

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use prost::Message as _;
use skep_clock::InstantExt as _;
use skep_netmodel::{ObjectName, tombstone_name};
use tokio::time::Instant;

use crate::entry::Key;
use crate::v1::{self, Entry, Kind};

/// How long policies still know a pod that was deleted by force. If it runs longer, it is isolated
/// like an unknown pod.
#[doc(alias = "limit")]
pub const TOMBSTONE_TTL: Duration = Duration::from_secs(120);
/// The pods of one node that policies still know after a forced deletion. Further ones are unknown
/// at once, with a warning in the log.
#[doc(alias = "limit")]
const NODE_TOMBSTONES_MAX: usize = 256;

/// The tombstones that exist, and when they end.
#[derive(Default)]
pub struct Tombstones {
    /// Oldest first.
    queue: VecDeque<Tombstone>,
    /// Their number for each node.
    counts: HashMap<u64, usize>,
}

struct Tombstone {
    name: ObjectName,
    node: u64,
    ends: Instant,
}

impl Tombstones {
    /// The tombstone for the last entry of a deleted pod, whose UID has the hash `uid`. `None` if
    /// the pod had no connections, because it had ended or had no address.
    pub fn add(&mut self, last: Entry, uid: u64, now: Instant) -> Option<Entry> {
        let pod = v1::Pod::decode(last.value.clone()?).ok()?;
        if pod.addresses.is_empty() {
            return None;
        }

        let pod_name = ObjectName::new(last.namespace, last.name);
        let count = self.counts.entry(pod.node).or_default();
        if *count >= NODE_TOMBSTONES_MAX {
            tracing::warn!(
                pod = %pod_name,
                "too many forced deletions on one node; policies forget this pod at once"
            );
            return None;
        }
        *count = count.saturating_add(1);

        let name = tombstone_name(&pod_name, uid);
        self.queue.push_back(Tombstone {
            name: name.clone(),
            node: pod.node,
            ends: now.plus(TOMBSTONE_TTL),
        });
        Some(Key::new(Kind::Tombstone, name).entry(last.value, last.revision))
    }

    /// When the oldest one ends.
    pub fn next_end(&self) -> Option<Instant> {
        self.queue.front().map(|oldest| oldest.ends)
    }

    /// Removes those that have ended, and returns their names.
    pub fn expire(&mut self, now: Instant) -> Vec<ObjectName> {
        let mut names = Vec::new();
        while let Some(ended) = self.queue.pop_front_if(|oldest| oldest.ends <= now) {
            // A node is forgotten with its last tombstone.
            if let Some(count @ 2..) = self.counts.remove(&ended.node) {
                self.counts.insert(ended.node, count.saturating_sub(1));
            }
            names.push(ended.name);
        }
        names
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Pod;
    use serde_json::json;

    use super::*;
    use crate::Streamed as _;

    fn entry(node: &str, phase: &str, address: &str) -> Entry {
        let pod = json!({
            "metadata": {"namespace": "n", "name": "web"},
            "spec": {"nodeName": node, "containers": []},
            "status": {"phase": phase, "podIP": address},
        });
        skep_codec::from_value::<Pod>(pod).unwrap().entry()
    }

    #[test]
    fn only_a_pod_that_may_have_connections_gets_a_tombstone() {
        let mut tombstones = Tombstones::default();
        let pods = [
            ("Running", "10.42.0.1"),
            ("Failed", "10.42.0.1"),
            ("Pending", ""),
        ];
        let added = pods.map(|(phase, address)| {
            let last = entry("a", phase, address);
            tombstones.add(last, 1, Instant::now()).is_some()
        });
        assert_eq!(added, [true, false, false]);
    }

    #[test]
    fn a_node_fills_only_its_own_share_until_the_tombstones_end() {
        let mut tombstones = Tombstones::default();
        let start = Instant::now();
        let mut add = |node, uid| {
            let last = entry(node, "Running", "10.42.0.1");
            tombstones.add(last, uid, start).is_some()
        };
        let added = (0..1_000).filter(|uid| add("a", *uid)).count();
        assert_eq!(added, NODE_TOMBSTONES_MAX);
        assert!(add("b", 1_000));

        assert_eq!(tombstones.expire(start + TOMBSTONE_TTL / 2), []);
        assert_eq!(tombstones.expire(start + TOMBSTONE_TTL).len(), added + 1);
        assert!(tombstones.counts.is_empty() && tombstones.next_end().is_none());
    }
}
