//! The annotations that say how a Service's connections are balanced.
//!
//! The API server validates them with this code, and nodes read them with it. Other API servers do
//! not validate them, so every parser also gives a default for an invalid value.

#![forbid(unsafe_code)]

pub mod sleep;

mod clusters;
mod port_range;
mod tiers;

use std::collections::BTreeMap;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::{Service, ServicePort};
use serde::Serialize;

pub use self::clusters::{CLUSTERS, Clusters, LOCAL_CLUSTER, derived_name, is_derived_name};
pub use self::port_range::{
    PORT_RANGES, PortRange, RangedPort, parse_port_ranges, port_conflict, port_ranges,
};
pub use self::tiers::{BACKUP, PREFER, Prefer, parse_backup};

/// Annotation of a Service: the name of an [`Algorithm`].
pub const ALGORITHM: &str = "service.skep.io/lb-algorithm";
/// Annotation of a Service: `port` or `service`.
const AFFINITY_SCOPE: &str = "service.skep.io/affinity-scope";
/// Annotation of a Service: `keep` or `move`.
const UDP_FLOWS: &str = "service.skep.io/udp-flows";
/// Annotation of a Service: `snat` or `dsr`.
pub const FORWARDING_MODE: &str = "service.skep.io/forwarding-mode";
/// Annotation of a Service: `keep` or `reset`.
const REMOVED_BACKENDS: &str = "service.skep.io/removed-backends";
/// Annotation of a Service: `enabled` or `disabled`.
const OUTLIER_DETECTION: &str = "service.skep.io/outlier-detection";
/// Annotation of a Service: a number of seconds.
const SLOW_START: &str = "service.skep.io/slow-start-seconds";
/// Annotation of a Service: the load balancer addresses that it asks for, separated by commas.
pub const LOAD_BALANCER_IPS: &str = "service.skep.io/load-balancer-ips";
/// Annotation of a Service: those with the same value may share an address, if their ports differ.
pub const SHARING_KEY: &str = "service.skep.io/load-balancer-sharing-key";
/// Annotation of a Pod: its weight in all its Services.
pub const WEIGHT: &str = "service.skep.io/weight";
/// Annotation of an EndpointSlice: the weights of its endpoints, as `ADDRESS=WEIGHT,...`.
pub const WEIGHTS: &str = "service.skep.io/weights";
/// The label that says whether a Node runs clients of Services, as `true` or `false`.
pub const RUNS_CLIENTS: &str = "network.skep.io/runs-clients";

/// The prefix of all these annotations.
pub const PREFIX: &str = "service.skep.io/";
/// All annotations that have an effect on a Service.
pub const SERVICE_ANNOTATIONS: [&str; 21] = [
    AFFINITY_SCOPE,
    BACKUP,
    CLUSTERS,
    sleep::EMPTY_CONNECTIONS,
    FORWARDING_MODE,
    sleep::IDLE_CONNECTIONS,
    sleep::IDLE,
    sleep::IGNORED_PORTS,
    sleep::IGNORED_SOURCES,
    ALGORITHM,
    LOAD_BALANCER_IPS,
    SHARING_KEY,
    OUTLIER_DETECTION,
    PORT_RANGES,
    PREFER,
    REMOVED_BACKENDS,
    sleep::PAUSED,
    sleep::TARGET,
    SLOW_START,
    UDP_FLOWS,
    sleep::WAKE_TIMEOUT,
];

/// The annotations that a summary of a Service shows, each after its label.
pub const SUMMARY_ANNOTATIONS: [(&str, &str); 6] = [
    ("Port ranges", PORT_RANGES),
    ("Prefers", PREFER),
    ("Backup", BACKUP),
    ("Clusters", CLUSTERS),
    ("Scales to zero", sleep::TARGET),
    ("Idle seconds", sleep::IDLE),
];

/// The weight of a backend that has no annotation.
pub const WEIGHT_DEFAULT: u16 = 100;
/// The largest weight in an annotation.
pub const WEIGHT_MAX: u16 = 1_000;
const SLOW_START_MAX_S: u32 = 3_600;
const DNS_PORT: i32 = 53;

