//! The rows of Services: frontends, backends and stats.

use std::fmt::Write as _;
use std::net::{IpAddr, Ipv4Addr};

use anyhow::{Context as _, Result};
use skep_inspect::v1;
use skep_netmodel::PortRange;

use crate::name::is_service;
use crate::output::cell::{count, end, or_dash, or_zero};
use crate::output::merge::Row;
use crate::output::text::{Text, table};

/// The argument of `service get`.
enum ServiceTarget<'a> {
    Name(&'a str),
    Frontend {
        address: IpAddr,
        port: Option<u32>,
        protocol: Option<&'a str>,
    },
}

impl<'a> ServiceTarget<'a> {
    fn parse(target: &'a str) -> Result<Self> {
        let (rest, protocol) = match target.rsplit_once('/') {
            Some((rest, protocol))
                if matches!(protocol.to_ascii_uppercase().as_str(), "TCP" | "UDP") =>
            {
                (rest, Some(protocol))
            }
            _ => (target, None),
        };

        let (host, port) = match rest.rsplit_once(':') {
            // The last colon of a bare IPv6 address does not begin a port.
            Some((host, port)) if rest.parse::<IpAddr>().is_err() => {
                (host.trim_matches(['[', ']']), Some(port))
            }
            _ => (rest, None),
        };

        let address = match host {
            // The tables have node ports under the unspecified address.
            "node" => Some(Ipv4Addr::UNSPECIFIED.into()),
            other => other.parse().ok(),
        };

        let Some(address) = address else {
            return Ok(ServiceTarget::Name(target));
        };
        let port = port.map(|port| {
            port.parse::<u16>()
                .with_context(|| format!("{port:?} in {target} is not a port"))
        });
        Ok(ServiceTarget::Frontend {
            address,
            port: port.transpose()?.map(u32::from),
            protocol,
        })
    }

    fn matches(&self, row: &v1::Service) -> bool {
        match self {
            ServiceTarget::Name(name) => is_service(&row.name, name),
            ServiceTarget::Frontend {
                address,
                port,
                protocol,
            } => {
                // `node` stands for the node ports of both families.
                let is_same = |own: IpAddr| {
                    own == *address || (own.is_unspecified() && address.is_unspecified())
                };
                row.address.parse().is_ok_and(is_same)
                    && port.is_none_or(|port| has_port(row, port))
                    && protocol.is_none_or(|protocol| row.protocol.eq_ignore_ascii_case(protocol))
            }
        }
    }
}

impl Row for v1::Service {
    const LOCAL: &[&str] = &["id", "base", "row", "service_id"];
    const SUMMED: &[&str] = &["open"];
    // Only the pod's own node knows its name.
    const GREATEST: &[&str] = &["pod"];
    const UNORDERED: &[&str] = &["backends", "sources"];
}

impl Row for v1::Backend {
    const LOCAL: &[&str] = v1::Service::LOCAL;
    const SUMMED: &[&str] = v1::Service::SUMMED;
    const GREATEST: &[&str] = v1::Service::GREATEST;
}

impl Row for v1::ServiceStats {
    const LOCAL: &[&str] = &["buckets"];
    const SUMMED: &[&str] = &[
        "connections",
        "refused",
        "failed",
        "retransmits",
        "open",
        "cookies_sent",
        "cookies_accepted",
    ];
    const GREATEST: &[&str] = &["connect_latency_us", "ejected"];
}

/// Selects by `NAMESPACE/NAME[:PORT]`, `ADDRESS[:PORT[/PROTOCOL]]`, or `node:PORT` for a node port.
///
/// # Errors
/// The port after an address is invalid.
pub(crate) fn find_services(rows: Vec<v1::Service>, target: &str) -> Result<Vec<v1::Service>> {
    let wanted = ServiceTarget::parse(target)?;
    Ok(rows.into_iter().filter(|row| wanted.matches(row)).collect())
}

pub(crate) fn is_service_name(target: &str) -> bool {
    matches!(ServiceTarget::parse(target), Ok(ServiceTarget::Name(_)))
}

/// Selects by row, `ADDRESS`, `ADDRESS:PORT`, Service or pod.
pub(crate) fn find_backends(rows: Vec<v1::Backend>, target: &str) -> Vec<v1::Backend> {
    let is = |row: &v1::Backend| {
        is_service(&row.service, target)
            || [&row.address, &row.pod].iter().any(|it| *it == target)
            || row.row.to_string() == target
            || end(&row.address, row.port) == target
    };
    rows.into_iter().filter(is).collect()
}

/// Whether a port is that of a frontend, or in its range.
pub(crate) fn has_port(row: &v1::Service, port: u32) -> bool {
    row.port == port || port_range(row).is_some_and(|range| range.contains(port))
}

