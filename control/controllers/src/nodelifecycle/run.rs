//! The controller. Its keys are nodes.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use parking_lot::Mutex;
use serde_json::json;
use skep_informer::{Index, Recorder, reference};
use skep_reconcile::{Reconciler, Requeue};
use tracing::warn;

use super::plan::{self, Observed, Plan};
use super::zone::{Census, Pace, ZoneLimiter, zone_of};
use crate::context::{Context, normal, now, wait, warning};
use crate::error::Error;
use crate::objects::{ObjectKey, Objects, name, namespace, uid, with_keys_of};
use crate::options::NodeHealth;
use crate::pod;

/// The namespace of the nodes' Leases.
const LEASES: &str = "kube-node-lease";

pub(crate) async fn run(context: Context, settings: NodeHealth) {
    let pods: Objects<Pod> = Objects::namespaced(&context.informers);
    let nodes = Objects::cluster(&context.informers);
    let controller = Controller {
        census: Census::new(&nodes),
        limiter: Mutex::default(),
        nodes,
        leases: Objects::namespaced(&context.informers),
        of_node: pod::by_node(&pods),
        pods,
        recorder: context.recorder("node-controller"),
        health_data: Arc::default(),
        settings,
    };
    let queue = context.queue::<Controller>("nodelifecycle");
    controller.nodes.enqueue_on_change(&queue, "Node");
    // A healthy node is not polled, so each renewal is timed when it arrives.
    let health_data = Arc::clone(&controller.health_data);
    controller.leases.informer().on_change(move |change| {
        let Some(lease) = change
            .new
            .as_deref()
            .filter(|lease| namespace(*lease) == LEASES)
        else {
            return;
        };
        if let Some(last) = health_data.lock().get_mut(name(lease))
            && last.lease != lease.metadata.resource_version
        {
            (last.lease, last.at) = (lease.metadata.resource_version.clone(), Instant::now());
        }
    });
    context.run(controller, queue).await;
}

struct Controller {
    nodes: Objects<Node>,
    census: Census,
    limiter: Mutex<ZoneLimiter>,
    leases: Objects<Lease>,
    pods: Objects<Pod>,
    of_node: Index<Pod>,
    recorder: Recorder,
    /// The last report of each node, and when it arrived by the clock of this process. The nodes'
    /// clocks may be wrong.
    health_data: Arc<Mutex<HashMap<String, HealthData>>>,
    settings: NodeHealth,
}

struct HealthData {
    lease: Option<String>,
    heartbeat: Option<Time>,
    at: Instant,
}

impl Reconciler for Controller {
    type Key = ObjectKey;
    type Observed = Observed;
    type Plan = Plan;
    type Applied = ();
    type Error = Error;

    with_keys_of!(nodes);

    async fn observe(&self, key: &ObjectKey) -> Result<Option<Observed>, Error> {
        let Some(node) = self.nodes.get(key) else {
            self.health_data.lock().remove(&key.name);
            return Ok(None);
        };
        let mut silent = self.silence(&node, &key.name);
        // A stalled watch of Leases must not make a healthy node unreachable.
        if silent > self.settings.grace
            && !plan::has_failed(&node)
            && let Some(lease) = self.leases.read(&ObjectKey::new(LEASES, &key.name)).await?
        {
            self.leases.informer().record(Arc::unwrap_or_clone(lease));
            silent = self.silence(&node, &key.name);
        }
        let is_healthy = plan::is_healthy(&node, silent, &self.settings);
        let pods = if is_healthy {
            Vec::new()
        } else {
            self.of_node.get(&key.name)
        };
        let is_evicting = self.is_evicting(&node, &key.name);
        Ok(Some(Observed {
            node,
            silent,
            pods,
            is_evicting,
            settings: self.settings,
            now: now(),
        }))
    }

    fn plan(observed: &Observed) -> Plan {
        plan::plan(observed)
    }

