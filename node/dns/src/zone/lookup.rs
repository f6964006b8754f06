//! Finds the records of a name, as CoreDNS's `kubernetes` plugin does with `pods insecure`. The
//! differences are in docs/getting-started/migrate.md.

use std::collections::{BTreeSet, HashSet};
use std::net::IpAddr;

use hickory_proto::rr::rdata::{CNAME, NS, PTR, SOA, SRV, TXT};
use hickory_proto::rr::{Name, RData, Record, RecordType};

use super::object::{Endpoint, Port, Records, Slice, undashed};
use super::{CLUSTERSET, Namespace, Zone};

/// The version of the specification that the names follow.
const SCHEMA_VERSION: &str = "1.1.0";
/// The TTL of answers, in seconds.
const TTL_S: u32 = 5;
/// The TTL of the version, as the specification has it.
const SCHEMA_TTL_S: u32 = 28_800;
/// The sum of the weights of a name's `SRV` records.
const WEIGHTS: usize = 100;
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

/// The endpoints and ports that the labels before a Service's name select. Empty fields select all.
#[derive(Clone, Copy, Default)]
pub(super) struct Selector<'a> {
    pub(super) host: &'a str,
    pub(super) port: &'a str,
    pub(super) protocol: &'a str,
}

/// The selected endpoints of a slice.
pub(super) struct Selected<'a> {
    pub(super) slice: &'a Slice,
    pub(super) endpoints: Vec<&'a Endpoint>,
}

impl Zone {
    /// The records of a name. `None` if the name is outside the zone.
    pub(crate) fn find(&self, name: &Name, kind: RecordType) -> Option<Found> {
        let Some(domain) = self.domain_of(name) else {
            return self.find_reverse(name, kind);
        };

        let lower = name.to_lowercase();
        let found = match labels_before(domain, &lower) {
            Some(labels) if *domain == self.domain => self.find_labels(name, &labels, kind),
            Some(labels) => self.find_in_clusterset(name, &labels, kind),
            None => Found::NoName,
        };
        Some(match found {
            // The name may belong to an object that has not arrived yet.
            Found::NoName if !self.complete => Found::Unknown,
            found => found,
        })
    }

    /// Whether a name could be a Service's, or is below a Service that exists.
    pub(crate) fn is_service_name(&self, name: &Name) -> bool {
        let lower = name.to_lowercase();
        let labels = labels_before(&self.domain, &lower).filter(|_| self.domain.zone_of(name));
        match labels.as_deref() {
            Some([_, _, "svc"]) => true,
            Some([.., service, namespace, "svc"]) => self
                .namespaces
                .get(*namespace)
                .is_some_and(|namespace| namespace.services.contains_key(*service)),
            _ => false,
        }
    }

    /// The SOA record of a name's domain, which holds the TTL of negative answers (RFC 2308).
    pub(crate) fn soa(&self, name: &Name) -> Option<Record> {
        let server = self.below_domain(&["ns", "dns"])?;
        let admin = self.below_domain(&["hostmaster"])?;
        let soa = SOA::new(
            server,
            admin,
            self.serial,
            REFRESH_S,
            RETRY_S,
            EXPIRE_S,
            TTL_S,
        );
        let domain = self.domain_of(name).unwrap_or(&self.domain);
        Some(record(domain, RData::SOA(soa)))
    }

    fn domain_of(&self, name: &Name) -> Option<&Name> {
        let mut domains = [&self.domain, &*CLUSTERSET].into_iter();
        domains.find(|domain| domain.zone_of(name))
    }

    /// `labels` are those before the domain, in lower case.
    fn find_labels(&self, name: &Name, labels: &[&str], kind: RecordType) -> Found {
        match labels {
            [] => self.apex(name, kind),
            ["dns-version"] => schema_version(name, SCHEMA_VERSION, kind),
            ["ns", "dns"] => addresses(name, self.servers.iter().copied(), kind),
            // Empty non-terminals. `dns` is not among them: it would end musl's search for a host
            // of that name.
            ["svc" | "pod"] | [_, "pod"] => Found::Answer(Answer::default()),
            [below @ .., label, namespace, "pod"] if below.len() <= 2 => {
                self.find_pod(name, label, namespace, kind)
            }
            [rest @ .., namespace, "svc"] => match self.namespaces.get(*namespace) {
                Some(objects) => self.find_service(name, objects, namespace, rest, kind),
                None => Found::NoName,
            },
            _ => Found::NoName,
        }
    }

