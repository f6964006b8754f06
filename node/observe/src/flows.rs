//! Flow watchers. Filters run in the kernel, and one thread reads the events.

mod counts;

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use skep_bpf::{
    Datapath, FlowEvent, FlowEvents, FlowVerdict, FlowWatch, Inspector, Metric,
    WATCHED_SERVICES_MAX, WATCHES_MAX, event_time, reason_name,
};
use skep_cni::Network;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tonic::Status;

use self::counts::Count;
pub(crate) use self::counts::FlowCounts;
use crate::status::failed;
use crate::{Verify, v1};

/// Polling interval. The kernel buffers about 13,000 events.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Events in one poll, so that a flood does not keep the others from being sent.
const POLL_EVENTS_MAX: usize = 1 << 15;
/// Cache TTL for names and filters.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// The result of a read of all Services is kept at least this many times as long as the read took.
const SCAN_TTL_FACTOR: u32 = 20;
/// Batches that wait for a slow watcher. Further ones are lost, and counted.
const BATCHES_QUEUED_MAX: usize = 8;

/// Trace events are sent only on request, because each connection has several.
const DECIDED: (FlowVerdict, &str) = (FlowVerdict::DECIDED, "decided");
/// Also only on request, because the connection is reported as forwarded too.
const AUDITED: (FlowVerdict, &str) = (FlowVerdict::AUDITED, "audited");
const VERDICTS: [(FlowVerdict, &str); 6] = [
    (FlowVerdict::FORWARDED, "forwarded"),
    (FlowVerdict::REFUSED, "refused"),
    (FlowVerdict::DROPPED, "dropped"),
    (FlowVerdict::WAITING, "waiting"),
    DECIDED,
    AUDITED,
];

/// A name that is not that of a flow verdict.
#[derive(Debug, thiserror::Error)]
#[error("{0} is not a verdict: forwarded, refused, dropped, waiting, audited or decided")]
pub struct UnknownVerdict(String);

/// The data needed to decode a node's events.
#[derive(Clone)]
pub(crate) struct Sources {
    pub(crate) node: String,
    pub(crate) datapath: Weak<Datapath>,
    pub(crate) network: Option<Weak<Network>>,
    /// The components that know pods and policies.
    pub(crate) known: Vec<Weak<dyn Verify>>,
    pub(crate) counts: FlowCounts,
}

/// The watchers of a node, at most [`WATCHES_MAX`].
#[derive(Clone, Default)]
pub(crate) struct FlowWatchers(Arc<Mutex<Slots>>);

#[derive(Default)]
struct Slots {
    watchers: [Option<Watcher>; WATCHES_MAX],
    /// Whether the thread that reads the events is running.
    has_reader: bool,
}

struct Watcher {
    wanted: v1::WatchFlowsRequest,
    watch: FlowWatch,
    sender: mpsc::Sender<Vec<v1::FlowEvent>>,
    /// Events that were lost since the last batch.
    lost: u64,
    /// Addresses and ports of the backends of the watched Service, once they were needed.
    backends: Scan<HashSet<(String, u32)>>,
}

/// The cached result of a read of all Services, which any pod's packet can cause.
#[derive(Default)]
struct Scan<T>(Option<(T, Instant, Duration)>);

impl<T> Scan<T> {
    fn get(&mut self, read: impl FnOnce() -> T) -> &T {
        let timed = || {
            let start = Instant::now();
            (
                read(),
                start,
                start.elapsed().saturating_mul(SCAN_TTL_FACTOR),
            )
        };
        &self.0.get_or_insert_with(timed).0
    }

    fn expire(&mut self, now: Instant) {
        self.0
            .take_if(|(_, start, ttl)| now.saturating_duration_since(*start) > *ttl);
    }
}

impl Watcher {
    /// Whether an event that passed the kernel's filter matches. For a Service watcher, the kernel
    /// passes all drops without a Service; only those to its backends match.
    fn wants(&mut self, kernel: &Inspector, event: &v1::FlowEvent) -> bool {
        if self.wanted.service.is_empty() {
            return true;
        }
        // The kernel does not know the Service of a closed port.
        if let Some(service) = &event.service {
            return service.split(':').next() == self.wanted.service.split(':').next();
        }
        let backends = self.backends.get(|| {
            let is_named = |name: &str| name.starts_with(&self.wanted.service);
            let services = kernel.select_services(&is_named, true, &|_, _| true);
            let backends = services
                .into_iter()
                .flatten()
                .flatten()
                .filter(|row| self.watch.services.contains(&row.id))
                .flat_map(|row| row.backend_ends());
            backends
                .map(|end| (end.ip().to_string(), end.port().into()))
                .collect()
        });

        // A backend with port 0 is reached at any port.
        event.destination.as_ref().is_some_and(|to| {
            [to.port(), 0]
                .iter()
                .any(|port| backends.contains(&(to.ip().to_owned(), *port)))
        })
    }
}

