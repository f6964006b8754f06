//! The endpoints of backends, from EndpointSlices.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::{EndpointConditions, EndpointSlice};
use kube::ResourceExt as _;
use kube::runtime::watcher::Event;
use parking_lot::Mutex;
use skep_fair::Turn;
use skep_informer::{Index, Informer};
use skep_netmodel::sleep::Sleep;
use skep_netmodel::{Backups, ObjectName, Quota};
use skep_netstream::Backlog;
use skep_proxy::{Input, Ports};

/// The endpoints of one Service in the ingress proxy, in equal shares for its used ports.
/// Further ones get no requests, and the Service gets an Event.
#[doc(alias = "limit")]
pub(crate) const SERVICE_ENDPOINTS_MAX: usize = 1 << 16;
/// The endpoints times used ports of one namespace in the ingress proxy, and eight times that for
/// all. Beyond the limit, the largest Services keep 8 endpoints for each port, and get an Event.
#[doc(alias = "limit")]
const NAMESPACE_ENDPOINTS_MAX: u64 = 1 << 19;
const REFUSED_PORT_ENDPOINTS: usize = 8;

/// The Services that the parts of one process use, and those that it has yet to get.
pub(crate) struct Backends {
    /// The number of parts that use each port of a Service.
    users: HashMap<String, BTreeMap<String, usize>>,
    quota: Quota,
    pub(crate) backlog: Backlog,
    queued: HashSet<String>,
    /// Whether the backlog may have a Service whose namespace does not pause.
    pub(crate) has_work: bool,
}

/// The endpoints of a Service that fit into the proxy.
pub(crate) struct Update {
    pub(crate) ports: Ports,
    /// The endpoints that were read for it.
    pub(crate) entries: usize,
    /// Why some are missing.
    pub(crate) problem: Option<String>,
}

/// The EndpointSlices of all Services, by `namespace/name`.
pub(crate) struct Endpoints {
    informer: Informer<EndpointSlice>,
    slices: Index<EndpointSlice>,
    changed: Arc<Mutex<BTreeSet<String>>>,
    /// The slices that a running list has not had yet.
    unlisted: HashSet<(String, String)>,
    backups: Backups,
    /// The Services that scale to zero, with their wake timeouts. The proxy connects to their
    /// cluster IPs, where connections wait and count like those of any client (ADR 354).
    frontends: HashMap<String, (Frontends, u32)>,
}

/// By the name of the port.
type Frontends = Vec<(String, SocketAddr)>;

impl Endpoints {
    pub(crate) fn new() -> Self {
        let informer = Informer::new();
        let changed = Arc::<Mutex<BTreeSet<String>>>::default();
        let shared = Arc::clone(&changed);
        informer.on_change(move |change| {
            let services = change.each().flat_map(|slice| service(slice));
            shared.lock().extend(services);
        });
        Self {
            slices: informer.index("service", service),
            informer,
            changed,
            unlisted: HashSet::new(),
            backups: Backups::default(),
            frontends: HashMap::new(),
        }
    }

    pub(crate) fn observe(&mut self, event: Event<Arc<EndpointSlice>>) {
        let Self {
            informer: slices,
            unlisted,
            ..
        } = self;
        match event {
            Event::Init => *unlisted = slices.names().into_iter().collect(),
            Event::Apply(slice) | Event::InitApply(slice) => {
                // After a restore of the store, the cache would keep its newer version.
                if unlisted.remove(&(slice.namespace().unwrap_or_default(), slice.name_any())) {
                    slices.forget(&slice);
                }
                slices.record(Arc::unwrap_or_clone(slice));
            }
            Event::Delete(slice) => slices.forget(&slice),
            Event::InitDone => {
                let gone = std::mem::take(unlisted).into_iter();
                gone.filter_map(|(namespace, name)| slices.get(&namespace, &name))
                    .for_each(|it| slices.forget(&it));
            }
        }
    }

    /// The result is consistent only at the end of an update.
    pub(crate) fn observe_service(&mut self, event: &Event<Arc<Service>>) {
        self.observe_backup(event);
        let mut changed = self.changed.lock();
        let (service, new) = match event {
            Event::Init => return changed.extend(std::mem::take(&mut self.frontends).into_keys()),
            Event::Apply(service) | Event::InitApply(service) => (service, frontends(service)),
            Event::Delete(service) => (service, None),
            Event::InitDone => return,
        };
        let name = format!(
            "{}/{}",
            service.namespace().unwrap_or_default(),
            service.name_any()
        );
        if self.frontends.remove(&name) != new {
            changed.insert(name.clone());
        }
        self.frontends.extend(new.map(|new| (name, new)));
    }

