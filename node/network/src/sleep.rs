//! Holds the packets for sleeping Services, asks the server to wake those Services, and resends the
//! packets when there is a backend (ADR 353).

mod queue;

use std::collections::hash_map::{Entry, HashMap};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use anyhow::Result;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use skep_bpf::{Datapath, WaitEvent, WaitingPacket};
use skep_netmodel::ObjectName;
use skep_netstream::v1::Kind;
use skep_netstream::{Client, Replica, Sink as _, WAKES_MAX};
use skep_telemetry::{Buckets, Component, Counter, Family, Gauge, Histogram, Labels};
use tokio::time::{MissedTickBehavior, interval, sleep};
use tokio_util::sync::CancellationToken;

use self::queue::{Call, Outcome, Port, Queue};
use crate::services::ServiceTables;
use crate::sleepers::ensure_wait_device;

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
    // Packets that arrived while no daemon ran stay in the buffer until the Services are known.
    if !tables.sleepers.is_used() {
        // `skep clean` and older daemons leave the device without its program.
        tables.datapath().repair_wait_device()?;
        tables.sleepers.written.notified().await;
    }

    let datapath = tables.datapath();
    let mut packets = datapath.waiting_packets()?;
    let last_used = datapath.inspect().last_used()?;
    let mut queue = Queue::default();
    let mut calls = FuturesUnordered::new();
    let mut repair = interval(REPAIR_INTERVAL);
    let mut check = interval(CHECK_INTERVAL);
    check.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            batch = packets.next() => {
                if admit(tables, &mut queue, batch?)? {
                    release(datapath, &mut queue, replica).await?;
                }
            }
            () = tables.sleepers.written.notified() => release(datapath, &mut queue, replica).await?,
            _ = check.tick(), if !queue.is_idle() => release(datapath, &mut queue, replica).await?,
            _ = repair.tick() => ensure_wait_device(datapath),
            Some((call, is_allowed)) = calls.next() => {
                let denied = queue.finish_call(&call, is_allowed, Instant::now());
                count(Outcome::Denied, denied.len());
                let events = denied.into_iter().map(|waiter| (waiter.packet, WaitEvent::Denied));
                report(datapath, &Vec::from_iter(events));
                // Only a connection that policy allows counts as use of the Service (ADR 358).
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
                // The flow history needs no payload.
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
                    // The packet was overdue when it was read.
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

/// Finds the port that has a service ID, through its name in the kernel: `NAMESPACE/NAME[:PORT]`.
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

/// Resends the packets whose Service has woken. Overdue packets are resent a last time, so that the
/// datapath refuses them.
async fn release(datapath: &Datapath, queue: &mut Queue, replica: &Replica) -> Result<()> {
    let kernel = datapath.inspect();
    let mut still_waits = HashMap::new();
    let now = Instant::now();
    // One lookup for each frontend, however many packets wait for it.
    for packet in queue.packets() {
        if let Entry::Vacant(entry) = still_waits.entry(packet.frontend) {
            entry.insert(kernel.still_waits(packet)?);
        }
    }
    let woken = queue.take(|waiter| still_waits.get(&waiter.packet.frontend) == Some(&false));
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
    for waiter in queue.expire(now) {
        resend(datapath, waiter.packet, true, Outcome::TimedOut);
    }
    Ok(())
}

fn resend(datapath: &Datapath, packet: WaitingPacket, is_last: bool, outcome: Outcome) {
    let sent = datapath.resend(packet, is_last);
    count(sent.map_or(Outcome::Lost, |()| outcome), 1);
}

/// Returns whether the policies allow the call; `None` if the server did not answer.
async fn wake(server: Option<&Client>, call: Call) -> (Call, Option<bool>) {
    let service = &call.port.service;
    // Without the network stream, there is no server to ask.
    let Some(server) = server else {
        return (call, None);
    };
    let answer = server.wake(call.request()).await;
    let is_allowed = answer
        .inspect_err(|error| tracing::debug!(%error, %service, "failed to ask for a wake"))
        .ok();
    if is_allowed != Some(true) {
        sleep(DENIAL_PAUSE).await;
    }
    (call, is_allowed)
}

fn count(outcome: Outcome, packets: usize) {
    OUTCOMES
        .get_or_create(&vec![("outcome", outcome.name().to_owned())])
        .inc_by(packets as u64);
}
