//! Measures the use of the local pods of Services that scale to zero (ADR 411).

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use skep_bpf::{ActivityMeter, Counted, Datapath, Error, Inspector, LastUse, OpenConnection};
use skep_clock::InstantExt as _;
use skep_netmodel::ObjectName;
use skep_netmodel::sleep::report::{Activity, Failure, REPORT_SERVICES_MAX};
use skep_netmodel::sleep::{Phase, Settings};
use skep_observe::v1;
use tokio::time::{sleep, timeout};

use super::sleepers::Sleeper;
use crate::services::ServiceTables;
use crate::stale::PodNamespaces;

/// The pause after a round. It bounds the writes of the report.
const PAUSE_MIN: Duration = Duration::from_millis(250);
const INTERVAL: Duration = Duration::from_secs(1);
/// The time that other nodes get to see a drain. Until they have, they send connections here.
const DRAIN_GRACE: Duration = Duration::from_secs(1);
/// A connection that is younger may be a health check, or about to send its request.
const YOUNG: Duration = Duration::from_secs(2);
/// A scan is followed by a pause of this many times its duration, which a pod's sockets determine.
const SCAN_PAUSE: u32 = 20;
const SCAN_INTERVAL_MAX: Duration = Duration::from_mins(1);
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

type Local = BTreeMap<ObjectName, Arc<Sleeper>>;
/// The network namespaces that have each address; none for the host's.
type Namespaces = HashMap<IpAddr, Vec<PathBuf>>;

/// The measurements of one run of the loop.
struct Meters {
    datapath: Arc<Datapath>,
    namespaces: PodNamespaces,
    pods: HashMap<IpAddr, Result<Pod, Failed>>,
    /// For the address of each backend, its pod's address of the other family.
    twins: HashMap<IpAddr, Option<IpAddr>>,
    /// The second at which each Service's drain began, and when this node saw it.
    drains: HashMap<ObjectName, (i64, Instant)>,
}

struct Pod {
    meter: ActivityMeter,
    scan: Option<Scan>,
}

/// The result of listing a pod's connections.
struct Scan {
    at: Instant,
    /// When the next may begin.
    pause_end: Instant,
    /// The connections that have been idle for the longest and for the shortest time.
    open: Option<(OpenConnection, OpenConnection)>,
}

struct Failed {
    failure: Failure,
    at: Instant,
}

/// What a pod does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Use {
    /// It was idle at the scan at this time.
    Idle(Instant, LastUse),
    /// Only a later scan can tell.
    Unsure(LastUse),
    Open(OpenConnection),
    Recent(LastUse),
    Failed(Failure),
}

/// Never returns. Blocks.
pub(crate) async fn run(tables: Arc<ServiceTables>, namespaces: PodNamespaces) {
    let sleepers = &tables.sleepers;
    let mut changes = sleepers.local.subscribe();
    let mut meters = Meters {
        datapath: Arc::clone(tables.datapath()),
        namespaces,
        pods: HashMap::new(),
        twins: HashMap::new(),
        drains: HashMap::new(),
    };
    // An earlier daemon has left its rows.
    meters.remove_rows();

    loop {
        let local = changes.borrow_and_update().clone();
        meters.sync(&local);
        let (services, rows) = meters.observe(&local);
        *sleepers.activity.lock() = rows;
        sleepers.report.send_if_modified(|report| {
            std::mem::replace(&mut report.services, services) != report.services
        });

        sleep(PAUSE_MIN).await;
        if local.is_empty() {
            drop(changes.changed().await);
        } else if meters.drains.is_empty() {
            drop(timeout(INTERVAL.saturating_sub(PAUSE_MIN), changes.changed()).await);
        }
    }
}

