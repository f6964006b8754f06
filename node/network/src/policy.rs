//! Writes network policy to the kernel's tables, from Pods, Namespaces and policies.

mod tables;

use std::future::ready;
use std::sync::{Arc, LazyLock};
use std::time::Instant;

use futures::StreamExt as _;
use futures::stream::BoxStream;
use k8s_openapi::api::networking::v1::{NetworkPolicy, NetworkPolicySpec};
use skep_netstream::{Item, Mark};
use skep_observe::Timing;
use skep_telemetry::{Component, Family, Histogram, Labels};
use tokio_util::sync::CancellationToken;

pub(crate) use self::tables::PolicyTables;
use crate::inputs::Inputs;
use crate::quarantine::Quarantine;

static SYNC: LazyLock<Family<Labels, Histogram>> = LazyLock::new(|| {
    let help = "Latency from receiving a policy, pod or namespace change to programming the kernel";
    Component::Node
        .registry()
        .durations("skep_policy_sync_duration", help)
});

/// The events of one update. Writing a part of it could open a pod whose policy is yet to come.
pub(crate) struct Input {
    events: Vec<Item>,
    mark: Mark,
}

/// The updates that local pods' policies depend on.
pub(crate) fn follow(quarantine: &Quarantine, items: BoxStream<'static, Item>) -> Inputs<Input> {
    let quarantine = quarantine.clone();
    let mut events = Vec::new();
    let collect = move |item| {
        // An unknown pod is isolated, but an unknown policy would leave its pods open.
        events.extend(match item {
            Item::End(mark) => {
                return ready(Some(Input {
                    events: std::mem::take(&mut events),
                    mark,
                }));
            }
            Item::Pod(event) => quarantine.pass(event, |_| None).map(Item::Pod),
            Item::Namespace(event) => quarantine.pass(event, |_| None).map(Item::Namespace),
            Item::Policy(event) => quarantine.pass(event, without_rules).map(Item::Policy),
            Item::ClusterPolicy(event) => quarantine
                .pass(event, |it| Some(it.closed()))
                .map(Item::ClusterPolicy),
            _ => None,
        });
        ready(None)
    };
    Inputs::new([items.filter_map(collect).boxed()])
}

/// A policy that isolates the same pods and allows nothing.
fn without_rules(policy: &NetworkPolicy) -> Option<NetworkPolicy> {
    let spec = NetworkPolicySpec {
        ingress: None,
        egress: None,
        ..policy.spec.clone()?
    };
    Some(NetworkPolicy {
        metadata: policy.metadata.clone(),
        spec: Some(spec),
    })
}

/// Writes until `stop`, or until a panic has discarded the model. Before the first update, it only
/// writes pods that are new on this node: the policy in the kernel stays in force. Blocks.
pub(crate) async fn run(
    mut inputs: Inputs<Input>,
    policy_tables: Arc<PolicyTables>,
    timing: Arc<Timing>,
    quarantine: Quarantine,
    stop: CancellationToken,
) {
    let discarded = policy_tables.discarded();
    let mut unwritten = None;
    while let Some(Some(batch)) = discarded.run_until_cancelled(inputs.next(&stop)).await {
        let arrived = Instant::now();
        let (batch, mut marks): (Vec<_>, Vec<_>) = batch
            .into_iter()
            .map(|input| (input.events, input.mark))
            .unzip();
        // Acknowledging the last revision covers all earlier ones.
        unwritten = marks.pop().or(unwritten);

        // The watches take turns with the namespaces whose pods are being attached.
        let turn = policy_tables.turns.acquire("").await;
        let is_waiting = inputs.is_waiting();
        policy_tables.handle(
            batch.into_iter().flatten().collect(),
            &quarantine,
            &discarded,
        );
        let written = if is_waiting {
            Ok(0)
        } else {
            policy_tables.write()
        };
        for problem in policy_tables.take_problems() {
            quarantine.reporter.problem(problem);
        }
        drop(turn);

        // A revision is acknowledged only once it is in the kernel.
        if written.is_ok() && !is_waiting && !discarded.is_cancelled() {
            unwritten.take().into_iter().for_each(Mark::done);
        }
        match written {
            Ok(0) => {}
            Ok(operations) => {
                SYNC.get_or_create(&Labels::new())
                    .observe(arrived.elapsed().as_secs_f64());
                timing.observe(arrived.elapsed());
                tracing::debug!(
                    operations,
                    us = arrived.elapsed().as_micros(),
                    "policy written"
                );
            }
            Err(error) => {
                tracing::error!(
                    error = format!("{error:#}"),
                    "failed to write network policy; retrying with a full sync"
                );
                inputs.retry_later();
            }
        }
    }
}