    async fn apply(&self, _: &ObjectKey, observed: &Observed, plan: &Plan) -> Result<(), Error> {
        let node = observed.node.as_ref();
        if let Some(taints) = &plan.taints {
            let version = &node.metadata.resource_version;
            let taints = if taints.is_empty() {
                serde_json::Value::Null
            } else {
                json!(taints)
            };
            let patch = json!({
                "metadata": {"uid": uid(node), "resourceVersion": version},
                "spec": {"taints": taints},
            });
            self.nodes.merge(node, &patch).await?;
        }
        for pod in &plan.not_ready {
            self.report_not_ready(pod, observed).await?;
        }
        for pod in &plan.evict {
            let message = format!("Marking for deletion Pod {}", ObjectKey::of(pod.as_ref()));
            normal(
                &self.recorder,
                reference(pod.as_ref()),
                "TaintManagerEviction",
                message,
            );
            // The pod may have been reported as not ready a moment ago.
            let latest = self
                .pods
                .get(&ObjectKey::of(pod.as_ref()))
                .filter(|latest| uid(latest.as_ref()) == uid(pod.as_ref()));
            let why = (
                "DeletionByTaintManager",
                "Taint manager: deleting due to NoExecute taint",
            );
            pod::evict(
                &self.pods,
                latest.as_ref().unwrap_or(pod),
                why,
                observed.now,
            )
            .await?;
        }
        Ok(())
    }

    async fn report(
        &self,
        key: &ObjectKey,
        observed: &Observed,
        plan: &Plan,
        _: &Result<(), Error>,
    ) -> Result<Requeue, Error> {
        if let Some(conditions) = &plan.conditions {
            warn!(
                node = key.name,
                silent_s = observed.silent.as_secs(),
                "node stopped reporting"
            );
            let patch = json!({
                "metadata": {"uid": uid(observed.node.as_ref())},
                "status": {"conditions": conditions},
            });
            self.nodes.merge_status(&observed.node, &patch).await?;
            let message = format!("Node {} status is now: NodeNotReady", key.name);
            normal(
                &self.recorder,
                reference(observed.node.as_ref()),
                "NodeNotReady",
                message,
            );
        }
        let NodeHealth { period, grace, .. } = self.settings;
        if plan::is_healthy(&observed.node, observed.silent, &self.settings) {
            // Until then, only a change of the Node can matter.
            return Ok(Requeue::After(
                grace.saturating_sub(observed.silent).max(period),
            ));
        }
        Ok(Requeue::After(
            plan.evict_in.map_or(period, |left| period.min(wait(left))),
        ))
    }
}

impl Controller {
    /// Uses the stored conditions, so that the node itself counts toward the state of its zone.
    fn is_evicting(&self, node: &Node, name: &str) -> bool {
        if !plan::has_failed(node) {
            return false;
        }
        let zone = zone_of(node);
        match self.census.pace(&zone, &self.settings) {
            Pace::Withdrawn => false,
            _ if plan::has_eviction_taint(node) => true,
            Pace::Halted => false,
            Pace::Every(interval) => {
                self.limiter
                    .lock()
                    .take(&zone, name, interval, Instant::now())
            }
        }
    }

    /// The time since the last new report of a node.
    fn silence(&self, node: &Node, name: &str) -> Duration {
        let lease = self.leases.get(&ObjectKey::new(LEASES, name));
        let lease = lease.and_then(|lease| lease.metadata.resource_version.clone());
        let conditions = node
            .status
            .iter()
            .flat_map(|status| status.conditions.iter().flatten());
        let ready = conditions
            .clone()
            .find(|condition| condition.type_ == "Ready");
        let heartbeat = ready.and_then(|ready| ready.last_heartbeat_time.clone());
        let mut health_data = self.health_data.lock();
        let last = health_data
            .entry(name.to_owned())
            .or_insert_with(|| HealthData {
                lease: lease.clone(),
                heartbeat: heartbeat.clone(),
                at: Instant::now(),
            });
        if last.lease != lease || last.heartbeat != heartbeat {
            *last = HealthData {
                lease,
                heartbeat,
                at: Instant::now(),
            };
        }
        last.at.elapsed()
    }

    async fn report_not_ready(&self, pod: &Arc<Pod>, observed: &Observed) -> Result<(), Error> {
        let mut conditions = pod
            .status
            .as_ref()
            .and_then(|status| status.conditions.clone())
            .unwrap_or_default();
        for condition in conditions
            .iter_mut()
            .filter(|condition| condition.type_ == "Ready")
        {
            condition.status = "False".to_owned();
            condition.last_transition_time = Some(Time(observed.now));
        }
        let version = &pod.metadata.resource_version;
        let patch = json!({
            "metadata": {"uid": uid(pod.as_ref()), "resourceVersion": version},
            "status": {"conditions": conditions},
        });
        if self.pods.merge_status(pod, &patch).await? {
            warning(
                &self.recorder,
                reference(pod.as_ref()),
                "NodeNotReady",
                "Node is not ready".to_owned(),
            );
        }
        Ok(())
    }
}
