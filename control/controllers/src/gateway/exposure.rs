//! The LoadBalancer Service of a Gateway or of all Ingresses, and its EndpointSlices.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Service, ServicePort, ServiceSpec};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointConditions, EndpointPort, EndpointSlice};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::ResourceExt as _;
use skep_balancing::{WEIGHTS, format_weights, sleep};
use skep_httproute::{NAMESPACE, Socket};

use super::caches::{Caches, MADE};
use super::forwarding::Endpoints;
use super::key::Key;
use super::proxies;
use super::write::{Change, Write};
use crate::hash::name_hash;
use crate::loadbalancer;
use crate::node::is_ready;
use crate::objects::{ObjectKey, name, namespace};
use crate::owner::controller_reference;

/// The annotation that lists the label and annotation keys that this controller set.
const KEYS: &str = "ingress.skep.io/keys";
/// The annotation of a Service with ports that lead to no proxy.
const FORWARDS: &str = "ingress.skep.io/forwards";
/// The endpoints of all TCPRoutes and UDPRoutes of one Gateway, in equal shares for its ports.
/// Further ones get no traffic.
#[doc(alias = "limit")]
const FORWARDED_ENDPOINTS_MAX: usize = 20_000;
/// One for each backend of a route, and each address family.
const TARGET_PORTS_MAX: usize = 32;
const SLICE_ENDPOINTS_MAX: usize = 100;
/// Only these ports are opened on node addresses. The host may use the others.
const WEB_PORTS: [u16; 2] = [80, 443];

