//! Writes the kernel's service tables, from Services and EndpointSlices.

mod census;
mod growth;
mod steps;
mod tables;
mod tracker;

use std::future::ready;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use anyhow::Result;
use futures::StreamExt as _;
use futures::stream::BoxStream;
use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt as _;
use kube::runtime::watcher::Event;
use skep_clock::InstantExt as _;
use skep_informer::Events;
use skep_netmodel::{NodeIdentity, ZONE};
use skep_netstream::Item;
use skep_observe::Timing;
use skep_telemetry::{Buckets, Component, Histogram};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use self::growth::Growth;
pub(crate) use self::tables::ServiceTables;
pub(crate) use self::tracker::Input;
use self::tracker::{Progress, ServiceTracker, TableUpdate};
use crate::inputs::Inputs;
use crate::load_balancers::{Addresses, LoadBalancers};
use crate::proxy_health::ProxyHealth;
use crate::quarantine::Quarantine;
use crate::service_health::HealthPorts;
use crate::sleep::SleeperTracker;

/// How long Services are written before new events are read.
const ROUND: Duration = Duration::from_millis(5);
/// How often a large write checks whether the maps have grown.
const GROWTH_POLL_INTERVAL: Duration = Duration::from_millis(20);

static PROGRAMMING: LazyLock<Histogram> = LazyLock::new(|| {
    let help = "Latency from an endpoint change to programming the kernel";
    let seconds = (1..60_u32)
        .chain((60..120).step_by(5))
        .chain((120..=300).step_by(30))
        .map(f64::from);
    let buckets = Buckets::of([0.25, 0.5].into_iter().chain(seconds));
    Component::Node.registry().histogram(
        "kubeproxy_network_programming_duration_seconds",
        help,
        &buckets,
    )
});
static SYNC: LazyLock<Histogram> = LazyLock::new(|| {
    let help = "Latency from receiving watch events to programming the kernel";
    let buckets = Buckets::exponential(0.001, 2.0, 15);
    Component::Node.registry().histogram(
        "kubeproxy_sync_proxy_rules_duration_seconds",
        help,
        &buckets,
    )
});

/// The node's zone, from a watch of only this Node.
pub(crate) fn zones(own: Events<Node>) -> BoxStream<'static, Option<String>> {
    let zone = async |event: Event<Arc<Node>>| match event {
        Event::Apply(node) | Event::InitApply(node) => Some(node.labels().get(ZONE).cloned()),
        _ => None,
    };
    own.filter_map(zone).boxed()
}

/// The loop that writes the service tables, without the state of one run.
#[derive(Clone)]
pub(crate) struct ServiceLoop {
    pub(crate) tables: Arc<ServiceTables>,
    pub(crate) timing: Arc<Timing>,
    pub(crate) health: Arc<ProxyHealth>,
    pub(crate) balancers: watch::Sender<Addresses>,
    pub(crate) quarantine: Quarantine,
}

impl ServiceLoop {
    /// The events that the service tables depend on. `items` has those of Services and
    /// EndpointSlices. `host_ports` yields the current host ports first, then every change.
    pub(crate) fn follow(
        &self,
        items: BoxStream<'static, Item>,
        host_ports: BoxStream<'static, Input>,
        zones: BoxStream<'static, Option<String>>,
        nodes: Events<Node>,
    ) -> Inputs<Input> {
        let quarantine = self.quarantine.clone();
        let linked = Arc::clone(&self.tables.linked);
        let input = move |item| match item {
            Item::Service(event) => ready(quarantine.pass(event, |_| None).map(Input::Service)),
            Item::Slice(event) => {
                linked.note_slice(&event);
                ready(quarantine.pass(event, |_| None).map(Input::Slice))
            }
            Item::End(mark) => ready(Some(Input::End(mark))),
            _ => ready(None),
        };
        let tables = Arc::clone(&self.tables);
        // Outlier detection reads the census from the tables.
        let census =
            census::follow(nodes).inspect(move |it| _ = tables.census.send_replace(Arc::clone(it)));
        let census = census.map(Input::Census).boxed();
        Inputs::new([
            census,
            items.filter_map(input).boxed(),
            host_ports,
            zones.map(Input::Zone).boxed(),
        ])
    }

