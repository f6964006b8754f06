//! Decodes Services.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::IpAddr;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Service, ServicePort, ServiceSpec};

use crate::problem::{Cause, Problem};
use crate::sleep::Sleep;
use crate::spec::{Frontend, FrontendAddress, Protocol, Scope};
use crate::traffic::Policy;
use crate::{ObjectName, Options, PortName};

/// Label of Services that another proxy serves.
const SERVICE_PROXY_NAME: &str = "service.kubernetes.io/service-proxy-name";
/// Label of Services that no proxy serves.
const HEADLESS: &str = "service.kubernetes.io/headless";

/// Default session affinity timeout, in seconds.
const AFFINITY_TIMEOUT_DEFAULT_S: u32 = 10_800;

/// A Service's ports times its external IPs and load balancer addresses, and separately its ports
/// times its `loadBalancerSourceRanges`. Beyond the limit, these addresses are not served, and the
/// Service gets an Event. Its cluster IPs and node ports are still served.
#[doc(alias = "limit")]
pub(crate) const SERVICE_FRONTENDS_MAX: usize = 1 << 14;

/// A Service without its backends. Fields that its ports share are stored once.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Decoded {
    /// Its ports, once for each family.
    pub(crate) ports: Vec<Port>,
    /// Port of the health check for load balancers.
    pub(crate) health_port: Option<u16>,
    /// Its creation time, in seconds since the Unix epoch.
    pub(crate) created_s: i64,
    /// Cluster IPs, external IPs and the load balancer's addresses, sorted.
    addresses: Vec<FrontendAddress>,
    /// Client prefixes that may use the load balancer's addresses; empty if there is no limit.
    sources: Vec<IpNet>,
}

/// A port of a Service, in one family.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Port {
    pub(crate) name: PortName,
    pub(crate) protocol: Protocol,
    number: u16,
    node_port: Option<u16>,
    pub(crate) affinity_timeout_s: u32,
    pub(crate) options: Options,
    /// Traffic policy of the cluster IP.
    pub(crate) internal: Policy,
    /// Traffic policy for clients outside the cluster.
    pub(crate) external: Policy,
}

impl Decoded {
    /// The frontends of one of its ports, sorted.
    pub(crate) fn frontends<'a>(&'a self, port: &'a Port) -> impl Iterator<Item = Frontend> + 'a {
        let own = self
            .addresses
            .iter()
            .filter(|address| address.ip().is_some_and(|ip| ip.is_ipv6() == port.name.v6));
        let all = own.map(|&address| (address, port.number));
        let all = all.chain(port.node_port.map(|number| (FrontendAddress::Node, number)));
        all.map(|(address, port)| Frontend {
            address,
            port,
            scope: Scope::External,
        })
    }

    /// The client prefixes of one of its ports, sorted.
    pub(crate) fn sources<'a>(&'a self, port: &'a Port) -> impl Iterator<Item = IpNet> + 'a {
        self.sources
            .iter()
            .copied()
            .filter(|range| range.addr().is_ipv6() == port.name.v6)
    }
}

/// Whether labels of a Service or a slice exclude this proxy.
pub(crate) fn is_for_another_proxy(labels: &BTreeMap<String, String>) -> bool {
    labels.contains_key(SERVICE_PROXY_NAME) || labels.contains_key(HEADLESS)
}

/// Whether the node itself is the backend of a Service, at its cluster IP. A Service with a
/// selector has other backends, such as another DNS server.
pub(crate) fn is_own(service: &Service, own: &[IpAddr]) -> bool {
    let Some(spec) = &service.spec else {
        return false;
    };
    let has_selector = spec
        .selector
        .as_ref()
        .is_some_and(|selector| !selector.is_empty());
    let address = spec
        .cluster_ip
        .as_deref()
        .and_then(|text| text.parse().ok());
    !has_selector && address.is_some_and(|address| own.contains(&address))
}

