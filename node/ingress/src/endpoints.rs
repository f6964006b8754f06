//! The endpoints of backends, from EndpointSlices.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use k8s_openapi::api::core::v1::Service;
use kube::runtime::watcher::Event;
use skep_fair::Turn;
use skep_netmodel::sleep::Sleep;
use skep_netmodel::slice::{Endpoint, Slice};
use skep_netmodel::{BackendState, Backups, ObjectName, Protocol, Quota};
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
/// How many endpoints are read for each one that the proxy gets, since some may not be ready.
const READ_PER_SENT: usize = 16;

/// The Services that the parts of one process use, and those that it has yet to get.
pub(crate) struct Backends {
    /// The number of parts that use each port of a Service.
    users: HashMap<ObjectName, BTreeMap<String, usize>>,
    quota: Quota,
    pub(crate) backlog: Backlog,
    queued: HashSet<ObjectName>,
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

/// The slices of all Services. The state is consistent only at the end of an update of the stream.
#[derive(Default)]
pub(crate) struct Endpoints {
    /// By Service; never empty.
    slices: HashMap<ObjectName, Vec<Arc<Slice>>>,
    by_name: HashMap<ObjectName, Arc<Slice>>,
    changed: BTreeSet<ObjectName>,
    backups: Backups,
    /// The Services that scale to zero. The proxy connects to their cluster IPs, where connections
    /// wait and count like those of any client (ADR 354).
    frontends: HashMap<ObjectName, Frontends>,
}

/// The cluster IP of a Service that scales to zero.
#[derive(PartialEq)]
struct Frontends {
    /// By the name of the port.
    ports: Vec<(String, SocketAddr)>,
    wake_timeout_s: u32,
}

/// The slices that have a port of a Service.
#[derive(Default)]
struct PortSlices<'a> {
    /// Each with its target port.
    slices: Vec<(&'a Slice, u16)>,
    /// The number of their addresses.
    len: usize,
}

impl Endpoints {
    pub(crate) fn observe(&mut self, event: Event<Arc<Slice>>) {
        match event {
            // A new list follows. Services that it lacks must lose their endpoints.
            Event::Init => {
                self.by_name.clear();
                self.changed
                    .extend(std::mem::take(&mut self.slices).into_keys());
            }
            Event::Apply(slice) | Event::InitApply(slice) => {
                // The slice may have belonged to another Service.
                self.remove_slice(&slice.name());
                self.add_slice(slice);
            }
            Event::Delete(slice) => self.remove_slice(&slice.name()),
            Event::InitDone => {}
        }
    }

    pub(crate) fn observe_service(&mut self, event: &Event<Arc<Service>>) {
        let (name, service) = match event {
            Event::Init => {
                let backups = std::mem::take(&mut self.backups);
                self.changed.extend(backups.services().cloned());
                self.changed
                    .extend(std::mem::take(&mut self.frontends).into_keys());
                return;
            }
            Event::Apply(it) | Event::InitApply(it) => (ObjectName::of(&it.metadata), Some(&**it)),
            Event::Delete(it) => (ObjectName::of(&it.metadata), None),
            Event::InitDone => return,
        };
        self.changed.extend(self.backups.set(&name, service));

        let frontends = service.and_then(Frontends::of);
        if self.frontends.remove(&name) != frontends {
            self.changed.insert(name.clone());
        }
        if let Some(frontends) = frontends {
            self.frontends.insert(name, frontends);
        }
    }

    /// The change for a Service that scales to zero, with the ports that routes use.
    pub(crate) fn frontends(&self, service: &ObjectName, backends: &Backends) -> Option<Input> {
        let frontends = self.frontends.get(service)?;
        let used = backends.users.get(service)?;
        let ports = frontends
            .ports
            .iter()
            .filter(|(name, _)| used.contains_key(name));
        let ports = ports.map(|(name, address)| (name.clone(), vec![*address]));
        Some(Input::Frontends(
            service.to_string(),
            ports.collect(),
            frontends.wake_timeout_s,
        ))
    }