fn port_range(row: &v1::Service) -> Option<PortRange> {
    PortRange::parse(row.properties.get("port_range")?)
}

pub(crate) fn services(rows: &[v1::Service]) -> Text {
    let columns = [
        "SERVICE",
        "ADDRESS",
        "PROTOCOL",
        "KIND",
        "SCOPE",
        "ACTIVE",
        "EJECTED",
        "TERMINATING",
        "ID",
        "+ROW",
        "+AFFINITY",
        "+ALGORITHM",
        "+SLEEP",
        "+SLOTS",
        "+SOURCES",
    ];
    let row = |one: &v1::Service| {
        vec![
            or_dash(&one.name),
            frontend(one),
            one.protocol.clone(),
            one.kind.clone(),
            one.scope.clone(),
            one.active.to_string(),
            one.ejected.to_string(),
            one.terminating.to_string(),
            one.id.to_string(),
            one.base.to_string(),
            or_zero(one.affinity_timeout_s),
            or_dash(&one.algorithm),
            or_dash(&one.sleep),
            or_zero(one.maglev_slots),
            or_dash(&one.sources.join(",")),
        ]
    };
    table(&columns, rows.iter().map(row))
}

/// Each service, followed by its backends.
pub(crate) fn service_details(rows: &[v1::Service]) -> Text {
    let mut out = String::new();
    for one in rows {
        let _ = writeln!(out, "{}", heading(one));

        let row = |backend: &v1::Backend| {
            let address = end(&backend.address, backend.port);
            let row = backend.row.to_string();
            let weight = or_zero(backend.weight);
            vec![
                String::new(),
                row,
                address,
                state(backend),
                weight,
                count(backend.open),
                owner(backend),
            ]
        };
        let number = if one.id == 0 { "+ROW" } else { "ROW" };
        let list = table(
            &["", number, "BACKEND", "STATE", "WEIGHT", "OPEN", "POD"],
            one.backends.iter().map(row),
        )
        .render(false);
        let _ = writeln!(out, "{list}\n");
    }
    Text::Plain(out)
}

/// A backend's pod, or its linked cluster, whose pods are unknown here.
fn owner(backend: &v1::Backend) -> String {
    match backend.cluster.as_str() {
        "" => or_dash(&backend.pod),
        cluster => format!("in cluster {cluster}"),
    }
}

/// The line above a frontend's backends. Features that are off are left out.
fn heading(one: &v1::Service) -> String {
    // The merged row of several nodes has no ID and no row numbers.
    let is_local = one.id != 0;
    let name = or_dash(&one.name);
    let address = format!("{}/{}", frontend(one), one.protocol);
    let parts = [
        (
            true,
            format!("{name}  {address}  {}, {}", one.kind, one.scope),
        ),
        (is_local, format!(", id {}", one.id)),
        (true, format!(", {} active", one.active)),
        (one.standby != 0, format!(", {} standby", one.standby)),
        (one.ejected != 0, format!(", {} ejected", one.ejected)),
        (true, format!(", {} terminating", one.terminating)),
        (is_local, format!(", rows from {}", one.base)),
        (
            one.affinity_timeout_s != 0,
            format!(", affinity {} s", one.affinity_timeout_s),
        ),
        (!one.algorithm.is_empty(), format!(", {}", one.algorithm)),
        (
            one.maglev_slots != 0,
            format!(" with {} slots", one.maglev_slots),
        ),
        (
            !one.sleep.is_empty(),
            format!(", scales to zero: {}", one.sleep),
        ),
        (
            !one.sources.is_empty(),
            format!(", only from {}", one.sources.join(" ")),
        ),
    ];
    parts
        .into_iter()
        .filter_map(|(is_shown, text)| is_shown.then_some(text))
        .collect()
}

pub(crate) fn backends(rows: &[v1::Backend]) -> Text {
    let row = |one: &v1::Backend| {
        vec![
            one.row.to_string(),
            end(&one.address, one.port),
            one.protocol.clone(),
            state(one),
            or_zero(one.weight),
            count(one.open),
            or_dash(&one.service),
            owner(one),
        ]
    };

    table(
        &[
            "ROW", "BACKEND", "PROTOCOL", "STATE", "WEIGHT", "OPEN", "SERVICE", "POD",
        ],
        rows.iter().map(row),
    )
}