impl Meters {
    /// Measures exactly the pods of these Services.
    fn sync(&mut self, local: &Local) {
        let now = Instant::now();
        let namespaces = self.namespaces.clone();
        let found = LazyCell::new(|| namespaces.by_address());
        let is_due = |failed: &Failed| now.saturating_duration_since(failed.at) >= RETRY_INTERVAL;
        let is_retried = |pod: &Result<Pod, Failed>| pod.as_ref().is_err_and(is_due);

        let mut former = std::mem::take(&mut self.twins);
        former.retain(|address, twin| {
            let mut pods = twin
                .iter()
                .chain([address])
                .flat_map(|it| self.pods.get(it));
            !pods.any(is_retried)
        });
        for &address in local.values().flat_map(|it| &it.pods.local) {
            let find = || {
                // Another pod may have claimed the address as its twin.
                self.pods.remove(&address);
                find_twin(found.as_ref().ok()?, address)
            };
            let twin = || former.remove(&address).unwrap_or_else(find);
            self.twins.entry(address).or_insert_with(twin);
        }

        let mut wanted = HashMap::<IpAddr, Vec<(&ObjectName, &Sleeper)>>::new();
        for (name, sleeper) in local {
            for address in self.addresses(sleeper) {
                wanted.entry(address).or_default().push((name, sleeper));
            }
        }
        let before = self.pods.len();
        self.pods
            .retain(|address, pod| wanted.contains_key(address) && !is_retried(pod));
        let has_removed = self.pods.len() < before;
        for &address in wanted.keys() {
            if !self.pods.contains_key(&address) {
                let pod = self.start(address, found.as_ref());
                self.pods.insert(address, pod);
            }
        }
        if has_removed {
            self.remove_rows();
        }

        let kernel = self.datapath.inspect();
        for (address, services) in wanted {
            self.with_pod(address, |pod| {
                let counted = plan_counted(&services, address, pod.meter.is_in_host());
                pod.meter.count(&kernel, counted)
            })
            .ok();
        }

        let drain = |(name, sleeper): (&ObjectName, &Arc<Sleeper>)| {
            let since_s = sleeper.state.since.as_second();
            let known = self.drains.get(name).filter(|(own_s, _)| *own_s == since_s);
            (name.clone(), known.copied().unwrap_or((since_s, now)))
        };
        let draining = local
            .iter()
            .filter(|(_, it)| it.state.phase == Phase::Draining);
        self.drains = draining.map(drain).collect();
    }

    /// Clients can reach a pod in both families, even if its Service has only one.
    fn addresses(&self, sleeper: &Sleeper) -> BTreeSet<IpAddr> {
        let backends = &sleeper.pods.local;
        let twins = backends.iter().filter_map(|it| *self.twins.get(it)?);
        backends.iter().copied().chain(twins).collect()
    }

    fn start(&self, address: IpAddr, found: Result<&Namespaces, &Error>) -> Result<Pod, Failed> {
        let found = found.map_err(|error| Failed::in_kernel(address, error))?;
        let paths = found.get(&address).ok_or_else(|| Failed {
            failure: Failure::NoInterface,
            at: Instant::now(),
        })?;
        let meter = self.datapath.meter_activity(address, paths);
        Ok(Pod {
            meter: meter.map_err(|error| Failed::in_kernel(address, &error))?,
            scan: None,
        })
    }

    fn remove_rows(&self) {
        let is_measured = |address| self.pods.contains_key(&address);
        if let Err(error) = self.datapath.inspect().retain_activity(is_measured) {
            tracing::warn!(%error, "failed to remove the measurements of former pods");
        }
    }

    /// Calls `read` if the pod is measured. After an error, it no longer is.
    fn with_pod<T>(
        &mut self,
        address: IpAddr,
        read: impl FnOnce(&mut Pod) -> Result<T, Error>,
    ) -> Result<T, Failure> {
        let entry = self.pods.get_mut(&address).ok_or(Failure::NoInterface)?;
        read(entry.as_mut().map_err(|failed| failed.failure)?).map_err(|error| {
            *entry = Err(Failed::in_kernel(address, &error));
            Failure::Kernel
        })
    }

