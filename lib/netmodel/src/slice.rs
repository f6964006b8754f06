//! The one reading of EndpointSlices (ADR 369).
//!
//! A [`Slice`] is an EndpointSlice with its addresses and ports parsed and Kubernetes' defaults
//! applied. The service tables, the DNS server, the ingress proxy, the controllers and the CLI all
//! read this type. `./x lint` keeps the API's type out of other code.
//!
//! There are two sources. [`Slice::decode`] reads the API's object, and so does `Deserialize`, so
//! `Api::<Slice>` works. The network stream fills a [`Slice::new`] from its own encoding.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};

use k8s_openapi::api::discovery::v1 as api;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::jiff::Timestamp;
use serde::{Deserialize, Deserializer};
use skep_balancing::{Invalid, WEIGHT_DEFAULT, WEIGHTS, parse_weights};

use crate::service::is_for_another_proxy;
use crate::{BackendState, NodeId, ObjectName, Problem, Protocol};

/// The label that names the Service of a slice.
pub const SERVICE_NAME: &str = "kubernetes.io/service-name";
/// The annotation with the time of the change that caused a version of a slice.
pub const TRIGGER_TIME: &str = "endpoints.kubernetes.io/last-change-trigger-time";

/// The label that names the controller of a slice.
pub const MANAGED_BY: &str = "endpointslice.kubernetes.io/managed-by";
/// The name of the controller for imports, in the labels of the objects that it writes.
pub const IMPORTER: &str = "multicluster-controller.skep.io";
/// The label that names the cluster from which a slice is imported (KEP-1645).
pub const SOURCE_CLUSTER: &str = "multicluster.kubernetes.io/source-cluster";
/// The label of an imported slice whose [`SOURCE_CLUSTER`] is not this cluster.
pub const REMOTE: &str = "network.skep.io/remote";

const KIND: &str = "EndpointSlice";
const CONTROLLER: &str = "endpointslice-controller.k8s.io";

/// A decoded EndpointSlice.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Slice {
    /// Only the namespace, name, UID and resource version.
    pub metadata: ObjectMeta,
    /// The cluster from which it is imported, which may be this one.
    pub source_cluster: Option<Box<str>>,
    /// Whether its endpoints are in a linked cluster.
    pub is_remote: bool,
    /// The name of its Service, in the same namespace.
    pub service: Option<String>,
    /// Whether its labels exclude service proxies. DNS and the ingress proxy still use it.
    pub skips_proxy: bool,
    /// Whether the EndpointSlice controller manages it. Not in the network stream.
    pub is_managed: bool,
    /// The time of the change that caused this version.
    pub triggered_at: Option<Timestamp>,
    /// `None` if the type is unknown. The slice then has no endpoints.
    address_type: Option<AddressType>,
    ports: Vec<Port>,
    endpoints: Vec<Endpoint>,
    /// The port numbers that do not fit 16 bits or are 0, each with its index.
    invalid_ports: Vec<(usize, i32)>,
    invalid_weights: Option<Box<Invalid>>,
}

/// A cluster that backends can be in: 0 for this one, and otherwise the hash of its name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterId(u32);

/// The `addressType` of a slice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AddressType {
    /// `IPv4`
    Ipv4,
    /// `IPv6`
    Ipv6,
    /// `FQDN`
    Fqdn,
}

/// A port of all endpoints of a slice.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Port {
    /// The name of the Service's port; empty if it has none.
    pub name: String,
    /// The protocol.
    pub protocol: Protocol,
    /// The target port.
    pub number: u16,
}

/// An endpoint, usually a pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    /// Its first address.
    pub address: Address,
    /// Its further addresses, which are interchangeable with the first.
    pub other_addresses: Box<[Address]>,
    /// Its conditions.
    pub conditions: Conditions,
    /// Its weight relative to the Service's other endpoints, at least 1.
    pub weight: u16,
    /// Its node, or [`NodeId::NONE`].
    pub node: NodeId,
    /// The name of its node. Not in the network stream.
    pub node_name: Option<Box<str>>,
    /// The zones whose clients should use it.
    pub for_zones: Box<[String]>,
    /// The nodes whose clients should use it.
    pub for_nodes: Box<[String]>,
    /// Its DNS label below the Service's name; never empty.
    pub hostname: Option<Box<str>>,
    /// The UID of its pod. Not in the network stream.
    pub pod_uid: Option<Box<str>>,
    /// The name of its pod, in the slice's namespace. Not in the network stream.
    pub pod_name: Option<Box<str>>,
}

