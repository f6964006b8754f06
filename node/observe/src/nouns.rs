//! The nouns of `skep net`, as JSON.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use serde::Serialize;
use skep_abi::{ConfigFlags, Ip, PROTO_ICMP, PROTO_ICMPV6, PROTO_SCTP, PROTO_TCP, PROTO_UDP};
use skep_bpf::{AffinityRow, ConnectionRow, Error, Inspector, NeighborRow, SnatPorts};
use skep_tables::{MapCopies, MapEntry, Selection, ServiceRow, browse};

use crate::read::{interface_name, mac, program_rows};
use crate::{read, v1};

/// Parameters of a request.
pub type Query = BTreeMap<String, String>;

/// The default and the longest interval for sampling the run time of programs.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
const SAMPLE_INTERVAL_MAX: Duration = Duration::from_secs(60);
/// Destinations in [`v1::ConnectionStats::fullest`].
const FULLEST_MAX: usize = 5;

/// The rows of a noun as JSON; `None` if it is unknown. `with_ifnames` as for
/// [`crate::read::endpoints`].
///
/// # Errors
/// A map cannot be read, or the noun needs the node's network namespace.
pub fn get(
    kernel: &Inspector,
    noun: &str,
    query: &Query,
    with_ifnames: bool,
) -> Result<Option<String>, Error> {
    Ok(match noun {
        "status" => json(&read::status(kernel)?),
        "service" if query.contains_key("brief") => json(&read::services_briefly(kernel)?),
        "service" => json(&read::services(kernel, None)?),
        "backend" => json(&skep_inspect::backends(read::services(kernel, None)?)),
        "endpoint" => json(&read::endpoints(kernel, with_ifnames)?),
        "ipcache" => json(&read::remotes(kernel)?),
        "map" => json(&read::maps(kernel)?),
        "prog" => json(&read::programs(kernel, with_ifnames)?),
        // Only the daemon knows which policies isolate a pod.
        "policy" => json(&read::policy(kernel, &|_, _| Vec::new())?),
        "identity" => json(&read::identities(kernel)?),
        "fqdn" => json(
            &kernel
                .resolved()?
                .into_iter()
                .map(resolved)
                .collect::<Vec<_>>(),
        ),
        "ct" | "nat" => crate::connections::list(kernel, query, noun == "nat")?,
        "drops" => json(&drops(kernel)?),
        "service-stats" => json(&read::service_stats(kernel, None)?),
        "affinity" => json(
            &kernel
                .affinity()?
                .into_iter()
                .map(affinity)
                .collect::<Vec<_>>(),
        ),
        "ct-stats" => json(&connection_stats(kernel)?),
        "neigh" => json(&neighbors(kernel)?),
        "maglev" => json(&maglev(kernel)?),
        "config" => json(&config(kernel)?),
        "entries" => {
            let map = query.get("map").map(String::as_str).unwrap_or_default();
            kernel
                .entries(map)?
                .and_then(|entries| json(&entries.into_iter().map(entry).collect::<Vec<_>>()))
        }
        "map-rows" => {
            let [map, service, search, offset] = ["map", "service", "search", "offset"]
                .map(|name| query.get(name).map_or("", String::as_str));
            let selection = Selection {
                map,
                service,
                search,
                offset: offset.parse().unwrap_or(0),
            };
            json(&browse(kernel, &selection)?)
        }
        "map-dump" => json(&MapCopies::of(kernel)?),
        "prog-stats" => {
            let rows = kernel.sample_programs(sample_interval(query))?;
            json(&program_rows(rows, with_ifnames))
        }
        "mode" => json(&mode(kernel)?),
        _ => None,
    })
}

/// How long `prog-stats` counts.
pub(crate) fn sample_interval(query: &Query) -> Duration {
    let asked = query.get("interval_ms").and_then(|text| text.parse().ok());
    asked
        .map_or(SAMPLE_INTERVAL, Duration::from_millis)
        .min(SAMPLE_INTERVAL_MAX)
}

fn mode(kernel: &Inspector) -> Result<v1::Mode, Error> {
    let flags = kernel.config()?.flags;
    let has_pod_network = !flags.contains(ConfigFlags::FOREIGN);
    Ok(v1::Mode {
        has_pod_network,
        has_policy: has_pod_network || flags.contains(ConfigFlags::CHAINED),
        has_services: !flags.contains(ConfigFlags::DETACHED),
    })
}

fn drops(kernel: &Inspector) -> Result<Vec<v1::Counter>, Error> {
    let mut rows = read::drops(read::status(kernel)?);
    // A zero for a reason that no program checks would say that nothing drops for it.
    let mode = mode(kernel)?;
    let is_checked = |name: &str| match name {
        "no_backend" => true,
        _ if name.ends_with("_policy") => mode.has_policy,
        _ => mode.has_policy || mode.has_services,
    };
    rows.retain(|it| it.packets != 0 || !it.unavailable.is_empty() || is_checked(&it.name));
    Ok(rows)
}

pub(crate) fn json<T: Serialize>(value: &T) -> Option<String> {
    // These messages always serialize to JSON.
    serde_json::to_string(value).ok()
}

pub(crate) fn entry(one: MapEntry) -> v1::Entry {
    v1::Entry {
        map: one.map.to_owned(),
        key: one.key,
        value: one.value,
    }
}

/// The address and the port, as messages have them.
fn parts(end: SocketAddr) -> (String, u32) {
    (end.ip().to_string(), u32::from(end.port()))
}

