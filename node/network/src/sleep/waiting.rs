//! Holds the packets for sleeping Services, asks for those Services to be woken, and resends the
//! packets when there is a backend (ADR 353, 412).

use std::collections::hash_map::{Entry, HashMap};
use std::collections::{HashSet, VecDeque};
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use anyhow::Result;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use skep_bpf::{Datapath, Sender, WaitEvent, WaitingPacket};
use skep_clock::InstantExt as _;
use skep_netmodel::{ObjectName, Protocol};
use skep_netstream::v1::Kind;
use skep_netstream::{Client, Replica, Sink as _, WAKES_MAX};
use skep_telemetry::{Buckets, Component, Counter, Family, Gauge, Histogram, Labels};
use tokio::net::TcpStream;
use tokio::time::{MissedTickBehavior, interval, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::herd::{Backends, Herd};
use super::queue::{Outcome, Port, Queue, Waiter};
use super::sleepers::{Sleeper, ensure_wait_device};
use super::waker::Waker;
use crate::services::ServiceTables;

/// The interval at which timeouts and repeated calls are checked while packets wait.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// How long a hold outlasts this loop.
const HOLD_LEASE: Duration = Duration::from_secs(2);
/// How long packets wait for the policy loop once their backend is there.
const POLICY_TIMEOUT: Duration = Duration::from_millis(500);
const POLICY_INTERVAL: Duration = Duration::from_millis(2);
/// A backend that does not refuse a connection in this time is behind a policy, and is trusted.
const PROBE_TIMEOUT: Duration = Duration::from_millis(250);
const PROBE_PAUSE: Duration = Duration::from_millis(100);
/// The backends that a node probes at once to see whether they listen yet. Further ones follow.
#[doc(alias = "limit")]
const LISTENER_PROBES_MAX: usize = 64;
/// The segment after a cookie turns into the backend's SYN. It is sent again at this interval, so
/// that its data need not wait for the client's next retransmission.
const REPEAT_INTERVAL: Duration = Duration::from_millis(20);
const REPEATS: u32 = 3;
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

/// The state of one run of the loop.
struct Waiting<'a> {
    tables: &'a ServiceTables,
    /// `None` if the node enforces no policies.
    replica: Option<&'a Replica>,
    queue: Queue,
    /// By the id of each service that has waiting packets.
    gates: HashMap<u32, Gate>,
    /// Each ends with a service, a backend, and whether that accepts connections.
    probes: FuturesUnordered<BoxFuture<'static, (u32, SocketAddr, bool)>>,
    /// Segments to send again: when, and how many more times.
    repeats: VecDeque<(Instant, u32, WaitingPacket)>,
}

/// What keeps the packets for one port of a Service waiting.
#[derive(Default)]
struct Gate {
    herd: Herd,
    /// Whether the kernel has backends for it, so that it needs no wake.
    has_backends: bool,
    /// Whether a backend may be ready before it listens.
    needs_probes: bool,
    listening: HashSet<SocketAddr>,
    /// The backends that are being probed, or may be again at this time.
    probed: HashMap<SocketAddr, Option<Instant>>,
    is_held: bool,
}

/// Serves waiting packets until `stop`. Blocks.
pub(crate) async fn run(
    tables: Arc<ServiceTables>,
    server: Option<Client>,
    replica: Option<Replica>,
    stop: CancellationToken,
) {
    while let Some(Err(error)) = stop
        .run_until_cancelled(serve(&tables, server.clone(), replica.as_ref()))
        .await
    {
        tracing::error!(
            error = format!("{error:#}"),
            "failed to serve connections to sleeping Services; retrying"
        );
        sleep(Duration::from_secs(1)).await;
    }
}

