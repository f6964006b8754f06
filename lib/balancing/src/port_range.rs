//! Ranges of ports that a Service forwards along with a listed port.

use std::collections::BTreeSet;
use std::fmt;

use k8s_openapi::api::core::v1::{Service, ServicePort, ServiceSpec};
use serde::Serialize;

use crate::{ALGORITHM, Algorithm, Invalid};

/// Annotation of a Service: `PORT=FIRST-LAST` or `PORT=all`, separated by commas. `PORT` is the
/// name of a port in its spec, or the number of one or several.
pub const PORT_RANGES: &str = "service.skep.io/port-ranges";

/// The bytes of a Service's annotation with port ranges. A longer one is invalid. In the
/// limits on table entries, each of the up to 30 blocks of a range counts as a frontend.
#[doc(alias = "limit")]
const PORT_RANGES_LEN_MAX: usize = 250;

/// Consecutive ports, from 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub struct PortRange {
    /// The first port.
    pub first: u16,
    /// The last port.
    pub last: u16,
}

/// A listed port with its range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RangedPort<'a> {
    /// Its index in `spec.ports`.
    pub index: usize,
    /// Its protocol.
    pub protocol: &'a str,
    /// The range.
    pub range: PortRange,
}

impl PortRange {
    /// All ports.
    pub const ALL: Self = Self {
        first: 1,
        last: u16::MAX,
    };

    /// Parses `FIRST-LAST` or `all`.
    pub fn parse(text: &str) -> Option<Self> {
        let Some((first, last)) = text.split_once('-') else {
            return (text == "all").then_some(Self::ALL);
        };
        let first = first.parse().ok()?;
        let last = last.parse().ok()?;
        (1..=last).contains(&first).then_some(Self { first, last })
    }

    /// Whether it has a port.
    pub fn contains(self, port: impl TryInto<u16>) -> bool {
        port.try_into()
            .is_ok_and(|port| (self.first..=self.last).contains(&port))
    }

    /// Whether both have a port in common.
    pub const fn overlaps(self, other: Self) -> bool {
        self.first <= other.last && other.first <= self.last
    }

    /// The fewest aligned blocks that make it up, at most 30: the first port of each, and the
    /// binary logarithm of its length. Port 0 counts as part of a range from 1.
    pub fn blocks(self) -> impl Iterator<Item = (u16, u32)> {
        let mut next = if self.first == 1 {
            0
        } else {
            u32::from(self.first)
        };
        let end = u32::from(self.last) + 1;
        std::iter::from_fn(move || {
            let first = next;
            let bits = next
                .trailing_zeros()
                .min(end.checked_sub(next)?.checked_ilog2()?);
            next += 1_u32 << bits;
            Some((first as u16, bits))
        })
    }
}

impl fmt::Display for PortRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.first, self.last)
    }
}

impl RangedPort<'_> {
    /// Whether both ranges have a port in common.
    pub fn overlaps(&self, other: &RangedPort<'_>) -> bool {
        self.protocol == other.protocol && self.range.overlaps(other.range)
    }
}

/// The port ranges of a Service.
///
/// # Errors
/// The annotation is invalid. The Service then has no range.
pub fn port_ranges(service: &Service) -> Result<Vec<RangedPort<'_>>, Invalid> {
    let annotation = |key: &str| {
        service
            .metadata
            .annotations
            .as_ref()?
            .get(key)
            .map(String::as_str)
    };
    let (Some(value), Some(spec)) = (annotation(PORT_RANGES), &service.spec) else {
        return Ok(Vec::new());
    };
    parse_port_ranges(value, annotation(ALGORITHM), spec)
}

/// Why two Services cannot share an address because of their ports, as a description of `other`.
/// `None` if they can.
pub fn port_conflict(service: &Service, other: &Service) -> Option<&'static str> {
    if covers(service, other) || covers(other, service) {
        return Some("another Service, and the port range of one has ports of the other");
    }
    let is_shared = !listed_ports(service).is_disjoint(&listed_ports(other));
    is_shared.then_some("another Service with the same port")
}

