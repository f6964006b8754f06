//! Finds the records of a name.

use std::collections::BTreeSet;
use std::net::IpAddr;

use hickory_proto::rr::rdata::{CNAME, NS, PTR, SOA, SRV, TXT};
use hickory_proto::rr::{Name, RData, Record, RecordType};

use super::object::{Endpoint, Port, Records, Slice, undashed};
use super::{Namespace, Zone};

/// The version of the specification that the names follow.
const SCHEMA_VERSION: &str = "1.1.0";
/// The TTL of answers, in seconds.
const TTL_S: u32 = 5;
/// SOA timers for secondary servers, which do not exist.
const REFRESH_S: i32 = 7_200;
const RETRY_S: i32 = 1_800;
const EXPIRE_S: i32 = 86_400;

/// The records in one DNS answer; more addresses do not fit into a message. A larger headless
/// Service is answered with a part of its endpoints.
#[doc(alias = "limit")]
pub(super) const DNS_RECORDS_MAX: usize = 4_000;
/// The endpoints that one DNS query searches. Those beyond the limit have no names.
#[doc(alias = "limit")]
pub(super) const DNS_ENDPOINTS_MAX: usize = 1 << 16;

/// The result of a zone lookup.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(clippy::large_enum_variant, reason = "it lives as long as one query")]
pub(crate) enum Found {
    /// The name does not exist, and none below it.
    NoName,
    /// The name exists.
    Answer(Answer),
    /// The name is an alias of another one, which may be outside the zone.
    Alias(Record, Name),
    /// Not all objects are known yet.
    Unknown,
}

/// The records of a name that exists.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Answer {
    /// The records of the queried type. Empty if the name has none.
    pub(crate) records: Vec<Record>,
    /// The addresses of the names in `records`.
    pub(crate) additionals: Vec<Record>,
}

impl Zone {
    /// The records of a name. `None` if the name is outside the zone.
    pub(crate) fn find(&self, name: &Name, kind: RecordType) -> Option<Found> {
        if !self.domain.zone_of(name) {
            return self.find_reverse(name, kind);
        }
        let lower = name.to_lowercase();
        let own = lower.iter().take(lower.iter().len() - self.domain.iter().len());
        let labels: Option<Vec<&str>> = own.map(|label| std::str::from_utf8(label).ok()).collect();
        let found = labels.map_or(Found::NoName, |labels| self.find_labels(name, &labels, kind));
        Some(match found {
            Found::NoName if !self.complete => Found::Unknown,
            found => found,
        })
    }

    /// The SOA record, which holds the TTL of negative answers (RFC 2308).
    pub(crate) fn soa(&self) -> Option<Record> {
        let (server, admin) = (self.below_domain(&["ns", "dns"])?, self.below_domain(&["hostmaster"])?);
        let soa = SOA::new(server, admin, self.serial, REFRESH_S, RETRY_S, EXPIRE_S, TTL_S);
        Some(record(&self.domain, RData::SOA(soa)))
    }

    /// `labels` are those before the domain, in lower case.
    fn find_labels(&self, name: &Name, labels: &[&str], kind: RecordType) -> Found {
        match labels {
            [] => self.apex(name, kind),
            ["dns-version"] => answer(kind, RecordType::TXT, || {
                let version = TXT::try_from(SCHEMA_VERSION.to_owned()).ok();
                version.map(|version| record(name, RData::TXT(version))).into_iter().collect()
            }),
            ["ns", "dns"] => addresses(name, self.servers.iter().copied(), kind),
            // Empty non-terminals.
            ["dns" | "svc" | "pod"] | [_, "pod"] => Found::Answer(Answer::default()),
            [address, _, "pod"] => match undashed(address) {
                Some(address) => addresses(name, [address], kind),
                None => Found::NoName,
            },
            [rest @ .., namespace, "svc"] => match self.namespaces.get(*namespace) {
                Some(held) => self.find_service(name, held, namespace, rest, kind),
                None => Found::NoName,
            },
            _ => Found::NoName,
        }
    }