/// How the backend of a new connection is chosen. All algorithms follow the backends' weights.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Algorithm {
    /// At random.
    #[default]
    Random,
    /// By a consistent hash of an external client's address and port. Other clients get a random
    /// backend.
    Maglev,
    /// By a consistent hash of the client, like `sh` and `mh` of IPVS.
    SourceHash,
    /// In turns on each node, like `rr` and `wrr`.
    RoundRobin,
    /// The one of two backends with fewer TCP connections from this node, like `twos`.
    LeastConnections,
}

impl Algorithm {
    const ALL: [Self; 5] = [
        Self::Random,
        Self::Maglev,
        Self::SourceHash,
        Self::RoundRobin,
        Self::LeastConnections,
    ];

    /// The algorithm with this [`Algorithm::name`].
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|it| it.name() == name)
    }

    /// Gives a Service this algorithm, unless its annotations name one or need another.
    pub fn apply_as_default(self, service: &mut Service) {
        let annotations = service.metadata.annotations.get_or_insert_default();
        if annotations.contains_key(ALGORITHM) {
            return;
        }
        let invalid = Options::parse(annotations).1.len();
        annotations.insert(ALGORITHM.to_owned(), self.name().to_owned());
        if Options::parse(annotations).1.len() > invalid {
            annotations.remove(ALGORITHM);
        }
    }

    /// Its name in the annotation.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Random => "random",
            Self::Maglev => "maglev",
            Self::SourceHash => "source-hash",
            Self::RoundRobin => "round-robin",
            Self::LeastConnections => "least-connections",
        }
    }

    /// Whether it uses a Maglev table, which is the same on all nodes.
    pub const fn is_hashed(self) -> bool {
        matches!(self, Self::Maglev | Self::SourceHash)
    }
}

/// The settings of one port of a Service.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Options {
    /// The algorithm. It is a hashed one if `dsr` is set.
    pub algorithm: Algorithm,
    /// Direct server return: backends on other nodes reply directly to external clients.
    pub dsr: bool,
    /// The range of one port. [`Options::parse`] leaves it out.
    pub port_range: Option<PortRange>,
    /// Whether the range applies only at the cluster IP, because of a conflict.
    pub is_range_internal: bool,
    /// Whether a client has one backend for all ports of the Service. [`Options::parse`] leaves it
    /// out, because its default depends on the ranges.
    pub has_service_affinity: bool,
    /// Whether the port's UDP flows leave a backend that takes no new ones. [`Options::parse`]
    /// leaves it out.
    pub moves_flows: bool,
    /// Whether TCP connections are reset when their backend is removed.
    pub reset: bool,
    /// Whether backends that do not accept connections stay in use.
    pub keeps_outliers: bool,
    /// The first tier, if near backends are preferred.
    pub prefer: Option<Prefer>,
    /// Whether the Service names a backup.
    pub has_backup: bool,
    /// Whether the Service uses the backends of linked clusters.
    pub has_clusters: bool,
    /// The duration over which a new backend's weight rises, in seconds; 0 is none.
    pub slow_start_s: u32,
    /// Scale from zero. [`Options::parse`] leaves it out, because it depends on the status too.
    pub sleep: Option<sleep::Sleep>,
}

/// The settings of all ports of a Service.
#[derive(Debug)]
pub struct ServiceOptions<'a> {
    /// The annotations that were ignored.
    pub invalid: Vec<Invalid>,
    shared: Options,
    ranges: Vec<RangedPort<'a>>,
    ports: &'a [ServicePort],
    /// `None` leaves it to each port's default.
    moves_flows: Option<bool>,
}

/// An annotation that was ignored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Invalid {
    /// Its key.
    pub annotation: &'static str,
    /// Its value, or the invalid part.
    pub value: String,
    /// The valid values, as `must ...`.
    pub detail: String,
}

impl Invalid {
    fn new(annotation: &'static str, value: &str, detail: impl Into<String>) -> Self {
        Self {
            annotation,
            value: value.to_owned(),
            detail: detail.into(),
        }
    }
}