    /// Writes until `stop`. Nothing is written before all lists are complete, so that the tables of
    /// an earlier run stay in use. The first write is a full one. Blocks.
    pub(crate) async fn run(
        self,
        mut inputs: Inputs<Input>,
        identity: NodeIdentity,
        stop: CancellationToken,
    ) {
        let Self {
            tables,
            timing,
            health,
            balancers,
            quarantine,
        } = self;
        let mut tracker = ServiceTracker::new(identity);
        let mut balancers = LoadBalancers::new(balancers);
        let mut ports = HealthPorts::new(Arc::clone(&health));
        let mut growth = Growth::new(Arc::clone(tables.datapath()));
        let mut sleepers = SleeperTracker::default();
        let mut due = None;

        while let Some(batch) = inputs.next_until(due.take(), &stop).await {
            let arrived = Instant::now();
            for input in &batch {
                sleepers.observe(input, tracker.model());
            }
            // An object is quarantined if the model panics while its guard is alive.
            tracker.handle_all(batch, |input| match input {
                Input::Service(event) => {
                    let suspect = quarantine.suspect_of(event);
                    balancers.observe(event);
                    (suspect, None)
                }
                Input::Slice(event) => (None, quarantine.suspect_of(event)),
                _ => (None, None),
            });

            // Before the write, after which packets may wait for these Services.
            if tracker.is_complete() {
                sleepers.publish(&tables.sleepers, tables.datapath(), tracker.model());
            }
            if !inputs.is_waiting() {
                match write_round(&mut tracker, &tables, &mut growth, &timing, arrived) {
                    Ok(next_round) => due = next_round,
                    // The write may have stopped halfway, so only a full one is safe.
                    Err(error) => {
                        tracing::error!(
                            error = format!("{error:#}"),
                            "failed to write services; retrying with a full sync"
                        );
                        tracker.resync();
                        inputs.retry_later();
                        health.sync_failed();
                    }
                }
            }
            for problem in tracker.problems() {
                quarantine.reporter.problem(problem);
            }

            // Load balancers must not be sent here before the tables hold the endpoints.
            if !inputs.is_waiting() {
                for (service, check) in tracker.health() {
                    ports.set(&service, check);
                    balancers.set_health(&service, check);
                }
                if tracker.is_complete() {
                    balancers.publish(|service| tracker.is_waiting(service));
                    health.synced();
                    tracker.backlog.mark();
                }
            }
        }
    }
}

/// Writes the Services whose turn it is. Returns when to continue, unless an event comes first.
fn write_round(
    tracker: &mut ServiceTracker,
    tables: &ServiceTables,
    growth: &mut Growth,
    timing: &Timing,
    arrived: Instant,
) -> Result<Option<Instant>> {
    write(tracker, tables, timing, arrived)?;
    let round = Instant::now();
    while let Some((turn, service)) = tracker.backlog.pop(Instant::now()) {
        let began = Instant::now();
        let entries = tracker.compute(&service, |service| tables.specs_of(service));
        let has_room = |step, rest| growth.ensure_room(step, rest);
        let progress = tracker.take_step(&service.namespace, has_room);
        let written = write(tracker, tables, timing, arrived);

        let cost = began.elapsed();
        let now = Instant::now();
        let backlog = &mut tracker.backlog;
        match progress {
            Progress::Done => backlog.finish(turn, entries, cost, now),
            Progress::Partial => backlog.suspend(turn, service, cost, now),
            Progress::NoRoom => {
                backlog.suspend(turn, service, cost, now.plus(GROWTH_POLL_INTERVAL));
            }
        }
        written?;
        if round.elapsed() >= ROUND {
            // That time has passed, so the next round starts once new events are read.
            return Ok(Some(round));
        }
    }
    Ok(tracker.backlog.resumes_at())
}

fn write(
    tracker: &mut ServiceTracker,
    tables: &ServiceTables,
    timing: &Timing,
    arrived: Instant,
) -> Result<()> {
    let Some(update) = tracker.next_update() else {
        // Changes without an effect are not measured.
        tracker.programming_delays();
        return Ok(());
    };
    let full = matches!(update, TableUpdate::Full { .. });
    let count = match &update {
        TableUpdate::Full { specs, .. } => specs.len(),
        TableUpdate::Changes { changes, .. } => changes.len(),
    };

    let operations = tables.apply(&update)?;
    SYNC.observe(arrived.elapsed().as_secs_f64());
    for delay in tracker.programming_delays() {
        PROGRAMMING.observe(delay.as_secs_f64());
        timing.observe(delay);
    }
    tracing::debug!(
        services = count,
        operations,
        full,
        us = arrived.elapsed().as_micros(),
        "services written"
    );
    Ok(())
}