    fn apex(&self, name: &Name, kind: RecordType) -> Found {
        let records = match kind {
            RecordType::SOA => self.soa(),
            RecordType::NS => self.below_domain(&["ns", "dns"]).map(|server| record(name, RData::NS(NS(server)))),
            _ => None,
        };
        Found::Answer(Answer { records: records.into_iter().collect(), additionals: Vec::new() })
    }

    /// `labels` are those before the namespace.
    fn find_service(&self, name: &Name, held: &Namespace, namespace: &str, labels: &[&str], kind: RecordType) -> Found {
        let Some((service, below)) = labels.split_last() else {
            return if held.services.is_empty() { Found::NoName } else { Found::Answer(Answer::default()) };
        };
        let Some(records) = held.services.get(*service) else { return Found::NoName };
        let slices = held.slices.get(*service).map(Vec::as_slice).unwrap_or_default();
        let endpoints = || slices.iter().flat_map(|(_, slice)| &slice.endpoints).take(DNS_ENDPOINTS_MAX);
        let path = [*service, namespace, "svc"];
        match (below, records) {
            ([], Records::ClusterIp { addresses: ips, .. }) => addresses(name, ips.iter().copied(), kind),
            ([], Records::Headless) if endpoints().next().is_none() => Found::NoName,
            ([], Records::Headless) => addresses(name, endpoints().map(|endpoint| endpoint.address), kind),
            ([], Records::ExternalName(Some(target))) => {
                let alias = record(name, RData::CNAME(CNAME(target.clone())));
                match kind {
                    RecordType::CNAME => Found::Answer(Answer { records: vec![alias], additionals: Vec::new() }),
                    _ => Found::Alias(alias, target.clone()),
                }
            }
            (_, Records::ExternalName(_)) => Found::NoName,
            ([port, protocol], _) => {
                let (Some(port), Some(protocol)) = (port.strip_prefix('_'), protocol.strip_prefix('_')) else {
                    return Found::NoName;
                };
                let asked = |held: &Port| *held.name == *port && *held.protocol == *protocol && !port.is_empty();
                self.service_records(name, records, slices, &path, asked, kind)
            }
            ([label], _) => {
                if let Some(protocol) = label.strip_prefix('_') {
                    let has = |port: &Port| !port.name.is_empty() && *port.protocol == *protocol;
                    let exists = ports_of(records, slices).any(has);
                    return if exists { Found::Answer(Answer::default()) } else { Found::NoName };
                }
                let address = undashed(label);
                let named: Vec<IpAddr> = endpoints()
                    .filter(|endpoint| endpoint.has_label(label, address))
                    .map(|endpoint| endpoint.address)
                    .collect();
                if named.is_empty() { Found::NoName } else { addresses(name, named, kind) }
            }
            _ => Found::NoName,
        }
    }

    /// The `SRV` records of the ports that `asked` selects, and the addresses of their targets.
    fn service_records(
        &self,
        name: &Name,
        records: &Records,
        slices: &[(Box<str>, Slice)],
        path: &[&str; 3],
        asked: impl Fn(&Port) -> bool + Copy,
        kind: RecordType,
    ) -> Found {
        if !ports_of(records, slices).any(asked) {
            return Found::NoName;
        }
        if kind != RecordType::SRV {
            return Found::Answer(Answer::default());
        }
        let (mut found, mut seen) = (Answer::default(), BTreeSet::new());
        let mut add = |port: &Port, label: &[&str], ips: &[IpAddr]| {
            let Some(target) = self.below_domain(&[label, &path[..]].concat()) else { return };
            if seen.insert((port.number, label.concat())) {
                found.records.push(record(name, RData::SRV(SRV::new(0, 100, port.number, target.clone()))));
            }
            found.additionals.extend(ips.iter().map(|ip| record(&target, address_data(*ip))));
        };
        match records {
            Records::ClusterIp { addresses, ports } => {
                ports.iter().filter(|port| asked(port)).for_each(|port| add(port, &[], addresses));
            }
            _ => {
                let ports = slices.iter().flat_map(|(_, slice)| slice.ports.iter().map(move |port| (port, slice)));
                let ports = ports.filter(|(port, _)| asked(port));
                let pairs =
                    ports.flat_map(|(port, slice)| slice.endpoints.iter().map(move |endpoint| (port, endpoint)));
                pairs
                    .take(DNS_RECORDS_MAX)
                    .for_each(|(port, endpoint)| add(port, &[&endpoint.label()], &[endpoint.address]));
            }
        }
        Found::Answer(found)
    }

