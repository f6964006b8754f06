//! Pod garbage collection: deletes pods of deleted nodes, terminating pods of out-of-service nodes,
//! pods that were deleted before they were bound, and the oldest terminated pods above a limit.
//! Upstream: `pkg/controller/podgc`.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, ObjectReference, Pod};
use kube::api::{DeleteParams, Patch};
use kube::{Api, Client};
use parking_lot::Mutex;
use serde_json::json;
use skep_fair::FairQueue;
use skep_informer::Index;
use skep_reconcile::{Options, Reconciler, Requeue};
use tracing::info;

use crate::context::{Context, now};
use crate::error::Error;
use crate::objects::{ObjectKey, Objects, name, namespace, uid};
use crate::{node, pod};

const PERIOD: Duration = Duration::from_secs(20);
/// A node must be missing for this long before its pods are deleted.
const QUARANTINE: Duration = Duration::from_secs(40);
/// Terminated pods in the cluster, as upstream's `--terminated-pod-gc-threshold`. The oldest of the
/// namespaces that have the most are deleted.
#[doc(alias = "limit")]
const TERMINATED_PODS_MAX: usize = 12_500;
/// The total size of the terminated pods in the cluster. The largest are deleted.
#[doc(alias = "limit")]
const TERMINATED_BYTES_MAX: usize = 256 << 20;
/// The only key: all pods are handled in one reconcile.
const KEY: &str = "pods";

// Keys of the index of leftover pods.
const ENDED: &str = "ended";
const UNBOUND: &str = "unbound";

pub(crate) async fn run(context: Context) {
    let pods = Objects::namespaced(&context.informers);
    let nodes = Objects::cluster(&context.informers);
    let controller = Controller {
        client: context.client.clone(),
        shut_down: nodes.informer().index("shut-down", |node| {
            Vec::from_iter(is_shut_down(node).then(|| name(node).to_owned()))
        }),
        nodes,
        of_node: pod::by_node(&pods),
        leftovers: pods.informer().index("leftover", |pod| {
            leftover(pod).map(str::to_owned).into_iter().collect()
        }),
        pods,
        missing: Mutex::default(),
    };
    let queue = context.queue::<Controller>("podgc");
    let keys = queue.clone();
    controller.nodes.informer().on_change(move |change| {
        if change.new.as_deref().is_some_and(is_shut_down) {
            keys.add(KEY, "Node");
        }
    });
    let keys = queue.clone();
    let shut_down = controller.shut_down.clone();
    controller.pods.informer().on_change(move |change| {
        let terminating = change
            .new
            .as_deref()
            .filter(|pod| pod.metadata.deletion_timestamp.is_some());
        if terminating
            .and_then(pod::node_name)
            .is_some_and(|node| shut_down.len(node) > 0)
        {
            keys.add(KEY, "Pod");
        }
    });
    // A pod that keeps failing must not lengthen the interval for all.
    context
        .run_with(
            controller,
            queue,
            Options {
                backoff_max: PERIOD,
                ..context.reconcile.clone()
            },
        )
        .await;
}

/// Whether none of the node's pods runs, and no kubelet will confirm their termination.
fn is_shut_down(node: &Node) -> bool {
    node::is_out_of_service(node) && !node::is_ready(node)
}

struct Controller {
    client: Client,
    nodes: Objects<Node>,
    /// The nodes for which [`is_shut_down`] holds, by name.
    shut_down: Index<Node>,
    pods: Objects<Pod>,
    of_node: Index<Pod>,
    /// Pods by the result of [`leftover`].
    leftovers: Index<Pod>,
    /// Nodes that do not exist but have pods, and since when they have been missing.
    missing: Mutex<HashMap<String, Instant>>,
}

/// The index key of a pod that has terminated, or that was deleted before it was bound.
fn leftover(pod: &Pod) -> Option<&'static str> {
    match pod::node_name(pod) {
        None if pod.metadata.deletion_timestamp.is_some() => Some(UNBOUND),
        _ => pod::is_terminal(pod).then_some(ENDED),
    }
}

