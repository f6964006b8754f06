//! Keeps the packets for sleeping Services, asks the server to wake these, and sends the packets
//! again when there is a backend (ADR 353).

mod activity;
mod queue;

use std::collections::hash_map::{Entry, HashMap};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use anyhow::Result;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use skep_bpf::{Datapath, Sender, WaitEvent, WaitingPacket};
use skep_netmodel::ObjectName;
use skep_netstream::v1::{Kind, WakeRequest};
use skep_netstream::{Client, Replica, Sink as _, WAKES_MAX};
use skep_telemetry::{Buckets, Component, Counter, Family, Gauge, Histogram, Labels};
use tokio::sync::Notify;
use tokio::time::{MissedTickBehavior, interval, sleep};
use tokio_util::sync::CancellationToken;

pub(crate) use self::activity::observe_activity;
use self::queue::{Call, Outcome, Port, Queue};
use crate::services::ServiceTables;

/// The interval at which timeouts and repeated calls are checked while packets wait.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// The pause after a call that woke nothing, which bounds the calls that denied clients cause.
const DENIAL_PAUSE: Duration = Duration::from_millis(100);
/// How long packets wait for the policy loop once their backend is there.
const POLICY_TIMEOUT: Duration = Duration::from_millis(500);
const POLICY_INTERVAL: Duration = Duration::from_millis(2);
/// The interval at which the wait device is repaired. Its routes go with the node's address.
const REPAIR_INTERVAL: Duration = Duration::from_mins(1);

static WAITING: LazyLock<Family<Labels, Gauge>> = LazyLock::new(|| {
    Component::Node.registry().gauges(
        "skep_service_waiting_packets",
        "SYNs and datagrams that wait for a Service to wake",
    )
});
static OUTCOMES: LazyLock<Family<Labels, Counter>> = LazyLock::new(|| {
    Component::Node.registry().counters(
        "skep_service_waits",
        "SYNs and datagrams for sleeping Services, by outcome",
    )
});
static DURATION: LazyLock<Histogram> = LazyLock::new(|| {
    let help = "How long packets waited for a Service that woke";
    let buckets = Buckets::exponential(0.031_25, 2.0, 13);
    Component::Node
        .registry()
        .histogram("skep_service_wait_duration_seconds", help, &buckets)
});

/// The state that the service tables share with this module.
#[derive(Default)]
pub(crate) struct Sleepers {
    /// Whether a Service that scales to zero has been seen.
    is_used: AtomicBool,
    /// Notified after such a Service was written.
    pub(crate) written: Notify,
    scans: Mutex<activity::Scans>,
}

impl Sleepers {
    /// Prepares the host, before the first such Service is written.
    pub(crate) fn prepare(&self, datapath: &Datapath) {
        if !self.is_used.swap(true, Relaxed) {
            ensure_device(datapath);
        }
    }
}

/// Serves waiting packets until `stop`. Blocks.
pub(crate) async fn run(
    tables: Arc<ServiceTables>,
    server: Option<Client>,
    replica: Replica,
    stop: CancellationToken,
) {
    while let Some(Err(error)) = stop
        .run_until_cancelled(serve(&tables, server.as_ref(), &replica))
        .await
    {
        tracing::error!(
            error = format!("{error:#}"),
            "failed to serve connections to sleeping Services; retrying"
        );
        sleep(Duration::from_secs(1)).await;
    }
}

async fn serve(tables: &ServiceTables, server: Option<&Client>, replica: &Replica) -> Result<()> {
    // What came while no daemon ran stays in the buffer until the Services are known.
    if !tables.sleepers.is_used.load(Relaxed) {
        // `skep clean` and older daemons leave the device without its program.
        tables.datapath().repair_wait_device()?;
        tables.sleepers.written.notified().await;
    }
    let mut packets = tables.datapath().waiting_packets()?;
    let last_used = tables.datapath().inspect().last_used()?;
    let mut queue = Queue::default();
    let mut calls = FuturesUnordered::new();
    let [mut check, mut repair] = [CHECK_INTERVAL, REPAIR_INTERVAL].map(interval);
    check.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            batch = packets.next() => {
                if admit(tables, &mut queue, batch?)? {
                    release(tables.datapath(), &mut queue, replica).await?;
                }
            }
            () = tables.sleepers.written.notified() => release(tables.datapath(), &mut queue, replica).await?,
            _ = check.tick(), if !queue.is_idle() => release(tables.datapath(), &mut queue, replica).await?,
            _ = repair.tick() => ensure_device(tables.datapath()),
            Some((call, is_allowed)) = calls.next() => {
                let denied = queue.finish_call(&call, is_allowed, Instant::now());
                count(Outcome::Denied, denied.len());
                report(tables.datapath(), &Vec::from_iter(denied.into_iter().map(|it| (it.packet, WaitEvent::Denied))));
                if is_allowed == Some(true) {
                    last_used.touch(call.id);
                }
            }
        }
        while calls.len() < WAKES_MAX
            && let Some(call) = queue.next_call(Instant::now())
        {
            calls.push(wake(server, call));
        }
        WAITING.get_or_create(&Labels::new()).set(queue.len() as _);
    }
}

