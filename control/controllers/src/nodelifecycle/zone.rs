//! The eviction rate of a zone. If many nodes fail at once, a network failure is the likelier
//! cause, and evictions would kill healthy pods.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Node;
use skep_informer::Index;

use crate::node;
use crate::objects::Objects;
use crate::options::NodeHealth;

/// A node with this label does not count for the state of its zone.
const EXCLUDED: &str = "node.kubernetes.io/exclude-disruption";
/// The index key for the whole cluster. Zone names contain a colon, so they never collide with it.
const CLUSTER: &str = "";
/// A zone with fewer unready nodes is never unhealthy.
const UNREADY_MIN: usize = 3;

/// How many nodes are ready, and how many are not.
#[derive(Clone, Copy, Debug)]
pub(super) struct Count {
    ready: usize,
    unready: usize,
}

/// The rate at which a zone's unready nodes get `NoExecute` taints.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Pace {
    /// One node is tainted per interval.
    Every(Duration),
    /// No more nodes are tainted.
    Halted,
    /// No node of the cluster is ready, so pods have nowhere to go. The taints are removed.
    Withdrawn,
}

pub(super) fn pace(zone: Count, cluster: Count, settings: &NodeHealth) -> Pace {
    let size = zone.ready + zone.unready;
    let is_unhealthy =
        zone.unready >= UNREADY_MIN && zone.unready * 100 >= size * settings.unhealthy_zone_percent;
    if cluster.ready == 0 && cluster.unready > 0 {
        Pace::Withdrawn
    } else if zone.ready == 0 || !is_unhealthy {
        // If a whole zone has failed, other zones take its pods.
        Pace::Every(settings.eviction_interval)
    } else if size > settings.large_zone_nodes {
        Pace::Every(settings.slow_eviction_interval)
    } else {
        Pace::Halted
    }
}

pub(super) fn zone_of(node: &Node) -> String {
    let label = |name: &str| {
        let labels = node.metadata.labels.as_ref()?;
        let under = |domain: &str| labels.get(&format!("{domain}.kubernetes.io/{name}"));
        under("failure-domain.beta")
            .or_else(|| under("topology"))
            .map(String::as_str)
    };
    format!(
        "{}:{}",
        label("region").unwrap_or_default(),
        label("zone").unwrap_or_default()
    )
}

fn key(zone: &str, is_ready: bool) -> String {
    format!("{zone} {is_ready}")
}

/// The nodes by zone and readiness.
pub(super) struct Census(Index<Node>);

impl Census {
    pub(super) fn new(nodes: &Objects<Node>) -> Self {
        Self(nodes.informer().index("zone-readiness", |node| {
            let is_excluded = node
                .metadata
                .labels
                .as_ref()
                .is_some_and(|labels| labels.contains_key(EXCLUDED));
            let keys = [&zone_of(node), CLUSTER].map(|zone| key(zone, node::is_ready(node)));
            if is_excluded {
                Vec::new()
            } else {
                keys.to_vec()
            }
        }))
    }

    pub(super) fn pace(&self, zone: &str, settings: &NodeHealth) -> Pace {
        let count = |zone| Count {
            ready: self.0.len(&key(zone, true)),
            unready: self.0.len(&key(zone, false)),
        };
        pace(count(zone), count(CLUSTER), settings)
    }
}

/// The node that was last tainted in each zone, and when.
#[derive(Default)]
pub(super) struct ZoneLimiter(HashMap<String, (String, Instant)>);

impl ZoneLimiter {
    /// Whether a node may be tainted now. It keeps its turn until the next node's, in case the
    /// write fails.
    pub(super) fn take(
        &mut self,
        zone: &str,
        node: &str,
        interval: Duration,
        now: Instant,
    ) -> bool {
        match self.0.get(zone) {
            Some((last, at)) if now.duration_since(*at) < interval => last == node,
            _ => {
                self.0.insert(zone.to_owned(), (node.to_owned(), now));
                true
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn eviction_slows_as_more_nodes_fail() {
        let usual = Pace::Every(Duration::from_secs(10));
        let slow = Pace::Every(Duration::from_secs(100));
        for (ready, unready, ready_elsewhere, expected) in [
            (1, 2, 0, usual),
            (46, 54, 0, usual),
            (45, 55, 0, slow),
            (1, 49, 9, Pace::Halted),
            (1, 3, 0, Pace::Halted),
            (0, 9, 1, usual),
            (0, 9, 0, Pace::Withdrawn),
            (0, 0, 0, usual),
        ] {
            let cluster = Count {
                ready: ready + ready_elsewhere,
                unready,
            };
            assert_eq!(
                pace(Count { ready, unready }, cluster, &NodeHealth::default()),
                expected,
                "{ready} {unready}"
            );
        }
    }

    #[test]
    fn each_zone_has_one_turn_in_an_interval() {
        let mut limiter = ZoneLimiter::default();
        let start = Instant::now();
        let mut take = |zone, node, at_s| {
            limiter.take(
                zone,
                node,
                Duration::from_secs(10),
                start + Duration::from_secs(at_s),
            )
        };
        assert!(take("a", "1", 0) && take("b", "2", 0));
        assert!(!take("a", "3", 9) && take("a", "1", 9));
        assert!(take("a", "3", 10) && !take("a", "4", 19));
    }
}
