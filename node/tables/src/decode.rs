//! Decodes the service tables, with names.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;

use serde::Serialize;
use skep_abi::{
    Backend, BackendFlags, PROTO_ICMP, PROTO_ICMPV6, PROTO_SCTP, PROTO_TCP, PROTO_UDP,
    SCOPE_INTERNAL, Svc, SvcFlags, SvcKey,
};
use skep_netmodel::sleep::Phase;
use skep_netmodel::{Algorithm, BackendState, BackendTier};

use crate::service_map::SERVICE_MAPS;
use crate::{Dump, decode_algorithm, decode_phase, decode_row};

/// An entry of `SVC` with its backends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ServiceRow {
    /// `namespace/name:port`; empty if the id has no name.
    pub name: String,
    /// Service id.
    pub id: u32,
    /// Service address; 0.0.0.0 or :: for a node port.
    pub address: IpAddr,
    /// Service port.
    pub port: u16,
    /// Further ports that lead to this frontend. Their connections keep the port at the backend.
    pub forwarded_ports: Vec<RangeInclusive<u16>>,
    /// `TCP`, `UDP` or a protocol number.
    pub protocol: String,
    /// `external` or `internal`.
    pub scope: &'static str,
    /// `ClusterIP`, `NodePort`, `HostPort`, or `External` for external IPs and load balancers'
    /// addresses.
    pub kind: &'static str,
    /// First row of its list.
    pub base: u32,
    /// Active backends.
    pub active: u32,
    /// Healthy backends whose tier is not needed.
    pub standby: u32,
    /// Ejected backends.
    pub ejected: u32,
    /// Terminating backends.
    pub terminating: u32,
    /// Session affinity timeout in seconds; 0 is none.
    pub affinity_timeout_s: u32,
    /// How backends are chosen.
    pub algorithm: Algorithm,
    /// Its phase, if it scales to zero.
    pub sleep: Option<Phase>,
    /// Slots of its table; 0 if it needs none.
    pub maglev_slots: u32,
    /// Whether the table fits the backends; also true if there is none.
    pub maglev_valid: bool,
    /// Allowed client prefixes, sorted; empty if unrestricted.
    pub sources: Vec<String>,
    /// The backends.
    pub backends: Vec<BackendRow>,
    /// Texts that the maps filled from Services add, by their field names in JSON.
    pub properties: BTreeMap<&'static str, String>,
}

/// A row of `BACKENDS`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct BackendRow {
    /// Index of the row.
    pub row: u32,
    /// Service id in the row.
    pub service_id: u32,
    /// Name of that service; empty if unknown.
    pub service: String,
    /// Backend address.
    pub address: IpAddr,
    /// Backend port.
    pub port: u16,
    /// `TCP`, `UDP` or a protocol number.
    pub protocol: String,
    /// Whether it gets new connections.
    pub state: BackendState,
    /// Its current weight.
    pub weight: u16,
    /// Its tier, if the Service has tiers.
    pub tier: Option<BackendTier>,
    /// Local pod that has the address; empty for others.
    pub pod: String,
}

impl ServiceRow {
    /// Whether connections to this port reach the frontend.
    pub fn serves(&self, port: u16) -> bool {
        port == self.port
            || self
                .forwarded_ports
                .iter()
                .any(|ports| ports.contains(&port))
    }

    /// The only port that connections have at an end whose listed port is `port`. `None` if they
    /// may have others.
    fn only_port(&self, port: u16) -> Option<u16> {
        self.forwarded_ports.is_empty().then_some(port)
    }

    /// The frontend's addresses and ports, on a node with the addresses `own`. Port 0 stands for
    /// any.
    pub fn frontend_ends(&self, own: &[IpAddr]) -> Vec<SocketAddr> {
        let addresses = if self.address.is_unspecified() {
            own
        } else {
            std::slice::from_ref(&self.address)
        };
        let port = self.only_port(self.port).unwrap_or(0);
        let end = |address: &IpAddr| SocketAddr::new(*address, port);
        addresses.iter().map(end).collect()
    }

    /// The destinations that connections to a backend may have.
    pub fn destinations(&self, backend: &BackendRow) -> RangeInclusive<SocketAddr> {
        let end = |port| SocketAddr::new(backend.address, port);
        match self.only_port(backend.port) {
            Some(port) => end(port)..=end(port),
            None => end(0)..=end(u16::MAX),
        }
    }

