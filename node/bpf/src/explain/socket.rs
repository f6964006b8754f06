//! Runs the logic of the socket programs in user space, on the kernel's tables.

use std::cell::Cell;
use std::net::{IpAddr, SocketAddr};

use skep_abi::{
    AFFINITY, Affinity, AffinityKey, BACKENDS, Backend, BackendKey, Be16, Config, Ip, MaglevRow,
    Metric, NAME_SERVICE, NODE_ADDRS, NODE_OWN, PORT_RANGES, PROTO_UDP, PortPrefix, RangeTarget,
    RemoteFlags, SCOPE_EXTERNAL, SVC, Svc, SvcFlags, SvcKey,
};
use skep_logic::{
    Previous, Selected, Selection, Tables, find, is_hashed, is_service_address, pick, socket_hash,
    target_port,
};
use skep_netmodel::{Algorithm, BackendState, BackendTier};
use skep_tables::{MapEntry, decode_algorithm, decode_row};

use super::{Explainer, Origin, Outcome, Question, Step, Verdict, entry, step, stopped};
use crate::error::Error;
use crate::kernel::clock::now_ns;
use crate::kernel::mapped::MappedRows;
use crate::kernel::probe;
use crate::kernel::stack::in_netns;
use crate::maps::Maps;

/// How many backends of a Service are tried.
const BACKENDS_MAX: u32 = 64;

/// Read-only view of the node's tables for the program logic.
pub(super) struct Lookup<'a> {
    maps: &'a Maps,
    rows: &'a MappedRows<Backend>,
    tables: &'a MappedRows<MaglevRow>,
    config: &'a Config,
    /// Whether the caller is in the node's own network, whose loopback serves node ports.
    in_node: bool,
    /// Whether the caller is inside the cluster.
    inside: bool,
    /// Stands in for a random number.
    random: Cell<u32>,
    hash: Option<u32>,
}

impl Lookup<'_> {
    /// Forces the next choice among `count` backends.
    fn choose(&self, place: u32, count: u32) {
        // The choice is the high half of a product with `count`.
        let number = (u64::from(place) << 32).div_ceil(u64::from(count));
        self.random.set(number as u32);
    }
}

impl Tables for Lookup<'_> {
    fn service(&self, key: &SvcKey, into: &mut Svc) -> bool {
        self.maps[SVC]
            .get(key)
            .ok()
            .flatten()
            .map(|frontend| *into = frontend)
            .is_some()
    }

    fn port_range(&self, key: &SvcKey) -> Option<RangeTarget> {
        self.maps[PORT_RANGES]
            .get(&PortPrefix::of(key))
            .ok()
            .flatten()
    }

    fn is_of_any_node(&self, addr: &Ip) -> bool {
        self.maps[NODE_ADDRS]
            .get(addr)
            .is_ok_and(|kind| kind.is_some())
            || self
                .maps
                .remote_flags(*addr)
                .is_ok_and(|flags| flags.contains(RemoteFlags::NODE))
    }

    fn backend(&self, row: u32) -> Option<Backend> {
        self.rows.get(row)
    }

    fn find(&self, base: u32, count: u32, wanted: &Backend) -> Option<u32> {
        (base..base.saturating_add(count)).find(|&row| {
            self.rows
                .get(row)
                .is_some_and(|row| skep_logic::is_same(&row, wanted))
        })
    }

    fn is_node_address(&self, addr: &Ip) -> bool {
        if addr.is_loopback() {
            return self.in_node;
        }
        self.maps[NODE_ADDRS].get(addr).ok().flatten() == Some(NODE_OWN)
            || (self.inside
                && !self.in_node
                && self
                    .maps
                    .remote_flags(*addr)
                    .is_ok_and(|it| it.contains(RemoteFlags::NODE)))
    }

    fn node_ports(&self) -> (u16, u16) {
        (self.config.node_port_min, self.config.node_port_max)
    }

    fn is_inside(&self) -> bool {
        self.inside
    }

    fn random(&self) -> u32 {
        self.random.get()
    }

    fn flow_hash(&self) -> Option<u32> {
        self.hash
    }

    fn maglev(&self, row: u32) -> Option<MaglevRow> {
        self.tables.get(row)
    }

    fn next_round_robin(&self, _service: u32) -> u32 {
        0
    }

    fn connections(&self, _backend: &BackendKey) -> u32 {
        0
    }

    fn now_ns(&self) -> u64 {
        now_ns()
    }

    fn affinity(&self, key: &AffinityKey) -> Option<Affinity> {
        self.maps[AFFINITY].get(key).ok().flatten()
    }

    fn keep_affinity(&self, _key: &AffinityKey, _last: &Affinity) {}
}