/// The desired state of the Service.
#[derive(Default)]
pub(super) struct Exposure {
    /// The ports that lead to the proxies.
    pub(super) sockets: BTreeSet<Socket>,
    /// The ports that lead to backends, each with its protocol.
    pub(super) forwarded: BTreeMap<(u16, &'static str), Endpoints>,
    pub(super) owner: Option<OwnerReference>,
    pub(super) labels: BTreeMap<String, String>,
    pub(super) annotations: BTreeMap<String, String>,
}

/// The Service of a Gateway is in its namespace.
pub(super) fn service_key(key: &Key) -> ObjectKey {
    let Key::Gateway(gateway) = key else {
        return ObjectKey::new(NAMESPACE, "ingress");
    };
    let short: String = gateway.name.replace('.', "-").chars().take(44).collect();
    ObjectKey::new(
        &gateway.namespace,
        &format!("gateway-{short}-{}", name_hash(gateway.name.as_bytes(), 0)),
    )
}

fn current_service(caches: &Caches, key: &Key) -> Option<Arc<Service>> {
    caches
        .services
        .get(&service_key(key))
        .filter(|service| Key::of(&service.metadata).as_ref() == Some(key))
}

fn balancer_addresses(service: &Service) -> Vec<String> {
    loadbalancer::names(loadbalancer::ingress(service))
}

pub(super) fn external_ips(service: &Service) -> &[String] {
    service
        .spec
        .as_ref()
        .and_then(|spec| spec.external_ips.as_deref())
        .unwrap_or_default()
}

/// The IP addresses or hostnames at which clients reach the listeners of a key.
pub(super) fn addresses(caches: &Caches, key: &Key) -> Vec<String> {
    let all =
        |service: Arc<Service>| [&balancer_addresses(&service), external_ips(&service)].concat();
    current_service(caches, key).map(all).unwrap_or_default()
}

fn is_pooled(caches: &Caches, service: &Service) -> bool {
    caches.pools.all().iter().any(|pool| pool.is_for(service))
}

/// Why the pools did not assign addresses to the Service of a key.
pub(super) fn refusal(caches: &Caches, key: &Key) -> Option<String> {
    let service = current_service(caches, key).filter(|service| is_pooled(caches, service))?;
    loadbalancer::refusal(&service).map(str::to_owned)
}

/// The inputs of [`addresses`] and [`refusal`] in a Service. Its ports are not among them.
pub(super) fn facts(service: &Service) -> impl PartialEq {
    let spec = service.spec.clone().map(|spec| ServiceSpec {
        ports: None,
        ..spec
    });
    (
        spec,
        service.labels(),
        service.annotations(),
        balancer_addresses(service),
        loadbalancer::refusal(service),
    )
}

/// Whether a proxy listens on a socket.
pub(super) fn is_served(caches: &Caches, socket: &Socket) -> bool {
    proxies::current(caches)
        .iter()
        .any(|node| is_ready(node) && proxies::report(node).contains_key(&socket.to_string()))
}

/// Without ports, there is no Service.
pub(super) fn plan(caches: &Caches, key: &Key, exposure: &Exposure) -> Vec<Write> {
    let nodes = proxies::current(caches);
    let current = current_service(caches, key);
    let mut slices = match &current {
        Some(service) => {
            let proxies = nodes
                .iter()
                .flat_map(|node| proxy_slices(key, service, node, &exposure.sockets));
            proxies
                .chain(backend_slices(key, service, exposure))
                .map(|slice| (slice.name_any(), slice))
                .collect()
        }
        None => BTreeMap::new(),
    };
    let is_balanced = current
        .as_ref()
        .is_some_and(|service| !balancer_addresses(service).is_empty());
    let endpoints = slices
        .values()
        .flat_map(|slice| slice.endpoints.iter().flatten());
    let ready = endpoints.filter(|endpoint| {
        endpoint
            .conditions
            .as_ref()
            .is_some_and(|it| it.ready == Some(true))
    });
    let is_in_cloud = |node: &&Arc<Node>| {
        node.spec
            .as_ref()
            .is_some_and(|spec| spec.provider_id.is_some())
    };
    let in_cloud: BTreeSet<_> = nodes
        .iter()
        .filter(is_in_cloud)
        .map(|node| &node.metadata.name)
        .collect();
    let ready = ready.filter(|endpoint| !in_cloud.contains(&endpoint.node_name));
    let mut external: BTreeSet<String> = ready
        .flat_map(|endpoint| endpoint.addresses.clone())
        .collect();
    let is_pooled = is_pooled(
        caches,
        current
            .as_deref()
            .unwrap_or(&service(key, exposure, BTreeSet::new())),
    );
    let is_forwarding = !exposure.forwarded.is_empty();
    let has_port = |port: &u16| may_use_node_addresses(caches, key, *port);
    let (usable, taken): (Vec<u16>, Vec<u16>) = exposure
        .sockets
        .iter()
        .map(|socket| socket.port)
        .partition(has_port);
    // Any tenant's Ingress can open a port, which must not cost all Ingresses the other one.
    let is_refused = if *key == Key::Ingresses {
        !usable.contains(&WEB_PORTS[0])
    } else {
        !taken.is_empty()
    };
    if is_balanced || is_pooled || is_forwarding || is_refused {
        external.clear();
    }
    let mut wanted =
        (is_forwarding || !exposure.sockets.is_empty()).then(|| service(key, exposure, external));
    let on_nodes = wanted
        .as_mut()
        .and_then(|service| service.spec.as_mut())
        .filter(|spec| spec.external_ips.is_some());
    if let Some(ports) = on_nodes.and_then(|spec| spec.ports.as_mut()) {
        ports.retain(|port| usable.iter().any(|number| i32::from(*number) == port.port));
    }
    let mut writes = Vec::new();
    for slice in caches.slices_made.get(&key.to_string()) {
        if namespace(slice.as_ref()) == service_key(key).namespace {
            let wanted = slices.remove(name(slice.as_ref()));
            let change = Change::plan(Some(slice), wanted, |wanted, it| {
                (it.endpoints, it.ports) = (wanted.endpoints, wanted.ports);
                it.metadata.owner_references = wanted.metadata.owner_references;
                it.annotations_mut().remove(WEIGHTS);
                it.annotations_mut()
                    .extend(wanted.metadata.annotations.unwrap_or_default());
            });
            writes.extend(change.map(Write::Slice));
        }
    }
    writes.extend(
        slices
            .into_values()
            .map(|slice| Write::Slice(Box::new(Change::Create(slice)))),
    );
    writes.extend(Change::plan(current, wanted, copy_service).map(Write::Service));
    writes
}

/// Without a load balancer provider, the first key that asks for a web port gets it on the nodes.
/// The record of that is a node's address in its Service, which admission lets no tenant write.
fn may_use_node_addresses(caches: &Caches, key: &Key, port: u16) -> bool {
    let has_same_port = |other: &Arc<Service>| {
        let mut ports = other
            .spec
            .iter()
            .flat_map(|spec| spec.ports.iter().flatten());
        Key::of(&other.metadata).as_ref() != Some(key)
            && external_ips(other)
                .iter()
                .any(|ip| caches.nodes_by_address.len(ip) > 0)
            && ports.any(|it| it.port == i32::from(port))
    };
    WEB_PORTS.contains(&port) && !caches.services_made.get(MADE).iter().any(has_same_port)
}

fn port_name(port: u16, protocol: &str) -> Option<String> {
    Some(if protocol == "UDP" {
        format!("udp-{port}")
    } else {
        format!("port-{port}")
    })
}

fn service(key: &Key, exposure: &Exposure, external: BTreeSet<String>) -> Service {
    let mut metadata = key.mark(&service_key(key));
    let is_forwarding = !exposure.forwarded.is_empty();
    let mut annotations = exposure.annotations.clone();
    // These would be authorized with the controller's permissions.
    annotations.retain(|key, _| !sleep::ANNOTATIONS.contains(&key.as_str()));
    annotations.extend(is_forwarding.then(|| (FORWARDS.to_owned(), "true".to_owned())));
    let keys = exposure
        .labels
        .keys()
        .chain(annotations.keys())
        .map(String::as_str)
        .collect::<Vec<_>>()
        .join(",");
    annotations.extend(
        metadata
            .annotations
            .take()
            .into_iter()
            .flatten()
            .chain([(KEYS.to_owned(), keys)]),
    );
    (metadata.annotations, metadata.labels) = (Some(annotations), Some(exposure.labels.clone()));
    metadata.owner_references = exposure.owner.clone().map(|owner| vec![owner]);
    let ports = exposure
        .sockets
        .iter()
        .map(|socket| (socket.port, "TCP"))
        .chain(exposure.forwarded.keys().copied());
    let port = |(port, protocol): (u16, &str)| ServicePort {
        name: port_name(port, protocol),
        port: port.into(),
        protocol: Some(protocol.to_owned()),
        ..ServicePort::default()
    };
    let spec = ServiceSpec {
        type_: Some("LoadBalancer".to_owned()),
        // Local preserves the client IP. But it would ignore weights, and the backends of each port
        // are on other nodes.
        external_traffic_policy: Some(if is_forwarding { "Cluster" } else { "Local" }.to_owned()),
        ip_family_policy: Some("PreferDualStack".to_owned()),
        ports: Some(ports.map(port).collect()),
        external_ips: (!external.is_empty()).then(|| external.into_iter().collect()),
        ..ServiceSpec::default()
    };
    Service {
        metadata,
        spec: Some(spec),
        status: None,
    }
}

/// Preserves the node ports and an administrator's changes.
fn copy_service(wanted: Service, current: &mut Service) {
    let former = current.annotations().get(KEYS).cloned().unwrap_or_default();
    let owns_policy = [&wanted, &*current]
        .iter()
        .any(|service| service.annotations().contains_key(FORWARDS));
    let Service { metadata, spec, .. } = wanted;
    let maps = [
        (&mut current.metadata.labels, metadata.labels),
        (&mut current.metadata.annotations, metadata.annotations),
    ];
    for (map, new) in maps {
        let kept = map
            .take()
            .into_iter()
            .flatten()
            .filter(|(key, _)| former.split(',').all(|own| own != key));
        *map = Some(
            kept.chain(new.into_iter().flatten())
                .collect::<BTreeMap<_, _>>(),
        )
        .filter(|map| !map.is_empty());
    }
    current.metadata.owner_references = metadata.owner_references;
    let wanted = spec.unwrap_or_default();
    let current = current.spec.get_or_insert_default();
    let former = current.ports.take().unwrap_or_default();
    let same = |port: ServicePort| {
        former
            .iter()
            .find(|it| it.name == port.name)
            .cloned()
            .unwrap_or(port)
    };
    current.ports = wanted
        .ports
        .map(|ports| ports.into_iter().map(same).collect());
    current.external_ips = wanted.external_ips;
    if owns_policy {
        current.external_traffic_policy = wanted.external_traffic_policy;
    }
}

/// One slice for each address of a node, since each has other ports.
fn proxy_slices(
    key: &Key,
    service: &Service,
    node: &Node,
    sockets: &BTreeSet<Socket>,
) -> Vec<EndpointSlice> {
    let report = proxies::report(node);
    let mut ports = BTreeMap::<IpAddr, Vec<EndpointPort>>::new();
    for socket in sockets {
        for address in report.get(&socket.to_string()).into_iter().flatten() {
            ports
                .entry(address.ip())
                .or_default()
                .push(slice_port((socket.port, "TCP"), address.port()));
        }
    }
    let slice = |(ip, ports): (IpAddr, Vec<EndpointPort>)| {
        let endpoints = vec![endpoint(ip, is_ready(node), node.metadata.name.clone())];
        slice(
            key,
            service,
            &format!("{} {ip}", name(node)),
            ip.is_ipv4(),
            ports,
            endpoints,
        )
    };
    ports.into_iter().map(slice).collect()
}

/// The slices of each forwarded port, by address family and target port.
fn backend_slices(key: &Key, service: &Service, exposure: &Exposure) -> Vec<EndpointSlice> {
    let share = FORWARDED_ENDPOINTS_MAX / exposure.forwarded.len().max(1);
    let groups = exposure.forwarded.iter().flat_map(|(port, endpoints)| {
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for (address, (weight, node)) in endpoints.iter().take(share) {
            let group = groups
                .entry((*port, address.is_ipv4(), address.port()))
                .or_default();
            group.push((endpoint(address.ip(), true, node.clone()), *weight));
        }
        groups.into_iter().take(TARGET_PORTS_MAX)
    });
    let mut slices = Vec::new();
    for ((port, is_ipv4, target), group) in groups {
        for (number, chunk) in group.chunks(SLICE_ENDPOINTS_MAX).enumerate() {
            let id = format!("{} {} {is_ipv4} {target} {number}", port.0, port.1);
            let ports = vec![slice_port(port, target)];
            let mut slice = slice(
                key,
                service,
                &id,
                is_ipv4,
                ports,
                chunk.iter().map(|it| it.0.clone()).collect(),
            );
            let weights = format_weights(
                chunk
                    .iter()
                    .map(|(endpoint, weight)| (endpoint.addresses[0].as_str(), *weight)),
            );
            slice
                .annotations_mut()
                .extend(weights.map(|weights| (WEIGHTS.to_owned(), weights)));
            slices.push(slice);
        }
    }
    slices
}

fn slice_port((port, protocol): (u16, &str), target: u16) -> EndpointPort {
    let name = port_name(port, protocol);
    let protocol = Some(protocol.to_owned());
    EndpointPort {
        name,
        port: Some(target.into()),
        protocol,
        app_protocol: None,
    }
}

fn endpoint(ip: IpAddr, is_ready: bool, node_name: Option<String>) -> Endpoint {
    let conditions = EndpointConditions {
        ready: Some(is_ready),
        serving: Some(is_ready),
        terminating: Some(false),
    };
    Endpoint {
        addresses: vec![ip.to_string()],
        conditions: Some(conditions),
        node_name,
        ..Endpoint::default()
    }
}

/// `id` tells it from the Service's other slices.
fn slice(
    key: &Key,
    service: &Service,
    id: &str,
    is_ipv4: bool,
    ports: Vec<EndpointPort>,
    endpoints: Vec<Endpoint>,
) -> EndpointSlice {
    let own = format!("{}-{}", name(service), name_hash(id.as_bytes(), 0));
    let mut metadata = key.mark(&ObjectKey::new(namespace(service), &own));
    metadata.owner_references = Some(vec![OwnerReference {
        block_owner_deletion: None,
        ..controller_reference(service)
    }]);
    let labels = [
        ("kubernetes.io/service-name", name(service)),
        ("endpointslice.kubernetes.io/managed-by", "ingress.skep.io"),
    ];
    metadata.labels = Some(
        labels
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .into(),
    );
    let address_type = if is_ipv4 { "IPv4" } else { "IPv6" }.to_owned();
    EndpointSlice {
        metadata,
        address_type,
        endpoints: Some(endpoints),
        ports: Some(ports),
    }
}