impl FlowWatchers {
    /// Adds a watcher, which is removed when the receiver is dropped, or sends it the history of
    /// the addresses that `is_shown` accepts. Blocks, within a Tokio runtime.
    pub(crate) fn add(
        &self,
        sources: Sources,
        wanted: v1::WatchFlowsRequest,
        is_shown: &dyn Fn(IpAddr) -> bool,
    ) -> Result<mpsc::Receiver<Vec<v1::FlowEvent>>, Status> {
        let datapath = sources
            .datapath
            .upgrade()
            .ok_or_else(|| Status::unavailable("the node is stopping"))?;
        let kernel = datapath.inspect();
        let mut watch = filter(&wanted, &kernel, &sources)?;
        if !wanted.pod.is_empty() {
            watch.netns = netns_of(
                &watch,
                &kernel,
                &find_namespaces(&sources, &Handle::current()),
            );
        }

        let (sender, receiver) = mpsc::channel(BATCHES_QUEUED_MAX);
        let watcher = Watcher {
            wanted,
            watch,
            sender,
            lost: 0,
            backends: Scan::default(),
        };

        // The history is read once, and needs no slot in the kernel.
        if watcher.wanted.since_s != 0 {
            return send_history(watcher, &kernel, sources, is_shown).map(|()| receiver);
        }

        let mut slots = self.0.lock();
        let is_free =
            |slot: &&mut Option<Watcher>| slot.as_ref().is_none_or(|one| one.sender.is_closed());
        let slot = slots.watchers.iter_mut().find(is_free);
        let full = || {
            Status::resource_exhausted(format!(
                "too many flow watchers: the limit is {WATCHES_MAX}"
            ))
        };

        *slot.ok_or_else(full)? = Some(watcher);
        if !slots.has_reader {
            let events = datapath.flow_events().map_err(|error| failed(&error))?;
            let reader = Reader::new(self.clone(), sources, events);
            let thread = std::thread::Builder::new()
                .name("flow-events".to_owned())
                .spawn(move || reader.run());
            thread.map_err(|error| Status::internal(error.to_string()))?;
            slots.has_reader = true;
        }

        slots.write(&datapath)?;
        Ok(receiver)
    }
}

impl Slots {
    /// Writes the filters of all watchers to the kernel.
    fn write(&self, datapath: &Datapath) -> Result<(), Status> {
        let watches = self
            .watchers
            .each_ref()
            .map(|slot| slot.as_ref().map(|one| one.watch).unwrap_or_default());
        datapath
            .set_watches(&watches)
            .map_err(|error| failed(&error))
    }
}

impl Sources {
    fn known(&self) -> impl Iterator<Item = Arc<dyn Verify>> {
        self.known.iter().filter_map(Weak::upgrade)
    }
}

/// Sends the flow history as one batch. Its pods are those that have the addresses now.
fn send_history(
    mut watcher: Watcher,
    kernel: &Inspector,
    sources: Sources,
    is_shown: &dyn Fn(IpAddr) -> bool,
) -> Result<(), Status> {
    let since = Duration::from_secs(watcher.wanted.since_s.into());
    let kept = sources.counts.recent_flows(kernel, since, &watcher.watch);
    let has_gaps = sources.counts.has_gaps(kernel, since);
    let gap = has_gaps
        .map_err(|error| failed(&error))?
        .then(|| v1::FlowEvent {
            node: Some(sources.node.clone()),
            lost: Some(0),
            ..v1::FlowEvent::default()
        });
    let mut decoder = Decoder {
        sources,
        runtime: Handle::current(),
        names: Names::default(),
    };

    let mut kept = kept.map_err(|error| failed(&error))?;
    kept.retain(|(event, _)| {
        is_shown(event.dst.into()) || decoder.source(kernel, event).is_some_and(is_shown)
    });

    let message = |(event, count): (FlowEvent, Option<Count>)| {
        // A socket hook reports the namespace, and drops no packet.
        let counts_packets = event.verdict == FlowVerdict::DROPPED && event.netns == 0;
        v1::FlowEvent {
            count: count.map(|it| it.min),
            count_max: count.filter(|it| it.max != it.min).map(|it| it.max),
            counts_packets: counts_packets.then_some(true),
            not_before: count.and_then(|it| timestamp(it.not_before_ns?)),
            ..decoder.message(kernel, &event)
        }
    };

    let mut batch: Vec<_> = kept.into_iter().map(message).collect();
    batch.retain(|event| watcher.wants(kernel, event));
    batch.extend(gap);
    watcher
        .sender
        .try_send(batch)
        .map_err(|error| Status::internal(error.to_string()))
}