    fn observe_backup(&mut self, event: &Event<Arc<Service>>) {
        let name = |service: &Service| {
            ObjectName::new(service.namespace().unwrap_or_default(), service.name_any())
        };
        let changed: Vec<ObjectName> = match event {
            Event::Init => std::mem::take(&mut self.backups)
                .services()
                .cloned()
                .collect(),
            Event::Apply(service) | Event::InitApply(service) => {
                self.backups.set(&name(service), Some(service))
            }
            Event::Delete(service) => self.backups.set(&name(service), None),
            Event::InitDone => return,
        };
        self.changed
            .lock()
            .extend(changed.iter().map(ToString::to_string));
    }

    /// The change for a Service that scales to zero, with the ports that routes use.
    pub(crate) fn frontends(&self, service: &str, backends: &Backends) -> Option<Input> {
        let (all, wait_s) = self.frontends.get(service)?;
        let used = backends.users.get(service)?;
        let ports = all
            .iter()
            .filter(|(name, _)| used.contains_key(name))
            .map(|(name, it)| (name.clone(), vec![*it]));
        Some(Input::Frontends(
            service.to_owned(),
            ports.collect(),
            *wait_s,
        ))
    }

    /// The Services whose slices have changed since the last call.
    pub(crate) fn take_changed(&self) -> BTreeSet<String> {
        let mut changed = std::mem::take(&mut *self.changed.lock());
        let users = Vec::from_iter(
            changed
                .iter()
                .flat_map(|backup| self.backups.users(&object_name(backup))),
        );
        changed.extend(users.into_iter().map(ToString::to_string));
        changed
    }

    /// Includes the slices of the backup while the Service has no ready endpoint.
    /// Sorted, so that all proxies leave out the same endpoints.
    pub(crate) fn slices(&self, service: &str) -> Vec<Arc<EndpointSlice>> {
        let mut slices = self.slices.get(service);
        let has_ready = |slice: &Arc<EndpointSlice>| {
            slice
                .endpoints
                .iter()
                .flatten()
                .any(|it| it.conditions.as_ref().and_then(|all| all.ready) != Some(false))
        };
        if let Some(backup) = self.backups.of(&object_name(service))
            && !slices.iter().any(has_ready)
        {
            slices.extend(self.slices.get(&backup.to_string()));
        }
        slices.sort_unstable_by(|a, b| a.metadata.name.cmp(&b.metadata.name));
        slices
    }
}

impl Backends {
    pub(crate) fn new() -> Self {
        let (users, backlog, queued, has_work) = Default::default();
        let quota = Quota::new(NAMESPACE_ENDPOINTS_MAX, NAMESPACE_ENDPOINTS_MAX * 8);
        Self {
            users,
            quota,
            backlog,
            queued,
            has_work,
        }
    }

    /// Adds a user of a port. Returns whether it is the first.
    pub(crate) fn acquire(&mut self, service: &str, port: &str) -> bool {
        let users = self
            .users
            .entry(service.to_owned())
            .or_default()
            .entry(port.to_owned())
            .or_default();
        *users += 1;
        *users == 1
    }

    pub(crate) fn release(&mut self, service: &str, port: String) {
        let Some(ports) = self.users.get_mut(service) else {
            return;
        };
        match ports.remove(&port) {
            Some(users @ 2..) => _ = ports.insert(port, users - 1),
            _ => self.push(service),
        }
    }

    /// Queues a Service, if the process has it or needs it.
    pub(crate) fn push(&mut self, service: &str) {
        if self.users.contains_key(service) && self.queued.insert(service.to_owned()) {
            self.backlog.push(object_name(service));
            self.has_work = true;
        }
    }

    /// The Service whose turn it is.
    pub(crate) fn pop(&mut self, now: Instant) -> Option<(Turn, String)> {
        let next = self
            .backlog
            .pop(now)
            .map(|(turn, it)| (turn, format!("{}/{}", it.namespace, it.name)));
        self.has_work = next.is_some();
        next.inspect(|(_, service)| _ = self.queued.remove(service))
    }