/// The ports that a node serves: none for headless and `ExternalName` Services, and for those of
/// another proxy.
pub(crate) fn decode_service(
    service: &Service,
    name: &ObjectName,
    problems: &mut Vec<Problem>,
) -> Decoded {
    let Some(spec) = &service.spec else {
        return Decoded::default();
    };
    let foreign = service
        .metadata
        .labels
        .as_ref()
        .is_some_and(is_for_another_proxy);
    if foreign || spec.type_.as_deref() == Some("ExternalName") {
        return Decoded::default();
    }
    let mut addresses: Vec<FrontendAddress> = Vec::with_capacity(1);
    let listed = spec.cluster_ips.as_deref().filter(|ips| !ips.is_empty());
    let single = spec.cluster_ip.as_slice();
    for (index, text) in listed.unwrap_or(single).iter().enumerate() {
        match text.parse() {
            Ok(address) => addresses.push(FrontendAddress::Ip(address)),
            Err(_) if text.is_empty() || text == "None" => return Decoded::default(),
            Err(_) => problems.push(Problem::new(
                "Service",
                name,
                format!("spec.clusterIPs[{index}]"),
                text,
            )),
        }
    }
    let has = |v4: bool| {
        addresses
            .iter()
            .any(|address| address.ip().is_some_and(|ip| ip.is_ipv4() == v4))
    };
    let families: Vec<bool> = [true, false].into_iter().filter(|&v4| has(v4)).collect();
    let affinity_timeout_s = match spec.session_affinity.as_deref() {
        Some("ClientIP") => spec
            .session_affinity_config
            .as_ref()
            .and_then(|config| config.client_ip.as_ref()?.timeout_seconds)
            .and_then(|seconds| u32::try_from(seconds).ok())
            .unwrap_or(AFFINITY_TIMEOUT_DEFAULT_S),
        _ => 0,
    };
    let external = external_addresses(spec, service, name, problems);
    let field = "spec.externalIPs and status.loadBalancer.ingress";
    if fits(spec, external.len(), field, name, problems) {
        addresses.extend(external);
    }
    addresses.sort_unstable();
    addresses.dedup();
    let (mut sources, open) = source_ranges(spec, name, problems);
    if !open
        || !fits(
            spec,
            sources.len(),
            "spec.loadBalancerSourceRanges",
            name,
            problems,
        )
    {
        // Without the ranges, these addresses would be open to everyone.
        addresses.retain(|address| !matches!(address, FrontendAddress::Balancer(_)));
        sources = Vec::new();
    }
    let (options, invalid) = service
        .metadata
        .annotations
        .as_ref()
        .map(Options::parse)
        .unwrap_or_default();
    problems.extend(
        invalid
            .into_iter()
            .map(|invalid| Problem::annotation("Service", name, &invalid)),
    );
    let ranges = crate::port_ranges(service)
        .map_err(|it| problems.push(Problem::annotation("Service", name, &it)));
    let range_of = |index| {
        ranges
            .iter()
            .flatten()
            .find(|it| it.index == index)
            .map(|it| it.range)
    };
    let options = Options {
        sleep: Sleep::of(service),
        ..options
    };
    let mut ports = Vec::with_capacity(spec.ports.as_ref().map_or(0, Vec::len) * families.len());
    for (index, port) in spec.ports.iter().flatten().enumerate() {
        let Some(decoded) = decode_port(port, index, name, problems) else {
            continue;
        };
        let Some(number) = port_number(
            port.port,
            format_args!("spec.ports[{index}].port"),
            name,
            problems,
        ) else {
            continue;
        };
        for &v4 in &families {
            ports.push(Port {
                name: PortName {
                    v6: !v4,
                    ..decoded.name.clone()
                },
                number,
                node_port: decoded.node_port,
                affinity_timeout_s,
                options: Options {
                    port_range: range_of(index),
                    ..options
                },
                internal: Policy::of(spec.internal_traffic_policy.as_deref()),
                external: Policy::of(spec.external_traffic_policy.as_deref()),
                protocol: decoded.protocol,
            });
        }
    }
    ports.shrink_to_fit();
    addresses.shrink_to_fit();
    let created_s = service
        .metadata
        .creation_timestamp
        .as_ref()
        .map_or(0, |time| time.0.as_second());
    Decoded {
        ports,
        health_port: health_port(spec, name, problems),
        created_s,
        addresses,
        sources,
    }
}

/// Whether each port can have the `len` entries of a list.
fn fits(
    spec: &ServiceSpec,
    len: usize,
    field: &str,
    name: &ObjectName,
    problems: &mut Vec<Problem>,
) -> bool {
    let ports = spec.ports.as_ref().map_or(0, Vec::len);
    let fits = ports.saturating_mul(len) <= SERVICE_FRONTENDS_MAX;
    if !fits {
        let text = format!(
            "{len} entries times {ports} ports exceed the limit of {SERVICE_FRONTENDS_MAX}; the addresses that depend \
             on them are not served"
        );
        problems.push(Problem::limit("Service", name, field, Cause::Limit(text)));
    }
    fits
}