/// The kernel-side filter.
fn filter(
    wanted: &v1::WatchFlowsRequest,
    kernel: &Inspector,
    sources: &Sources,
) -> Result<FlowWatch, Status> {
    let verdicts =
        verdicts(&wanted.verdict).map_err(|error| Status::invalid_argument(error.to_string()))?;
    let mut watch = FlowWatch {
        verdicts: verdicts.into(),
        ..FlowWatch::default()
    };

    watch.port = match u16::try_from(wanted.port) {
        Ok(port) => skep_bpf::Be16::new(port),
        Err(_) => {
            return Err(Status::invalid_argument(format!(
                "{} is not a port",
                wanted.port
            )));
        }
    };

    if !wanted.service.is_empty() {
        let ids = kernel
            .service_ids(&wanted.service)
            .map_err(|error| failed(&error))?;
        if ids.is_empty() {
            return Err(Status::not_found(format!(
                "there is no Service {}",
                wanted.service
            )));
        }
        if ids.len() > WATCHED_SERVICES_MAX {
            let text = format!(
                "{} has too many ports: name one, as in {0}:http",
                wanted.service
            );
            return Err(Status::invalid_argument(text));
        }
        watch.services[..ids.len()].copy_from_slice(&ids);
    }

    if !wanted.pod.is_empty() {
        let listed: Result<Vec<IpAddr>, _> = wanted.pod.split(',').map(str::parse).collect();
        let addresses = match (listed, wanted.pod.split_once('/')) {
            (Ok(addresses), _) => addresses,
            (_, Some((namespace, name))) => sources
                .known()
                .flat_map(|one| one.pod_addresses(namespace, name))
                .collect(),
            _ => {
                return Err(Status::invalid_argument(format!(
                    "{} is neither NAMESPACE/NAME nor an address",
                    wanted.pod
                )));
            }
        };
        if addresses.is_empty() {
            return Err(Status::not_found(format!(
                "there is no pod {} with an address of its own",
                wanted.pod
            )));
        }
        for (slot, address) in watch.addrs.iter_mut().zip(addresses) {
            *slot = address.into();
        }
    }
    Ok(watch)
}

/// Parses a comma-separated list of verdicts. An empty list selects the default ones.
pub(crate) fn verdicts(list: &str) -> Result<FlowVerdict, UnknownVerdict> {
    let mut wanted = FlowVerdict::empty();
    for name in list.split(',').filter(|name| !name.is_empty()) {
        let known = VERDICTS.iter().find(|(_, known)| *known == name);
        let (verdict, _) = known.ok_or_else(|| UnknownVerdict(name.to_owned()))?;
        wanted |= *verdict;
    }
    let usual = VERDICTS
        .iter()
        .filter(|verdict| ![DECIDED, AUDITED].contains(verdict));
    Ok(if wanted.is_empty() {
        usual.map(|(verdict, _)| *verdict).collect()
    } else {
        wanted
    })
}

/// Addresses of this node's pods by the cookie of their network namespace.
type Namespaces = HashMap<u64, Vec<IpAddr>>;

fn find_namespaces(sources: &Sources, runtime: &Handle) -> Namespaces {
    let Some(network) = sources.network.as_ref().and_then(Weak::upgrade) else {
        let datapath = sources.datapath.upgrade();
        let pods = datapath.and_then(|it| it.inspect().foreign_namespaces().ok());
        let mut found = Namespaces::new();
        for (address, cookie) in pods.into_iter().flatten() {
            found.entry(cookie).or_default().push(address);
        }
        return found;
    };
    let attachments = runtime.block_on(network.attachments());
    let paths: Vec<PathBuf> = attachments.iter().map(|one| one.netns.clone()).collect();
    let cookies = skep_bpf::netns_cookies(&paths);
    cookies
        .into_iter()
        .zip(attachments)
        .filter_map(|(cookie, one)| Some((cookie?, one.addresses)))
        .collect()
}