    /// The Services whose slices, or whose backup's slices, have changed since the last call.
    pub(crate) fn take_changed(&mut self) -> BTreeSet<ObjectName> {
        let mut changed = std::mem::take(&mut self.changed);
        let users = changed.iter().flat_map(|backup| self.backups.users(backup));
        let users = Vec::from_iter(users.cloned());
        changed.extend(users);
        changed
    }

    /// The slices of a Service, and those of its backup while it has no ready endpoint.
    pub(crate) fn slices(&self, service: &ObjectName) -> Vec<&Slice> {
        let of = |service| {
            self.slices
                .get(service)
                .into_iter()
                .flatten()
                .map(|it| &**it)
        };
        let mut ready = of(service).flat_map(Slice::ready).flat_map(Endpoint::ips);
        let backup = self.backups.of(service).filter(|_| ready.next().is_none());

        let mut slices = Vec::from_iter(of(service).chain(backup.into_iter().flat_map(of)));
        // At a limit, all proxies must leave out the same endpoints.
        slices.sort_unstable_by_key(|&slice| (slice.is_remote, &slice.metadata.name));
        slices
    }

    fn add_slice(&mut self, slice: Arc<Slice>) {
        let Some(service) = slice.service_name() else {
            return;
        };
        self.by_name.insert(slice.name(), Arc::clone(&slice));
        self.slices.entry(service.clone()).or_default().push(slice);
        self.changed.insert(service);
    }

    fn remove_slice(&mut self, name: &ObjectName) {
        let Some(slice) = self.by_name.remove(name) else {
            return;
        };
        let Some(service) = slice.service_name() else {
            return;
        };

        let mut others = self.slices.remove(&service).unwrap_or_default();
        others.retain(|other| !Arc::ptr_eq(other, &slice));
        if !others.is_empty() {
            self.slices.insert(service.clone(), others);
        }
        self.changed.insert(service);
    }
}

impl Frontends {
    /// `None` unless the Service scales to zero.
    fn of(service: &Service) -> Option<Self> {
        let sleep = Sleep::of(service)?;
        let spec = service.spec.as_ref()?;
        let ip: IpAddr = spec.cluster_ip.as_ref()?.parse().ok()?;
        let ports = spec.ports.iter().flatten().filter_map(|port| {
            let address = SocketAddr::new(ip, port.port.try_into().ok()?);
            Some((port.name.clone().unwrap_or_default(), address))
        });
        Some(Self {
            ports: ports.collect(),
            wake_timeout_s: sleep.wake_timeout_s,
        })
    }
}

impl Backends {
    pub(crate) fn new() -> Self {
        Self {
            users: HashMap::new(),
            quota: Quota::new(NAMESPACE_ENDPOINTS_MAX, NAMESPACE_ENDPOINTS_MAX * 8),
            backlog: Backlog::default(),
            queued: HashSet::new(),
            has_work: false,
        }
    }

    /// Adds a user of a port. Returns whether it is the first.
    pub(crate) fn acquire(&mut self, service: &ObjectName, port: &str) -> bool {
        let ports = self.users.entry(service.clone()).or_default();
        let users = ports.entry(port.to_owned()).or_default();
        *users += 1;
        *users == 1
    }

    /// Removes a user of a port.
    pub(crate) fn release(&mut self, service: &ObjectName, port: String) {
        let Some(ports) = self.users.get_mut(service) else {
            return;
        };
        match ports.remove(&port) {
            Some(users @ 2..) => _ = ports.insert(port, users - 1),
            // The Service stays in `users` until its next update has taken the port from the proxy.
            _ => self.push(service),
        }
    }

    /// Queues a Service, if the process has it or needs it.
    pub(crate) fn push(&mut self, service: &ObjectName) {
        if self.users.contains_key(service) && self.queued.insert(service.clone()) {
            self.backlog.push(service.clone());
            self.has_work = true;
        }
    }

    /// The Service whose turn it is.
    pub(crate) fn pop(&mut self, now: Instant) -> Option<(Turn, ObjectName)> {
        let next = self.backlog.pop(now);
        self.has_work = next.is_some();
        next.inspect(|(_, service)| _ = self.queued.remove(service))
    }