pub(crate) fn service_stats(rows: &[v1::ServiceStats]) -> Text {
    // Most nodes have never seen a flood.
    let has_cookies = rows.iter().any(|one| one.cookies_sent > 0);
    let row = |one: &v1::ServiceStats| {
        let latency = |of: fn(&v1::Latency) -> f64| {
            one.connect_latency_us
                .as_ref()
                .map_or_else(|| "-".to_owned(), |latency| format!("{:.0}", of(latency)))
        };
        let mut cells = vec![
            one.service.clone(),
            one.connections.to_string(),
            one.refused.to_string(),
            one.failed.to_string(),
            one.retransmits.to_string(),
            latency(|one| one.p50),
            latency(|one| one.p99),
            count(one.open),
            one.ejected.to_string(),
        ];
        if has_cookies {
            cells.extend([one.cookies_sent, one.cookies_accepted].map(|it| it.to_string()));
        }
        cells
    };

    let mut columns = vec![
        "SERVICE",
        "CONNECTIONS",
        "REFUSED",
        "FAILED",
        "RETRANSMITS",
        "P50_US",
        "P99_US",
        "OPEN",
        "EJECTED",
    ];
    if has_cookies {
        columns.extend(["COOKIES_SENT", "COOKIES_ACCEPTED"]);
    }
    table(&columns, rows.iter().map(row))
}

/// The port of a frontend, and its range.
pub(crate) fn ports(one: &v1::Service) -> String {
    match port_range(one) {
        Some(range) => format!("{},{range}", one.port),
        None => one.port.to_string(),
    }
}

/// `ADDRESS:PORT`, or `node:PORT` for a node port, which is open on every address of the node.
fn frontend(one: &v1::Service) -> String {
    let ports = ports(one);
    match one.address.parse() {
        Ok(address) if IpAddr::is_unspecified(&address) => format!("node:{ports}"),
        Ok(IpAddr::V6(address)) => format!("[{address}]:{ports}"),
        _ => format!("{}:{ports}", one.address),
    }
}

