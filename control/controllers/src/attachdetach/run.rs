//! The controller. Its keys are the names of nodes.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{
    Node, ObjectReference, PersistentVolume, PersistentVolumeClaim, Pod, Taint,
};
use k8s_openapi::api::storage::v1::{CSIDriver, VolumeAttachment};
use kube::api::DeleteParams;
use skep_informer::{Index, Recorder, reference};
use skep_reconcile::{Options, Reconciler, Requeue, WorkQueue};
use skep_registry::{is_fully_bound, pod_claims, volume_name};

use super::plan::{self, Observed, Plan, Wanted};
use crate::context::{Context, now, wait, warning};
use crate::error::Error;
use crate::objects::{ObjectKey, Objects, name, namespace};
use crate::pod;

/// The retry interval for a volume that is attached to another node.
const RETRY: Duration = Duration::from_secs(5);

pub(crate) async fn run(context: Context) {
    let pods = Objects::namespaced(&context.informers);
    let attachments: Objects<VolumeAttachment> = Objects::cluster(&context.informers);
    let controller = Controller {
        nodes: Objects::cluster(&context.informers),
        claims: Objects::namespaced(&context.informers),
        volumes: Objects::cluster(&context.informers),
        drivers: Objects::cluster(&context.informers),
        pods_by_node: pod::by_node(&pods),
        pods_by_claim: pod::by_claim(&pods),
        by_node: attachments
            .informer()
            .index("node", |it| vec![it.spec.node_name.clone()]),
        by_volume: attachments.informer().index("volume", |it| {
            it.spec
                .source
                .persistent_volume_name
                .iter()
                .cloned()
                .collect()
        }),
        recorder: context.recorder("attachdetach-controller"),
        attachments,
    };
    let queue = context.queue::<Controller>("attachdetach");
    controller.watch(&pods, &queue);
    // Two workers could attach a volume to two nodes.
    let options = Options {
        workers: 1,
        ..context.reconcile.clone()
    };
    context.run_with(controller, queue, options).await;
}

struct Controller {
    nodes: Objects<Node>,
    claims: Objects<PersistentVolumeClaim>,
    volumes: Objects<PersistentVolume>,
    drivers: Objects<CSIDriver>,
    attachments: Objects<VolumeAttachment>,
    pods_by_node: Index<Pod>,
    pods_by_claim: Index<Pod>,
    by_node: Index<VolumeAttachment>,
    by_volume: Index<VolumeAttachment>,
    recorder: Recorder,
}

/// The node fields that affect its volumes: volumes in use, taints and readiness.
fn relevant(node: &Node) -> (Option<&Vec<String>>, Option<&Vec<Taint>>, Option<&str>) {
    let status = node.status.as_ref();
    let mut conditions = status
        .and_then(|status| status.conditions.as_ref())
        .into_iter()
        .flatten();
    let ready = conditions
        .find(|condition| condition.type_ == "Ready")
        .map(|condition| condition.status.as_str());
    (
        status.and_then(|status| status.volumes_in_use.as_ref()),
        node.spec.as_ref().and_then(|spec| spec.taints.as_ref()),
        ready,
    )
}

impl Controller {
    fn watch(&self, pods: &Objects<Pod>, queue: &WorkQueue<String>) {
        let keys = queue.clone();
        pods.informer().on_change(move |change| {
            let uses_volumes = change
                .latest()
                .is_some_and(|pod| pod_claims(pod).next().is_some());
            for node in change
                .each()
                .filter(|_| uses_volumes)
                .filter_map(|pod| pod::node_name(pod))
            {
                keys.add(node.to_owned(), "Pod");
            }
        });
        let keys = queue.clone();
        self.nodes.informer().on_change(move |change| {
            if let Some(node) = change.latest()
                && change.old.as_deref().map(relevant) != change.new.as_deref().map(relevant)
            {
                keys.add(name(node.as_ref()).to_owned(), "Node");
            }
        });
        let keys = queue.clone();
        self.attachments.informer().on_change(move |change| {
            for attachment in change.each() {
                keys.add(attachment.spec.node_name.clone(), "VolumeAttachment");
            }
        });
        // A driver's `attachRequired` can change.
        let keys = queue.clone();
        let pods = self.pods_by_node.clone();
        let attachments = self.by_node.clone();
        self.drivers.informer().on_change(move |_| {
            for node in pods.keys().into_iter().chain(attachments.keys()) {
                keys.add(node, "CSIDriver");
            }
        });
        let keys = queue.clone();
        let pods = self.pods_by_claim.clone();
        self.claims.informer().on_change(move |change| {
            let Some(claim) = change.latest().filter(|claim| is_fully_bound(claim)) else {
                return;
            };
            for pod in pods.get(&ObjectKey::of(claim.as_ref()).to_string()) {
                if let Some(node) = pod::node_name(&pod) {
                    keys.add(node.to_owned(), "PersistentVolumeClaim");
                }
            }
        });
    }

