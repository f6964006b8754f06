//! Events about objects that the node cannot serve.
//!
//! All nodes see the same Services, so only a few of them report those.

use std::collections::{BTreeSet, HashSet};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures::StreamExt as _;
use k8s_openapi::api::core::v1::{Namespace, Node, ObjectReference, Pod, Service};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::ResourceExt as _;
use kube::api::{Api, ApiResource, DynamicObject, GroupVersionKind, ListParams};
use kube::runtime::watcher::Event;
use parking_lot::Mutex;
use skep_fair::FairQueue;
use skep_informer::{EventType, Events, Recorder};
use skep_netmodel::slice::Slice;
use skep_netmodel::{Cause, ClusterNetworkPolicy, ObjectName, Problem};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// The first Ready nodes by name report cluster-wide problems. One may be down and still be Ready.
const REPORTERS: usize = 3;
/// Maximum number of queued and of remembered notices. Further ones are only logged.
const NOTICES_MAX: usize = 1_024;
/// Maximum number of queued notices about one namespace.
const NAMESPACE_NOTICES_MAX: usize = 64;
/// Minimum interval between repeats of a notice.
const REPEAT_INTERVAL: Duration = Duration::from_secs(600);
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// Logs problems, and passes them on without blocking.
#[derive(Clone)]
pub(crate) struct Reporter(Weak<Queue>);

/// The other end of a [`Reporter`].
#[derive(Clone)]
pub(crate) struct Notices(Arc<Queue>);

#[derive(Default)]
struct Queue {
    notices: Mutex<FairQueue<Notice>>,
    added: Notify,
}

/// A pending Event.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Notice {
    pub(crate) kind: String,
    pub(crate) object: ObjectName,
    pub(crate) reason: &'static str,
    pub(crate) message: String,
    /// Whether only this node may see the problem.
    pub(crate) is_local: bool,
}

/// This node's place among the Ready nodes.
#[derive(Default)]
struct Rank {
    /// The Ready nodes whose names come before this one's.
    ahead: BTreeSet<String>,
    is_listed: bool,
}

impl Reporter {
    /// If the notices are dropped, problems are only logged.
    pub(crate) fn new() -> (Self, Notices) {
        let queue = Arc::default();
        (Self(Arc::downgrade(&queue)), Notices(queue))
    }

    pub(crate) fn problem(&self, problem: Problem) {
        tracing::warn!(%problem, "ignoring a field");
        let Problem {
            kind,
            object,
            field,
            cause,
        } = problem;
        let is_policy = kind.ends_with("NetworkPolicy");
        // The API server refuses the other invalid values.
        if !matches!(cause, Cause::Invalid(_))
            && (is_policy || !matches!(cause, Cause::Unsupported(..)))
        {
            // A node has only the policies that select its pods.
            let is_local = matches!(cause, Cause::LocalLimit(_)) || is_policy;
            let message = format!("{field}: {cause}");
            let reason = match cause {
                Cause::Taken(_) => "AddressInUse",
                Cause::FailsClosed(_) => "FailedClosed",
                Cause::Unsupported(..) => "InvalidAnnotation",
                _ => "LimitExceeded",
            };
            self.send(Notice {
                kind: kind.to_owned(),
                object,
                reason,
                message,
                is_local,
            });
        }
    }

    pub(crate) fn send(&self, notice: Notice) {
        // This mode writes no Events.
        let Some(queue) = self.0.upgrade() else {
            return;
        };
        let mut notices = queue.notices.lock();
        let namespace = notice.object.namespace.clone();
        if notices.len() < NOTICES_MAX && notices.len_of(&namespace) < NAMESPACE_NOTICES_MAX {
            notices.push(&namespace, notice);
            queue.added.notify_one();
        }
    }
}

impl Queue {
    fn pop(&self) -> Option<Notice> {
        let mut notices = self.notices.lock();
        let (turn, notice) = notices.pop()?;
        notices.finish(turn, Duration::ZERO);
        Some(notice)
    }

    async fn next(&self) -> Notice {
        loop {
            match self.pop() {
                Some(notice) => return notice,
                None => self.added.notified().await,
            }
        }
    }
}

impl Notices {
    /// Writes Events until `stop`. `nodes` has all Nodes, and `name` is this one's.
    pub(crate) async fn run(
        self,
        (client, recorder): (kube::Client, Recorder),
        name: String,
        mut nodes: Events<Node>,
        stop: CancellationToken,
    ) {
        let mut rank = Rank::default();
        let mut sent = HashSet::new();
        let mut since = Instant::now();
        loop {
            let notice = tokio::select! {
                () = stop.cancelled() => return,
                Some(event) = nodes.next() => {
                    rank.observe(&name, &event);
                    continue;
                }
                notice = self.0.next(), if rank.is_listed => notice,
            };

            // Forgetting all notices at once bounds the memory, and lets lasting problems be
            // reported again.
            if sent.len() == NOTICES_MAX || since.elapsed() > REPEAT_INTERVAL {
                sent = HashSet::new();
                since = Instant::now();
            }
            if !(notice.is_local || rank.reports()) || !sent.insert(notice.clone()) {
                continue;
            }
            match tokio::time::timeout(LOOKUP_TIMEOUT, reference(&client, &notice)).await {
                Ok(Some(object)) => {
                    recorder.event(EventType::Warning, object, notice.reason, notice.message);
                }
                // No Event was written, so the next notice may try again.
                _ => drop(sent.remove(&notice)),
            }
        }
    }
}