impl Explainer<'_> {
    pub(super) fn lookup(&self, inside: bool, in_node: bool) -> Lookup<'_> {
        let maps = &self.kernel.maps;
        let rows = &self.rows;
        let config = &self.config;
        Lookup {
            maps,
            rows,
            tables: &self.tables,
            config,
            in_node,
            inside,
            random: Cell::new(0),
            hash: None,
        }
    }

    /// A step that lists the ejected backends of the Service at a destination, if there are any.
    pub(super) fn ejections(&self, to: SocketAddr, proto: u8, inside: bool) -> Option<Step> {
        let (frontend, _) = self.service_entry(to, proto, inside)?;
        let inactive =
            (frontend.base.saturating_add(frontend.active)..).take(frontend.terminating as usize);
        let rows = inactive.filter_map(|row| Some((row, self.rows.get(row)?)));
        let ejected = rows
            .filter(|(_, backend)| matches!(decode_row(backend).state, BackendState::Ejected(_)));
        let entries: Vec<_> = ejected
            .map(|(row, backend)| entry(BACKENDS.name, &row, &backend))
            .collect();
        let decision = format!(
            "this node avoids backends of Service {} that fail its probes",
            self.service_name(&frontend)
        );
        (!entries.is_empty()).then(|| step("outlier detection", &decision, entries))
    }

    /// A step with the shares of the tiers of the Service at a destination, if it has tiers.
    pub(super) fn tiers(&self, to: SocketAddr, proto: u8, inside: bool) -> Option<Step> {
        let (frontend, _) = self.service_entry(to, proto, inside)?;
        let rows =
            (frontend.base..).take(frontend.active.saturating_add(frontend.terminating) as usize);
        let shares =
            BackendTier::shares(rows.map_while(|row| Some(decode_row(&self.rows.get(row)?))));
        let shares: Vec<_> = shares
            .iter()
            .map(|(tier, it)| format!("{} {:.0} %", tier.name(), it * 100.0))
            .collect();
        let service = self.service_name(&frontend);
        let list = shares.join(", ");
        let decision = format!("this node's new connections to Service {service}, by tier: {list}");
        (frontend.active > 0 && !shares.is_empty()).then(|| step("tiers", &decision, Vec::new()))
    }

    /// A step for a destination that only a port range has.
    pub(super) fn port_range(&self, to: SocketAddr, proto: u8) -> Option<Step> {
        let tables = self.lookup(true, false);
        let asked = service_key(to, proto);
        let target = tables
            .port_range(&asked)
            .filter(|_| !tables.has_service(&asked))?;
        let decision = if tables.is_of_any_node(&asked.addr) {
            "a Service's port range does not apply at the address of a node".to_owned()
        } else {
            format!(
                "port {} is in the range of port {}: it has the same backends, and keeps its number",
                asked.port, target.port
            )
        };
        Some(step(
            "port range",
            &decision,
            vec![entry(PORT_RANGES.name, &asked, &target)],
        ))
    }

    /// Simulates `connect`: returns the possible backends, or the call's error.
    pub(super) fn connect(
        &self,
        question: &Question,
        origin: &Origin,
        steps: &mut Vec<Step>,
    ) -> Result<Result<Vec<SocketAddr>, Outcome>, Error> {
        let Question {
            destination,
            port,
            proto,
            ..
        } = *question;
        let asked = SocketAddr::new(destination, port);
        let at = program(destination);
        let mut tables = self.lookup(true, matches!(origin, Origin::Node));
        let mut key = service_key(asked, proto);
        let mut frontend = Svc::default();
        if !find(&tables, &mut key, &mut frontend) {
            let whole = SvcKey::address(destination.into());
            if !is_service_address(&tables, whole.addr) {
                steps.push(step(
                    at,
                    "no Service has this address and port; not translated",
                    Vec::new(),
                ));
                return Ok(Ok(vec![asked]));
            }
            let current = self.kernel.maps[SVC].get(&whole)?.unwrap_or_default();
            let decision = "the Service IP does not expose this port";
            steps.push(step(at, decision, vec![entry(SVC.name, &whole, &current)]));
            return Ok(Err(refused(asked, Metric::Rejected)));
        }
        if frontend.makes_wait() {
            steps.push(self.wait_step(at, &frontend, entry(SVC.name, &key, &frontend)));
            return Ok(Err(Outcome {
                verdict: Verdict::Waits,
                ..refused(asked, Metric::Waiting)
            }));
        }
        let client = self.client(origin);
        let count = if frontend.active > 0 {
            frontend.active
        } else {
            frontend.terminating
        };
        tables.hash = is_hashed(&frontend, true).then(|| socket_hash(&key, &client, &self.config));
        // Unless a hash decides, any backend may be next, so they are tried as if they were equal.
        let flags = frontend
            .flags
            .difference(SvcFlags::ROUND_ROBIN | SvcFlags::LEAST_CONNECTIONS);
        let tried = if tables.hash.is_some() {
            frontend
        } else {
            Svc {
                flags,
                slots: 0,
                ..frontend
            }
        };
        let mut chosen: Vec<(u32, Backend)> = Vec::new();
        for place in 0..count.clamp(1, BACKENDS_MAX) {
            tables.choose(place, count.max(1));
            let mut picked = Selected {
                frontend: tried,
                ..Selected::default()
            };
            match pick(&tables, &key, &mut picked, &client, Previous::default()) {
                Selection::Backend if chosen.iter().any(|(row, _)| *row == picked.row) => {}
                Selection::Backend => chosen.push((picked.row, picked.backend)),
                Selection::NotService => return Ok(Ok(vec![asked])),
                failed => {
                    let reason = if failed == Selection::NoBackend {
                        Metric::DropNoBackend
                    } else {
                        Metric::DropBackendRace
                    };
                    let why = match failed {
                        Selection::NoBackend if frontend.flags.contains(SvcFlags::REMOTE_ONLY) => {
                            "has the traffic policy Local and no backend on this node"
                        }
                        Selection::NoBackend => "has no backend",
                        _ => "has backend rows of another Service",
                    };
                    let is_parked = proto == PROTO_UDP && failed == Selection::NoBackend;
                    let what = if is_parked {
                        "datagrams are"
                    } else {
                        "the call is"
                    };
                    let decision = format!(
                        "Service {} {why}, so {what} refused",
                        self.service_name(&frontend)
                    );
                    steps.push(step(at, &decision, vec![entry(SVC.name, &key, &frontend)]));
                    return Ok(Err(refused(asked, reason)));
                }
            }
        }
        let mut entries = vec![entry(SVC.name, &key, &frontend)];
        let (row, backend) = chosen[0];
        entries.push(entry(BACKENDS.name, &row, &backend));
        let current = AffinityKey {
            client,
            service: frontend.service,
        };
        let kept = if frontend.affinity_timeout_s == 0 {
            None
        } else {
            self.kernel.maps[AFFINITY].get(&current)?
        };
        let is_kept = chosen.len() == 1 && count > 1;
        entries.extend(
            kept.filter(|_| is_kept)
                .map(|kept| entry(AFFINITY.name, &current, &kept)),
        );
        let how = match (count, is_kept) {
            (1, _) => "its only backend".to_owned(),
            (_, true) if kept.is_none() && tables.hash.is_some() => {
                "the backend of this client's hash".to_owned()
            }
            (_, true) => "this client's previous backend".to_owned(),
            (count, false) => format!("one of {count} backends {}", method(&frontend)),
        };
        let end = |it: &Backend| {
            SocketAddr::new(it.addr.into(), target_port(&key, Be16::new(port), it).get())
        };
        let to = end(&backend);
        steps.push(step(
            at,
            &format!("Service {}, {how}: {to}", self.service_name(&frontend)),
            entries,
        ));
        Ok(Ok(chosen.iter().map(|(_, backend)| end(backend)).collect()))
    }

    pub(super) fn wait_step(&self, at: &str, frontend: &Svc, entry: MapEntry) -> Step {
        let name = self.service_name(frontend);
        step(
            at,
            &format!("Service {name} scales to zero, so the connection waits for a backend"),
            vec![entry],
        )
    }

    pub(super) fn service_name(&self, frontend: &Svc) -> String {
        let name = self.name(NAME_SERVICE, frontend.service);
        // A cluster IP shares the external addresses' list if both traffic policies are Local.
        let name = if is_cluster_ip(frontend) {
            name.replace(" (external)", "")
        } else {
            name
        };
        if name.is_empty() {
            format!("id {}", frontend.service)
        } else {
            name
        }
    }

    /// The entries of a Service's address and port, as packets from there find it.
    pub(super) fn service_entry(
        &self,
        to: SocketAddr,
        proto: u8,
        inside: bool,
    ) -> Option<(Svc, MapEntry)> {
        let mut key = service_key(to, proto);
        let mut frontend = Svc::default();
        find(&self.lookup(inside, false), &mut key, &mut frontend)
            .then(|| (frontend, entry(SVC.name, &key, &frontend)))
    }

    /// The client's identity for session affinity: its netns cookie. Without a namespace path, the
    /// client counts as new.
    fn client(&self, origin: &Origin) -> Ip {
        let cookie = match origin {
            Origin::Pod(_, address) | Origin::ForeignPod(address) => {
                let netns = self.around.netns.get(address);
                netns
                    .and_then(|netns| in_netns(netns, probe::netns_cookie))
                    .and_then(Result::ok)
                    .unwrap_or_default()
            }
            Origin::Node | Origin::Outside(..) => self.config.netns_cookie,
        };
        Ip::of_cookie(cookie)
    }
}