/// An address of an endpoint.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Address {
    /// An IP address.
    Ip(IpAddr),
    /// A domain name in an FQDN slice. In other slices, text that is not a valid address.
    Name(Box<str>),
}

/// The conditions of an endpoint (KEP-1672).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Conditions {
    /// Whether it should get new connections. Always true with `publishNotReadyAddresses`.
    pub ready: bool,
    /// Whether it can answer, even while it terminates.
    pub serving: bool,
    /// Whether its pod is being deleted.
    pub terminating: bool,
}

impl Slice {
    /// A slice without ports and endpoints.
    pub fn new(address_type: &str) -> Self {
        let address_type = match address_type {
            "IPv4" => Some(AddressType::Ipv4),
            "IPv6" => Some(AddressType::Ipv6),
            "FQDN" => Some(AddressType::Fqdn),
            _ => None,
        };
        Self {
            address_type,
            ..Self::default()
        }
    }

    /// Decodes a slice. Invalid fields become [`Slice::problems`].
    pub fn decode(object: &api::EndpointSlice) -> Self {
        let meta = &object.metadata;
        let labels = meta.labels.as_ref();
        let label = |key| labels?.get(key);
        let annotation = |key| meta.annotations.as_ref()?.get(key);
        let source = labels.and_then(import_source);

        let mut slice = Self {
            metadata: ObjectMeta {
                namespace: meta.namespace.clone(),
                name: meta.name.clone(),
                uid: meta.uid.clone(),
                resource_version: meta.resource_version.clone(),
                ..ObjectMeta::default()
            },
            service: label(SERVICE_NAME).filter(|name| !name.is_empty()).cloned(),
            source_cluster: source.map(|(cluster, _)| cluster.as_str().into()),
            is_remote: source.is_some_and(|(_, is_remote)| is_remote),
            skips_proxy: labels.is_some_and(is_for_another_proxy),
            is_managed: label(MANAGED_BY).is_some_and(|manager| manager == CONTROLLER),
            triggered_at: annotation(TRIGGER_TIME).and_then(|text| text.parse().ok()),
            ..Self::new(&object.address_type)
        };

        let ports = object.ports.iter().flatten();
        slice.set_ports(ports.map(|it| (it.name.as_deref(), it.protocol.as_deref(), it.port)));

        let endpoints = object
            .endpoints
            .iter()
            .flatten()
            .filter_map(decode_endpoint);
        let weights = annotation(WEIGHTS).map_or("", String::as_str);
        slice.set_endpoints(endpoints.collect(), weights);
        slice
    }

