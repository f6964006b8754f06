//! The ports and the sources whose traffic is no use of a Service.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use ipnet::IpNet;

use super::VALUE_LEN_MAX;
use crate::Invalid;

/// Annotation of a Service: ports of its pods, as `PORT` or `FIRST-LAST`, separated by commas.
pub const IGNORED_PORTS: &str = "service.skep.io/ignored-ports";
/// Annotation of a Service: addresses or CIDRs of clients, separated by commas.
pub const IGNORED_SOURCES: &str = "service.skep.io/ignored-sources";

/// The ports, and separately the sources, whose traffic a Service that scales to zero may ignore.
#[doc(alias = "limit")]
const EXCLUSIONS_MAX: usize = 16;

/// Traffic that neither wakes a Service nor keeps it awake.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Exclusions {
    /// [`IGNORED_PORTS`], of any protocol.
    pub ports: Vec<RangeInclusive<u16>>,
    /// [`IGNORED_SOURCES`]
    pub sources: Vec<IpNet>,
}

impl Exclusions {
    pub(super) fn parse(annotations: &BTreeMap<String, String>) -> Result<Self, Invalid> {
        let ports = "ports or ranges, such as 9090,9100-9110";
        let sources = "addresses or CIDRs, such as 192.0.2.1,2001:db8::/64";
        Ok(Self {
            ports: parse_list(annotations, IGNORED_PORTS, ports, parse_ports)?,
            sources: parse_list(annotations, IGNORED_SOURCES, sources, parse_source)?,
        })
    }

    /// Whether a port of the pods is ignored.
    pub fn has_port(&self, port: u16) -> bool {
        self.ports.iter().any(|range| range.contains(&port))
    }

    /// Whether a client is ignored.
    pub fn has_source(&self, address: IpAddr) -> bool {
        self.sources.iter().any(|cidr| cidr.contains(&address))
    }
}

fn parse_list<T>(
    annotations: &BTreeMap<String, String>,
    key: &'static str,
    items: &str,
    parse: fn(&str) -> Option<T>,
) -> Result<Vec<T>, Invalid> {
    let Some(text) = annotations.get(key) else {
        return Ok(Vec::new());
    };
    let is_short = text.len() <= VALUE_LEN_MAX && text.split(',').count() <= EXCLUSIONS_MAX;
    let parsed = || text.split(',').map(str::trim).map(parse).collect();
    is_short.then(parsed).flatten().ok_or_else(|| {
        let detail =
            format!("must be at most {EXCLUSIONS_MAX} {items}, in {VALUE_LEN_MAX} characters");
        Invalid::new(key, text, detail)
    })
}

fn parse_ports(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let range = first.parse().ok()?..=last.parse().ok()?;
    (!range.is_empty() && *range.start() != 0).then_some(range)
}

fn parse_source(text: &str) -> Option<IpNet> {
    let address = || text.parse::<IpAddr>().ok().map(IpNet::from);
    Some(text.parse().ok().or_else(address)?.trunc())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(key: &str, text: &str) -> Result<Exclusions, Invalid> {
        Exclusions::parse(&[(key.to_owned(), text.to_owned())].into())
    }

    #[test]
    fn lists_have_single_values_and_ranges() {
        let ports = parse(IGNORED_PORTS, "9090, 9100-9110").unwrap();
        assert_eq!(ports.ports, [9090..=9090, 9100..=9110]);

        let sources = parse(IGNORED_SOURCES, "192.0.2.1,2001:db8::1/64").unwrap();
        let is_ignored = |text: &str| sources.has_source(text.parse().unwrap());
        assert!(is_ignored("192.0.2.1") && is_ignored("2001:db8::9"));
        assert!(!is_ignored("192.0.2.2"));
    }

    #[test]
    fn an_invalid_or_long_list_is_refused() {
        for (key, text) in [
            (IGNORED_PORTS, ""),
            (IGNORED_PORTS, "0"),
            (IGNORED_PORTS, "9-8"),
            (IGNORED_PORTS, "metrics"),
            (IGNORED_PORTS, &["1"; EXCLUSIONS_MAX + 1].join(",")),
            (IGNORED_SOURCES, "192.0.2.0/33"),
            (IGNORED_SOURCES, &format!("{:256}::1", "")),
        ] {
            assert_eq!(parse(key, text).unwrap_err().annotation, key, "{text}");
        }
    }
}