/// How the backend of a socket is chosen, if no hash decides.
fn method(frontend: &Svc) -> String {
    let method = match decode_algorithm(frontend) {
        Algorithm::RoundRobin => "by round robin",
        Algorithm::LeastConnections => "by least connections",
        Algorithm::Random | Algorithm::Maglev | Algorithm::SourceHash => "at random",
    };
    format!(
        "{method}{}",
        if frontend.slots == 0 || is_hashed(frontend, false) {
            ""
        } else {
            ", weighted"
        }
    )
}

/// Whether a frontend serves only clients inside the cluster.
pub(super) const fn is_cluster_ip(frontend: &Svc) -> bool {
    !frontend
        .flags
        .intersects(SvcFlags::NODE_PORT.union(SvcFlags::EXTERNAL))
}

/// The program that handles `connect` to an address.
pub(super) const fn program(destination: IpAddr) -> &'static str {
    if destination.is_ipv4() {
        "connect4"
    } else {
        "connect6"
    }
}

fn service_key(to: SocketAddr, proto: u8) -> SvcKey {
    SvcKey {
        addr: to.ip().into(),
        port: Be16::new(to.port()),
        proto,
        scope: SCOPE_EXTERNAL,
    }
}

/// The call fails before there is a packet.
fn refused(asked: SocketAddr, reason: Metric) -> Outcome {
    let any: IpAddr = if asked.is_ipv4() {
        [0; 4].into()
    } else {
        [0; 16].into()
    };
    Outcome {
        verdict: Verdict::Refused,
        ..stopped(SocketAddr::new(any, 0), asked, reason.name())
    }
}