fn resolved(row: skep_bpf::ResolvedRow) -> v1::Resolved {
    let skep_bpf::ResolvedRow {
        pod,
        name,
        address,
        patterns,
        ttl_s,
    } = row;
    v1::Resolved {
        pod,
        name,
        address: address.to_string(),
        patterns,
        ttl_s,
    }
}

fn affinity(row: AffinityRow) -> v1::Affinity {
    let (address, port) = parts(row.backend);
    let AffinityRow {
        client,
        service,
        service_id,
        expires_s,
        ..
    } = row;
    v1::Affinity {
        client,
        service,
        service_id,
        address,
        port,
        expires_s,
    }
}

pub(crate) fn protocol(number: u8) -> String {
    match number {
        PROTO_TCP => "TCP".to_owned(),
        PROTO_UDP => "UDP".to_owned(),
        PROTO_SCTP => "SCTP".to_owned(),
        PROTO_ICMP | PROTO_ICMPV6 => "ICMP".to_owned(),
        other => other.to_string(),
    }
}

/// Deletes the tracked connections that match `target` as in [`ConnectionRow::matches`], or all of
/// them, and returns them.
///
/// # Errors
/// The table cannot be read or written.
pub fn delete_connections(
    kernel: &Inspector,
    target: Option<&str>,
) -> Result<Vec<v1::Connection>, Error> {
    let rows = kernel.find_connections(|row| target.is_none_or(|target| row.matches(target)))?;
    kernel.delete_connections(&rows)?;
    Ok(rows.into_iter().map(connection).collect())
}

pub(crate) fn connection(row: ConnectionRow) -> v1::Connection {
    let [(source, source_port), (destination, destination_port)] = row.before.map(parts);
    let [
        (new_source, new_source_port),
        (new_destination, new_destination_port),
    ] = row.after.map(parts);
    v1::Connection {
        kind: row.kind.to_owned(),
        protocol: protocol(row.proto),
        source,
        source_port,
        destination,
        destination_port,
        new_source,
        new_source_port,
        new_destination,
        new_destination_port,
        service: row.service,
        verdict: row.verdict.to_owned(),
        expires_s: row.expires_s,
        state: row.state.to_owned(),
    }
}

fn connection_stats(kernel: &Inspector) -> Result<v1::ConnectionStats, Error> {
    let config = kernel.config()?;
    let mut counts = BTreeMap::<_, u32>::new();
    kernel.scan_connections(0, usize::MAX, |row| {
        *counts.entry((row.kind, row.proto, row.state)).or_default() += 1;
    })?;
    let count = |((kind, proto, state), flows): ((&str, u8, &str), u32)| v1::ConnectionCount {
        kind: kind.to_owned(),
        protocol: protocol(proto),
        state: state.to_owned(),
        flows,
    };

    let ports = |one: &SnatPorts| v1::ConnectionPorts {
        destination: format!("{}/{}", one.destination, protocol(one.proto)),
        ports: one.used,
        ports_max: one.max,
    };

    let fullest = kernel
        .snat_ports()?
        .iter()
        .take(FULLEST_MAX)
        .map(ports)
        .collect();
    Ok(v1::ConnectionStats {
        entries: counts.values().sum(),
        entries_max: config.ct_rows,
        counts: counts.into_iter().map(count).collect(),
        fullest,
    })
}

fn neighbors(kernel: &Inspector) -> Result<Vec<v1::Neighbour>, Error> {
    let nodes = kernel.remotes()?;
    let row = |row: NeighborRow| v1::Neighbour {
        node: nodes
            .iter()
            .find(|one| one.node == Some(row.address))
            .map(|one| one.name.clone())
            .unwrap_or_default(),
        address: row.address.to_string(),
        interface: interface_name(row.ifindex).unwrap_or_default(),
        mac: row.mac.map(mac).unwrap_or_default(),
        state: row.state.to_owned(),
    };
    Ok(kernel.neighbors()?.into_iter().map(row).collect())
}

fn maglev(kernel: &Inspector) -> Result<Vec<v1::Maglev>, Error> {
    let row = |(row, slots): (ServiceRow, Vec<u32>)| {
        let share = |(backend, slots): (&skep_tables::BackendRow, u32)| v1::Share {
            address: backend.address.to_string(),
            port: u32::from(backend.port),
            slots,
        };
        v1::Maglev {
            shares: row.backends.iter().zip(slots).map(share).collect(),
            service: row.name,
            address: row.address.to_string(),
            port: u32::from(row.port),
            protocol: row.protocol,
            slots: row.maglev_slots,
            valid: row.maglev_valid,
        }
    };
    Ok(kernel.maglev()?.into_iter().map(row).collect())
}

fn config(kernel: &Inspector) -> Result<v1::Config, Error> {
    let config = kernel.config()?;
    let has = |flag| config.flags.contains(flag);
    let address = |ip: Ip| {
        if ip.is_none() {
            String::new()
        } else {
            ip.to_string()
        }
    };

    Ok(v1::Config {
        node_ports: format!("{}-{}", config.node_port_min, config.node_port_max),
        nat_ports: format!("{}-{}", config.nat_port_min, config.nat_port_max),
        masquerade: has(ConfigFlags::MASQUERADE),
        foreign_pods: has(ConfigFlags::FOREIGN),
        debug: has(ConfigFlags::DEBUG),
        node_ipv4: address(config.node_v4),
        node_ipv6: address(config.node_v6),
        overlay: config.overlay,
        vni: config.vni,
        abi: config.abi,
    })
}
