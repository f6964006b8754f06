//! Whether connections can wake a Service: on all nodes, and for long enough.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Node, NodeCondition};
use kube::ResourceExt as _;
use parking_lot::Mutex;
use skep_balancing::sleep::report::SUSPENSION_LEASE;
use skep_netmodel::PROXY_CONDITION;
use skep_netmodel::election::NAMESPACE;

use crate::context::{Context, now};
use crate::objects::{ObjectKey, Objects};
use crate::scaletozero::health::Obstacle;

/// How long a new node may have kube-proxy before all sleeping workloads are woken. Otherwise each
/// node that an autoscaler adds would wake them.
#[doc(alias = "limit")]
const NEW_NODE_GRACE: SignedDuration = SignedDuration::from_mins(10);
/// The same for a node that has just become ready again.
const READY_GRACE: SignedDuration = SignedDuration::from_mins(2);

#[derive(Clone)]
pub(super) struct Coverage {
    leases: Objects<Lease>,
    /// The ready nodes that have kube-proxy, and when their grace ends.
    unserved: Arc<Mutex<BTreeMap<String, Timestamp>>>,
}

impl Coverage {
    /// Calls `on_change` when workloads may have to wake, or may sleep again.
    pub(super) fn follow(
        context: &Context,
        takes_turns: bool,
        on_change: impl Fn() + Clone + Send + Sync + 'static,
    ) -> Self {
        let coverage = Self {
            leases: Objects::namespaced(&context.informers),
            unserved: Arc::default(),
        };
        let on_suspension = on_change.clone();
        coverage.leases.informer().on_change(move |change| {
            if change
                .latest()
                .is_some_and(|it| ObjectKey::of(it.as_ref()) == suspension())
            {
                on_suspension();
            }
        });
        if !takes_turns {
            return coverage;
        }

        let unserved = Arc::clone(&coverage.unserved);
        let nodes = Objects::<Node>::cluster(&context.informers);
        nodes.informer().on_change(move |change| {
            let Some(name) = change.latest().map(|node| node.name_any()) else {
                return;
            };
            let mut unserved = unserved.lock();
            let first = unserved.values().min().copied();
            match change.new.as_deref().and_then(grace_end) {
                Some(end) => unserved.insert(name, end),
                None => unserved.remove(&name),
            };
            if unserved.values().min().copied() != first {
                on_change();
            }
        });

        // The informer outlives a restart of the controller.
        let known = nodes.all().into_iter();
        let known = known.filter_map(|node| Some((node.name_any(), grace_end(&node)?)));
        coverage.unserved.lock().extend(known);
        coverage
    }

    /// The node whose grace ends first.
    pub(super) fn unserved(&self) -> Option<Obstacle> {
        let unserved = self.unserved.lock();
        let (node, end) = unserved.iter().min_by_key(|(_, end)| **end)?;
        Some(Obstacle::Unserved(node.clone(), *end))
    }

    /// The rest of the time for which the uninstall Job has suspended scale to zero.
    pub(super) fn suspended_for(&self) -> Option<Duration> {
        let lease = self.leases.get(&suspension())?;
        let spec = lease.spec.as_ref()?;
        let age_s = now().as_second() - spec.renew_time.as_ref()?.0.as_second();
        let left_s = i64::from(spec.lease_duration_seconds?) - age_s;
        (left_s > 0).then(|| skep_clock::seconds(left_s))
    }
}

fn suspension() -> ObjectKey {
    ObjectKey::new(NAMESPACE, SUSPENSION_LEASE)
}

/// `None` if Skep serves the node, or if it is not ready and so has no clients.
fn grace_end(node: &Node) -> Option<Timestamp> {
    let conditions = node.status.as_ref()?.conditions.as_ref()?;
    let holding = |kind: &str| {
        let is_true = |it: &&NodeCondition| it.type_ == kind && it.status == "True";
        conditions.iter().find(is_true)
    };
    let ready = holding("Ready").filter(|_| holding(PROXY_CONDITION).is_none())?;

    let graces = [
        (&node.metadata.creation_timestamp, NEW_NODE_GRACE),
        (&ready.last_transition_time, READY_GRACE),
    ];
    let ends = graces.map(|(since, grace)| since.as_ref()?.0.checked_add(grace).ok());
    Some(ends.into_iter().flatten().max().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_ready_node_with_kube_proxy_counts_and_only_after_it_has_started() {
        let end = |ready: &str, ready_since: &str, served: &str| {
            let conditions = json!([
                {"type": "Ready", "status": ready, "lastTransitionTime": ready_since},
                {"type": PROXY_CONDITION, "status": served},
            ]);
            let node = json!({
                "metadata": {"creationTimestamp": "2026-01-01T00:00:00Z"},
                "status": {"conditions": conditions},
            });
            grace_end(&skep_codec::from_value(node).unwrap()).map(|end| end.to_string())
        };
        let new = "2026-01-01T00:00:30Z";
        assert_eq!(end("True", new, "True"), None);
        assert_eq!(end("Unknown", new, "False"), None);
        assert_eq!(end("True", new, "False").unwrap(), "2026-01-01T00:10:00Z");
        let rebooted = "2026-02-01T00:00:00Z";
        assert_eq!(
            end("True", rebooted, "False").unwrap(),
            "2026-02-01T00:02:00Z"
        );
    }
}