/// The state of a backend, with the reason of an ejection.
fn state(backend: &v1::Backend) -> String {
    let reason = if backend.reason.is_empty() {
        String::new()
    } else {
        format!(" ({})", backend.reason)
    };
    let tier = if backend.tier.is_empty() {
        String::new()
    } else {
        format!(", tier {}", backend.tier)
    };
    format!("{}{reason}{tier}", backend.state)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::merge::Merger;

    #[test]
    fn backends_are_found_by_any_field() {
        let row = v1::Backend {
            row: 17,
            service: "a/web:http (external)".to_owned(),
            address: "10.42.0.5".to_owned(),
            port: 8080,
            pod: "a/web-0".to_owned(),
            ..v1::Backend::default()
        };
        for (target, found) in [
            ("17", 1),
            ("a/web", 1),
            ("a/web:http", 1),
            ("a/web-0", 1),
            ("10.42.0.5", 1),
            ("10.42.0.5:8080", 1),
            ("10.42.0.5:80", 0),
            ("a/we", 0),
        ] {
            assert_eq!(
                find_backends(vec![row.clone()], target).len(),
                found,
                "{target}"
            );
        }
    }

    #[test]
    fn every_form_of_target() {
        let row = |name: &str, address: &str, port: u32, protocol: &str| v1::Service {
            name: name.to_owned(),
            address: address.to_owned(),
            port,
            protocol: protocol.to_owned(),
            ..v1::Service::default()
        };
        let rows = vec![
            row("a/web:http", "10.96.0.5", 80, "TCP"),
            row("a/web:http", "0.0.0.0", 30080, "TCP"),
            row("a/web:dns", "10.96.0.5", 53, "UDP"),
            row("a/web2", "10.96.0.6", 80, "TCP"),
            row("a/web2 (IPv6)", "fd00::6", 80, "TCP"),
        ];
        let count = |target: &str| find_services(rows.clone(), target).unwrap().len();
        for (target, expected) in [
            ("a/web", 3),
            ("a/web:http", 2),
            ("a/web2", 2),
            ("fd00::6", 1),
            ("[fd00::6]:80/TCP", 1),
            ("a/none", 0),
            ("10.96.0.5", 2),
            ("10.96.0.5:53", 1),
            ("10.96.0.5:53/udp", 1),
            ("10.96.0.5:53/TCP", 0),
            ("node:30080", 1),
        ] {
            assert_eq!(count(target), expected, "{target}");
        }
        find_services(rows.clone(), "10.96.0.5:http").unwrap_err();
    }

    #[test]
    fn service_stats_table() {
        let latency = v1::Latency {
            p50: 87.0,
            p99: 1_024.0,
            buckets: Vec::new(),
        };
        let stats = |service: &str, connections, refused, latency| v1::ServiceStats {
            service: service.to_owned(),
            connections,
            refused,
            failed: 5,
            retransmits: 3,
            connect_latency_us: latency,
            open: Some(12),
            ejected: 1,
            ..v1::ServiceStats::default()
        };
        let text = service_stats(&[
            stats("default/web:http", 1_200, 0, Some(latency)),
            stats("a/none", 0, 7, None),
        ]);
        let expected = "\
SERVICE           CONNECTIONS  REFUSED  FAILED  RETRANSMITS  P50_US  P99_US  OPEN  EJECTED
default/web:http         1200        0       5            3      87    1024    12        1
a/none                      0        7       5            3  -       -         12        1";
        assert_eq!(text.render(false), expected);
    }

    #[test]
    fn a_service_with_its_list() {
        let backend = v1::Backend {
            row: 16,
            address: "10.42.0.5".to_owned(),
            port: 8080,
            state: "ejected".to_owned(),
            reason: "refused".to_owned(),
            weight: 100,
            pod: "default/web-0".to_owned(),
            ..v1::Backend::default()
        };
        let service = v1::Service {
            name: "default/web:http".to_owned(),
            id: 3,
            address: "0.0.0.0".to_owned(),
            port: 30080,
            protocol: "TCP".to_owned(),
            scope: "external".to_owned(),
            kind: "NodePort".to_owned(),
            base: 16,
            active: 1,
            backends: vec![backend],
            ..v1::Service::default()
        };
        let text = service_details(std::slice::from_ref(&service)).render(false);
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(
            lines[0],
            "default/web:http  node:30080/TCP  NodePort, external, id 3, 1 active, 0 terminating, rows from 16"
        );
        let words: Vec<&str> = lines[2].split_whitespace().collect();
        assert_eq!(
            words,
            [
                "16",
                "10.42.0.5:8080",
                "ejected",
                "(refused)",
                "100",
                "-",
                "default/web-0"
            ]
        );
        let narrow = services(std::slice::from_ref(&service)).render(false);
        assert_eq!(narrow.lines().count(), 2);
        let wide = services(&[service]).render(true);
        assert!(wide.contains("AFFINITY") && !narrow.contains("AFFINITY"));
    }

    /// The node knows the pod of the first backend.
    fn service(id: u32, backends: &[&str]) -> v1::Service {
        let backend = |(address, at): (&&str, u32)| v1::Backend {
            row: id + at,
            address: (*address).to_owned(),
            pod: if at == 0 {
                format!("a/{address}")
            } else {
                String::new()
            },
            open: Some(2),
            ..v1::Backend::default()
        };
        let backends = backends.iter().zip(0..).map(backend).collect();
        v1::Service {
            name: "a/web".to_owned(),
            id,
            base: id,
            backends,
            ..v1::Service::default()
        }
    }

    #[test]
    fn ids_counters_and_order_are_no_difference_but_a_backend_is() {
        let mut merger = Merger::default();
        merger
            .add("n2".to_owned(), &[service(1, &["x", "y"])])
            .unwrap();
        merger
            .add("n3".to_owned(), &[service(1, &["x", "z"])])
            .unwrap();
        merger
            .add("n1".to_owned(), &[service(7, &["y", "x"])])
            .unwrap();
        let merged = merger.finish::<v1::Service>(false);
        let rows: Vec<v1::Service> = merged.decode().unwrap();
        let backends: Vec<_> = rows[0]
            .backends
            .iter()
            .map(|one| (one.pod.as_str(), one.open))
            .collect();
        assert_eq!(backends, [("a/x", Some(4)), ("a/y", Some(4))]);
        let json = serde_json::to_value(&merged.rows).unwrap();
        assert_eq!(
            (&json[0]["nodes"], json[0].get("id")),
            (&serde_json::json!(["n1", "n2"]), None)
        );
        let text = merged.text(&rows, services, false).render(false);
        let last: Vec<_> = text
            .lines()
            .filter_map(|line| line.split(' ').next_back())
            .collect();
        assert_eq!(last, ["NODES", "n1,n2", "n3"]);
        assert!(!text.contains(" ID "), "{text}");
        let details = merged.text(&rows, service_details, false).render(false);
        assert!(
            details.starts_with("# Nodes: n1,n2\n") && details.contains("\n# Nodes: n3\n"),
            "{details}"
        );
    }

    #[test]
    fn an_ipv6_address_is_apart_from_its_port() {
        let backend = v1::Backend {
            address: "fd00:42::5".to_owned(),
            port: 8080,
            ..v1::Backend::default()
        };
        let rows = ["fd00::6", "::"].map(|address| v1::Service {
            address: address.to_owned(),
            port: 80,
            backends: vec![backend.clone()],
            ..v1::Service::default()
        });

        assert_eq!(rows.each_ref().map(frontend), ["[fd00::6]:80", "node:80"]);
        for text in [service_details(&rows), backends(&[backend])] {
            assert!(text.render(false).contains("[fd00:42::5]:8080"));
        }
        assert_eq!(find_services(rows.into(), "node:80").unwrap().len(), 1);
    }
}