    /// Computes the used ports of a Service, and queues those that gain or lose room by that.
    pub(crate) fn update(&mut self, service: &str, slices: &[Arc<EndpointSlice>]) -> Update {
        if self.users.get(service).is_some_and(BTreeMap::is_empty) {
            self.users.remove(service);
        }
        let used = self.users.get(service);
        let mut by_name = BTreeMap::<&str, (usize, Vec<_>)>::new();
        for (slice, port) in slices
            .iter()
            .flat_map(|it| it.ports.iter().flatten().map(move |port| (&**it, port)))
        {
            let name = port.name.as_deref().unwrap_or_default();
            let number = port
                .port
                .filter(|_| used.is_some_and(|used| used.contains_key(name)));
            let Some(Ok(number)) = number.map(u16::try_from) else {
                continue;
            };
            let (len, slices) = by_name.entry(name).or_default();
            *len += slice.endpoints.as_ref().map_or(0, Vec::len);
            slices.push((slice, number));
        }
        let size = |share: usize| {
            by_name
                .values()
                .map(|(len, _)| share.min(*len))
                .sum::<usize>()
        };
        let key = object_name(service);
        let share = SERVICE_ENDPOINTS_MAX / by_name.len().max(1);
        for other in self.quota.set(&key, size(share) as u64) {
            self.push(&format!("{}/{}", other.namespace, other.name));
        }
        let refusal = self.quota.refusal(&key);
        let share = refusal.map_or(share, |_| share.min(REFUSED_PORT_ENDPOINTS));
        let problem = (size(share) < size(usize::MAX)).then(|| {
            let why = refusal.map_or_else(
                || format!("the limit is {SERVICE_ENDPOINTS_MAX}"),
                |it| it.to_string(),
            );
            format!(
                "for its endpoints times ports, {why}; the ingress proxy uses {share} endpoints \
                 of each port"
            )
        });
        let ports = by_name
            .iter()
            .map(|(name, (_, slices))| ((*name).to_owned(), usable(slices, share)))
            .collect();
        Update {
            ports,
            entries: size(share),
            problem,
        }
    }
}

pub(crate) fn object_name(service: &str) -> ObjectName {
    let (namespace, name) = service.split_once('/').unwrap_or_default();
    ObjectName::new(namespace, name)
}

fn frontends(service: &Service) -> Option<(Frontends, u32)> {
    let sleep = Sleep::of(service)?;
    let spec = service.spec.as_ref()?;
    let ip: IpAddr = spec.cluster_ip.as_ref()?.parse().ok()?;
    let ports = spec.ports.iter().flatten();
    let ports = ports.filter_map(|it| {
        Some((
            it.name.clone().unwrap_or_default(),
            SocketAddr::new(ip, it.port.try_into().ok()?),
        ))
    });
    Some((ports.collect(), sleep.wake_timeout_s))
}

fn service(slice: &EndpointSlice) -> Vec<String> {
    let name = slice.labels().get("kubernetes.io/service-name");
    Vec::from_iter(name.map(|name| format!("{}/{name}", slice.namespace().unwrap_or_default())))
}