/// Whether a range of `service` has a port of `other`.
fn covers(service: &Service, other: &Service) -> bool {
    let other_ranges = port_ranges(other).unwrap_or_default();
    let other_ports = listed_ports(other);
    port_ranges(service).unwrap_or_default().iter().any(|own| {
        let has =
            |&(port, protocol): &(i32, &str)| protocol == own.protocol && own.range.contains(port);
        other_ranges.iter().any(|other| own.overlaps(other)) || other_ports.iter().any(has)
    })
}

/// The numbers and protocols in `spec.ports`.
fn listed_ports(service: &Service) -> BTreeSet<(i32, &str)> {
    let ports = service
        .spec
        .iter()
        .flat_map(|spec| spec.ports.iter().flatten());
    ports
        .map(|port| (port.port, port.protocol.as_deref().unwrap_or("TCP")))
        .collect()
}

/// As [`port_ranges`], from the values of [`PORT_RANGES`] and [`ALGORITHM`].
///
/// # Errors
/// The annotation is invalid.
pub fn parse_port_ranges<'a>(
    value: &str,
    algorithm: Option<&str>,
    spec: &'a ServiceSpec,
) -> Result<Vec<RangedPort<'a>>, Invalid> {
    let invalid = |value: &str, detail: &str| Invalid::new(PORT_RANGES, value, detail);
    if value.len() > PORT_RANGES_LEN_MAX {
        return Err(invalid(
            &format!("{value:.32}..."),
            &format!("must have at most {PORT_RANGES_LEN_MAX} bytes"),
        ));
    }
    if spec.cluster_ip.as_deref() == Some("None") || spec.type_.as_deref() == Some("ExternalName") {
        return Err(invalid(
            value,
            "must not be set without a cluster IP: clients already reach all ports",
        ));
    }
    if algorithm == Some(Algorithm::LeastConnections.name()) {
        return Err(invalid(
            value,
            "must not be set with the algorithm least-connections, which counts by port",
        ));
    }
    let mut all: Vec<RangedPort<'a>> = Vec::new();
    for item in value.split(',').map(str::trim) {
        let syntax = "must be PORT=FIRST-LAST or PORT=all, separated by commas, with the name or number of a port \
                      in spec.ports and a range within 1-65535, such as sip=10000-19999";
        let parsed = item
            .split_once('=')
            .and_then(|(name, range)| Some((name, PortRange::parse(range)?)));
        let (name, range) = parsed
            .filter(|(name, _)| !name.is_empty())
            .ok_or_else(|| invalid(item, syntax))?;
        let number = name.parse::<i32>().ok();
        let before = all.len();
        let is_meant =
            |port: &ServicePort| port.name.as_deref() == Some(name) || Some(port.port) == number;
        for (index, port) in spec
            .ports
            .iter()
            .flatten()
            .enumerate()
            .filter(|(_, port)| is_meant(port))
        {
            let new = RangedPort {
                index,
                protocol: port.protocol.as_deref().unwrap_or("TCP"),
                range,
            };
            if all.iter().any(|other| other.index == index) {
                return Err(invalid(
                    item,
                    "must be the only range of its port; list another port for it",
                ));
            }
            if let Some(other) = all.iter().find(|other| other.overlaps(&new)) {
                return Err(invalid(
                    item,
                    &format!("must not overlap {}/{}", other.range, other.protocol),
                ));
            }
            all.push(new);
        }
        if all.len() == before {
            return Err(invalid(
                item,
                "must begin with the name or number of a port in spec.ports",
            ));
        }
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec() -> ServiceSpec {
        let port = |name: &str, port, protocol: Option<&str>| ServicePort {
            name: Some(name.to_owned()),
            port,
            protocol: protocol.map(str::to_owned),
            ..ServicePort::default()
        };
        let ports = vec![
            port("sip", 5060, Some("UDP")),
            port("sip-tcp", 5060, None),
            port("ftp", 21, Some("TCP")),
        ];
        ServiceSpec {
            ports: Some(ports),
            ..ServiceSpec::default()
        }
    }

    #[test]
    fn a_range_belongs_to_the_ports_with_its_name_or_number() {
        let text = |it: &RangedPort<'_>| format!("{} {}/{}", it.index, it.range, it.protocol);
        let parse = |value| {
            Vec::from_iter(
                parse_port_ranges(value, None, &spec())
                    .unwrap()
                    .iter()
                    .map(text),
            )
        };
        assert_eq!(parse("sip=all, ftp=7-7"), ["0 1-65535/UDP", "2 7-7/TCP"]);
        assert_eq!(
            parse("5060=10-19,21=20-29"),
            ["0 10-19/UDP", "1 10-19/TCP", "2 20-29/TCP"]
        );
    }

    #[test]
    fn an_error_says_what_would_be_valid() {
        let refuses = |value: &str, algorithm: Option<&str>, spec: ServiceSpec, expected: &str| {
            let detail = parse_port_ranges(value, algorithm, &spec)
                .unwrap_err()
                .detail;
            assert!(detail.contains(expected), "{value}: {detail}");
        };
        for value in [
            "",
            "all",
            "1-9",
            "=all",
            "sip=5",
            "sip=0-9",
            "sip=9-8",
            "sip=1-65536",
            "sip=1-9/UDP",
        ] {
            refuses(value, None, spec(), "must be PORT=FIRST-LAST");
        }
        refuses("rtp=all", None, spec(), "must begin with the name");
        refuses("sip=1-2,5060=3-4", None, spec(), "the only range");
        refuses(
            "5060=10-20,ftp=20-29",
            None,
            spec(),
            "must not overlap 10-20/TCP",
        );
        refuses(
            &format!("{:251}", "sip=all"),
            None,
            spec(),
            "at most 250 bytes",
        );
        refuses(
            "sip=all",
            Some("least-connections"),
            spec(),
            "least-connections",
        );
        refuses(
            "sip=all",
            None,
            ServiceSpec {
                cluster_ip: Some("None".to_owned()),
                ..spec()
            },
            "without a cluster IP",
        );
    }

    #[test]
    fn few_blocks_cover_exactly_the_range() {
        for (text, count) in [
            ("all", 1),
            ("49152-65535", 1),
            ("10000-19999", 10),
            ("3-65534", 29),
            ("7-7", 1),
        ] {
            let range = PortRange::parse(text).unwrap();
            assert_eq!(range.blocks().count(), count, "{text}");
            assert!(
                range
                    .blocks()
                    .all(|(first, bits)| first.trailing_zeros() >= bits),
                "{text}"
            );
            let ports = range
                .blocks()
                .flat_map(|(first, bits)| (first..=u16::MAX).take(1 << bits));
            assert!(
                ports.filter(|port| *port != 0).eq(range.first..=range.last),
                "{text}"
            );
        }
    }

    #[test]
    fn services_share_an_address_unless_their_ranges_overlap() {
        let with = |port: i32, range: &str| {
            let mut service = Service::default();
            let annotations = service.metadata.annotations.get_or_insert_default();
            annotations.insert(PORT_RANGES.to_owned(), format!("{port}={range}"));
            let port = ServicePort {
                port,
                ..ServicePort::default()
            };
            service.spec.get_or_insert_default().ports = Some(vec![port]);
            service
        };
        let others = [
            with(81, "200-299"),
            with(81, "199-299"),
            with(150, "200-299"),
            with(81, "1-99"),
        ];
        let conflicts = others.map(|other| port_conflict(&with(80, "100-199"), &other).is_some());
        assert_eq!(conflicts, [false, true, true, true]);
    }
}
