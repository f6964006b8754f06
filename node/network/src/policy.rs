//! Writes network policy to the kernel's tables, from watches of Pods, Namespaces and
//! NetworkPolicies.

mod tables;

use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{Namespace, Pod};
use k8s_openapi::api::networking::v1::{NetworkPolicy, NetworkPolicySpec};
use kube::runtime::watcher::Event;
use skep_bpf::Sweep;
use skep_informer::Events;
use skep_observe::Timing;
use skep_telemetry::{Component, Family, Histogram, Labels};
use tokio_util::sync::CancellationToken;

pub(crate) use self::tables::PolicyTables;
use crate::inputs::{Inputs, inputs};
use crate::quarantine::Quarantine;

/// The interval of the garbage collection of flows, and the number of flows that it checks each
/// time.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
const SWEEP_MAX: usize = 16_384;

static SYNC: LazyLock<Family<Labels, Histogram>> = LazyLock::new(|| {
    let help = "Latency from receiving a policy, pod or namespace change to programming the kernel";
    Component::Node.registry().durations("skep_policy_sync_duration", help)
});

/// An event of one of the watches.
pub(crate) enum Input {
    Pod(Event<Arc<Pod>>),
    Namespace(Event<Arc<Namespace>>),
    Policy(Event<Arc<NetworkPolicy>>),
}

/// The watch events that local pods' policies depend on.
pub(crate) fn follow(
    quarantine: &Quarantine,
    pods: Events<Pod>,
    namespaces: Events<Namespace>,
    policies: Events<NetworkPolicy>,
) -> Inputs<Input> {
    // An unknown pod is isolated, but an unknown policy would leave its pods open.
    let (pods, namespaces) = (quarantine.filter(pods), quarantine.filter(namespaces));
    let policies = quarantine.substitute(policies, without_rules);
    Inputs::new([inputs(pods, Input::Pod), inputs(namespaces, Input::Namespace), inputs(policies, Input::Policy)])
}

/// A policy that isolates the same pods and allows nothing.
fn without_rules(policy: &NetworkPolicy) -> Option<NetworkPolicy> {
    let spec = NetworkPolicySpec { ingress: None, egress: None, ..policy.spec.clone()? };
    Some(NetworkPolicy { metadata: policy.metadata.clone(), spec: Some(spec) })
}

/// Writes until `stop`, or until a panic has discarded the model. Before all watches have delivered
/// their lists, it only writes pods that are new on this node: the policy in the kernel stays in
/// force.
pub(crate) async fn run(
    mut inputs: Inputs<Input>,
    policy_tables: Arc<PolicyTables>,
    timing: Arc<Timing>,
    quarantine: Quarantine,
    stop: CancellationToken,
) {
    let discarded = policy_tables.discarded();
    while let Some(Some(batch)) = discarded.run_until_cancelled(inputs.next(&stop)).await {
        let arrived = Instant::now();
        let (tables, is_waiting) = (Arc::clone(&policy_tables), inputs.is_waiting());
        let (quarantine, discarded) = (quarantine.clone(), discarded.clone());
        let written = tokio::task::spawn_blocking(move || {
            batch.into_iter().for_each(|input| tables.handle(input, &quarantine, &discarded));
            let written = if is_waiting { Ok(0) } else { tables.write() };
            tables.take_problems().into_iter().for_each(|problem| quarantine.reporter.problem(problem));
            written
        });
        match written.await {
            Ok(Ok(0)) => {}
            Ok(Ok(operations)) => {
                SYNC.get_or_create(&Labels::new()).observe(arrived.elapsed().as_secs_f64());
                timing.observe(arrived.elapsed());
                tracing::debug!(operations, us = arrived.elapsed().as_micros(), "policy written");
            }
            Ok(Err(error)) => {
                tracing::error!(
                    error = format!("{error:#}"),
                    "failed to write network policy; retrying with a full sync"
                );
                inputs.retry_later();
            }
            Err(error) => {
                tracing::error!(%error, "the task that writes network policy failed");
                return;
            }
        }
    }
}

/// Removes idle flows until `stop`, a limited number at a time.
pub(crate) async fn sweep(policy_tables: Arc<PolicyTables>, stop: CancellationToken) {
    let (mut sweep, mut pause) = (Sweep::default(), SWEEP_INTERVAL);
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(pause) => {}
        }
        let tables = Arc::clone(&policy_tables);
        let round = tokio::task::spawn_blocking(move || {
            let round = tables.datapath().sweep_flows(&mut sweep, SWEEP_MAX);
            (sweep, round)
        });
        let Ok((next, round)) = round.await else { return };
        sweep = next;
        // The kernel walks through all buckets, also of an empty table.
        pause = if round.as_ref().is_ok_and(|round| round.seen == 0) {
            SWEEP_INTERVAL.saturating_mul(10)
        } else {
            SWEEP_INTERVAL
        };
        match round {
            Ok(round) if round.deleted > 0 => tracing::debug!(flows = round.deleted, "idle flows removed"),
            Ok(_) => {}
            Err(error) => tracing::warn!(error = &error as &dyn std::error::Error, "failed to remove idle flows"),
        }
    }
}