    /// The report of each Service, and a row for each of its pods.
    fn observe(&mut self, local: &Local) -> (BTreeMap<String, Activity>, Vec<v1::Activity>) {
        let kernel = self.datapath.inspect();
        let mut services = BTreeMap::new();
        let mut rows = Vec::new();
        for (name, sleeper) in share(local) {
            let drain = self.drains.get(name);
            let drain = drain.map(|(since_s, seen)| (*since_s, seen.plus(DRAIN_GRACE)));

            let mut uses = Vec::new();
            for address in self.addresses(sleeper) {
                let settled = drain.map(|(_, settled)| settled);
                let observe = |pod: &mut Pod| pod.observe(&kernel, &sleeper.settings, settled);
                let own = self.with_pod(address, observe).unwrap_or_else(Use::Failed);
                rows.push(own.row(name, address));
                uses.push(own);
            }
            services.insert(name.to_string(), plan_activity(&uses, drain));
        }
        (services, rows)
    }
}

impl Pod {
    /// `settled` is the time from which on a drain needs a new scan.
    fn observe(
        &mut self,
        kernel: &Inspector,
        settings: &Settings,
        settled: Option<Instant>,
    ) -> Result<Use, Error> {
        let idle_time = Duration::from_secs(settings.idle_s.into());
        let mut last = self.meter.last_use(kernel)?;
        let now = Instant::now();
        let is_due = |scan: &Scan| scan.is_due(settings, last.idle, settled, now);
        if last.idle >= idle_time && self.scan.as_ref().is_none_or(is_due) {
            let open = self.meter.scan(kernel)?.into_iter();
            let idle = |it: &OpenConnection| it.idle;
            self.scan = Some(Scan {
                at: now,
                pause_end: now.plus(now.elapsed().saturating_mul(SCAN_PAUSE)),
                open: open.clone().max_by_key(idle).zip(open.min_by_key(idle)),
            });
            // A connection may have come and gone meanwhile.
            last = self.meter.last_use(kernel)?;
        }

        Ok(match &self.scan {
            Some(scan) if last.idle >= idle_time => scan.evaluate(settings, last),
            _ => Use::Recent(last),
        })
    }
}

impl Scan {
    /// `idle` is the time since the pod's last data.
    fn is_due(
        &self,
        settings: &Settings,
        idle: Duration,
        settled: Option<Instant>,
        now: Instant,
    ) -> bool {
        let age = now.saturating_duration_since(self.at);
        let interval = Duration::from_secs((settings.idle_s / 4).into()).min(SCAN_INTERVAL_MAX);
        // Without data, an idle pod can only have got an empty connection. The drain finds that.
        let is_stale = match self.open {
            _ if age > idle => true,
            Some((oldest, _)) if oldest.idle >= YOUNG && !settings.ignores_idle_connections => {
                age >= interval
            }
            Some((_, youngest)) => youngest.idle < YOUNG,
            None => false,
        };
        let is_before_drain = settled.is_some_and(|settled| self.at < settled && settled <= now);
        now >= self.pause_end && (is_stale || is_before_drain)
    }

    fn evaluate(&self, settings: &Settings, last: LastUse) -> Use {
        match self.open {
            Some((oldest, _)) if oldest.idle >= YOUNG && !settings.ignores_idle_connections => {
                Use::Open(OpenConnection {
                    idle: oldest.idle.saturating_add(self.at.elapsed()),
                    ..oldest
                })
            }
            Some((_, youngest)) if youngest.idle < YOUNG => Use::Unsure(last),
            _ => Use::Idle(self.at, last),
        }
    }
}

impl Failed {
    fn in_kernel(address: IpAddr, error: &Error) -> Self {
        tracing::warn!(
            %address,
            error = error as &dyn std::error::Error,
            "failed to measure the use of a pod; its workload is not scaled to zero"
        );
        Self {
            failure: Failure::Kernel,
            at: Instant::now(),
        }
    }
}