impl<'a> ServiceOptions<'a> {
    /// Parses a Service as a node does. Invalid annotations keep their defaults.
    pub fn of(service: &'a Service) -> Self {
        let annotations = service.metadata.annotations.as_ref();
        let (mut shared, mut invalid) = annotations.map(Options::parse).unwrap_or_default();
        shared.sleep = sleep::Sleep::of(service);
        let ranges = port_ranges(service)
            .map_err(|error| invalid.push(error))
            .unwrap_or_default();

        let mut is_second = |annotation, names: [&str; 2]| {
            Some(choice(annotations?, annotation, &names, &mut invalid)? == 1)
        };
        // The ports of a range are negotiated over another connection to the same backend.
        shared.has_service_affinity =
            is_second(AFFINITY_SCOPE, ["port", "service"]).unwrap_or(!ranges.is_empty());
        let moves_flows = is_second(UDP_FLOWS, ["keep", "move"]);

        let ports = service.spec.as_ref().and_then(|spec| spec.ports.as_deref());
        Self {
            invalid,
            shared,
            ranges,
            ports: ports.unwrap_or_default(),
            moves_flows,
        }
    }

    /// The settings of the port with this index in `spec.ports`.
    pub fn for_port(&self, index: usize) -> Options {
        let ranged = self.ranges.iter().find(|ranged| ranged.index == index);
        let moves_flows = self.ports.get(index).is_some_and(|port| {
            let default = port.port == DNS_PORT && !self.shared.has_service_affinity;
            port.protocol.as_deref() == Some("UDP") && self.moves_flows.unwrap_or(default)
        });
        Options {
            port_range: ranged.map(|ranged| ranged.range),
            // A flow that moves would take the client's connections with it.
            has_service_affinity: self.shared.has_service_affinity && !moves_flows,
            moves_flows,
            ..self.shared
        }
    }
}

/// The annotations of a Service that the API server refuses: those that nodes ignore, and those
/// that conflict.
pub fn validate(service: &Service) -> Vec<Invalid> {
    let mut invalid = ServiceOptions::of(service).invalid;
    if let Some(annotations) = &service.metadata.annotations {
        let name = service.metadata.name.as_deref().unwrap_or_default();
        let spec = service.spec.as_ref();
        let has_distribution = spec.is_some_and(|spec| spec.traffic_distribution.is_some());
        invalid.extend(tiers::tier_conflicts(annotations, name, has_distribution));
    }
    invalid.extend(sleep::Settings::parse(service).err());
    invalid
}

impl Options {
    /// The number of keys that each frontend has in a node's tables.
    pub fn keys_per_frontend(&self) -> usize {
        1 + self.port_range.map_or(0, |range| range.blocks().count())
    }

    /// Whether the backends are ordered in tiers.
    pub const fn has_tiers(&self) -> bool {
        self.prefer.is_some() || self.has_backup || self.has_clusters
    }

    /// Parses a Service's annotations. Invalid ones keep their defaults.
    pub fn parse(annotations: &BTreeMap<String, String>) -> (Self, Vec<Invalid>) {
        let mut invalid = Vec::new();
        // The first name is the default.
        let mut index = |annotation: &'static str, names: &[&str]| {
            choice(annotations, annotation, names, &mut invalid).unwrap_or(0)
        };
        let mut algorithm = Algorithm::ALL
            .get(index(ALGORITHM, &Algorithm::ALL.map(Algorithm::name)))
            .copied()
            .unwrap_or_default();
        let dsr = index(FORWARDING_MODE, &["snat", "dsr"]) == 1;
        let reset = index(REMOVED_BACKENDS, &["keep", "reset"]) == 1;
        // With direct server return, two nodes must choose the same backend.
        let keeps_outliers = index(OUTLIER_DETECTION, &["enabled", "disabled"]) == 1 || dsr;
        if dsr && !algorithm.is_hashed() {
            if algorithm != Algorithm::Random {
                let detail = format!("must be maglev or source-hash if {FORWARDING_MODE} is dsr");
                invalid.push(Invalid::new(ALGORITHM, algorithm.name(), detail));
            }
            algorithm = Algorithm::Maglev;
        }
        let prefer = annotations
            .get(PREFER)
            .map(|value| tiers::parse_prefer(value, algorithm));
        let prefer = prefer.and_then(|parsed| parsed.map_err(|error| invalid.push(error)).ok());
        let has_backup = parse_backup(annotations)
            .map_err(|error| invalid.push(error))
            .is_ok_and(|it| it.is_some());
        let has_clusters = Clusters::parse(annotations)
            .map_err(|error| invalid.push(error))
            .is_ok_and(|it| it.is_some());
        let slow_start = annotations
            .get(SLOW_START)
            .map_or(Ok(0), |value| parse_slow_start(value, algorithm));
        let slow_start_s = slow_start.map_err(|error| invalid.push(error)).unwrap_or(0);
        (
            Self {
                algorithm,
                dsr,
                reset,
                keeps_outliers,
                prefer,
                has_backup,
                has_clusters,
                slow_start_s,
                ..Self::default()
            },
            invalid,
        )
    }
}