    /// Computes the used ports of a Service, and queues the Services that gain or lose quota.
    pub(crate) fn update(&mut self, service: &ObjectName, slices: &[&Slice]) -> Update {
        // See `release`: this update removes the last port from the proxy.
        if self.users.get(service).is_some_and(BTreeMap::is_empty) {
            self.users.remove(service);
        }
        let by_port = self.used_ports(service, slices);
        let size = |share: usize| {
            by_port
                .values()
                .map(|port| share.min(port.len))
                .sum::<usize>()
        };

        let share = SERVICE_ENDPOINTS_MAX / by_port.len().max(1);
        for other in self.quota.set(service, size(share) as u64) {
            self.push(&other);
        }

        // Beyond the quota, a Service still answers with a few endpoints.
        let refusal = self.quota.refusal(service);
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

        let ports = by_port
            .iter()
            .map(|(name, port)| ((*name).to_owned(), port.usable(share)));
        Update {
            ports: ports.collect(),
            entries: size(share),
            problem,
        }
    }

    /// Groups slices by the names of the ports that routes use.
    fn used_ports<'a>(
        &self,
        service: &ObjectName,
        slices: &[&'a Slice],
    ) -> BTreeMap<&'a str, PortSlices<'a>> {
        let mut by_port = BTreeMap::<&str, PortSlices<'_>>::new();
        let Some(used) = self.users.get(service) else {
            return by_port;
        };
        for &slice in slices {
            let len = slice.endpoints().iter().flat_map(Endpoint::ips).count();
            // The proxy connects only with TCP.
            let ports = slice.ports().filter(|port| port.protocol == Protocol::Tcp);
            for port in ports.filter(|port| used.contains_key(&port.name)) {
                let group = by_port.entry(&port.name).or_default();
                group.slices.push((slice, port.number));
                group.len += len;
            }
        }
        by_port
    }
}

impl PortSlices<'_> {
    /// The addresses of the ready endpoints, or else of the terminating ones that still serve.
    fn usable(&self, len_max: usize) -> Vec<SocketAddr> {
        let read_max = len_max.saturating_mul(READ_PER_SENT);
        let endpoints = self.slices.iter().flat_map(|&(slice, port)| {
            slice
                .endpoints()
                .iter()
                .map(move |endpoint| (endpoint, port))
        });

        let mut all = Vec::<((BackendState, bool), SocketAddr)>::new();
        for (endpoint, port) in endpoints.take(read_max) {
            let Some(state) = endpoint.conditions.state() else {
                continue;
            };
            // IPv4 ranks first, because the IPv6 endpoints of a dual-stack Service are the same
            // pods.
            let ranked = |ip: IpAddr| ((state, ip.is_ipv6()), SocketAddr::new(ip, port));
            all.extend(endpoint.ips().map(ranked).take(read_max - all.len()));
        }

        all.sort_unstable();
        all.dedup();
        let best = all.first().map(|(rank, _)| *rank);
        all.into_iter()
            .take_while(|(rank, _)| Some(*rank) == best)
            .map(|(_, address)| address)
            .take(len_max)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use skep_codec::from_value;

    use super::*;

    fn name(text: &str) -> ObjectName {
        ObjectName::parse(text).unwrap()
    }

    fn slice(name: &str, service: &str, address_type: &str, endpoints: Value) -> Arc<Slice> {
        let labels = json!({"kubernetes.io/service-name": service});
        let ports = json!([
            {"name": "http", "port": 80},
            {"name": "quic", "port": 443, "protocol": "UDP"},
            {"name": "zero", "port": 0},
        ]);
        from_value(json!({
            "metadata": {"namespace": "a", "name": name, "labels": labels},
            "addressType": address_type,
            "endpoints": endpoints,
            "ports": ports,
        }))
        .unwrap()
    }

    /// The addresses that the proxy gets for a port of `a/web`.
    fn sent(slices: &[&Slice], port: &str) -> String {
        let mut backends = Backends::new();
        backends.acquire(&name("a/web"), port);
        let ports = backends.update(&name("a/web"), slices).ports;
        Vec::from_iter(ports.values().flatten().map(ToString::to_string)).join(" ")
    }

    #[test]
    fn terminating_endpoints_serve_only_if_none_is_ready() {
        let endpoints = [
            ("10.0.0.1", json!(null)),
            (
                "10.0.0.2",
                json!({"ready": false, "serving": true, "terminating": true}),
            ),
            ("10.0.0.3", json!({"ready": false, "terminating": true})),
            ("10.0.0.4", json!({"ready": false, "serving": true})),
            (
                "10.0.0.5",
                json!({"ready": false, "serving": false, "terminating": true}),
            ),
        ];
        let slices = endpoints.map(|(ip, conditions)| {
            let endpoint = json!({"addresses": [ip], "conditions": conditions});
            slice(ip, "web", "IPv4", json!([endpoint]))
        });
        let slices = slices.each_ref().map(|slice| &**slice);

        assert_eq!(sent(&slices, "http"), "10.0.0.1:80");
        assert_eq!(sent(&slices[1..], "http"), "10.0.0.2:80 10.0.0.3:80");
        assert_eq!(sent(&slices[3..], "http"), "");
    }

    #[test]
    fn all_ip_addresses_are_used_once_at_tcp_ports() {
        let several = json!([{"addresses": ["10.0.0.1", "invalid", "10.0.0.2"]}]);
        let several = slice("1", "web", "IPv4", several);
        let repeated = slice("2", "web", "IPv4", json!([{"addresses": ["10.0.0.1"]}]));
        let domain = slice("3", "web", "FQDN", json!([{"addresses": ["10.0.0.3"]}]));
        let slices = [&*several, &repeated, &domain];

        assert_eq!(sent(&slices, "http"), "10.0.0.1:80 10.0.0.2:80");
        for port in ["quic", "zero", ""] {
            assert_eq!(sent(&slices, port), "", "{port}");
        }
    }

    #[test]
    fn a_backup_serves_while_no_endpoint_is_ready() {
        let annotations = json!({"service.skep.io/backup": "spare"});
        let metadata = json!({"namespace": "a", "name": "web", "annotations": annotations});
        let service = from_value(json!({"metadata": metadata})).unwrap();
        let mut endpoints = Endpoints::default();
        endpoints.observe_service(&Event::Apply(service));
        endpoints.take_changed();

        for (service, address_type, address, expected) in [
            ("spare", "IPv4", "10.0.0.1", "10.0.0.1:80"),
            ("web", "FQDN", "example.org", "10.0.0.1:80"),
            ("web", "IPv4", "10.0.0.2", "10.0.0.2:80"),
        ] {
            let slice = slice(
                service,
                service,
                address_type,
                json!([{"addresses": [address]}]),
            );
            endpoints.observe(Event::Apply(slice));
            assert!(endpoints.take_changed().contains(&name("a/web")));
            assert_eq!(sent(&endpoints.slices(&name("a/web")), "http"), expected);
        }
    }

    #[test]
    fn a_slice_leaves_its_service_when_it_is_relabeled_deleted_or_not_listed() {
        let of = |service| slice("1", service, "IPv4", json!([]));
        for event in [
            Event::Apply(of("other")),
            Event::Delete(of("")),
            Event::Init,
        ] {
            let mut endpoints = Endpoints::default();
            endpoints.observe(Event::Apply(of("web")));
            endpoints.take_changed();

            endpoints.observe(event);
            assert!(endpoints.take_changed().contains(&name("a/web")));
            assert!(endpoints.slices(&name("a/web")).is_empty());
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
        (1..=used).for_each(|it| _ = backends.acquire(&name(service), &format!("p{it}")));
        backends.update(&name(service), &[&from_value(slice).unwrap()])
    }

    fn drain(backends: &mut Backends) -> Vec<String> {
        let next = || {
            let (turn, service) = backends.pop(Instant::now())?;
            backends
                .backlog
                .finish(turn, 1, std::time::Duration::ZERO, Instant::now());
            Some(service.to_string())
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
        backends.release(&name("a/small"), "p1".to_owned());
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
            used.map(|service| backends.acquire(&name(service), "")),
            [true, true, true, false, true]
        );
        used.into_iter()
            .chain(["c/unused"])
            .for_each(|service| backends.push(&name(service)));
        assert_eq!(drain(&mut backends), ["a/1", "b/1", "a/2", "a/3"]);
        assert!(!backends.has_work);
    }
}
