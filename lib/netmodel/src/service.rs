//! Decodes Services.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::IpAddr;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Service, ServicePort, ServiceSpec};
use skep_balancing::ServiceOptions;

use crate::problem::{Cause, Problem};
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

    let Some(mut addresses) = cluster_ips(spec, name, problems) else {
        return Decoded::default();
    };
    // Only the families of the cluster IPs are served, also at other addresses.
    let has_family = |v6: &bool| {
        addresses
            .iter()
            .filter_map(|it| it.ip())
            .any(|ip| ip.is_ipv6() == *v6)
    };
    let families: Vec<bool> = [false, true].into_iter().filter(has_family).collect();

    let external = external_addresses(spec, service, name, problems);
    let field = "spec.externalIPs and status.loadBalancer.ingress";
    if fits(spec, external.len(), field, name, problems) {
        addresses.extend(external);
    }
    addresses.sort_unstable();
    addresses.dedup();

    let field = "spec.loadBalancerSourceRanges";
    let sources = source_ranges(spec, name, problems)
        .filter(|ranges| fits(spec, ranges.len(), field, name, problems));
    if sources.is_none() {
        // Without the ranges, these addresses would be open to everyone.
        addresses.retain(|address| !matches!(address, FrontendAddress::Balancer(_)));
    }
    addresses.shrink_to_fit();

    let options = ServiceOptions::of(service);
    let invalid = options.invalid.iter();
    problems.extend(invalid.map(|invalid| Problem::annotation("Service", name, invalid)));

    let mut ports = Vec::with_capacity(spec.ports.as_ref().map_or(0, Vec::len) * families.len());
    for (index, port) in spec.ports.iter().flatten().enumerate() {
        let Some(mut port) = decode_port(spec, port, index, name, problems) else {
            continue;
        };
        port.options = options.for_port(index);
        for &v6 in &families {
            port.name.v6 = v6;
            ports.push(port.clone());
        }
    }
    ports.shrink_to_fit();

    let created = service.metadata.creation_timestamp.as_ref();
    Decoded {
        ports,
        health_port: health_port(spec, name, problems),
        created_s: created.map_or(0, |time| time.0.as_second()),
        addresses,
        sources: sources.unwrap_or_default(),
    }
}

/// The valid cluster IPs. `None` for a headless Service.
fn cluster_ips(
    spec: &ServiceSpec,
    name: &ObjectName,
    problems: &mut Vec<Problem>,
) -> Option<Vec<FrontendAddress>> {
    // The network stream leaves out the list if it has only `clusterIP`.
    let listed = spec.cluster_ips.as_deref().filter(|ips| !ips.is_empty());
    let texts = listed.unwrap_or(spec.cluster_ip.as_slice());

    let mut addresses = Vec::with_capacity(1);
    for (index, text) in texts.iter().enumerate() {
        match text.parse() {
            Ok(address) => addresses.push(FrontendAddress::Ip(address)),
            Err(_) if text.is_empty() || text == "None" => return None,
            Err(_) => {
                let field = format!("spec.clusterIPs[{index}]");
                problems.push(Problem::new("Service", name, field, text));
            }
        }
    }
    Some(addresses)
}

/// The timeout of session affinity; 0 if there is none.
fn affinity_timeout_s(spec: &ServiceSpec) -> u32 {
    if spec.session_affinity.as_deref() != Some("ClientIP") {
        return 0;
    }
    let config = spec.session_affinity_config.as_ref();
    let seconds = config.and_then(|config| config.client_ip.as_ref()?.timeout_seconds);
    seconds
        .and_then(|seconds| u32::try_from(seconds).ok())
        .unwrap_or(AFFINITY_TIMEOUT_DEFAULT_S)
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

/// Client prefixes for the load balancer's addresses, empty if there is no limit. `None` if one
/// is invalid.
fn source_ranges(
    spec: &ServiceSpec,
    name: &ObjectName,
    problems: &mut Vec<Problem>,
) -> Option<Vec<IpNet>> {
    let mut ranges = Vec::new();
    let mut is_valid = true;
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
                    is_valid = false;
                }
            }
        }
    }

    ranges.sort_unstable();
    ranges.dedup();
    // Ranges that allow everyone need no lookup.
    if ranges.iter().all(|range| range.prefix_len() == 0) {
        ranges.clear();
    }
    is_valid.then_some(ranges)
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

    // The status may outlast a change of the Service's type.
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
    // With the mode `Proxy`, clients must go through the load balancer (KEP-1860).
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

/// A port for IPv4, with the default options. `None` if its protocol or number is invalid.
fn decode_port(
    spec: &ServiceSpec,
    port: &ServicePort,
    index: usize,
    name: &ObjectName,
    problems: &mut Vec<Problem>,
) -> Option<Port> {
    let Some(protocol) = Protocol::decode(port.protocol.as_deref()) else {
        let field = format!("spec.ports[{index}].protocol");
        let value = port.protocol.as_deref().unwrap_or_default();
        problems.push(Problem::new("Service", name, field, value));
        return None;
    };

    // The API has 0 for "no node port".
    let node_port = port.node_port.filter(|&number| number != 0);
    let field = format_args!("spec.ports[{index}].nodePort");
    let node_port = node_port.and_then(|number| port_number(number, field, name, problems));

    let field = format_args!("spec.ports[{index}].port");
    Some(Port {
        name: PortName {
            service: name.clone(),
            port: port.name.clone().unwrap_or_default(),
            external: false,
            v6: false,
        },
        protocol,
        number: port_number(port.port, field, name, problems)?,
        node_port,
        affinity_timeout_s: affinity_timeout_s(spec),
        options: Options::default(),
        internal: Policy::of(spec.internal_traffic_policy.as_deref()),
        external: Policy::of(spec.external_traffic_policy.as_deref()),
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