/// The cookie of the network namespace with the watched addresses. 0 if it is on another node.
fn netns_of(watch: &FlowWatch, kernel: &Inspector, namespaces: &Namespaces) -> u64 {
    let is_watched = |addresses: &[IpAddr]| {
        addresses
            .iter()
            .any(|one| watch.addrs.contains(&(*one).into()))
    };

    let of_pod = namespaces
        .iter()
        .find(|(_, addresses)| is_watched(addresses))
        .map(|(cookie, _)| *cookie);
    let of_node = [true, false]
        .into_iter()
        .filter_map(|v4| kernel.own_netns(v4).ok());
    let mut of_node = of_node.filter(|(_, address)| address.is_some_and(|one| is_watched(&[one])));
    of_pod
        .or_else(|| of_node.next().map(|(cookie, _)| cookie))
        .unwrap_or(0)
}

/// Reads the events while there are watchers.
struct Reader {
    watchers: FlowWatchers,
    decoder: Decoder,
    events: FlowEvents,
    refreshed: Instant,
    /// Counter of events that did not fit into the kernel's buffer.
    lost: u64,
}

/// Turns events into messages with names.
struct Decoder {
    sources: Sources,
    runtime: Handle,
    names: Names,
}

/// Cache of recently resolved names.
#[derive(Default)]
struct Names {
    services: HashMap<u32, Option<String>>,
    /// The id of a service port by cluster IP, once one was needed.
    cluster_ips: Scan<HashMap<IpAddr, u32>>,
    pods: HashMap<IpAddr, Option<String>>,
    backends: HashMap<(u32, IpAddr), Option<String>>,
    netns: Namespaces,
}

impl Reader {
    fn new(watchers: FlowWatchers, sources: Sources, events: FlowEvents) -> Self {
        let lost = sources
            .datapath
            .upgrade()
            .map_or(0, |datapath| lost_events(&datapath.inspect()));
        let decoder = Decoder {
            sources,
            runtime: Handle::current(),
            names: Names::default(),
        };

        Self {
            watchers,
            decoder,
            events,
            refreshed: Instant::now(),
            lost,
        }
    }

    fn run(mut self) {
        self.decoder.names.netns = find_namespaces(&self.decoder.sources, &self.decoder.runtime);
        let mut is_fresh = false;
        while let Some(datapath) = self.decoder.sources.datapath.upgrade() {
            let kernel = datapath.inspect();
            if !is_fresh || self.refreshed.elapsed() > REFRESH_INTERVAL {
                self.refresh(&datapath, &kernel);
                is_fresh = true;
            }
            self.forward(&kernel);
            let mut slots = self.watchers.0.lock();
            let mut changed = false;
            for slot in &mut slots.watchers {
                if slot.as_ref().is_some_and(|one| one.sender.is_closed()) {
                    *slot = None;
                    changed = true;
                }
            }
            if changed && let Err(error) = slots.write(&datapath) {
                tracing::warn!(
                    %error,
                    "failed to disable flow events; programs keep emitting them"
                );
            }
            if slots.watchers.iter().all(Option::is_none) {
                slots.has_reader = false;
                return;
            }
            // The thread must keep neither the lock nor the datapath while it sleeps.
            drop((slots, kernel, datapath));
            std::thread::sleep(POLL_INTERVAL);
        }

        // The node is stopping.
        *self.watchers.0.lock() = Slots::default();
    }

    /// Resolves everything again, because pods and services may have changed.
    fn refresh(&mut self, datapath: &Datapath, kernel: &Inspector) {
        self.decoder.names.services = HashMap::new();
        self.decoder.names.pods = HashMap::new();
        self.decoder.names.backends = HashMap::new();
        self.decoder.names.cluster_ips.expire(Instant::now());
        self.refreshed = Instant::now();

        // Listing the network namespaces is expensive, and only a pod filter needs them fresh.
        let has_pod_filter = {
            let slots = self.watchers.0.lock();
            slots
                .watchers
                .iter()
                .flatten()
                .any(|one| !one.wanted.pod.is_empty())
        };

        if has_pod_filter {
            self.decoder.names.netns =
                find_namespaces(&self.decoder.sources, &self.decoder.runtime);
        }

        let mut slots = self.watchers.0.lock();
        let mut changed = false;
        for watcher in slots.watchers.iter_mut().flatten() {
            watcher.backends.expire(Instant::now());
            // If the pod or Service is gone, the filter stays until there is a new one.
            let Ok(mut watch) = filter(&watcher.wanted, kernel, &self.decoder.sources) else {
                continue;
            };
            watch.netns = netns_of(&watch, kernel, &self.decoder.names.netns);
            changed |= watch != watcher.watch;
            watcher.watch = watch;
        }

        if changed && let Err(error) = slots.write(datapath) {
            tracing::warn!(%error, "failed to update flow filters; watchers may miss events");
        }
    }