    /// The names of an address in `in-addr.arpa` or `ip6.arpa`.
    fn find_reverse(&self, name: &Name, kind: RecordType) -> Option<Found> {
        let net = name.parse_arpa_name().ok().filter(|net| net.prefix_len() == net.max_prefix_len())?;
        let owners = self.owners.get(&net.addr())?;
        // Several slices of a Service may have the address.
        let owners: BTreeSet<_> = owners.iter().take(DNS_RECORDS_MAX).collect();
        let mut unsearched = DNS_ENDPOINTS_MAX;
        let targets = owners.into_iter().flat_map(|owner| {
            let held = self.namespaces.get(owner.namespace.as_str());
            let path = [owner.name.as_str(), &owner.namespace, "svc"];
            let is_own = held
                .and_then(|held| held.services.get(owner.name.as_str()))
                .is_some_and(|records| records.cluster_ips().contains(&net.addr()));
            if is_own {
                return self.below_domain(&path).into_iter().collect::<Vec<_>>();
            }
            let slices = held.and_then(|held| held.slices.get(owner.name.as_str())).into_iter().flatten();
            let endpoints =
                slices.flat_map(|(_, slice)| &slice.endpoints).take(unsearched).inspect(|_| unsearched -= 1);
            let own = endpoints.filter(|endpoint| endpoint.address == net.addr()).take(DNS_RECORDS_MAX);
            let labels: BTreeSet<String> = own.map(Endpoint::label).collect();
            labels.iter().filter_map(|label| self.below_domain(&[&[label.as_str()], &path[..]].concat())).collect()
        });
        let targets: Vec<Name> = targets.take(DNS_RECORDS_MAX).collect();
        Some(answer(kind, RecordType::PTR, || {
            targets.into_iter().map(|target| record(name, RData::PTR(PTR(target)))).collect()
        }))
    }

    /// A name below the domain. `None` if it would be too long.
    fn below_domain(&self, labels: &[&str]) -> Option<Name> {
        Name::from_labels(labels.iter().map(|label| label.as_bytes()).chain(self.domain.iter())).ok()
    }
}

/// All ports for which there are `SRV` records, and others.
fn ports_of<'a>(records: &'a Records, slices: &'a [(Box<str>, Slice)]) -> impl Iterator<Item = &'a Port> {
    let (own, of_endpoints) = match records {
        Records::ClusterIp { ports, .. } => (ports.as_slice(), &[][..]),
        _ => (&[][..], slices),
    };
    let with_endpoints = of_endpoints.iter().filter(|(_, slice)| !slice.endpoints.is_empty());
    own.iter().chain(with_endpoints.flat_map(|(_, slice)| &slice.ports))
}

fn record(name: &Name, data: RData) -> Record {
    Record::from_rdata(name.clone(), TTL_S, data)
}

fn answer(asked: RecordType, has: RecordType, records: impl FnOnce() -> Vec<Record>) -> Found {
    let records = if asked == has { records() } else { Vec::new() };
    Found::Answer(Answer { records, additionals: Vec::new() })
}

/// The addresses of the family that was asked for, each once.
fn addresses(name: &Name, all: impl IntoIterator<Item = IpAddr>, kind: RecordType) -> Found {
    let mut seen = BTreeSet::new();
    let fits = |ip: &IpAddr| matches!((kind, ip), (RecordType::A, IpAddr::V4(_)) | (RecordType::AAAA, IpAddr::V6(_)));
    let asked = all.into_iter().filter(|ip| fits(ip) && seen.insert(*ip)).take(DNS_RECORDS_MAX);
    let records = asked.map(|ip| record(name, address_data(ip))).collect();
    Found::Answer(Answer { records, additionals: Vec::new() })
}

fn address_data(ip: IpAddr) -> RData {
    match ip {
        IpAddr::V4(ip) => RData::A(ip.into()),
        IpAddr::V6(ip) => RData::AAAA(ip.into()),
    }
}