    /// The volumes of a pod that have to be attached.
    fn wanted(&self, node: &str, pod: &Arc<Pod>) -> Vec<Wanted> {
        let volumes = pod_claims(pod).filter_map(|claim| {
            let claim = self
                .claims
                .get(&ObjectKey::new(namespace(pod.as_ref()), &claim.name))?;
            let volume = self
                .volumes
                .get(&ObjectKey::new("", volume_name(&claim)?))?;
            let driver = &volume.spec.as_ref()?.csi.as_ref()?.driver;
            let driver = self.drivers.get(&ObjectKey::new("", driver));
            let is_attached =
                driver.is_none_or(|driver| driver.spec.attach_required != Some(false));
            let others = self.by_volume.get(name(volume.as_ref()));
            let is_elsewhere = others.iter().any(|other| other.spec.node_name != node);
            is_attached.then(|| Wanted {
                volume,
                pod: Arc::clone(pod),
                is_elsewhere,
            })
        });
        volumes.collect()
    }
}

impl Reconciler for Controller {
    type Key = String;
    type Observed = Observed;
    type Plan = Plan;
    type Applied = ();
    type Error = Error;

    fn keys(&self) -> Vec<String> {
        let mut nodes = self.by_node.keys();
        nodes.extend(self.nodes.keys().into_iter().map(|node| node.name));
        nodes.sort();
        nodes.dedup();
        nodes
    }

    fn regarding(&self, key: &String) -> Option<ObjectReference> {
        self.nodes.regarding(&ObjectKey::new("", key))
    }

    async fn observe(&self, key: &String) -> Result<Option<Observed>, Error> {
        let mut pods = self.pods_by_node.get(key);
        pods.retain(|pod| !pod::is_terminal(pod));
        let attached = self.by_node.get(key).into_iter().map(|it| {
            let volume = it.spec.source.persistent_volume_name.as_deref();
            let volume = volume.and_then(|volume| self.volumes.get(&ObjectKey::new("", volume)));
            (it, volume)
        });
        Ok(Some(Observed {
            node_name: key.clone(),
            node: self.nodes.get(&ObjectKey::new("", key)),
            wanted: pods.iter().flat_map(|pod| self.wanted(key, pod)).collect(),
            attached: attached.collect(),
            now: now(),
        }))
    }

    fn plan(observed: &Observed) -> Plan {
        plan::plan(observed)
    }

    async fn apply(&self, _: &String, _: &Observed, plan: &Plan) -> Result<(), Error> {
        for attachment in &plan.attach {
            self.attachments.create(attachment).await?;
        }
        for attachment in &plan.detach {
            self.attachments
                .delete(attachment, DeleteParams::default())
                .await?;
        }
        for (pod, volume) in &plan.blocked {
            let message = format!(
                "Multi-Attach error for volume {volume:?} Volume is already exclusively attached to one node and can't \
                 be attached to another"
            );
            warning(
                &self.recorder,
                reference(pod.as_ref()),
                "FailedAttachVolume",
                message,
            );
        }
        Ok(())
    }

    async fn report(
        &self,
        _: &String,
        observed: &Observed,
        plan: &Plan,
        _: &Result<(), Error>,
    ) -> Result<Requeue, Error> {
        Ok(match plan.wake_at {
            _ if !plan.blocked.is_empty() => Requeue::After(RETRY),
            Some(at) => Requeue::After(wait(at.duration_since(observed.now))),
            None => Requeue::No,
        })
    }
}
