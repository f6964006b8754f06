//! Decodes the service tables, with names.

use std::net::IpAddr;

use serde::Serialize;
use skep_abi::{
    Backend, BackendFlags, Ip, PROTO_SCTP, PROTO_TCP, PROTO_UDP, SCOPE_INTERNAL, Source, Svc,
    SvcFlags, SvcKey,
};
use skep_netmodel::sleep::Phase;
use skep_netmodel::{Algorithm, BackendState, BackendTier, PortRange};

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
    /// Further ports, which reach the same port of a backend.
    pub port_range: Option<PortRange>,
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
    let names: std::collections::HashMap<u32, &str> = dump
        .names
        .iter()
        .map(|(id, name)| (*id, name.as_str()))
        .collect();
    let name = |id: u32| names.get(&id).copied().unwrap_or_default().to_owned();
    let ranges = crate::port_ranges::decode(dump);
    let mut rows: Vec<ServiceRow> = dump
        .frontends
        .iter()
        .filter(|(_, frontend)| !frontend.flags.contains(SvcFlags::ADDRESS))
        .map(|(key, frontend)| {
            let mut row = decode_frontend(key, frontend, name(frontend.service), dump);
            if frontend.flags.contains(SvcFlags::SOURCES) {
                row.sources = decode_sources(frontend.service, dump);
            }
            row.port_range = ranges.get(&(row.address, key.port, key.proto)).copied();
            complete(&mut row, frontend, &name);
            row
        })
        .collect();
    rows.sort_by(|a, b| {
        (&a.name, a.address, a.port, &a.protocol).cmp(&(&b.name, b.address, b.port, &b.protocol))
    });
    rows
}

fn decode_frontend(key: &SvcKey, frontend: &Svc, name: String, dump: &Dump) -> ServiceRow {
    let standby = dump.inactive(frontend, BackendFlags::STANDBY);
    let ejected = dump.ejected(frontend);
    // `namespace/pod/name` is a `hostPort`. No Service can have such a name.
    let is_pods = name
        .split_once('/')
        .is_some_and(|(_, rest)| rest.starts_with("pod/"));
    ServiceRow {
        name,
        id: frontend.service,
        address: key.addr.into(),
        port: key.port.get(),
        port_range: None,
        protocol: protocol(key.proto),
        scope: if key.scope == SCOPE_INTERNAL {
            "internal"
        } else {
            "external"
        },
        kind: match frontend.flags {
            flags if flags.contains(SvcFlags::NODE_PORT) => "NodePort",
            flags if flags.contains(SvcFlags::EXTERNAL) && is_pods => "HostPort",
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
    }
}

/// The client prefixes of a service.
fn decode_sources(service: u32, dump: &Dump) -> Vec<String> {
    let own = dump
        .sources
        .iter()
        .filter(|source| source.key.service == service);
    let mut texts: Vec<String> = own
        .map(|source| {
            let address = IpAddr::from(source.key.addr);
            let mapped = if address.is_ipv4() {
                Ip::MAPPED_BITS
            } else {
                0
            };
            format!(
                "{address}/{}",
                source.bits.saturating_sub(Source::SERVICE_BITS + mapped)
            )
        })
        .collect();
    texts.sort_unstable();
    texts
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
        other => other.to_string(),
    }
}