async fn serve(
    tables: &ServiceTables,
    server: Option<Client>,
    replica: Option<&Replica>,
) -> Result<()> {
    let sleepers = &tables.sleepers;
    let datapath = tables.datapath();
    // Packets that arrived while no daemon ran stay in the buffer until the Services are known.
    if !*sleepers.is_used.borrow() {
        // `skep clean` and older daemons leave the device without its program.
        datapath.repair_wait_device()?;
        sleepers.written.notified().await;
    }

    let mut packets = datapath.waiting_packets()?;
    let mut waker = Waker::new(server, sleepers.report.clone());
    let mut calls = FuturesUnordered::new();
    let mut repair = interval(REPAIR_INTERVAL);
    let mut check = interval(CHECK_INTERVAL);
    check.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut waiting = Waiting {
        tables,
        replica,
        queue: Queue::default(),
        gates: HashMap::new(),
        probes: FuturesUnordered::new(),
        repeats: VecDeque::new(),
    };
    loop {
        let next_repeat = waiting.repeats.front().map(|(due, ..)| *due);
        tokio::select! {
            batch = packets.next() => {
                if waiting.admit(batch?)? {
                    waiting.release().await?;
                }
            }
            () = sleepers.written.notified() => waiting.release().await?,
            _ = check.tick(), if !(waiting.is_idle() && waker.is_idle()) => {
                waker.expire(Instant::now());
                waiting.release().await?;
            }
            _ = repair.tick() => ensure_wait_device(datapath),
            Some((id, backend, listens)) = waiting.probes.next() => {
                if waiting.finish_probe(id, backend, listens) {
                    waiting.release().await?;
                }
            }
            () = sleep_until(next_repeat.unwrap_or_else(Instant::now).into()),
                if next_repeat.is_some() => waiting.repeat(),
            Some((call, is_allowed)) = calls.next() => {
                let denied = waiting.queue.finish_call(&call, is_allowed, Instant::now());
                count(Outcome::Denied, denied.len());
                let events = denied.into_iter().map(|waiter| (waiter.packet, WaitEvent::Denied));
                report(datapath, &Vec::from_iter(events));
            }
        }

        while calls.len() < WAKES_MAX
            && waker.has_room()
            && let Some(call) = waiting.queue.next_call(Instant::now())
        {
            if waiting
                .gates
                .get(&call.id)
                .is_some_and(|it| it.has_backends)
            {
                waiting.queue.finish_call(&call, Some(true), Instant::now());
            } else {
                calls.push(waker.wake(call));
            }
        }
        WAITING
            .get_or_create(&Labels::new())
            .set(waiting.queue.len() as _);
    }
}