impl Use {
    fn row(self, service: &ObjectName, address: IpAddr) -> v1::Activity {
        let mut row = v1::Activity {
            service: service.to_string(),
            address: address.to_string(),
            ..v1::Activity::default()
        };
        let (state, idle) = match self {
            Self::Idle(_, last) | Self::Unsure(last) => ("idle", last.idle),
            Self::Open(open) => {
                row.client = open.client.ip().to_string();
                row.port = open.port.into();
                row.protocol = "TCP".to_owned();
                ("connection", open.idle)
            }
            Self::Recent(last @ LastUse { client: None, .. }) => ("new", last.idle),
            Self::Recent(
                last @ LastUse {
                    client: Some((client, since)),
                    ..
                },
            ) => {
                row.client = client.to_string();
                row.port = last.port.into();
                row.protocol = last.protocol.to_string();
                row.since_s = since.as_secs();
                ("data", last.idle)
            }
            Self::Failed(failure) => {
                row.error = failure.to_string();
                ("unmeasured", Duration::ZERO)
            }
        };
        row.state = state.to_owned();
        row.idle_s = idle.as_secs();
        row
    }
}

/// The address of the other family in the same pod. The host has too many to tell.
fn find_twin(found: &Namespaces, address: IpAddr) -> Option<IpAddr> {
    let own = found.get(&address).filter(|paths| !paths.is_empty())?;
    let is_routable = |other: &IpAddr| match other {
        IpAddr::V4(other) => !other.is_link_local(),
        IpAddr::V6(other) => !other.is_unicast_link_local(),
    };
    let in_pod = found.iter().filter(|(_, paths)| *paths == own);
    in_pod
        .map(|(other, _)| *other)
        .filter(|other| other.is_ipv4() != address.is_ipv4() && is_routable(other))
        .min()
}

/// The Services that fit into a report. Namespaces take turns.
fn share(local: &Local) -> impl Iterator<Item = (&ObjectName, &Arc<Sleeper>)> {
    let mut turns = HashMap::<&str, usize>::new();
    let mut all = Vec::new();
    for (name, sleeper) in local {
        let turn = turns.entry(&name.namespace).or_default();
        *turn += 1;
        all.push((*turn, name, sleeper));
    }
    all.sort_by_key(|(turn, ..)| *turn);
    let fitting = all.into_iter().take(REPORT_SERVICES_MAX);
    fitting.map(|(_, name, sleeper)| (name, sleeper))
}

/// What counts at an address that is a backend of these Services.
fn plan_counted(
    services: &[(&ObjectName, &Sleeper)],
    address: IpAddr,
    is_in_host: bool,
) -> Counted {
    let sleepers = || services.iter().map(|(_, sleeper)| sleeper);
    let mut counted = Counted::default();
    for sleeper in sleepers() {
        counted
            .served
            .extend(sleeper.pods.ports.iter().map(|port| *port..=*port));
        counted.served.extend(sleeper.ranges.iter().cloned());
    }

    // The Service of one workload must not hide the use of another's pod.
    let is_mixed = services.array_windows().any(|[(a, first), (b, second)]| {
        a.namespace != b.namespace || first.settings.target != second.settings.target
    });
    if is_mixed {
        return counted;
    }
    for exclusions in sleepers().map(|sleeper| &sleeper.settings.exclusions) {
        counted
            .ignored_ports
            .extend(exclusions.ports.iter().cloned());
        counted.ignored_sources.extend(&exclusions.sources);
    }
    // Replicas talk to each other. In the host network, their addresses are also those of clients.
    if !is_in_host {
        let pods = sleepers().flat_map(|sleeper| &sleeper.pods.addresses);
        let of_family = pods.filter(|pod| pod.is_ipv4() == address.is_ipv4());
        let peers = of_family.take(skep_bpf::IGNORED_SOURCES_MAX);
        counted
            .ignored_sources
            .extend(peers.map(|pod| IpNet::from(*pod)));
    }
    counted
}

/// `drain` has the second at which a drain began, and the time from which on scans confirm it.
fn plan_activity(uses: &[Use], drain: Option<(i64, Instant)>) -> Activity {
    let mut is_drained = true;
    for own in uses {
        match (own, drain) {
            (Use::Failed(failure), _) => return Activity::Unmeasured(*failure),
            (Use::Recent(_) | Use::Open(_), _) | (Use::Unsure(_), None) => return Activity::Busy,
            (Use::Idle(scanned, _), Some((_, settled))) if *scanned >= settled => {}
            (Use::Idle(..) | Use::Unsure(_), _) => is_drained = false,
        }
    }
    match drain {
        Some((since_s, _)) if is_drained => Activity::Drained(since_s),
        _ => Activity::Idle,
    }
}

