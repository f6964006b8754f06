//! Turns one cluster's endpoints into imported EndpointSlices, without those that it may not have.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1 as api;
use kube::api::ObjectMeta;
use skep_balancing::{WEIGHT_DEFAULT, WEIGHT_MAX, WEIGHTS, derived_name, format_weights};
use skep_multicluster::{
    IMPORT_NAME, ImportPort, ImportSpec, ImportType, LinkPath, LinkSpec, Reserved,
};
use skep_netmodel::slice::{
    Address, AddressType, Endpoint, IMPORTER, MANAGED_BY, REMOTE, SERVICE_NAME, SOURCE_CLUSTER,
    Slice,
};
use skep_registry::dns1123_label;

use super::export::{Export, is_same_number};
use crate::hash::name_hash;
use crate::objects::ObjectKey;

/// The endpoints times the ports that one Service imports from one linked cluster. Further
/// endpoints are skipped, so that the Service of the same name stays within the nodes' limits.
#[doc(alias = "limit")]
const LINKED_BACKENDS_MAX: usize = 20_000;
/// As in the API.
const SLICE_ENDPOINTS_MAX: usize = 1_000;
const HEADLESS: &str = "service.kubernetes.io/headless";

/// The import to which slices belong.
#[derive(Clone, Copy)]
pub(super) struct Target<'a> {
    pub(super) key: &'a ObjectKey,
    pub(super) spec: &'a ImportSpec,
}

/// The checks of a linked cluster's endpoints.
pub(super) struct Gate<'a> {
    ranges: Vec<IpNet>,
    reserved: &'a Reserved,
    /// How many more may pass.
    room: usize,
    /// The number that were refused, and why the first was.
    refused: Option<(usize, String)>,
}

impl<'a> Gate<'a> {
    /// `granted` is the number of endpoints that the link's quota allows.
    pub(super) fn new(
        link: &LinkSpec,
        reserved: &'a Reserved,
        export: &Export,
        granted: usize,
    ) -> Self {
        Self {
            ranges: link.ranges(),
            reserved,
            room: granted.min(endpoints_max(export)),
            refused: None,
        }
    }

    /// Why endpoints were skipped, if any were.
    pub(super) fn into_problem(self) -> Option<String> {
        let (count, first) = self.refused?;
        let more = if count > 1 {
            format!(", and {} more", count - 1)
        } else {
            String::new()
        };
        Some(format!("skipped the endpoint {first}{more}"))
    }

    fn admits(&mut self, endpoint: &Endpoint, family: AddressType) -> bool {
        let Some(cause) = self.refusal(endpoint, family) else {
            self.room -= 1;
            return true;
        };
        let first = || (0, format!("{}, which {cause}", endpoint.address));
        self.refused.get_or_insert_with(first).0 += 1;
        false
    }

    fn refusal(&self, endpoint: &Endpoint, family: AddressType) -> Option<String> {
        let Some(address) = endpoint.ip().filter(|it| family_of(*it) == family) else {
            return Some("is not an IP address of the slice's type".to_owned());
        };
        if let Some(owner) = self.reserved.conflict(address.into()) {
            return Some(format!("belongs to {owner}"));
        }
        if !self.ranges.iter().any(|range| range.contains(&address)) {
            return Some("is outside spec.addresses of the ClusterLink".to_owned());
        }
        let hostname = endpoint.hostname.as_deref();
        if hostname.is_some_and(|it| !dns1123_label(it).is_empty()) {
            return Some("has an invalid hostname".to_owned());
        }
        (self.room == 0).then(|| "exceeds the quota of the link or of one Service".to_owned())
    }
}

/// The most endpoints that a linked cluster can have for an export.
pub(super) fn endpoints_max(export: &Export) -> usize {
    LINKED_BACKENDS_MAX / export.spec.ports.len().max(1)
}

/// The slices through which a linked cluster's Service is reached.
///
/// # Errors
/// The path needs a load balancer, and the Service has none.
pub(super) fn reachable(
    path: LinkPath,
    service: &Service,
    slices: Vec<Arc<Slice>>,
) -> Result<Vec<Arc<Slice>>, String> {
    if path != LinkPath::LoadBalancer {
        return Ok(slices);
    }
    let balancer = service.status.iter().flat_map(|it| &it.load_balancer);
    let ingress = balancer.flat_map(|it| it.ingress.iter().flatten());
    let addresses = Vec::from_iter(ingress.filter_map(|it| it.ip.as_ref()?.parse().ok()));
    if addresses.is_empty() {
        return Err(
            "the link has the path LoadBalancer, but the Service has no load balancer \
            with an IP address"
                .to_owned(),
        );
    }

    let slice = |family| {
        let of_family = slices.iter().filter(|it| it.address_type() == Some(family));
        let ready = of_family.flat_map(|it| it.ready()).count();
        let own = addresses.iter().filter(|it| family_of(**it) == family);
        (ready > 0).then(|| {
            Arc::new(balancer_slice(
                service,
                family,
                own.copied().collect(),
                ready,
            ))
        })
    };
    let families = [AddressType::Ipv4, AddressType::Ipv6];
    Ok(families.into_iter().filter_map(slice).collect())
}

