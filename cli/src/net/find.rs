//! Selects the rows that match a target.

use std::net::{IpAddr, Ipv4Addr};

use anyhow::{Context as _, Result};
use skep_observe::v1;

use super::filter::is_service;
use super::table::end;

/// Selects by `NAMESPACE/NAME[:PORT]`, `ADDRESS[:PORT[/PROTOCOL]]`, or `node:PORT` for a node port.
///
/// # Errors
/// The port after an address is invalid.
pub(super) fn services(rows: Vec<v1::Service>, target: &str) -> Result<Vec<v1::Service>> {
    let wanted = ServiceTarget::parse(target)?;
    Ok(rows.into_iter().filter(|row| wanted.matches(row)).collect())
}

pub(super) fn is_service_name(target: &str) -> bool {
    matches!(ServiceTarget::parse(target), Ok(ServiceTarget::Name(_)))
}

/// Selects by row, `ADDRESS`, `ADDRESS:PORT`, Service or pod.
pub(super) fn backends(rows: Vec<v1::Backend>, target: &str) -> Vec<v1::Backend> {
    let is = |row: &v1::Backend| {
        is_service(&row.service, target)
            || [&row.address, &row.pod].iter().any(|it| *it == target)
            || row.row.to_string() == target
            || end(&row.address, row.port) == target
    };
    rows.into_iter().filter(is).collect()
}

/// Selects by Service or address.
pub(super) fn maglev(rows: Vec<v1::Maglev>, target: &str) -> Vec<v1::Maglev> {
    rows.into_iter()
        .filter(|row| is_service(&row.service, target) || row.address == target)
        .collect()
}

/// Selects by `ADDRESS`, `NAMESPACE/NAME`, or interface name.
pub(super) fn endpoints(rows: Vec<v1::Endpoint>, target: &str) -> Vec<v1::Endpoint> {
    rows.into_iter()
        .filter(|row| row.address == target || row.pod == target || row.interface == target)
        .collect()
}

/// Selects by longest prefix match for `ADDRESS`, and by exact match for `PREFIX` and `NODE`.
pub(super) fn remotes(rows: Vec<v1::Remote>, target: &str) -> Vec<v1::Remote> {
    if let Ok(address) = target.parse::<IpAddr>() {
        let prefix = |row: &v1::Remote| {
            row.prefix
                .parse::<ipnet::IpNet>()
                .ok()
                .filter(|prefix| prefix.contains(&address))
        };
        let longest = rows
            .into_iter()
            .filter_map(|row| Some((prefix(&row)?.prefix_len(), row)));
        return longest
            .max_by_key(|(len, _)| *len)
            .map(|(_, row)| row)
            .into_iter()
            .collect();
    }
    rows.into_iter()
        .filter(|row| row.prefix == target || row.node == target)
        .collect()
}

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
            Some((host, port)) if rest.parse::<IpAddr>().is_err() => {
                (host.trim_matches(['[', ']']), Some(port))
            }
            _ => (rest, None),
        };
        let address = match host {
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
                row.address.parse() == Ok(*address)
                    && port.is_none_or(|port| has_port(row, port))
                    && protocol.is_none_or(|protocol| row.protocol.eq_ignore_ascii_case(protocol))
            }
        }
    }
}

/// Whether a port is that of a frontend, or in its range.
pub(super) fn has_port(row: &v1::Service, port: u32) -> bool {
    row.port == port
        || skep_netmodel::PortRange::parse(&row.port_range)
            .is_some_and(|range| range.contains(port))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn an_address_finds_the_longest_prefix() {
        let row = |prefix: &str, node: &str| v1::Remote {
            prefix: prefix.to_owned(),
            node: node.to_owned(),
            ..v1::Remote::default()
        };
        let rows = vec![
            row("10.42.0.0/16", ""),
            row("10.42.1.0/24", "a"),
            row("192.168.0.1/32", "a"),
            row("fd00::/64", "b"),
        ];
        let found = |target: &str| -> Vec<String> {
            remotes(rows.clone(), target)
                .into_iter()
                .map(|row| row.prefix)
                .collect()
        };
        assert_eq!(found("10.42.1.9"), ["10.42.1.0/24"]);
        assert_eq!(found("10.42.9.9"), ["10.42.0.0/16"]);
        assert_eq!(found("fd00::9"), ["fd00::/64"]);
        assert_eq!(found("a").len(), 2);
        assert_eq!(found("10.42.1.0/24").len(), 1);
        assert!(found("192.0.2.1").is_empty());
    }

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
            assert_eq!(backends(vec![row.clone()], target).len(), found, "{target}");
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
        let count = |target: &str| services(rows.clone(), target).unwrap().len();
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
        services(rows.clone(), "10.96.0.5:http").unwrap_err();
    }
}