impl Waiting<'_> {
    fn is_idle(&self) -> bool {
        self.queue.is_idle() && self.gates.is_empty()
    }

    /// Adds packets to the queue. Returns whether the Service of one has woken meanwhile.
    fn admit(&mut self, batch: Vec<WaitingPacket>) -> Result<bool> {
        let datapath = self.tables.datapath();
        let kernel = datapath.inspect();
        let mut ports = HashMap::new();
        let mut has_woken = false;
        let mut events = Vec::new();
        for packet in batch {
            let id = packet.service;
            let found = ports
                .entry(id)
                .or_insert_with(|| find_port(self.tables, &packet));
            let Some(port) = found else {
                // The Service is gone, or no longer scales to zero.
                resend(datapath, packet, true, Outcome::Released);
                continue;
            };
            let sleeper = self.tables.sleepers.get(&port.service);
            if sleeper
                .as_ref()
                .is_some_and(|it| is_ignored(it, port, &packet))
            {
                resend(datapath, packet, true, Outcome::Ignored);
                continue;
            }

            let gate = self.gates.entry(id).or_default();
            if let Some(sleeper) = sleeper {
                gate.follow(&sleeper, port);
            }
            // The next check finds what a gate with backends lets through.
            has_woken |= kernel.backends_for(&packet)?.is_some() && !gate.has_backends;

            // The flow history needs no payload.
            let header = WaitingPacket {
                frame: Vec::new(),
                ..packet
            };
            let added = self.queue.add(port, packet, Instant::now());
            let event = match added.inspect_err(|outcome| count(*outcome, 1)) {
                Ok(()) => WaitEvent::Kept,
                Err(Outcome::Denied) => WaitEvent::Denied,
                Err(Outcome::Full) => WaitEvent::Full,
                // The packet was overdue when it was read.
                Err(_) => continue,
            };
            events.push((header, event));
        }
        report(datapath, &events);
        Ok(has_woken)
    }

    /// Resends the packets whose turn it is. Overdue packets are resent a last time, so that the
    /// datapath refuses them.
    async fn release(&mut self) -> Result<()> {
        let datapath = self.tables.datapath();
        let now = Instant::now();
        self.refuse_ignored();
        let released = self.take_released(now)?;

        // Until the new pod's identity is in the kernel, an egress policy would drop the packets.
        if let Some(replica) = self.replica.filter(|_| !released.is_empty()) {
            let (revision, _) = replica.position();
            while !replica.has_marked(Kind::Policy, revision) && now.elapsed() < POLICY_TIMEOUT {
                sleep(POLICY_INTERVAL).await;
            }
        }

        for waiter in released {
            let now = Instant::now();
            DURATION.observe(waiter.waited(now).as_secs_f64());
            if waiter.packet.follows_cookie() {
                let due = now.plus(REPEAT_INTERVAL);
                self.repeats
                    .push_back((due, REPEATS, waiter.packet.clone()));
            }
            resend(datapath, waiter.packet, false, Outcome::Released);
        }
        for waiter in self.queue.expire(now) {
            resend(datapath, waiter.packet, true, Outcome::TimedOut);
        }
        Ok(())
    }

    /// A pod may call its own Service before a slice has its address.
    fn refuse_ignored(&mut self) {
        let mut sleepers = HashMap::new();
        let ignored = self.queue.take(|Waiter { packet, call, .. }| {
            let find = || self.tables.sleepers.get(&call.port.service);
            let sleeper = sleepers.entry(call.id).or_insert_with(find).as_ref();
            sleeper.is_some_and(|it| is_ignored(it, &call.port, packet))
        });
        for waiter in ignored {
            resend(
                self.tables.datapath(),
                waiter.packet,
                true,
                Outcome::Ignored,
            );
        }
    }

    /// Removes the packets that may go on from the queue, and holds the services that keep others.
    fn take_released(&mut self, now: Instant) -> Result<Vec<Waiter>> {
        let datapath = self.tables.datapath();
        let kernel = datapath.inspect();
        let mut frontends = HashMap::new();
        // The port of each service, its packets, and its ready backends if it has woken.
        let mut services = HashMap::new();
        for Waiter { packet, call, .. } in self.queue.waiters() {
            // One lookup for each frontend, however many packets wait for it.
            let ready = match frontends.entry(packet.frontend) {
                Entry::Occupied(entry) => *entry.get(),
                Entry::Vacant(entry) => *entry.insert(kernel.backends_for(packet)?),
            };
            let new = || (Arc::clone(&call.port), 0, None);
            let (_, waiting, most) = services.entry(call.id).or_insert_with(new);
            *waiting += 1;
            *most = ready.max(*most);
        }

        for (id, gate) in self.gates.extract_if(|id, _| !services.contains_key(id)) {
            if gate.is_held {
                datapath.hold(id, None)?;
            }
        }
        let mut allowances = HashMap::new();
        for (id, (port, waiting, ready)) in services {
            let allowance = self.open_gate(id, &port, waiting, ready, now)?;
            allowances.insert(id, allowance);
        }

        Ok(self.queue.take(|Waiter { packet, call, .. }| {
            let has_woken = frontends.get(&packet.frontend).is_some_and(Option::is_some);
            let left = allowances
                .get_mut(&call.id)
                .filter(|left| **left > 0 && has_woken);
            left.map(|left| *left -= 1).is_some()
        }))
    }

    /// Returns how many of a service's packets go on. `ready` is `None` while it sleeps.
    fn open_gate(
        &mut self,
        id: u32,
        port: &Port,
        waiting: usize,
        ready: Option<u32>,
        now: Instant,
    ) -> Result<usize> {
        let gate = self.gates.entry(id).or_default();
        gate.has_backends = ready.is_some();
        // A client's later datagrams would pass those that wait.
        if port.protocol != Protocol::Tcp {
            return Ok(waiting);
        }
        if let Some(sleeper) = self.tables.sleepers.get(&port.service) {
            gate.follow(&sleeper, port);
        }

        let mut unconfirmed = Vec::new();
        if gate.needs_probes && gate.has_backends {
            unconfirmed = active_backends(self.tables, port);
            unconfirmed.retain(|backend| !gate.listening.contains(backend));
        }
        for &backend in &unconfirmed {
            let next = gate.probed.entry(backend).or_insert(Some(now));
            if next.is_some_and(|next| next <= now) && self.probes.len() < LISTENER_PROBES_MAX {
                *next = None;
                let probe = listens(backend).map(move |listens| (id, backend, listens));
                self.probes.push(probe.boxed());
            }
        }

        let allowance = ready.map_or(0, |ready| {
            let backends = Backends {
                ready: ready as usize,
                unconfirmed: unconfirmed.len(),
            };
            gate.herd.release(waiting, backends, now)
        });
        // The hold begins before the first backend is there, or repeated SYNs would reach it.
        let left = waiting - allowance;
        let is_held = left > 0 && (gate.needs_probes || gate.herd.is_paced(left));
        if is_held || gate.is_held {
            self.tables
                .datapath()
                .hold(id, is_held.then_some(HOLD_LEASE))?;
        }
        gate.is_held = is_held;
        Ok(allowance)
    }

    /// Returns whether that may let packets go on.
    fn finish_probe(&mut self, id: u32, backend: SocketAddr, listens: bool) -> bool {
        let Some(gate) = self.gates.get_mut(&id) else {
            return false;
        };
        gate.probed
            .insert(backend, Some(Instant::now().plus(PROBE_PAUSE)));
        listens && gate.listening.insert(backend)
    }

    fn repeat(&mut self) {
        let now = Instant::now();
        while let Some((_, left, packet)) = self.repeats.pop_front_if(|(due, ..)| *due <= now) {
            if left > 1 {
                self.repeats
                    .push_back((now.plus(REPEAT_INTERVAL), left - 1, packet.clone()));
            }
            // The client retransmits it if this fails.
            drop(self.tables.datapath().resend(packet, false));
        }
    }
}