struct Observed {
    /// Pods of nodes that no longer exist.
    orphaned: Vec<Arc<Pod>>,
    /// Terminating pods that no kubelet will clean up.
    stranded: Vec<Arc<Pod>>,
    /// Terminated pods; empty while they are below the limit.
    ended: Vec<Arc<Pod>>,
    now: Timestamp,
}

/// Pods to delete without a disruption condition.
type Surplus = Vec<Arc<Pod>>;

fn plan(observed: &Observed) -> Surplus {
    let mut ended = observed.ended.clone();
    ended.sort_by_key(|pod| Reverse(pod.metadata.creation_timestamp.as_ref().map(|time| time.0)));
    in_turns(&ended)
        .skip(TERMINATED_PODS_MAX)
        .chain(&observed.stranded)
        .cloned()
        .collect()
}

/// One pod of each namespace in turn.
fn in_turns<'a>(
    pods: impl IntoIterator<Item = &'a Arc<Pod>>,
) -> impl Iterator<Item = &'a Arc<Pod>> {
    let mut queue = FairQueue::default();
    pods.into_iter()
        .for_each(|pod| queue.push(namespace(pod.as_ref()), pod));
    std::iter::from_fn(move || queue.pop().map(|(_turn, pod)| pod))
}

impl Reconciler for Controller {
    type Key = &'static str;
    type Observed = Observed;
    type Plan = Surplus;
    type Applied = ();
    type Error = Error;

    fn keys(&self) -> Vec<&'static str> {
        vec![KEY]
    }

    fn regarding(&self, _: &&'static str) -> Option<ObjectReference> {
        None
    }

    async fn observe(&self, _: &&'static str) -> Result<Option<Observed>, Error> {
        let mut missing: HashSet<String> = self.of_node.keys().into_iter().collect();
        missing.retain(|node| self.nodes.get(&ObjectKey::new("", node)).is_none());
        let mut orphaned = Vec::new();
        for node in self.quarantined(&missing) {
            // Ask the API, because the cache may be outdated.
            let api: Api<Node> = Api::all(self.client.clone());
            let found = api
                .get_metadata_opt(&node)
                .await
                .map_err(|source| Error::api("get", format!("Node {node}"), source))?;
            if found.is_none() {
                orphaned.extend(self.of_node.get(&node));
            }
        }
        let ended = if self.leftovers.len(ENDED) > TERMINATED_PODS_MAX {
            self.leftovers.get(ENDED)
        } else {
            Vec::new()
        };
        let mut stranded = self.leftovers.get(UNBOUND);
        let of_shut_down = self
            .shut_down
            .keys()
            .into_iter()
            .flat_map(|node| self.of_node.get(&node));
        stranded.extend(of_shut_down.filter(|pod| pod.metadata.deletion_timestamp.is_some()));
        // Only a finalizer keeps these.
        stranded.retain(|pod| {
            !pod::is_terminal(pod) || pod.metadata.deletion_grace_period_seconds != Some(0)
        });
        Ok(Some(Observed {
            orphaned,
            stranded,
            ended,
            now: now(),
        }))
    }

    fn plan(observed: &Observed) -> Surplus {
        plan(observed)
    }

    async fn apply(
        &self,
        _: &&'static str,
        observed: &Observed,
        surplus: &Surplus,
    ) -> Result<(), Error> {
        // One pod's failure must not keep the others.
        let mut outcome = Ok(());
        // Not part of the plan, since they may not all fit into memory.
        for pod in self.leftovers.largest_beyond(ENDED, TERMINATED_BYTES_MAX) {
            outcome = outcome.and(self.delete(&pod, None).await);
        }
        let orphaned: HashSet<&str> = observed
            .orphaned
            .iter()
            .map(|pod| uid(pod.as_ref()))
            .collect();
        let pods = Vec::from_iter(in_turns(observed.orphaned.iter().chain(surplus)));
        for pod in pods {
            let orphaned_at = orphaned.contains(uid(pod.as_ref())).then_some(observed.now);
            outcome = outcome.and(self.delete(pod, orphaned_at).await);
        }
        outcome
    }

    async fn report(
        &self,
        _: &&'static str,
        _: &Observed,
        _: &Surplus,
        _: &Result<(), Error>,
    ) -> Result<Requeue, Error> {
        Ok(Requeue::After(PERIOD))
    }
}