    /// A pod's name spells out its address. As with `pods insecure`, no such pod needs to exist.
    fn find_pod(&self, name: &Name, label: &str, namespace: &str, kind: RecordType) -> Found {
        let Some(address) = undashed(label) else {
            return Found::NoName;
        };
        match self.below_domain(&[label, namespace, "pod"]) {
            Some(target) if kind == RecordType::SRV => Found::Answer(Answer {
                additionals: vec![record(&target, address_data(address))],
                records: vec![service_record(name, 1, 0, target)],
            }),
            _ => addresses(name, [address], kind),
        }
    }

    pub(super) fn apex(&self, name: &Name, kind: RecordType) -> Found {
        Found::Answer(match (kind, self.below_domain(&["ns", "dns"])) {
            (RecordType::SOA, _) => Answer {
                records: self.soa(name).into_iter().collect(),
                additionals: Vec::new(),
            },
            (RecordType::NS, Some(server)) => Answer {
                additionals: self
                    .servers
                    .iter()
                    .map(|ip| record(&server, address_data(*ip)))
                    .collect(),
                records: vec![record(name, RData::NS(NS(server)))],
            },
            _ => Answer::default(),
        })
    }

    /// `labels` are those before the namespace.
    fn find_service(
        &self,
        name: &Name,
        objects: &Namespace,
        namespace: &str,
        labels: &[&str],
        kind: RecordType,
    ) -> Found {
        let Some((service, below)) = labels.split_last() else {
            // A namespace's name exists only as the parent of its Services' names.
            return if objects.services.is_empty() {
                Found::NoName
            } else {
                Found::Answer(Answer::default())
            };
        };
        let (Some(records), Some(selector)) = (objects.services.get(*service), Selector::of(below))
        else {
            return Found::NoName;
        };

        let slices = || {
            objects
                .slices
                .get(*service)
                .into_iter()
                .flatten()
                .map(|(_, slice)| &**slice)
        };
        let (selected, of_endpoints) = match &**records {
            Records::ExternalName(target) if below.is_empty() => return alias(name, target, kind),
            Records::ExternalName(_) => return Found::NoName,
            Records::ClusterIp(own) if selector.host.is_empty() => (selector.select([own]), false),
            // The endpoints of a Service with a cluster IP have names too.
            Records::ClusterIp(_) | Records::Headless => (selector.select(slices()), true),
        };
        if selected.is_empty() {
            // A slice of domain names makes the Service an alias.
            let target = slices()
                .find_map(|slice| slice.alias.as_deref())
                .filter(|_| below.is_empty());
            return target.map_or(Found::NoName, |target| alias(name, target, kind));
        }

        // The name between a Service and its ports is an empty non-terminal.
        if matches!(below, [label] if label.starts_with('_')) {
            return Found::Answer(Answer::default());
        }

        if kind != RecordType::SRV {
            let endpoints = selected.iter().flat_map(|selected| &selected.endpoints);
            return addresses(name, endpoints.map(|endpoint| endpoint.address), kind);
        }
        Found::Answer(service_records(name, &selected, selector, |_, endpoint| {
            let host = of_endpoints.then(|| endpoint.label());
            let labels: Vec<&str> = host
                .as_deref()
                .into_iter()
                .chain([*service, namespace, "svc"])
                .collect();
            self.below_domain(&labels)
        }))
    }

    /// The names of an address in `in-addr.arpa` or `ip6.arpa`.
    fn find_reverse(&self, name: &Name, kind: RecordType) -> Option<Found> {
        let network = name.parse_arpa_name().ok()?;
        // A partial name stands for a network, which upstream servers may know.
        if network.prefix_len() != network.max_prefix_len() {
            return None;
        }
        let address = network.addr();

        let targets = match self.cluster_ips.get(&address) {
            Some(owner) => self
                .below_domain(&[&owner.name, &owner.namespace, "svc"])
                .into_iter()
                .collect(),
            None => self.endpoint_names(address)?,
        };
        Some(answer(kind, RecordType::PTR, || {
            targets
                .into_iter()
                .map(|target| record(name, RData::PTR(PTR(target))))
                .collect()
        }))
    }