/// Adds packets to the queue. Returns whether the Service of one has woken meanwhile.
fn admit(tables: &ServiceTables, queue: &mut Queue, batch: Vec<WaitingPacket>) -> Result<bool> {
    let kernel = tables.datapath().inspect();
    let mut ports = HashMap::new();
    let mut has_woken = false;
    let mut events = Vec::new();
    for packet in batch {
        has_woken |= !kernel.still_waits(&packet)?;
        match ports
            .entry(packet.service)
            .or_insert_with(|| find_port(tables, packet.service))
        {
            Some(port) => {
                let header = WaitingPacket {
                    frame: Vec::new(),
                    ..packet
                };
                let event = match queue
                    .add(port, packet, Instant::now())
                    .inspect_err(|outcome| count(*outcome, 1))
                {
                    Ok(()) => WaitEvent::Kept,
                    Err(Outcome::Denied) => WaitEvent::Denied,
                    Err(Outcome::Full) => WaitEvent::Full,
                    Err(_) => continue,
                };
                events.push((header, event));
            }
            // The Service is gone, or no longer scales to zero.
            None => resend(tables.datapath(), packet, true, Outcome::Released),
        }
    }
    report(tables.datapath(), &events);
    Ok(has_woken)
}

fn report(datapath: &Datapath, events: &[(WaitingPacket, WaitEvent)]) {
    if let Err(error) = datapath.report_waiting(events) {
        tracing::debug!(%error, "failed to add waiting packets to the flow history");
    }
}

fn find_port(tables: &ServiceTables, id: u32) -> Option<Arc<Port>> {
    let text = tables.datapath().inspect().service_name(id).ok()??;
    let (service, name) = text.split_once(':').unwrap_or((&text, ""));
    let service = service
        .split_once('/')
        .map(|(namespace, name)| ObjectName::new(namespace, name))?;
    let spec = tables
        .specs_of(&service)
        .into_iter()
        .find(|spec| spec.name.port == name)?;
    let timeout = Duration::from_secs(spec.options.sleep?.wake_timeout_s.into());
    Some(Arc::new(Port {
        service,
        name: name.to_owned(),
        protocol: spec.protocol,
        timeout,
    }))
}

/// Sends the packets whose Service has woken, and has those refused that are overdue.
async fn release(datapath: &Datapath, queue: &mut Queue, replica: &Replica) -> Result<()> {
    let kernel = datapath.inspect();
    let mut known = HashMap::new();
    let now = Instant::now();
    for packet in queue.packets() {
        if let Entry::Vacant(entry) = known.entry(packet.frontend) {
            entry.insert(kernel.still_waits(packet)?);
        }
    }
    let woken = queue.take(|waiter| known.get(&waiter.packet.frontend) == Some(&false));
    // Until the new pod's identity is in the kernel, an egress policy would drop the packets.
    let (revision, _) = replica.position();
    while !woken.is_empty()
        && !replica.has_marked(Kind::Policy, revision)
        && now.elapsed() < POLICY_TIMEOUT
    {
        sleep(POLICY_INTERVAL).await;
    }
    for waiter in woken {
        DURATION.observe(waiter.waited(Instant::now()).as_secs_f64());
        resend(datapath, waiter.packet, false, Outcome::Released);
    }
    queue
        .expire(now)
        .into_iter()
        .for_each(|waiter| resend(datapath, waiter.packet, true, Outcome::TimedOut));
    Ok(())
}

fn resend(datapath: &Datapath, packet: WaitingPacket, is_last: bool, outcome: Outcome) {
    count(
        datapath
            .resend(packet, is_last)
            .map_or(Outcome::Lost, |()| outcome),
        1,
    );
}

/// Returns whether the policies allow the call; `None` if the server did not answer.
async fn wake(server: Option<&Client>, call: Call) -> (Call, Option<bool>) {
    let Port {
        service,
        name,
        protocol,
        ..
    } = &*call.port;
    let request = WakeRequest {
        namespace: service.namespace.clone(),
        name: service.name.clone(),
        source: if call.sender == Sender::Host {
            String::new()
        } else {
            call.source.to_string()
        },
        node_source: if call.sender == Sender::Host {
            call.source.to_string()
        } else {
            String::new()
        },
        port_name: name.clone(),
        port: call.range_port.into(),
        protocol: protocol.to_string(),
    };
    let Some(server) = server else {
        return (call, None);
    };
    let answer = server.wake(request).await;
    let is_allowed = answer
        .inspect_err(|error| tracing::debug!(%error, %service, "failed to ask for a wake"))
        .ok();
    if is_allowed != Some(true) {
        sleep(DENIAL_PAUSE).await;
    }
    (call, is_allowed)
}

fn ensure_device(datapath: &Datapath) {
    if let Err(error) = datapath.ensure_wait_device() {
        let error = &error as &dyn std::error::Error;
        tracing::error!(
            error,
            "failed to set up the wait device; the host cannot connect to sleeping Services"
        );
    }
}

fn count(outcome: Outcome, packets: usize) {
    OUTCOMES
        .get_or_create(&vec![("outcome", outcome.name().to_owned())])
        .inc_by(packets as u64);
}
