//! The controller. Its keys are nodes.

use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use parking_lot::Mutex;
use serde_json::json;
use skep_informer::{Index, Recorder, reference};
use skep_reconcile::{Reconciler, Requeue};

use super::plan::{self, Observed, Plan, after_last, pod_cidrs};
use crate::context::{Context, normal, warning};
use crate::error::Error;
use crate::objects::{ObjectKey, Objects, uid, with_keys_of};
use crate::options::PodRange;

pub(crate) async fn run(context: Context, ranges: Vec<PodRange>) {
    let nodes = Objects::cluster(&context.informers);
    let controller = Controller {
        by_cidr: nodes.informer().index("pod-cidr", |node| {
            pod_cidrs(node).iter().map(IpNet::to_string).collect()
        }),
        nodes,
        recorder: context.recorder("cidrAllocator"),
        next: Mutex::new(vec![None; ranges.len()]),
        ranges,
    };
    let queue = context.queue::<Controller>("nodeipam");
    controller.nodes.enqueue_on_change(&queue, "Node");
    let waiting = controller
        .nodes
        .informer()
        .index("without-pod-cidr", |node| {
            Vec::from_iter(pod_cidrs(node).is_empty().then(String::new))
        });
    let keys = queue.clone();
    controller.nodes.informer().on_change(move |change| {
        // A deleted node frees its blocks.
        if change.new.is_none() {
            waiting
                .get("")
                .iter()
                .for_each(|node| keys.add(ObjectKey::of(node.as_ref()), "Node"));
        }
    });
    // One worker: each reconcile must see the CIDRs that the previous one assigned.
    let options = skep_reconcile::Options {
        workers: 1,
        ..context.reconcile.clone()
    };
    context.run_with(controller, queue, options).await;
}

struct Controller {
    nodes: Objects<Node>,
    /// Its keys are the CIDRs in use, which are read without decoding a Node.
    by_cidr: Index<Node>,
    recorder: Recorder,
    ranges: Vec<PodRange>,
    /// For each CIDR, the number after the last assigned block.
    next: Mutex<Vec<Option<u64>>>,
}

impl Reconciler for Controller {
    type Key = ObjectKey;
    type Observed = Observed;
    type Plan = Plan;
    type Applied = ();
    type Error = Error;

    with_keys_of!(nodes);

    async fn observe(&self, key: &ObjectKey) -> Result<Option<Observed>, Error> {
        let Some(node) = self
            .nodes
            .get(key)
            .filter(|node| pod_cidrs(node).is_empty())
        else {
            return Ok(None);
        };
        let used: Vec<IpNet> = self
            .by_cidr
            .keys()
            .iter()
            .filter_map(|cidr| cidr.parse().ok())
            .collect();
        let next = self.next.lock();
        let from = |(range, next): (&PodRange, &Option<u64>)| {
            (*range, next.unwrap_or_else(|| after_last(range, &used)))
        };
        let ranges = self.ranges.iter().zip(next.iter()).map(from).collect();
        Ok(Some(Observed { node, used, ranges }))
    }

    fn plan(observed: &Observed) -> Plan {
        plan::plan(observed)
    }

    async fn apply(&self, _: &ObjectKey, observed: &Observed, plan: &Plan) -> Result<(), Error> {
        let Plan::Assign(blocks) = plan else {
            return Ok(());
        };
        let node = observed.node.as_ref();
        let cidrs: Vec<String> = blocks.iter().map(|(_, net)| net.to_string()).collect();
        let version = &node.metadata.resource_version;
        let patch = json!({
            "metadata": {"uid": uid(node), "resourceVersion": version},
            "spec": {"podCIDR": cidrs.first(), "podCIDRs": cidrs},
        });
        self.nodes.merge(node, &patch).await?;
        let mut next = self.next.lock();
        *next = blocks.iter().map(|(number, _)| Some(number + 1)).collect();
        Ok(())
    }

    async fn report(
        &self,
        key: &ObjectKey,
        observed: &Observed,
        plan: &Plan,
        applied: &Result<(), Error>,
    ) -> Result<Requeue, Error> {
        let regarding = reference(observed.node.as_ref());
        match plan {
            Plan::Assign(blocks) if applied.is_ok() => {
                let cidrs: Vec<String> = blocks.iter().map(|(_, net)| net.to_string()).collect();
                tracing::info!(
                    node = key.name,
                    cidrs = cidrs.join(","),
                    "pod CIDR assigned"
                );
                let message = format!("Node {} has pod CIDR {}", key.name, cidrs.join(","));
                normal(&self.recorder, regarding, "CIDRAssigned", message);
                Ok(Requeue::No)
            }
            Plan::Exhausted(range) => {
                let message = format!(
                    "Node {} has no pod CIDR: no block of {range} is free",
                    key.name
                );
                warning(&self.recorder, regarding, "CIDRNotAvailable", message);
                Ok(Requeue::RateLimited("no block is free"))
            }
            Plan::Assign(_) | Plan::Nothing => Ok(Requeue::No),
        }
    }
}