    /// Sets the ports, from the name, protocol and number of each.
    pub fn set_ports<'a>(
        &mut self,
        ports: impl Iterator<Item = (Option<&'a str>, Option<&'a str>, Option<i32>)>,
    ) {
        self.ports.clear();
        self.invalid_ports.clear();
        for (index, (name, protocol, number)) in ports.enumerate() {
            // The API allows a port without a number. kube-proxy ignores it, and so does Skep.
            let (Some(protocol), Some(number)) = (Protocol::decode(protocol), number) else {
                continue;
            };
            let parsed = u16::try_from(number).ok();
            if parsed.is_none_or(|number| number == 0) {
                self.invalid_ports.push((index, number));
            }
            self.ports.extend(parsed.map(|number| Port {
                name: name.unwrap_or_default().to_owned(),
                protocol,
                number,
            }));
        }
        self.ports.shrink_to_fit();
    }

    /// Sets the endpoints. `weights` is the value of the annotation [`WEIGHTS`], or empty.
    pub fn set_endpoints(&mut self, mut endpoints: Vec<Endpoint>, weights: &str) {
        match self.address_type {
            None => endpoints.clear(),
            // A domain name can look like an address, and must still not be served as one.
            Some(AddressType::Fqdn) => endpoints.iter_mut().for_each(Endpoint::make_names),
            Some(AddressType::Ipv4 | AddressType::Ipv6) => {}
        }

        let weights = parse_weights(weights);
        for endpoint in &mut endpoints {
            let listed = |ip| weights.as_ref().ok()?.get(&ip).copied();
            endpoint.weight = endpoint.ip().and_then(listed).unwrap_or(WEIGHT_DEFAULT);
        }

        endpoints.shrink_to_fit();
        self.endpoints = endpoints;
        self.invalid_weights = weights.err().map(Box::new);
    }

    /// Its namespace and name.
    pub fn name(&self) -> ObjectName {
        ObjectName::of(&self.metadata)
    }

    /// The name of the linked cluster that has its endpoints.
    pub fn linked_cluster(&self) -> Option<&str> {
        self.source_cluster.as_deref().filter(|_| self.is_remote)
    }

    /// The namespace and name of its Service.
    pub fn service_name(&self) -> Option<ObjectName> {
        let namespace = self.metadata.namespace.as_deref().unwrap_or_default();
        Some(ObjectName::new(namespace, self.service.as_ref()?))
    }

    /// `None` if the type is unknown.
    pub fn address_type(&self) -> Option<AddressType> {
        self.address_type
    }

    /// The ports that a client can connect to.
    pub fn ports(&self) -> impl Iterator<Item = &Port> {
        self.ports.iter().filter(|port| port.number != 0)
    }

    /// [`Slice::ports`], and those with the number 0, for which CoreDNS has SRV records too.
    pub fn published_ports(&self) -> &[Port] {
        &self.ports
    }

    /// The target port for the port of the Service with this name.
    pub fn port(&self, name: &str) -> Option<u16> {
        let port = self.ports().find(|port| port.name == name)?;
        Some(port.number)
    }

    /// All endpoints. The network stream leaves out those that are neither ready nor serving.
    pub fn endpoints(&self) -> &[Endpoint] {
        &self.endpoints
    }

    /// The endpoints that are ready.
    pub fn ready(&self) -> impl Iterator<Item = &Endpoint> {
        self.endpoints.iter().filter(|it| it.conditions.ready)
    }

    /// Every IP address at the first port, ready or not. This is how the slice of the Service
    /// `default/kubernetes` lists the API servers.
    pub fn servers(&self) -> impl Iterator<Item = SocketAddr> {
        let port = self.ports().next().map(|port| port.number);
        let addresses = self.endpoints.iter().flat_map(Endpoint::ips);
        addresses.filter_map(move |ip| Some(SocketAddr::new(ip, port?)))
    }

    /// The invalid fields that keep a service proxy from using an endpoint, a port or the weights.
    pub fn problems(&self) -> Vec<Problem> {
        if !matches!(
            self.address_type,
            Some(AddressType::Ipv4 | AddressType::Ipv6)
        ) {
            return Vec::new();
        }

        let name = || self.name();
        let mut problems = Vec::new();
        for (index, endpoint) in self.endpoints.iter().enumerate() {
            if let Address::Name(text) = &endpoint.address
                && endpoint.conditions.state().is_some()
            {
                let field = format!("endpoints[{index}].addresses[0]");
                problems.push(Problem::new(KIND, &name(), field, text));
            }
        }
        for (index, number) in &self.invalid_ports {
            let field = format!("ports[{index}].port");
            problems.push(Problem::new(KIND, &name(), field, &number.to_string()));
        }
        if let Some(invalid) = &self.invalid_weights {
            problems.push(Problem::annotation(KIND, &name(), invalid));
        }
        problems
    }
}