impl Controller {
    async fn delete(&self, pod: &Pod, orphaned_at: Option<Timestamp>) -> Result<(), Error> {
        let mut patch = match orphaned_at {
            Some(now) => {
                info!(pod = %ObjectKey::of(pod), "deleting a pod whose node is gone");
                pod::disruption_patch(
                    pod,
                    ("DeletionByPodGC", "PodGC: node no longer exists"),
                    now,
                )
            }
            None => {
                json!({
                    "metadata": {
                        "uid": pod.metadata.uid,
                        "resourceVersion": pod.metadata.resource_version,
                    },
                })
            }
        };
        if !pod::is_terminal(pod) {
            // A finalizer may keep the pod. Its phase says that it will not run.
            patch["status"]["phase"] = "Failed".into();
            self.pods
                .patch_status(pod, Patch::Strategic(&patch))
                .await?;
        }
        self.pods
            .delete(pod, DeleteParams::default().grace_period(0))
            .await
    }

    /// The nodes that have been missing for long enough.
    fn quarantined(&self, missing: &HashSet<String>) -> Vec<String> {
        let mut since = self.missing.lock();
        since.retain(|node, _| missing.contains(node));
        for node in missing {
            since.entry(node.clone()).or_insert_with(Instant::now);
        }
        since
            .iter()
            .filter(|(_, since)| since.elapsed() >= QUARANTINE)
            .map(|(node, _)| node.clone())
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
    use serde_json::Value;
    use skep_codec::from_value;

    use super::*;

    fn pod(name: &str, node: Option<&str>, deleted: bool, phase: &str) -> Arc<Pod> {
        let deleted = if deleted {
            json!("2026-01-01T00:00:00Z")
        } else {
            Value::Null
        };
        let pod = json!({
            "metadata": {
                "name": name,
                "deletionTimestamp": deleted,
                "creationTimestamp": "2026-01-01T00:00:00Z",
            },
            "spec": {"containers": [], "nodeName": node},
            "status": {"phase": phase},
        });
        Arc::new(from_value(pod).unwrap())
    }

    #[test]
    fn only_pods_without_a_kubelet_are_leftovers() {
        for (expected, pod) in [
            (None, pod("runs", Some("here"), false, "Running")),
            (None, pod("ends", Some("here"), true, "Running")),
            (None, pod("waits", None, false, "Pending")),
            (Some(UNBOUND), pod("never", None, true, "Pending")),
            (Some(ENDED), pod("done", Some("here"), false, "Succeeded")),
        ] {
            assert_eq!(leftover(&pod), expected, "{:?}", pod.metadata.name);
        }
    }

    #[test]
    fn the_oldest_terminated_pods_are_deleted() {
        let mut ended = vec![pod("new", Some("here"), false, "Failed"); TERMINATED_PODS_MAX];
        let mut old = Pod::clone(&pod("old", Some("here"), false, "Failed"));
        old.metadata.creation_timestamp = Some(Time(Timestamp::UNIX_EPOCH));
        ended.push(Arc::new(old.clone()));
        old.metadata.namespace = Some("other".to_owned());
        ended.push(Arc::new(old));
        let stranded = vec![pod("never", None, true, "Pending")];
        let surplus = plan(&Observed {
            orphaned: Vec::new(),
            stranded,
            ended,
            now: Timestamp::UNIX_EPOCH,
        });
        let names: Vec<_> = surplus
            .iter()
            .filter_map(|pod| pod.metadata.name.as_deref())
            .collect();
        assert_eq!(
            names,
            ["new", "old", "never"],
            "the other namespace keeps its only pod"
        );
    }
}