/// The imported copies of a cluster's slices. Only this cluster's have no `gate`.
pub(super) fn import(
    target: Target<'_>,
    export: &Export,
    slices: &[Arc<Slice>],
    mut gate: Option<&mut Gate<'_>>,
) -> Vec<api::EndpointSlice> {
    let mut imported = Vec::new();
    for slice in slices {
        let Some(family @ (AddressType::Ipv4 | AddressType::Ipv6)) = slice.address_type() else {
            continue;
        };
        let ports = ports(target.spec, export, slice);
        if ports.is_empty() && target.spec.type_ != ImportType::Headless {
            continue;
        }

        let used = slice.endpoints().iter();
        let used = used.filter(|it| it.conditions.ready || it.conditions.serving);
        let admitted = used.filter(|it| gate.as_mut().is_none_or(|gate| gate.admits(it, family)));
        let endpoints = Vec::from_iter(admitted.take(SLICE_ENDPOINTS_MAX));
        if endpoints.is_empty() {
            continue;
        }

        let is_remote = gate.is_some();
        let source = format!(
            "{}/{}/{}",
            export.cluster,
            slice.name(),
            family_name(family)
        );
        let mut metadata = metadata(target, &export.cluster, is_remote);
        let derived = derived_name(&target.key.name);
        metadata.name = Some(format!("{derived}-{}", name_hash(source.as_bytes(), 0)));
        metadata.annotations = weights(&endpoints).map(|it| [(WEIGHTS.to_owned(), it)].into());
        imported.push(api::EndpointSlice {
            metadata,
            address_type: family_name(family).to_owned(),
            endpoints: Some(endpoints.iter().map(|it| encode(it, is_remote)).collect()),
            ports: Some(ports),
        });
    }
    imported
}

/// Together, the addresses weigh as much as the pods behind them, up to the largest weight.
fn balancer_slice(
    service: &Service,
    family: AddressType,
    addresses: Vec<IpAddr>,
    ready: usize,
) -> Slice {
    let mut slice = Slice::new(family_name(family));
    let ports = service.spec.iter().flat_map(|it| it.ports.iter().flatten());
    slice.set_ports(ports.map(|it| (it.name.as_deref(), it.protocol.as_deref(), Some(it.port))));

    let weight = ready * usize::from(WEIGHT_DEFAULT) / addresses.len().max(1);
    let weight = weight.clamp(1, WEIGHT_MAX.into());
    let weights = Vec::from_iter(addresses.iter().map(|it| format!("{it}={weight}")));
    let endpoint = |address| Endpoint::new(std::iter::once(Address::Ip(address)));
    let endpoints = addresses.into_iter().filter_map(endpoint);
    slice.set_endpoints(endpoints.collect(), &weights.join(","));
    slice
}

/// A port of the import leads only to the clusters whose Service has its number.
fn ports(import: &ImportSpec, export: &Export, slice: &Slice) -> Vec<api::EndpointPort> {
    let port = |port: &ImportPort| {
        let own = export
            .spec
            .ports
            .iter()
            .find(|it| is_same_number(it, port))?;
        Some(api::EndpointPort {
            name: Some(port.name.clone()),
            protocol: Some(port.protocol.clone()),
            app_protocol: port.app_protocol.clone(),
            port: Some(slice.port(&own.name)?.into()),
        })
    };
    import.ports.iter().filter_map(port).collect()
}

fn metadata(target: Target<'_>, cluster: &str, is_remote: bool) -> ObjectMeta {
    let derived = derived_name(&target.key.name);
    let mut labels = BTreeMap::from([
        (SERVICE_NAME, derived.as_str()),
        (IMPORT_NAME, target.key.name.as_str()),
        (SOURCE_CLUSTER, cluster),
        (MANAGED_BY, IMPORTER),
    ]);
    labels.extend(is_remote.then_some((REMOTE, "true")));
    labels.extend((target.spec.type_ == ImportType::Headless).then_some((HEADLESS, "")));

    let owned = |(key, value): (&str, &str)| (key.to_owned(), value.to_owned());
    ObjectMeta {
        namespace: Some(target.key.namespace.clone()),
        labels: Some(labels.into_iter().map(owned).collect()),
        ..ObjectMeta::default()
    }
}

fn weights(endpoints: &[&Endpoint]) -> Option<String> {
    let weighted = endpoints.iter().filter(|it| it.weight != WEIGHT_DEFAULT);
    let weights = Vec::from_iter(weighted.map(|it| (it.address.to_string(), it.weight)));
    format_weights(weights.iter().map(|(it, weight)| (it.as_str(), *weight)))
}

/// The names of another cluster's nodes and zones may be those of this one's, and are left out.
fn encode(endpoint: &Endpoint, is_remote: bool) -> api::Endpoint {
    let zone = |name: &String| api::ForZone { name: name.clone() };
    let node = |name: &String| api::ForNode { name: name.clone() };
    let has_zones = !endpoint.for_zones.is_empty();
    let has_nodes = !endpoint.for_nodes.is_empty();
    let hints = api::EndpointHints {
        for_zones: has_zones.then(|| endpoint.for_zones.iter().map(zone).collect()),
        for_nodes: has_nodes.then(|| endpoint.for_nodes.iter().map(node).collect()),
    };
    let node_name = endpoint.node_name.as_deref().filter(|_| !is_remote);

    api::Endpoint {
        addresses: vec![endpoint.address.to_string()],
        conditions: Some(api::EndpointConditions {
            ready: Some(endpoint.conditions.ready),
            serving: Some(endpoint.conditions.serving),
            terminating: Some(endpoint.conditions.terminating),
        }),
        hostname: endpoint.hostname.as_deref().map(str::to_owned),
        node_name: node_name.map(str::to_owned),
        hints: (!is_remote && (has_zones || has_nodes)).then_some(hints),
        ..api::Endpoint::default()
    }
}

fn family_of(address: IpAddr) -> AddressType {
    match address {
        IpAddr::V4(_) => AddressType::Ipv4,
        IpAddr::V6(_) => AddressType::Ipv6,
    }
}

fn family_name(family: AddressType) -> &'static str {
    match family {
        AddressType::Ipv4 => "IPv4",
        AddressType::Ipv6 => "IPv6",
        AddressType::Fqdn => "FQDN",
    }
}