impl Gate {
    /// Keeps what the Service's state says about a wake. The state forgets it with the first pod.
    fn follow(&mut self, sleeper: &Sleeper, port: &Port) {
        let replicas = usize::try_from(sleeper.state.replicas).unwrap_or(0);
        self.herd.replicas = self.herd.replicas.max(replicas);
        self.needs_probes |= sleeper.state.is_readiness_unknown && port.protocol == Protocol::Tcp;
    }
}

/// Whether a packet must not wait for its Service, nor wake it. One of the Service's own pods would
/// wait for itself.
fn is_ignored(sleeper: &Sleeper, port: &Port, packet: &WaitingPacket) -> bool {
    let client = packet.client.ip();
    let is_from_pod = matches!(packet.sender, Sender::Namespace(_));
    (is_from_pod && sleeper.pods.addresses.contains(&client))
        || sleeper.settings.exclusions.has_source(client)
        || sleeper.ignored_ports.contains(&port.name)
}

fn active_backends(tables: &ServiceTables, port: &Port) -> Vec<SocketAddr> {
    let specs = tables.specs_of(&port.service);
    let own = specs
        .iter()
        .filter(|spec| spec.name.port == port.name && spec.name.v6 == port.is_v6);
    let active = own.flat_map(|spec| spec.active());
    active
        .map(|it| SocketAddr::new(it.address, it.port))
        .collect()
}

async fn listens(backend: SocketAddr) -> bool {
    let connected = timeout(PROBE_TIMEOUT, TcpStream::connect(backend)).await;
    !matches!(connected, Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused)
}

fn report(datapath: &Datapath, events: &[(WaitingPacket, WaitEvent)]) {
    if let Err(error) = datapath.report_waiting(events) {
        tracing::debug!(%error, "failed to add waiting packets to the flow history");
    }
}

/// Finds the port that has a service ID, through its name in the kernel: `NAMESPACE/NAME[:PORT]`.
fn find_port(tables: &ServiceTables, packet: &WaitingPacket) -> Option<Arc<Port>> {
    let text = tables
        .datapath()
        .inspect()
        .service_name(packet.service)
        .ok()??;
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
        is_v6: packet.called.is_ipv6(),
        timeout,
    }))
}

fn resend(datapath: &Datapath, packet: WaitingPacket, is_last: bool, outcome: Outcome) {
    let sent = datapath.resend(packet, is_last);
    count(sent.map_or(Outcome::Lost, |()| outcome), 1);
}

fn count(outcome: Outcome, packets: usize) {
    OUTCOMES
        .get_or_create(&vec![("outcome", outcome.name().to_owned())])
        .inc_by(packets as u64);
}