impl Rank {
    fn observe(&mut self, own: &str, event: &Event<Arc<Node>>) {
        match event {
            Event::Init => *self = Self::default(),
            Event::InitDone => self.is_listed = true,
            Event::Apply(node) | Event::InitApply(node)
                if is_ready(node) && node.name_any().as_str() < own =>
            {
                self.ahead.insert(node.name_any());
            }
            Event::Apply(node) | Event::InitApply(node) | Event::Delete(node) => {
                self.ahead.remove(&node.name_any());
            }
        }
    }

    fn reports(&self) -> bool {
        self.ahead.len() < REPORTERS
    }
}

fn is_ready(node: &Node) -> bool {
    let mut conditions = node
        .status
        .iter()
        .flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

/// `kubectl describe` finds Events by the UID, which the models do not keep.
async fn reference(client: &kube::Client, notice: &Notice) -> Option<ObjectReference> {
    let kinds = [
        ApiResource::erase::<Service>(&()),
        ApiResource::erase::<Slice>(&()),
        ApiResource::erase::<NetworkPolicy>(&()),
        ApiResource::erase::<ClusterNetworkPolicy>(&()),
        ApiResource::from_gvk_with_plural(
            &GroupVersionKind::gvk("skep.io", "v1alpha1", "NodeNetworkPolicy"),
            "nodenetworkpolicies",
        ),
        ApiResource::erase::<Pod>(&()),
        ApiResource::erase::<Namespace>(&()),
    ];
    let resource = kinds
        .into_iter()
        .find(|resource| resource.kind == notice.kind)?;
    let ObjectName { namespace, name } = &notice.object;
    let api = match namespace.as_str() {
        "" => Api::<DynamicObject>::all_with(client.clone(), &resource),
        namespace => Api::namespaced_with(client.clone(), namespace, &resource),
    };
    // Nodes may list all of these kinds, but not get them.
    let listed = api
        .list_metadata(&ListParams::default().fields(&format!("metadata.name={name}")))
        .await;
    let metadata = listed
        .inspect_err(|error| tracing::debug!(%error, "failed to write Event"))
        .ok()?
        .items
        .pop()?
        .metadata;
    Some(ObjectReference {
        api_version: Some(resource.api_version),
        kind: Some(resource.kind),
        namespace: metadata.namespace,
        name: metadata.name,
        uid: metadata.uid,
        ..ObjectReference::default()
    })
}

#[cfg(test)]
mod tests {
    use k8s_openapi::serde_json::{from_value, json};

    use super::*;

    impl Notices {
        pub(crate) fn take(&self) -> Option<Notice> {
            self.0.pop()
        }
    }

    #[test]
    fn only_the_first_ready_nodes_report() {
        let node = |name: &str, ready: &str| {
            let status = json!({"conditions": [{"type": "Ready", "status": ready}]});
            Arc::new(
                from_value::<Node>(json!({"metadata": {"name": name}, "status": status})).unwrap(),
            )
        };
        let mut rank = Rank::default();
        let mut reports_after = |event| {
            rank.observe("m", &event);
            rank.reports()
        };
        assert!(
            ["a", "b", "m", "z"]
                .into_iter()
                .all(|name| reports_after(Event::Apply(node(name, "True"))))
        );
        assert!(!reports_after(Event::Apply(node("c", "True"))));
        assert!(reports_after(Event::Apply(node("a", "Unknown"))));
        assert!(!reports_after(Event::Apply(node("a", "True"))));
        assert!(reports_after(Event::Delete(node("b", "True"))));
    }

    #[test]
    fn one_namespace_cannot_fill_the_queue() {
        let (reporter, notices) = Reporter::new();
        for namespace in std::iter::repeat_n("busy", NOTICES_MAX).chain(["other"]) {
            let object = ObjectName::new(namespace, "web");
            let cause = Cause::Limit(String::new());
            reporter.problem(Problem {
                kind: "Service",
                object,
                field: String::new(),
                cause,
            });
        }
        let queued: Vec<_> = std::iter::from_fn(|| notices.take()).collect();
        assert_eq!(
            (queued.len(), queued[1].object.namespace.as_str()),
            (NAMESPACE_NOTICES_MAX + 1, "other")
        );
    }
}