    /// Sends the events since the last call.
    fn forward(&mut self, kernel: &Inspector) {
        let mut batches: [Vec<v1::FlowEvent>; WATCHES_MAX] = Default::default();
        for event in std::iter::from_fn(|| self.events.next_event()).take(POLL_EVENTS_MAX) {
            let message = self.decoder.message(kernel, &event);
            for (row, batch) in batches.iter_mut().enumerate() {
                // The kernel sets one bit for each filter that the event has passed.
                if event.watches & (1 << row) != 0 {
                    batch.push(message.clone());
                }
            }
        }

        let lost = lost_events(kernel);
        let newly_lost =
            lost.saturating_sub(std::mem::replace(&mut self.lost, lost)) + self.events.take_lost();
        let mut slots = self.watchers.0.lock();

        for (watcher, mut batch) in slots.watchers.iter_mut().zip(batches) {
            let Some(watcher) = watcher else { continue };
            // It is unknown whose events the kernel has lost, so each watcher is told of all.
            watcher.lost += newly_lost;
            batch.retain(|event| watcher.wants(kernel, event));
            let count = batch.len() as u64;
            if watcher.lost > 0 {
                let node = Some(self.decoder.sources.node.clone());
                batch.push(v1::FlowEvent {
                    node,
                    lost: Some(watcher.lost),
                    ..v1::FlowEvent::default()
                });
            }
            if batch.is_empty() {
                continue;
            }
            // A slow watcher loses events instead of delaying the others.
            match watcher.sender.try_send(batch) {
                Ok(()) => watcher.lost = 0,
                Err(_) => watcher.lost += count,
            }
        }
    }
}

impl Decoder {
    fn message(&mut self, kernel: &Inspector, event: &FlowEvent) -> v1::FlowEvent {
        let source = self.source(kernel, event);
        let destination = IpAddr::from(event.dst);

        let reason = Metric::ALL
            .into_iter()
            .find(|metric| *metric as u32 == event.reason);
        let policy = reason.zip(source).and_then(|(reason, source)| {
            let connection = (
                source,
                (destination, event.dst_port.get()).into(),
                event.proto,
            );
            if let Ok(Some(rule)) =
                kernel.denying_rule(connection, reason, event.verdict == FlowVerdict::AUDITED)
            {
                return Some(rule);
            }
            // No rule denies the connection, so name the policies that isolate the pod.
            let (pod, ingress) = match reason {
                Metric::DropIngressPolicy => (destination, true),
                Metric::DropEgressPolicy => (source, false),
                _ => return None,
            };
            let policies = self
                .sources
                .known()
                .find_map(|one| one.policies_of(pod, ingress))?;
            (!policies.is_empty()).then(|| policies.join(","))
        });
        let end = |names: &mut Names, address: Option<IpAddr>, port: u16| v1::FlowEnd {
            ip: address.map(|address| address.to_string()),
            port: (port != 0).then_some(port.into()),
            pod: address.and_then(|address| names.pod(kernel, &self.sources, address)),
            domain: None,
            cluster: address.and_then(|it| self.sources.known().find_map(|one| one.cluster_at(it))),
        };

        let domain = source.and_then(|source| kernel.resolved_name(source, destination).ok()?);
        let service = match event.reason {
            // No frontend has matched, so only the address identifies the Service.
            skep_abi::REASON_UNKNOWN_PORT => self.names.service_at(kernel, destination),
            _ => self.names.service(kernel, event.service),
        };
        let mut to = end(&mut self.names, Some(destination), event.dst_port.get());
        to.domain = domain;
        if let Some(service) = service.as_ref().filter(|_| to.pod.is_none()) {
            to.pod = self.names.backend(&self.sources, event, service);
        }

        v1::FlowEvent {
            time: timestamp(event.time_ns),
            node: Some(self.sources.node.clone()),
            protocol: Some(protocol(event.proto)),
            source: Some(end(&mut self.names, source, event.src_port.get())),
            destination: Some(to),
            service,
            verdict: VERDICTS
                .iter()
                .find(|(bit, _)| *bit == event.verdict)
                .map(|(_, name)| (*name).to_owned()),
            reason: (event.reason != 0).then(|| reason_name(event.reason).to_owned()),
            policy,
            latency_us: (event.latency_us != 0).then_some(event.latency_us),
            ..v1::FlowEvent::default()
        }
    }