#[cfg(test)]
mod tests {
    use std::ops::RangeInclusive;

    use skep_netmodel::sleep::{Exclusions, State, Target};
    use skep_netmodel::{Protocol, ServicePods};

    use super::*;

    fn sleeper(ignored_port: u16) -> Sleeper {
        let target = Target::parse("deployment/web").unwrap();
        Sleeper {
            state: State::new(target.clone(), jiff::Timestamp::UNIX_EPOCH),
            settings: Settings {
                target,
                idle_s: 60,
                wake_timeout_s: 60,
                is_paused: false,
                ignores_idle_connections: false,
                answers_empty_connections: false,
                exclusions: Exclusions {
                    ports: vec![RangeInclusive::new(ignored_port, ignored_port)],
                    sources: Vec::new(),
                },
            },
            pods: ServicePods::default(),
            ranges: Vec::new(),
            ignored_ports: [].into(),
        }
    }

    #[test]
    fn only_a_scan_after_the_grace_confirms_a_drain() {
        let last = LastUse {
            idle: Duration::MAX,
            client: None,
            port: 0,
            protocol: Protocol::Tcp,
        };
        let before = Instant::now();
        let settled = before + DRAIN_GRACE;
        let fresh = Use::Idle(settled, last);
        for (other, awake, draining) in [
            (fresh, Activity::Idle, Activity::Drained(7)),
            (Use::Idle(before, last), Activity::Idle, Activity::Idle),
            (Use::Unsure(last), Activity::Busy, Activity::Idle),
            (Use::Recent(last), Activity::Busy, Activity::Busy),
        ] {
            assert_eq!(plan_activity(&[fresh, other], None), awake);
            assert_eq!(plan_activity(&[fresh, other], Some((7, settled))), draining);
        }
    }

    #[test]
    fn exclusions_add_up_only_for_one_workload() {
        let ignored = |namespace: &str, target| {
            let names = [
                ObjectName::new("a", "web"),
                ObjectName::new(namespace, "api"),
            ];
            let mut other = sleeper(2);
            other.settings.target = Target::parse(target).unwrap();
            let services = [(&names[0], &sleeper(1)), (&names[1], &other)];
            plan_counted(&services, [10, 0, 0, 1].into(), false).ignored_ports
        };
        assert_eq!(ignored("a", "deployment/web"), [1..=1, 2..=2]);
        assert_eq!(ignored("a", "deployment/api"), []);
        assert_eq!(ignored("b", "deployment/web"), []);
    }

    #[test]
    fn a_twin_is_the_routable_address_of_the_other_family_in_the_same_pod() {
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let found = Namespaces::from([
            (ip("10.0.0.1"), vec!["dual".into()]),
            (ip("fd00::1"), vec!["dual".into()]),
            (ip("10.0.0.2"), vec!["single".into()]),
            (ip("fe80::2"), vec!["single".into()]),
            (ip("192.0.2.1"), Vec::new()),
            (ip("2001:db8::1"), Vec::new()),
        ]);
        assert_eq!(find_twin(&found, ip("10.0.0.1")), Some(ip("fd00::1")));
        assert_eq!(find_twin(&found, ip("fd00::1")), Some(ip("10.0.0.1")));
        assert_eq!(find_twin(&found, ip("10.0.0.2")), None);
        assert_eq!(find_twin(&found, ip("192.0.2.1")), None);
    }

    #[test]
    fn a_namespace_with_many_services_leaves_room_in_the_report() {
        let greedy = (0..2 * REPORT_SERVICES_MAX).map(|it| ObjectName::new("a", it.to_string()));
        let modest = ObjectName::new("b", "web");
        let names = greedy.chain([modest.clone()]);
        let local: Local = names.map(|name| (name, Arc::new(sleeper(1)))).collect();

        let shared = Vec::from_iter(share(&local).map(|(name, _)| name));
        assert_eq!(shared.len(), REPORT_SERVICES_MAX);
        assert!(shared.contains(&&modest));
    }
}