/// The cluster from which a slice with these labels is imported, and whether that is another one.
/// A Service's labels are copied to its slices, so a tenant can set all but [`MANAGED_BY`].
pub fn import_source(labels: &BTreeMap<String, String>) -> Option<(&String, bool)> {
    labels.get(MANAGED_BY).filter(|it| *it == IMPORTER)?;
    Some((labels.get(SOURCE_CLUSTER)?, labels.contains_key(REMOTE)))
}

impl ClusterId {
    /// The cluster that this node or server belongs to.
    pub const LOCAL: Self = Self(0);

    /// The linked cluster with a name.
    pub fn of(name: &str) -> Self {
        let [a, b, c, d, ..] = crate::census::hash(name);
        Self(u32::from_be_bytes([a, b, c, d]).max(1))
    }
}

impl Endpoint {
    /// An endpoint with only addresses, which is therefore ready. `None` if there are none.
    pub fn new(mut addresses: impl Iterator<Item = Address>) -> Option<Self> {
        Some(Self {
            address: addresses.next()?,
            other_addresses: addresses.collect(),
            conditions: Conditions::new(None, None, None),
            weight: WEIGHT_DEFAULT,
            node: NodeId::NONE,
            node_name: None,
            for_zones: Box::default(),
            for_nodes: Box::default(),
            hostname: None,
            pod_uid: None,
            pod_name: None,
        })
    }

    /// Its first address, if that is an IP address. kube-proxy uses only this one.
    pub fn ip(&self) -> Option<IpAddr> {
        self.address.ip()
    }

    /// All its IP addresses, as CoreDNS and ingress-nginx use them.
    pub fn ips(&self) -> impl Iterator<Item = IpAddr> {
        let all = std::iter::once(&self.address).chain(&self.other_addresses);
        all.filter_map(Address::ip)
    }

    fn make_names(&mut self) {
        for address in std::iter::once(&mut self.address).chain(&mut self.other_addresses) {
            if let Address::Ip(ip) = address {
                *address = Address::Name(ip.to_string().into());
            }
        }
    }
}

impl Address {
    /// Parses an item of an endpoint's `addresses`.
    pub fn decode(text: &str) -> Self {
        text.parse()
            .map_or_else(|_| Self::Name(text.into()), Self::Ip)
    }

    /// `None` for a name.
    pub fn ip(&self) -> Option<IpAddr> {
        match self {
            Self::Ip(ip) => Some(*ip),
            Self::Name(_) => None,
        }
    }

    /// `HOST:PORT`, as in a URL.
    pub fn authority(&self, port: u16) -> String {
        match self {
            Self::Ip(ip) => SocketAddr::new(*ip, port).to_string(),
            Self::Name(name) => format!("{name}:{port}"),
        }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ip(ip) => ip.fmt(f),
            Self::Name(name) => name.fmt(f),
        }
    }
}

impl Conditions {
    /// Applies the API's defaults: an endpoint is ready and serving, and is not terminating.
    pub fn new(ready: Option<bool>, serving: Option<bool>, terminating: Option<bool>) -> Self {
        Self {
            ready: ready.unwrap_or(true),
            serving: serving.unwrap_or(true),
            terminating: terminating.unwrap_or(false),
        }
    }

    /// Whether a proxy may send new connections to the endpoint: always, only if no endpoint is
    /// active (KEP-1669), or with `None` never.
    pub fn state(self) -> Option<BackendState> {
        if self.ready {
            Some(BackendState::Active)
        } else if self.serving && self.terminating {
            Some(BackendState::Terminating)
        } else {
            None
        }
    }
}

