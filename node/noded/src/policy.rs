//! Writes network policy to the kernel's tables, from watches of Pods, Namespaces and
//! NetworkPolicies.

mod tables;

use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{Namespace, Pod};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::runtime::watcher::Event;
use skep_bpf::Sweep;
use skep_informer::Events;
use skep_observe::Timing;
use skep_telemetry::{Family, Histogram, Labels, Registry};
use tokio_util::sync::CancellationToken;

pub(crate) use self::tables::PolicyTables;
use crate::inputs::{Inputs, inputs};

/// The interval of the garbage collection of flows, and the number of flows that it checks each
/// time.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
const SWEEP_MAX: usize = 16_384;

static SYNC: LazyLock<Family<Labels, Histogram>> = LazyLock::new(|| {
    let help = "From the arrival of a change of policies, pods or namespaces to the write to the kernel";
    Registry::global().durations("skep_policy_sync_duration", help)
});

/// An event of one of the watches.
pub(crate) enum Input {
    Pod(Event<Arc<Pod>>),
    Namespace(Event<Arc<Namespace>>),
    Policy(Event<Arc<NetworkPolicy>>),
}

/// What the policies of this node's pods depend on.
pub(crate) fn follow(
    pods: Events<Pod>,
    namespaces: Events<Namespace>,
    policies: Events<NetworkPolicy>,
) -> Inputs<Input> {
    Inputs::new([inputs(pods, Input::Pod), inputs(namespaces, Input::Namespace), inputs(policies, Input::Policy)])
}

/// Writes until `stop`. Before all watches have delivered their lists, it only writes pods that are
/// new on this node: the policy that an earlier daemon wrote stays in force.
pub(crate) async fn run(
    mut inputs: Inputs<Input>,
    policy_tables: Arc<PolicyTables>,
    timing: Arc<Timing>,
    stop: CancellationToken,
) {
    while let Some(batch) = inputs.next(&stop).await {
        let arrived = Instant::now();
        let (tables, is_waiting) = (Arc::clone(&policy_tables), inputs.is_waiting());
        let written = tokio::task::spawn_blocking(move || {
            batch.into_iter().for_each(|input| tables.handle(input));
            if is_waiting { Ok(0) } else { tables.write() }
        });
        match written.await {
            Ok(Ok(0)) => {}
            Ok(Ok(operations)) => {
                SYNC.get_or_create(&Labels::new()).observe(arrived.elapsed().as_secs_f64());
                timing.observe(arrived.elapsed());
                tracing::debug!(operations, us = arrived.elapsed().as_micros(), "policy written");
            }
            Ok(Err(error)) => {
                tracing::error!(error = format!("{error:#}"), "network policy not written; retrying with a full write");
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
        pause = if round.as_ref().is_ok_and(|round| round.seen == 0) { 10 * SWEEP_INTERVAL } else { SWEEP_INTERVAL };
        match round {
            Ok(round) if round.deleted > 0 => tracing::debug!(flows = round.deleted, "idle flows removed"),
            Ok(_) => {}
            Err(error) => tracing::warn!(error = &error as &dyn std::error::Error, "idle flows not removed"),
        }
    }
}