    /// The backends' addresses and ports. Port 0 stands for any.
    pub fn backend_ends(&self) -> Vec<SocketAddr> {
        let end = |backend: &BackendRow| {
            SocketAddr::new(backend.address, self.only_port(backend.port).unwrap_or(0))
        };
        self.backends.iter().map(end).collect()
    }
}

/// The services, sorted by name, address and port. `pod` returns the local pod that has an address.
pub fn decode_services(dump: &Dump, pod: impl Fn(IpAddr) -> Option<String>) -> Vec<ServiceRow> {
    decode(dump, |row, frontend, name| {
        let list = (frontend.base..).zip(dump.list(frontend));
        row.backends = list
            .map(|(row, backend)| decode_backend(row, backend, name(backend.service), &pod))
            .collect();
        row.maglev_valid = dump.is_table_valid(frontend);
    })
}

/// As [`decode_services`], without backends, and without a check of the tables.
pub fn decode_frontends(dump: &Dump) -> Vec<ServiceRow> {
    decode(dump, |_, _, _| {})
}

/// `complete` also gets the function that names an id.
fn decode(
    dump: &Dump,
    complete: impl Fn(&mut ServiceRow, &Svc, &dyn Fn(u32) -> String),
) -> Vec<ServiceRow> {
    let names = dump.names_by_id();
    let name = |id: u32| names.get(&id).copied().unwrap_or_default().to_owned();

    let mut rows = Vec::new();
    for (key, frontend) in &dump.frontends {
        // Wildcard entries belong to no service.
        if !frontend.flags.contains(SvcFlags::ADDRESS) {
            let mut row = decode_frontend(key, frontend, name(frontend.service), dump);
            complete(&mut row, frontend, &name);
            rows.push((row, frontend));
        }
    }

    for map in SERVICE_MAPS.iter() {
        map.describe_all(&mut rows, dump);
    }

    let mut rows: Vec<ServiceRow> = rows.into_iter().map(|(row, _)| row).collect();
    rows.sort_by(|a, b| {
        (&a.name, a.address, a.port, &a.protocol).cmp(&(&b.name, b.address, b.port, &b.protocol))
    });
    rows
}

fn decode_frontend(key: &SvcKey, frontend: &Svc, name: String, dump: &Dump) -> ServiceRow {
    let standby = dump.inactive(frontend, BackendFlags::STANDBY);
    let ejected = dump.ejected(frontend);

    // `namespace/pod/name` is a `hostPort`. No Service can have such a name.
    let is_host_port = name
        .split_once('/')
        .is_some_and(|(_, rest)| rest.starts_with("pod/"));
    ServiceRow {
        name,
        id: frontend.service,
        address: key.addr.into(),
        port: key.port.get(),
        forwarded_ports: Vec::new(),
        protocol: protocol(key.proto),
        scope: if key.scope == SCOPE_INTERNAL {
            "internal"
        } else {
            "external"
        },
        kind: match frontend.flags {
            flags if flags.contains(SvcFlags::NODE_PORT) => "NodePort",
            flags if flags.contains(SvcFlags::EXTERNAL) && is_host_port => "HostPort",
            flags if flags.contains(SvcFlags::EXTERNAL) => "External",
            _ => "ClusterIP",
        },
        base: frontend.base,
        active: frontend.active,
        standby,
        ejected,
        terminating: frontend.terminating.saturating_sub(standby + ejected),
        algorithm: decode_algorithm(frontend),
        sleep: decode_phase(frontend),
        affinity_timeout_s: frontend.affinity_timeout_s,
        maglev_slots: frontend.slots,
        maglev_valid: true,
        sources: Vec::new(),
        backends: Vec::new(),
        properties: BTreeMap::new(),
    }
}

fn decode_backend(
    row: u32,
    backend: &Backend,
    service: String,
    pod: &impl Fn(IpAddr) -> Option<String>,
) -> BackendRow {
    let address = backend.addr.into();
    BackendRow {
        row,
        service_id: backend.service,
        service,
        address,
        port: backend.port.get(),
        protocol: protocol(backend.proto),
        state: decode_row(backend).state,
        weight: backend.weight,
        tier: decode_row(backend).tier,
        pod: pod(address).unwrap_or_default(),
    }
}

pub(crate) fn protocol(number: u8) -> String {
    match number {
        PROTO_TCP => "TCP".to_owned(),
        PROTO_UDP => "UDP".to_owned(),
        PROTO_SCTP => "SCTP".to_owned(),
        PROTO_ICMP => "ICMP".to_owned(),
        PROTO_ICMPV6 => "ICMPv6".to_owned(),
        other => other.to_string(),
    }
}