    /// The names of the endpoints with an address. `None` if no endpoint has it.
    fn endpoint_names(&self, address: IpAddr) -> Option<Vec<Name>> {
        // Several slices of a Service may have the address.
        let owners: BTreeSet<_> = self
            .owners
            .get(&address)?
            .iter()
            .take(DNS_RECORDS_MAX)
            .collect();

        let mut unsearched = DNS_ENDPOINTS_MAX;
        let names = owners.into_iter().flat_map(|owner| {
            let objects = self.namespaces.get(owner.namespace.as_str());
            let slices = objects
                .and_then(|it| it.slices.get(owner.name.as_str()))
                .into_iter()
                .flatten();
            let endpoints = slices
                .flat_map(|(_, slice)| &slice.endpoints)
                .take(unsearched)
                .inspect(|_| unsearched -= 1);
            let own = endpoints
                .filter(|endpoint| endpoint.address == address)
                .take(DNS_RECORDS_MAX);
            let labels: BTreeSet<String> = own.map(Endpoint::label).collect();
            labels.into_iter().filter_map(|label| {
                self.below_domain(&[&label, &owner.name, &owner.namespace, "svc"])
            })
        });
        Some(names.take(DNS_RECORDS_MAX).collect())
    }

    /// A name below the domain. `None` if it would be too long.
    fn below_domain(&self, labels: &[&str]) -> Option<Name> {
        let labels = labels.iter().map(|label| label.as_bytes());
        Name::from_labels(labels.chain(self.domain.iter())).ok()
    }
}

impl<'a> Selector<'a> {
    pub(super) fn of(labels: &[&'a str]) -> Option<Self> {
        // CoreDNS also accepts a port and a protocol without their underscores.
        let bare = |label: &'a str| label.strip_prefix('_').unwrap_or(label);
        match *labels {
            [] => Some(Self::default()),
            [protocol] if protocol.starts_with('_') => Some(Self {
                protocol: bare(protocol),
                ..Self::default()
            }),
            [host] => Some(Self {
                host,
                ..Self::default()
            }),
            [port, protocol] => Some(Self {
                host: "",
                port: bare(port),
                protocol: bare(protocol),
            }),
            _ => None,
        }
    }

    fn has(&self, port: &Port) -> bool {
        (self.port.is_empty() || *port.name == *self.port)
            && (self.protocol.is_empty() || *port.protocol == *self.protocol)
    }

    /// Leaves out the slices without a selected endpoint.
    pub(super) fn select<'s>(
        &self,
        slices: impl IntoIterator<Item = &'s Slice>,
    ) -> Vec<Selected<'s>> {
        let address = undashed(self.host);
        let mut unsearched = DNS_ENDPOINTS_MAX;
        let needs_port = !self.port.is_empty() || !self.protocol.is_empty();
        let slices = slices
            .into_iter()
            .filter(|slice| !needs_port || slice.ports.iter().any(|port| self.has(port)));

        let selected = slices.map(|slice| {
            let searched = slice.endpoints.iter().take(unsearched);
            unsearched -= searched.len();
            let named = searched
                .filter(|endpoint| self.host.is_empty() || endpoint.has_label(self.host, address));
            Selected {
                slice,
                endpoints: named.collect(),
            }
        });
        selected
            .filter(|selected| !selected.endpoints.is_empty())
            .collect()
    }
}

/// The labels of a name before its domain. `None` if one is not text.
fn labels_before<'a>(domain: &Name, name: &'a Name) -> Option<Vec<&'a str>> {
    let own_len = name.iter().len().checked_sub(domain.iter().len())?;
    let own = name.iter().take(own_len);
    own.map(|label| std::str::from_utf8(label).ok()).collect()
}