/// Port of the health check, for load balancers with `externalTrafficPolicy: Local`.
fn health_port(spec: &ServiceSpec, name: &ObjectName, problems: &mut Vec<Problem>) -> Option<u16> {
    let asked = spec.type_.as_deref() == Some("LoadBalancer")
        && spec.external_traffic_policy.as_deref() == Some("Local");
    let number = spec
        .health_check_node_port
        .filter(|&number| asked && number != 0)?;
    port_number(number, "spec.healthCheckNodePort", name, problems)
}

/// Client prefixes for the load balancer's addresses, empty if there is no limit; and `false` if
/// one is not valid.
fn source_ranges(
    spec: &ServiceSpec,
    name: &ObjectName,
    problems: &mut Vec<Problem>,
) -> (Vec<IpNet>, bool) {
    let mut ranges = Vec::new();
    let mut whole = true;
    if spec.type_.as_deref() == Some("LoadBalancer") {
        for (index, text) in spec
            .load_balancer_source_ranges
            .iter()
            .flatten()
            .enumerate()
        {
            match text.trim().parse::<IpNet>() {
                Ok(range) => ranges.push(range.trunc()),
                Err(_) => {
                    let field = format!("spec.loadBalancerSourceRanges[{index}]");
                    problems.push(Problem::new("Service", name, field, text));
                    whole = false;
                }
            }
        }
    }
    ranges.sort_unstable();
    ranges.dedup();
    if ranges.iter().any(|range| range.prefix_len() == 0)
        && ranges.iter().all(|range| range.prefix_len() == 0)
    {
        ranges.clear();
    }
    (ranges, whole)
}

/// External IPs, and the load balancer's addresses with the mode `VIP`.
fn external_addresses(
    spec: &ServiceSpec,
    service: &Service,
    name: &ObjectName,
    problems: &mut Vec<Problem>,
) -> Vec<FrontendAddress> {
    let mut addresses = Vec::new();
    for (index, text) in spec.external_ips.iter().flatten().enumerate() {
        match text.parse() {
            Ok(address) => addresses.push(FrontendAddress::External(address)),
            Err(_) => problems.push(Problem::new(
                "Service",
                name,
                format!("spec.externalIPs[{index}]"),
                text,
            )),
        }
    }
    if spec.type_.as_deref() != Some("LoadBalancer") {
        return addresses;
    }
    let status = service
        .status
        .as_ref()
        .and_then(|status| status.load_balancer.as_ref());
    let ingress = status
        .and_then(|balancer| balancer.ingress.as_ref())
        .into_iter()
        .flatten()
        .enumerate();
    for (index, ingress) in
        ingress.filter(|(_, one)| matches!(one.ip_mode.as_deref(), None | Some("VIP")))
    {
        let Some(text) = ingress.ip.as_deref() else {
            continue;
        };
        match text.parse() {
            Ok(address) => addresses.push(FrontendAddress::Balancer(address)),
            Err(_) => {
                let field = format!("status.loadBalancer.ingress[{index}].ip");
                problems.push(Problem::new("Service", name, field, text));
            }
        }
    }
    addresses
}

/// Name, protocol and node port.
fn decode_port(
    port: &ServicePort,
    index: usize,
    name: &ObjectName,
    problems: &mut Vec<Problem>,
) -> Option<Port> {
    let protocol = match port.protocol.as_deref() {
        None | Some("TCP") => Protocol::Tcp,
        Some("UDP") => Protocol::Udp,
        Some("SCTP") => Protocol::Sctp,
        Some(other) => {
            problems.push(Problem::new(
                "Service",
                name,
                format!("spec.ports[{index}].protocol"),
                other,
            ));
            return None;
        }
    };
    let node_port = port.node_port.filter(|&number| number != 0);
    let field = format_args!("spec.ports[{index}].nodePort");
    let node_port = node_port.and_then(|number| port_number(number, field, name, problems));
    Some(Port {
        name: PortName {
            service: name.clone(),
            port: port.name.clone().unwrap_or_default(),
            external: false,
            v6: false,
        },
        protocol,
        number: 0,
        node_port,
        affinity_timeout_s: 0,
        options: Options::default(),
        internal: Policy::default(),
        external: Policy::default(),
    })
}

fn port_number(
    number: i32,
    field: impl Display,
    name: &ObjectName,
    problems: &mut Vec<Problem>,
) -> Option<u16> {
    let valid = u16::try_from(number).ok().filter(|&port| port != 0);
    if valid.is_none() {
        problems.push(Problem::new(
            "Service",
            name,
            field.to_string(),
            &number.to_string(),
        ));
    }
    valid
}