/// The index of an annotation's value in `names`. `None` if it is absent or invalid.
fn choice(
    annotations: &BTreeMap<String, String>,
    annotation: &'static str,
    names: &[&str],
    invalid: &mut Vec<Invalid>,
) -> Option<usize> {
    let value = annotations.get(annotation)?;
    let index = names.iter().position(|name| name == value);
    if index.is_none() {
        let detail = format!("must be one of {}", names.join(", "));
        invalid.push(Invalid::new(annotation, value, detail));
    }
    index
}

fn parse_slow_start(value: &str, algorithm: Algorithm) -> Result<u32, Invalid> {
    let detail = match value.parse() {
        Ok(1..=SLOW_START_MAX_S) if algorithm.is_hashed() => {
            format!(
                "must be 0 with the algorithm {}, whose table is the same on all nodes",
                algorithm.name()
            )
        }
        Ok(seconds @ ..=SLOW_START_MAX_S) => return Ok(seconds),
        _ => format!("must be a number of seconds from 0 to {SLOW_START_MAX_S}"),
    };
    Err(Invalid::new(SLOW_START, value, detail))
}

/// Parses the value of [`WEIGHT`].
///
/// # Errors
/// The value is not an integer from 1 to 1000.
pub fn parse_weight(value: &str) -> Result<u16, Invalid> {
    let detail =
        || format!("must be an integer from 1 to {WEIGHT_MAX}; the default is {WEIGHT_DEFAULT}");
    let weight = value
        .parse()
        .ok()
        .filter(|weight| (1..=WEIGHT_MAX).contains(weight));
    weight.ok_or_else(|| Invalid::new(WEIGHT, value, detail()))
}

/// Parses the value of [`WEIGHTS`].
///
/// # Errors
/// An item is not an IP address and a weight.
pub fn parse_weights(value: &str) -> Result<BTreeMap<IpAddr, u16>, Invalid> {
    let parse = |item: &str| {
        let (address, weight) = item.trim().split_once('=')?;
        Some((address.parse().ok()?, parse_weight(weight).ok()?))
    };
    let detail = || {
        format!("must be ADDRESS=WEIGHT, with weights from 1 to {WEIGHT_MAX}, separated by commas")
    };
    let items = value.split(',').filter(|item| !item.is_empty());
    items
        .map(|item| parse(item).ok_or_else(|| Invalid::new(WEIGHTS, item, detail())))
        .collect()
}