pub(super) fn schema_version(name: &Name, version: &str, kind: RecordType) -> Found {
    answer(kind, RecordType::TXT, || {
        let version = TXT::try_from(version.to_owned()).ok().map(RData::TXT);
        version
            .map(|version| Record::from_rdata(name.clone(), SCHEMA_TTL_S, version))
            .into_iter()
            .collect()
    })
}

/// An `SRV` record for each selected endpoint and port, and the addresses of their targets.
pub(super) fn service_records(
    name: &Name,
    selected: &[Selected<'_>],
    selector: Selector<'_>,
    target: impl Fn(&Slice, &Endpoint) -> Option<Name>,
) -> Answer {
    let pairs = selected.iter().flat_map(|selected| {
        let ports = selected
            .slice
            .ports
            .iter()
            .filter(|port| selector.has(port));
        ports.flat_map(|port| {
            selected
                .endpoints
                .iter()
                .map(|endpoint| (port.number, selected.slice, *endpoint))
        })
    });
    let pairs: Vec<(u16, &Slice, &Endpoint)> = pairs.take(DNS_RECORDS_MAX).collect();

    let mut found = Answer::default();
    let mut seen_ports = HashSet::new();
    let mut seen_addresses = HashSet::new();
    for &(port, slice, endpoint) in &pairs {
        let Some(target) = target(slice, endpoint) else {
            continue;
        };
        // An endpoint repeats for each port, and a host name for each address family.
        if seen_addresses.insert((endpoint.address, target.clone())) {
            found
                .additionals
                .push(record(&target, address_data(endpoint.address)));
        }
        if seen_ports.insert((port, target.clone())) {
            found
                .records
                .push(service_record(name, pairs.len(), port, target));
        }
    }
    found
}

/// One of `count` records of equal weight.
fn service_record(name: &Name, count: usize, port: u16, target: Name) -> Record {
    let weight = u16::try_from(WEIGHTS / count.clamp(1, WEIGHTS)).unwrap_or(1);
    record(name, RData::SRV(SRV::new(0, weight, port, target)))
}

/// The alias of `name` for `target`. An IP address cannot be the target of an alias.
fn alias(name: &Name, target: &str, kind: RecordType) -> Found {
    let parsed = Name::from_ascii(target)
        .ok()
        .filter(|_| target.parse::<IpAddr>().is_err());
    let Some(mut target) = parsed else {
        return Found::NoName;
    };
    target.set_fqdn(true);
    let alias = record(name, RData::CNAME(CNAME(target.clone())));
    match kind {
        // A query for the alias itself does not follow it (RFC 1034, 3.6.2).
        RecordType::CNAME => Found::Answer(Answer {
            records: vec![alias],
            additionals: Vec::new(),
        }),
        _ => Found::Alias(alias, target),
    }
}

fn record(name: &Name, data: RData) -> Record {
    Record::from_rdata(name.clone(), TTL_S, data)
}

fn answer(asked: RecordType, has: RecordType, records: impl FnOnce() -> Vec<Record>) -> Found {
    let records = if asked == has { records() } else { Vec::new() };
    Found::Answer(Answer {
        records,
        additionals: Vec::new(),
    })
}

/// The addresses of the family that was asked for, each once.
pub(super) fn addresses(
    name: &Name,
    all: impl IntoIterator<Item = IpAddr>,
    kind: RecordType,
) -> Found {
    let mut seen = BTreeSet::new();
    let fits = |ip: &IpAddr| {
        matches!(
            (kind, ip),
            (RecordType::A, IpAddr::V4(_)) | (RecordType::AAAA, IpAddr::V6(_))
        )
    };
    let asked = all
        .into_iter()
        .filter(|ip| fits(ip) && seen.insert(*ip))
        .take(DNS_RECORDS_MAX);
    let records = asked.map(|ip| record(name, address_data(ip))).collect();
    Found::Answer(Answer {
        records,
        additionals: Vec::new(),
    })
}

fn address_data(ip: IpAddr) -> RData {
    match ip {
        IpAddr::V4(ip) => RData::A(ip.into()),
        IpAddr::V6(ip) => RData::AAAA(ip.into()),
    }
}