/// The ready endpoints, or else the terminating ones that still serve. For a dual-stack Service
/// only IPv4 is used, since the IPv6 endpoints are the same pods.
fn usable(slices: &[(&EndpointSlice, u16)], len_max: usize) -> Vec<SocketAddr> {
    // The first ones may not be ready.
    let read_max = len_max.saturating_mul(16);
    let mut all = Vec::new();
    let endpoints = slices
        .iter()
        .flat_map(|port| port.0.endpoints.iter().flatten().map(move |it| (*port, it)));
    for ((slice, number), endpoint) in endpoints.take(read_max) {
        let Some(ip) = endpoint
            .addresses
            .first()
            .and_then(|text| text.parse::<IpAddr>().ok())
        else {
            continue;
        };
        let EndpointConditions { ready, serving, .. } =
            endpoint.conditions.clone().unwrap_or_default();
        let is_ready = ready != Some(false);
        if slice.address_type != "FQDN" && (is_ready || serving == Some(true)) {
            all.push(((!is_ready, ip.is_ipv6()), SocketAddr::new(ip, number)));
        }
    }
    all.sort_unstable();
    all.dedup();
    let best = all.first().map(|(class, _)| *class);
    all.into_iter()
        .filter(|(class, _)| Some(*class) == best)
        .map(|(_, address)| address)
        .take(len_max)
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use skep_codec::from_value;

    use super::*;

    #[test]
    fn terminating_endpoints_serve_only_if_none_is_ready() {
        let slice = |ip: &str, ready: bool, serving: bool| -> Arc<EndpointSlice> {
            let endpoints =
                json!([{"addresses": [ip], "conditions": {"ready": ready, "serving": serving}}]);
            let ports = json!([{"name": "other", "port": 1}, {"name": "http", "port": 80}]);
            from_value(json!({"addressType": "IPv4", "endpoints": endpoints, "ports": ports}))
                .unwrap()
        };
        let slices = [
            slice("10.0.0.1", true, true),
            slice("10.0.0.2", false, true),
            slice("10.0.0.3", false, false),
        ];
        let found = |slices, port: &str| {
            let mut backends = Backends::new();
            backends.acquire("a/web", port);
            format!(
                "{:?}",
                Vec::from_iter(
                    backends
                        .update("a/web", slices)
                        .ports
                        .into_values()
                        .flatten()
                )
            )
        };
        assert_eq!(found(&slices[..], "http"), "[10.0.0.1:80]");
        assert_eq!(found(&slices[1..], "http"), "[10.0.0.2:80]");
        assert_eq!(
            [found(&slices[2..], "http"), found(&slices[..], "")],
            ["[]", "[]"]
        );
    }

    #[test]
    fn a_backup_serves_while_no_endpoint_is_ready() {
        let metadata = json!({
            "namespace": "a",
            "name": "web",
            "annotations": {"service.skep.io/backup": "spare"},
        });
        let mut endpoints = Endpoints::new();
        endpoints.observe_service(&Event::Apply(
            from_value(json!({"metadata": metadata})).unwrap(),
        ));
        endpoints.take_changed();
        for name in ["spare", "web"] {
            let metadata = json!({
                "namespace": "a",
                "name": name,
                "uid": name,
                "resourceVersion": "1",
                "labels": {"kubernetes.io/service-name": name},
            });
            let slice = json!({
                "metadata": metadata,
                "addressType": "IPv4",
                "endpoints": [{"addresses": ["10.0.0.1"]}],
            });
            endpoints.observe(Event::Apply(from_value(slice).unwrap()));
            assert!(endpoints.take_changed().contains("a/web"));
            assert_eq!(
                Vec::from_iter(endpoints.slices("a/web").iter().map(|it| it.name_any())),
                [name]
            );
        }
    }

    /// Uses the first `used` of 100 ports.
    fn add(backends: &mut Backends, service: &str, used: usize, endpoints: usize) -> Update {
        let endpoints = (0..endpoints)
            .map(|it| json!({"addresses": [format!("10.0.{}.{}", it / 256, it % 256)]}));
        let ports =
            Vec::from_iter((1..=100).map(|it| json!({"name": format!("p{it}"), "port": it})));
        let slice =
            json!({"addressType": "IPv4", "endpoints": Vec::from_iter(endpoints), "ports": ports});
        (1..=used).for_each(|it| _ = backends.acquire(service, &format!("p{it}")));
        backends.update(service, &[from_value(slice).unwrap()])
    }

    fn drain(backends: &mut Backends) -> Vec<String> {
        let next = || {
            let (turn, service) = backends.pop(Instant::now())?;
            backends
                .backlog
                .finish(turn, 1, std::time::Duration::ZERO, Instant::now());
            Some(service)
        };
        std::iter::from_fn(next).collect()
    }

    #[test]
    fn a_service_and_a_namespace_have_budgets_of_endpoints() {
        let sent = |update: Update| {
            (
                update.ports.values().flatten().count(),
                update.problem.is_some(),
            )
        };
        assert_eq!(
            sent(add(&mut Backends::new(), "a/web", 100, 655)),
            (65_500, false)
        );
        assert_eq!(
            sent(add(&mut Backends::new(), "a/web", 100, 656)),
            (65_500, true)
        );

        let mut backends = Backends {
            quota: Quota::new(40, 100),
            ..Backends::new()
        };
        for (service, ports, endpoints) in
            [("a/large", 2, 20), ("b/large", 2, 20), ("a/small", 1, 1)]
        {
            assert_eq!(
                sent(add(&mut backends, service, ports, endpoints)),
                (ports * endpoints, false)
            );
        }
        assert_eq!(drain(&mut backends), ["a/large"]);
        assert_eq!(
            sent(add(&mut backends, "a/large", 0, 20)),
            (2 * REFUSED_PORT_ENDPOINTS, true)
        );
        backends.release("a/small", "p1".to_owned());
        assert_eq!(sent(add(&mut backends, "a/small", 0, 1)), (0, false));
        assert_eq!(drain(&mut backends), ["a/small", "a/large"]);
        assert_eq!(
            (
                sent(add(&mut backends, "a/large", 0, 20)),
                backends.users.len()
            ),
            ((40, false), 2)
        );
    }

    #[test]
    fn namespaces_take_turns_with_the_services_that_routes_use() {
        let mut backends = Backends::new();
        let used = ["a/1", "a/2", "a/3", "a/1", "b/1"];
        assert_eq!(
            used.map(|service| backends.acquire(service, "")),
            [true, true, true, false, true]
        );
        used.into_iter()
            .chain(["c/unused"])
            .for_each(|service| backends.push(service));
        assert_eq!(drain(&mut backends), ["a/1", "b/1", "a/2", "a/3"]);
        assert!(!backends.has_work);
    }
}