/// The value of [`WEIGHTS`]; `None` if all weights are the default.
pub fn format_weights<'a>(weights: impl Iterator<Item = (&'a str, u16)>) -> Option<String> {
    let others: BTreeMap<&str, u16> = weights
        .filter(|(_, weight)| *weight != WEIGHT_DEFAULT)
        .collect();
    let items: Vec<String> = others
        .iter()
        .map(|(address, weight)| format!("{address}={weight}"))
        .collect();
    (!items.is_empty()).then(|| items.join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(annotations: &[(&str, &str)]) -> (Options, Vec<String>) {
        let all = annotations
            .iter()
            .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
            .collect();
        let (options, invalid) = Options::parse(&all);
        (options, invalid.into_iter().map(|one| one.detail).collect())
    }

    #[test]
    fn invalid_values_keep_the_defaults() {
        for algorithm in Algorithm::ALL {
            assert_eq!(
                parse(&[(ALGORITHM, algorithm.name())]),
                (
                    Options {
                        algorithm,
                        ..Options::default()
                    },
                    vec![]
                )
            );
        }
        let (options, invalid) = parse(&[
            (ALGORITHM, "wlc"),
            (OUTLIER_DETECTION, "no"),
            (SLOW_START, "3601"),
        ]);
        assert_eq!(options, Options::default());
        let expected = [
            "must be one of random, maglev, source-hash, round-robin, least-connections",
            "must be one of enabled, disabled",
            "must be a number of seconds from 0 to 3600",
        ];
        assert_eq!(invalid, expected);
    }

    #[test]
    fn tables_that_nodes_share_depend_on_no_local_state() {
        let direct = Options {
            algorithm: Algorithm::Maglev,
            dsr: true,
            keeps_outliers: true,
            ..Options::default()
        };
        assert_eq!(parse(&[(FORWARDING_MODE, "dsr")]), (direct, vec![]));
        let (options, invalid) = parse(&[
            (FORWARDING_MODE, "dsr"),
            (ALGORITHM, "round-robin"),
            (SLOW_START, "30"),
        ]);
        assert_eq!((options, invalid.len()), (direct, 2));
        assert_eq!(
            parse(&[(ALGORITHM, "round-robin"), (SLOW_START, "30")])
                .0
                .slow_start_s,
            30
        );
    }

    #[test]
    fn ranges_and_dns_decide_the_defaults_of_affinity_and_udp_flows() {
        let port = |port, protocol: &str| ServicePort {
            port,
            protocol: Some(protocol.to_owned()),
            ..ServicePort::default()
        };
        let mut service = Service::default();
        let ports = vec![port(53, "TCP"), port(53, "UDP"), port(443, "UDP")];
        service.spec.get_or_insert_default().ports = Some(ports);

        let range = (PORT_RANGES, "443=5000-5999");
        for (annotations, expected, invalid) in [
            (vec![], ["", "moves", ""], None),
            (vec![(UDP_FLOWS, "keep")], ["", "", ""], None),
            (vec![(UDP_FLOWS, "move")], ["", "moves", "moves"], None),
            (vec![(UDP_FLOWS, "yes")], ["", "moves", ""], Some(UDP_FLOWS)),
            (vec![range], ["shares"; 3], None),
            (vec![(AFFINITY_SCOPE, "service")], ["shares"; 3], None),
            (
                vec![range, (AFFINITY_SCOPE, "port")],
                ["", "moves", ""],
                None,
            ),
            (
                vec![range, (AFFINITY_SCOPE, "pod")],
                ["shares"; 3],
                Some(AFFINITY_SCOPE),
            ),
            (
                vec![range, (UDP_FLOWS, "move")],
                ["shares", "moves", "moves"],
                None,
            ),
        ] {
            let owned = annotations
                .iter()
                .map(|&(key, value)| (key.into(), value.into()));
            service.metadata.annotations = Some(owned.collect());
            let options = ServiceOptions::of(&service);
            let found = [0, 1, 2].map(|index| {
                let port = options.for_port(index);
                "shares".repeat(port.has_service_affinity.into())
                    + &"moves".repeat(port.moves_flows.into())
            });
            assert_eq!(found, expected, "{annotations:?}");
            assert_eq!(validate(&service).first().map(|it| it.annotation), invalid);
        }
    }

    #[test]
    fn weights_are_read_as_they_are_written() {
        let text =
            format_weights([("fd00::2", 1_000), ("10.0.0.1", 5), ("10.0.0.2", 100)].into_iter())
                .unwrap();
        assert_eq!(text, "10.0.0.1=5,fd00::2=1000");
        assert_eq!(
            parse_weights(&text)
                .unwrap()
                .into_values()
                .collect::<Vec<_>>(),
            [5, 1_000]
        );
        assert_eq!(format_weights([("10.0.0.2", 100)].into_iter()), None);
        for item in ["10.0.0.1=0", "10.0.0.1=1001", "10.0.0.1", "web-0=5"] {
            assert_eq!(
                parse_weights(&format!("10.0.0.9=1,{item}"))
                    .unwrap_err()
                    .value,
                item
            );
        }
    }

    #[test]
    fn a_default_algorithm_yields_to_annotations() {
        use Algorithm::{Maglev, Random, RoundRobin, SourceHash};
        for (default, (key, value), expected) in [
            (RoundRobin, ("other", ""), RoundRobin),
            (RoundRobin, (ALGORITHM, "random"), Random),
            (RoundRobin, (FORWARDING_MODE, "dsr"), Maglev),
            (SourceHash, (SLOW_START, "60"), Random),
        ] {
            let mut service = Service::default();
            service.metadata.annotations = Some([(key.to_owned(), value.to_owned())].into());
            default.apply_as_default(&mut service);
            let options = ServiceOptions::of(&service);
            assert_eq!(options.for_port(0).algorithm, expected, "{key}");
            assert_eq!(options.invalid, []);
        }
    }
}