    fn source(&mut self, kernel: &Inspector, event: &FlowEvent) -> Option<IpAddr> {
        // A socket hook runs before the source address is chosen, and reports the namespace.
        if event.netns != 0 {
            return self.address_in(kernel, event.netns, event.dst.is_v4());
        }
        (!event.src.is_none()).then(|| event.src.into())
    }

    /// The address of a local pod, or of the node, by its network namespace.
    fn address_in(&mut self, kernel: &Inspector, netns: u64, v4: bool) -> Option<IpAddr> {
        if let Ok((own, address)) = kernel.own_netns(v4)
            && own == netns
        {
            return address;
        }

        if !self.names.netns.contains_key(&netns) {
            // The pod may have started recently. A miss is cached too, so that it is looked up
            // once.
            let found = find_namespaces(&self.sources, &self.runtime);
            self.names.netns.extend(found);
            self.names.netns.entry(netns).or_default();
        }

        self.names
            .netns
            .get(&netns)?
            .iter()
            .find(|address| address.is_ipv4() == v4)
            .copied()
    }
}

impl Names {
    fn service(&mut self, kernel: &Inspector, id: u32) -> Option<String> {
        if id == 0 {
            return None;
        }
        self.services
            .entry(id)
            .or_insert_with(|| kernel.service_name(id).ok().flatten())
            .clone()
    }

    fn service_at(&mut self, kernel: &Inspector, address: IpAddr) -> Option<String> {
        let read = || kernel.cluster_ips().unwrap_or_default();
        let id = *self.cluster_ips.get(read).get(&address)?;
        let port = self.service(kernel, id)?;
        Some(port.split(':').next()?.to_owned())
    }

    fn backend(&mut self, sources: &Sources, event: &FlowEvent, service: &str) -> Option<String> {
        let address = event.dst.into();
        let find = || {
            sources
                .known()
                .find_map(|it| it.backend_pod(service, address))
        };
        let key = (event.service, address);
        self.backends.entry(key).or_insert_with(find).clone()
    }

    fn pod(&mut self, kernel: &Inspector, sources: &Sources, address: IpAddr) -> Option<String> {
        let find = || {
            let here = kernel.pod_name(address).ok().flatten();
            here.or_else(|| sources.known().find_map(|one| one.pod_at(address)))
        };
        self.pods.entry(address).or_insert_with(find).clone()
    }
}

/// A time of the monotonic clock as RFC 3339. The width is fixed, so that timestamps sort as text.
fn timestamp(time_ns: u64) -> Option<String> {
    let time = jiff::Timestamp::try_from(event_time(time_ns)).ok()?;
    Some(format!("{time:.6}"))
}

fn lost_events(kernel: &Inspector) -> u64 {
    let counters = kernel.counters().unwrap_or_default();
    counters
        .iter()
        .find(|row| row.metric.name() == "flow_event_lost")
        .map_or(0, |row| row.packets)
}

fn protocol(number: u8) -> String {
    match number {
        1 => "ICMP".to_owned(),
        6 => "TCP".to_owned(),
        17 => "UDP".to_owned(),
        58 => "ICMPv6".to_owned(),
        132 => "SCTP".to_owned(),
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scan_is_repeated_only_after_a_multiple_of_its_duration() {
        let mut scan = Scan::default();
        let before = Instant::now();
        let mut took = Duration::ZERO;
        scan.get(|| {
            let start = Instant::now();
            while took < Duration::from_micros(100) {
                took = start.elapsed();
            }
            "first"
        });
        // The scan's own measurement lies between these two, however slow the machine is.
        let [early, late] = [
            took.saturating_mul(SCAN_TTL_FACTOR),
            before.elapsed().saturating_mul(SCAN_TTL_FACTOR + 2),
        ];
        for (passed, expected) in [(early, "first"), (late, "second")] {
            scan.expire(before.checked_add(passed).unwrap());
            assert_eq!(*scan.get(|| "second"), expected);
        }
    }

    #[test]
    fn verdicts_are_named() {
        assert_eq!(
            ["", "refused,dropped", "decided"].map(|list| verdicts(list).unwrap().bits()),
            [135, 6, 8]
        );
        assert!(
            verdicts("allowed")
                .unwrap_err()
                .to_string()
                .starts_with("allowed is not a verdict")
        );
    }
}