fn decode_endpoint(object: &api::Endpoint) -> Option<Endpoint> {
    let addresses = object.addresses.iter().map(|text| Address::decode(text));
    let conditions = object.conditions.clone().unwrap_or_default();
    let hints = object.hints.clone().unwrap_or_default();
    let node_name = object.node_name.as_deref();
    let hostname = object.hostname.as_deref().filter(|name| !name.is_empty());
    let pod_uid = object.target_ref.as_ref().and_then(|it| it.uid.as_deref());
    let target = object.target_ref.as_ref();
    let pod = target.filter(|it| it.kind.as_deref() == Some("Pod"));

    Some(Endpoint {
        conditions: Conditions::new(conditions.ready, conditions.serving, conditions.terminating),
        node: node_name.map_or(NodeId::NONE, NodeId::of),
        node_name: node_name.map(Into::into),
        for_zones: hints
            .for_zones
            .into_iter()
            .flatten()
            .map(|it| it.name)
            .collect(),
        for_nodes: hints
            .for_nodes
            .into_iter()
            .flatten()
            .map(|it| it.name)
            .collect(),
        hostname: hostname.map(Into::into),
        pod_uid: pod_uid.map(Into::into),
        pod_name: pod.and_then(|it| it.name.as_deref()).map(Into::into),
        ..Endpoint::new(addresses)?
    })
}

impl<'de> Deserialize<'de> for Slice {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        api::EndpointSlice::deserialize(deserializer).map(|object| Self::decode(&object))
    }
}

impl k8s_openapi::Resource for Slice {
    const API_VERSION: &str = "discovery.k8s.io/v1";
    const GROUP: &str = "discovery.k8s.io";
    const KIND: &str = KIND;
    const VERSION: &str = "v1";
    const URL_PATH_SEGMENT: &str = "endpointslices";
    type Scope = k8s_openapi::NamespaceResourceScope;
}

impl k8s_openapi::Metadata for Slice {
    type Ty = ObjectMeta;

    fn metadata(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn metadata_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn slice(address_type: &str, endpoints: Value, ports: Value) -> Slice {
        let object = json!({"addressType": address_type, "endpoints": endpoints, "ports": ports});
        skep_codec::from_value(object).unwrap()
    }

    #[test]
    fn absent_conditions_have_the_defaults_of_the_api() {
        let active = Some(BackendState::Active);
        let terminating = Some(BackendState::Terminating);
        for (conditions, state) in [
            (json!(null), active),
            (json!({}), active),
            (json!({"serving": false, "terminating": true}), active),
            (json!({"ready": false}), None),
            (json!({"ready": false, "serving": true}), None),
            (json!({"ready": false, "terminating": true}), terminating),
            (
                json!({"ready": false, "serving": false, "terminating": true}),
                None,
            ),
        ] {
            let endpoints = json!([{"addresses": ["10.0.0.1"], "conditions": conditions}]);
            let slice = slice("IPv4", endpoints, json!([]));
            assert_eq!(
                slice.endpoints()[0].conditions.state(),
                state,
                "{conditions}"
            );
        }
    }

    #[test]
    fn only_slices_of_an_ip_family_have_ip_addresses() {
        for (address_type, endpoints, ips) in [("IPv4", 1, 2), ("FQDN", 1, 0), ("IPX", 0, 0)] {
            let listed = json!([{"addresses": ["10.0.0.1", "x", "10.0.0.2"]}, {"addresses": []}]);
            let slice = slice(address_type, listed, json!([{"port": 80}]));
            assert_eq!(slice.endpoints().len(), endpoints, "{address_type}");
            assert_eq!(slice.servers().count(), ips, "{address_type}");
            assert_eq!(slice.problems(), []);
        }
    }

    #[test]
    fn invalid_addresses_and_ports_are_reported_and_the_rest_is_used() {
        let endpoints = json!([{"addresses": ["10.0.0.01"]}, {"addresses": ["10.0.0.2"]}]);
        let ports = json!([
            {"name": "all"},
            {"name": "zero", "port": 0},
            {"name": "high", "port": 65_536},
            {"name": "http", "port": 80},
        ]);
        let slice = slice("IPv4", endpoints, ports);

        let fields = Vec::from_iter(slice.problems().into_iter().map(|problem| problem.field));
        assert_eq!(
            fields,
            [
                "endpoints[0].addresses[0]",
                "ports[1].port",
                "ports[2].port"
            ]
        );
        assert!(slice.servers().eq(["10.0.0.2:80".parse().unwrap()]));
        assert_eq!(slice.port("zero"), None);
        assert_eq!(slice.published_ports().len(), 2);
    }
}
