//! AddressOwnership: a Service, a Node or a Pod cannot claim an address that belongs to another.
//! The datapath trusts these objects, so a false claim would divert traffic or change a pod's
//! identity in NetworkPolicies (ADR 294).
//!
//! DenyServiceExternalIPs: no Service gets a new external IP, as in upstream.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use jiff::SignedDuration;
use k8s_openapi::api::core::v1::{Node, Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::ServiceCIDR;
use skep_netmodel::ownership::{
    Claim, Holder, NODE_INTERNAL_IPS_MAX, Owners, check_claim, is_unicast,
};
use skep_netmodel::port_ranges;
use skep_netmodel::slice::Slice;
use skep_registry::{FieldError, FieldErrorKind, Object, typed_ref};

use super::holders::{Claims, parse_ip, reported_addresses};
use super::{Admission, Attributes};
use crate::authz::Action;
use crate::object::{Cached, Served};
use crate::response::status::ApiError;

pub(super) const NAME: &str = "AddressOwnership";
pub(super) const DENY_EXTERNAL_IPS: &str = "DenyServiceExternalIPs";
/// The user of the controllers, which open the ports of Ingresses at the nodes' addresses.
const CONTROLLERS: &str = "system:kube-controller-manager";
const EXTERNAL_IPS: &str = "spec.externalIPs";
const HOW_TO_GRANT: &str = "an administrator can add the address to the servers' --external-ip-cidrs, or grant the verb \
    \"use\" on the resource \"services/externalips\" with a ClusterRole and a ClusterRoleBinding";

/// The addresses of all types that a node can report for itself. A status with more is refused.
#[doc(alias = "limit")]
const NODE_ADDRESSES_MAX: usize = 32;
/// Twice the node status interval. Nodes that have swapped addresses wait this long.
const STATUS_AGE_MAX: SignedDuration = SignedDuration::from_mins(10);

pub(super) fn check(
    admission: &Admission,
    attributes: &Attributes<'_>,
    new: Option<&dyn Object>,
) -> Result<(), ApiError> {
    let (Some(new), old) = (new, attributes.old) else {
        return Ok(());
    };
    let checked = if let Some(pod) = typed_ref::<Pod>(new) {
        check_pod(admission, attributes, pod, old.and_then(typed_ref))
    } else if let Some(service) = typed_ref::<Service>(new) {
        check_service(admission, attributes, service, old.and_then(typed_ref))
            .and_then(|()| check_port_ranges(admission, service, old.and_then(typed_ref)))
    } else if let Some(node) =
        typed_ref::<Node>(new).filter(|_| attributes.request.user.node().is_some())
    {
        let previous = old.and_then(typed_ref).map(Claims::of).unwrap_or_default();
        check_pod_cidrs(admission, node, &previous)?;
        let name = &attributes.target.name;
        let claims = Claims::of(node);
        check_address_syntax(node, old.and_then(typed_ref))
            .and_then(|()| check_node(admission, name, &claims, &previous))
            .and_then(|()| check_provider_id(admission, name, &claims, &previous))
    } else {
        Ok(())
    };
    checked.map_err(|why| attributes.forbidden(&why))
}

pub(super) fn deny_external_ips(
    _: &Admission,
    attributes: &Attributes<'_>,
    new: Option<&dyn Object>,
) -> Result<(), ApiError> {
    let [new, old] = [new, attributes.old].map(|service| {
        service
            .and_then(typed_ref)
            .map(external_ips)
            .unwrap_or_default()
    });
    match new.is_subset(&old) || attributes.request.user.name == CONTROLLERS {
        true => Ok(()),
        false => Err(attributes.forbidden("Use of external IPs is denied by admission control")),
    }
}

fn external_ips(service: &Service) -> BTreeSet<IpAddr> {
    service
        .spec
        .iter()
        .flat_map(|spec| spec.external_ips.iter().flatten())
        .filter_map(|ip| parse_ip(ip))
        .collect()
}

fn balancer_ips(service: &Service) -> BTreeSet<IpAddr> {
    let balancers = service
        .status
        .iter()
        .flat_map(|status| &status.load_balancer);
    balancers
        .flat_map(|balancer| balancer.ingress.iter().flatten())
        .filter_map(|one| parse_ip(one.ip.as_ref()?))
        .collect()
}

fn ports(service: &Service) -> BTreeSet<(i32, &str)> {
    let ports = service
        .spec
        .iter()
        .flat_map(|spec| spec.ports.iter().flatten());
    ports
        .map(|port| (port.port, port.protocol.as_deref().unwrap_or("TCP")))
        .collect()
}

/// Checks new addresses, and all addresses if there is a new port.
fn check_service(
    admission: &Admission,
    attributes: &Attributes<'_>,
    new: &Service,
    old: Option<&Service>,
) -> Result<(), String> {
    let fields: [(_, fn(&Service) -> _); 2] = [
        (EXTERNAL_IPS, external_ips),
        ("status.loadBalancer.ingress", balancer_ips),
    ];
    for (field, addresses) in fields {
        let claimed = addresses(new);
        if claimed.is_empty() {
            continue;
        }
        let wanted = ports(new);
        let previous = old
            .filter(|old| wanted.is_subset(&ports(old)))
            .map(addresses)
            .unwrap_or_default();
        let ranges = cluster_ranges(admission);
        let (servers, api_port) = api_endpoints(admission);
        let may_claim = may(admission, attributes, "use", ("services", "externalips"))
            || field != EXTERNAL_IPS && may_write_status(admission, attributes, "services");
        let may_use_machines = may(admission, attributes, "use", ("nodes", "addresses"));
        let check_granted = |address: &IpAddr| {
            let is_of_machine =
                servers.contains(address) || !admission.holders.nodes.holders(*address).is_empty();
            match is_of_machine {
                true if may_use_machines => Ok(()),
                true => Err(format!(
                    "{field}: {address} belongs to a node or a server; requires permission to use nodes/addresses"
                )),
                false
                    if may_claim
                        || admission
                            .external_ip_cidrs
                            .iter()
                            .any(|cidr| cidr.contains(address)) =>
                {
                    Ok(())
                }
                false => Err(format!("{field}: {address} is not allowed; {HOW_TO_GRANT}")),
            }
        };
        if field == EXTERNAL_IPS
            && attributes.request.subresource.is_empty()
            && let Err(why) = claimed.intersection(&previous).try_for_each(check_granted)
        {
            attributes.request.warnings.extend([format!(
                "{why}. The Service keeps it, but you cannot add ports"
            )]);
        }
        for address in claimed.difference(&previous) {
            check_outside(&ranges, field, *address)?;
            if servers.contains(address) && wanted.contains(&(api_port, "TCP")) {
                return Err(format!(
                    "{field}: {address} with port {api_port} belongs to the API server"
                ));
            }
            // An older Service would take precedence over the address's current holder.
            if old.is_some()
                && field == EXTERNAL_IPS
                && is_used_elsewhere(admission, attributes, *address, &wanted)
            {
                return Err(format!(
                    "{field}: a Service in another namespace uses {address} with one of these ports"
                ));
            }
            check_granted(address)?;
        }
    }
    Ok(())
}

/// A range would take the ports of a machine's own servers. Nodes do not know all such addresses.
fn check_port_ranges(
    admission: &Admission,
    new: &Service,
    old: Option<&Service>,
) -> Result<(), String> {
    let ranges = port_ranges(new).unwrap_or_default();
    if ranges.is_empty() {
        return Ok(());
    }
    let kept = old
        .filter(|old| port_ranges(old).is_ok_and(|old| old == ranges))
        .map(balancer_ips)
        .unwrap_or_default();
    let (servers, _) = api_endpoints(admission);
    let is_of_machine =
        |ip: &&IpAddr| servers.contains(ip) || !admission.holders.nodes.holders(**ip).is_empty();
    balancer_ips(new)
        .difference(&kept)
        .find(is_of_machine)
        .map_or(Ok(()), |ip| {
            Err(format!(
                "status.loadBalancer.ingress: {ip} belongs to a node or a server; port ranges \
                 need another address"
            ))
        })
}

fn is_used_elsewhere(
    admission: &Admission,
    attributes: &Attributes<'_>,
    address: IpAddr,
    wanted: &BTreeSet<(i32, &str)>,
) -> bool {
    let target = attributes.target;
    let holders = admission.holders.services.holders(address);
    let foreign = holders
        .iter()
        .filter(|(key, _)| key.split('/').next() != target.namespace.as_deref());
    let mut services =
        foreign.filter_map(|(key, _)| admission.storage.cache.get(&target.served, key));
    attributes.request.user.name != CONTROLLERS
        && services.any(|other| {
            other
                .typed::<Service>()
                .is_some_and(|other| !ports(other).is_disjoint(wanted))
        })
}

/// A node may ask for a block that the controller could have allocated. Two nodes cannot have the
/// same block, so these do not overlap.
fn check_pod_cidrs(admission: &Admission, node: &Node, previous: &Claims) -> Result<(), ApiError> {
    let ranges = &admission.pod_ranges;
    let is_block = |text: &String| {
        text.parse::<IpNet>().is_ok_and(|cidr| {
            previous.pod_cidrs.contains(&cidr)
                || cidr.trunc().to_string() == *text
                    && ranges
                        .iter()
                        .any(|(range, len)| range.contains(&cidr) && cidr.prefix_len() == *len)
        })
    };
    let mut cidrs = node
        .spec
        .iter()
        .flat_map(|spec| spec.pod_cidrs.iter().flatten());
    let Some(cidr) = cidrs.find(|cidr| !ranges.is_empty() && !is_block(cidr)) else {
        return Ok(());
    };
    let blocks: Vec<String> = ranges
        .iter()
        .map(|(range, len)| format!("a /{len} in {range}"))
        .collect();
    let message = format!(
        "Invalid value: {cidr:?}: a node can only ask for {}",
        blocks.join(" or ")
    );
    let error = FieldError {
        kind: FieldErrorKind::Invalid,
        field: "spec.podCIDRs".to_owned(),
        message,
    };
    Err(ApiError::invalid(
        "Node",
        "",
        node.metadata.name.as_deref().unwrap_or_default(),
        &[error],
    ))
}

/// Checks the text of new addresses, so that none escapes the checks of parsed ones.
fn check_address_syntax(new: &Node, old: Option<&Node>) -> Result<(), String> {
    let all = reported_addresses(new);
    let previous = old.map(reported_addresses).unwrap_or_default();
    let internal = all.iter().filter(|(kind, _)| *kind == "InternalIP").count();
    for (kind, text) in all.difference(&previous) {
        if all.len() > NODE_ADDRESSES_MAX
            || *kind == "InternalIP" && internal > NODE_INTERNAL_IPS_MAX
        {
            return Err(format!(
                "status.addresses: a node can report at most {NODE_INTERNAL_IPS_MAX} InternalIPs, and \
                 {NODE_ADDRESSES_MAX} addresses in total"
            ));
        }
        if matches!(*kind, "InternalIP" | "ExternalIP") && !text.parse().is_ok_and(is_unicast) {
            return Err(format!(
                "status.addresses: the {kind} \"{text:.64}\" must be a unicast IP address, and not IPv4-mapped"
            ));
        }
    }
    Ok(())
}

fn is_ready(node: &Claims) -> bool {
    node.ready_at
        .is_some_and(|at| skep_wallclock::now().duration_since(at) < STATUS_AGE_MAX)
}

/// A cloud gives a node the addresses of the instance that its provider ID names.
fn check_provider_id(
    admission: &Admission,
    name: &str,
    new: &Claims,
    previous: &Claims,
) -> Result<(), String> {
    if new.provider_id.is_empty() || new.provider_id == previous.provider_id {
        return Ok(());
    }
    let nodes = &admission.holders.nodes;
    let holders = nodes.find(|of| of.provider_id == new.provider_id && is_ready(of));
    let holder = holders.into_iter().find(|(other, _)| other != name);
    holder.map_or(Ok(()), |(other, _)| {
        Err(format!(
            "spec.providerID: belongs to node {other:?}, which is ready"
        ))
    })
}

/// Checks the addresses and keys that a Node adds.
fn check_node(
    admission: &Admission,
    name: &str,
    new: &Claims,
    previous: &Claims,
) -> Result<(), String> {
    let all = |of: &Claims| -> BTreeSet<Claim> {
        let addresses = of.addresses.iter().copied().map(Claim::Address);
        let internal = of.internal.iter().copied().map(Claim::InternalIp);
        let keys = of.keys.iter().cloned().map(Claim::Key);
        addresses.chain(internal).chain(keys).collect()
    };
    all(new)
        .difference(&all(previous))
        .try_for_each(|claim| check_claim(admission, name, claim))
}

impl Owners for Admission {
    fn range_of(&self, address: IpAddr) -> Option<(IpNet, &'static str)> {
        let mut ranges = cluster_ranges(self).into_iter();
        ranges.find(|(range, _)| range.contains(&address))
    }

    fn holders(&self, claim: &Claim) -> Vec<Holder> {
        let nodes = &self.holders.nodes;
        let found = match claim {
            Claim::InternalIp(address) => {
                let mut all = nodes.holders(*address);
                all.retain(|(_, of)| of.internal.contains(address));
                all
            }
            Claim::Key(key) => nodes.find(|of| of.keys.contains(key)),
            // Pods are not indexed by address.
            Claim::Address(_) | Claim::PodIp(_) => Vec::new(),
        };
        let holder = |(node, of): (String, Arc<Claims>)| Holder {
            node,
            is_ready: is_ready(&of),
            has_key: !of.keys.is_empty(),
        };
        found.into_iter().map(holder).collect()
    }

    fn pod_cidrs(&self, node: &str) -> Option<Vec<IpNet>> {
        let claims = self.holders.nodes.get(node).unwrap_or_default();
        Some(claims.pod_cidrs.clone()).filter(|it| !it.is_empty() || self.allocates_pod_cidrs)
    }
}

fn pod_ips(pod: &Pod) -> impl Iterator<Item = &String> {
    let listed = pod
        .status
        .iter()
        .flat_map(|status| status.pod_ips.iter().flatten())
        .map(|one| &one.ip);
    listed
        .chain(pod.status.iter().flat_map(|status| &status.pod_ip))
        .filter(|ip| !ip.is_empty())
}

/// A pod's addresses come from its node, or from a user who may write the status of all pods.
fn check_pod(
    admission: &Admission,
    attributes: &Attributes<'_>,
    new: &Pod,
    old: Option<&Pod>,
) -> Result<(), String> {
    let is_new = |ip: &&String| old.is_none_or(|old| pod_ips(old).all(|it| it != *ip));
    let mut added = pod_ips(new).filter(is_new).peekable();
    let removes = old.is_some_and(|old| pod_ips(old).any(|it| pod_ips(new).all(|ip| ip != it)));
    if added.peek().is_none() && !removes {
        return Ok(());
    }
    let Some(node) = attributes.request.user.node() else {
        let is_trusted = may_write_status(admission, attributes, "pods");
        let why = "status.podIPs: only the pod's node and users who may write pods/status in all namespaces can set it";
        return if is_trusted {
            Ok(())
        } else {
            Err(why.to_owned())
        };
    };
    let claims = admission.holders.nodes.get(node).unwrap_or_default();
    if new
        .spec
        .as_ref()
        .is_some_and(|spec| spec.host_network == Some(true))
    {
        // A cloud may have replaced the addresses in the Node, so the pod's need not be among them.
        let ranges = cluster_ranges(admission);
        return added
            .filter_map(|ip| parse_ip(ip))
            .filter(|ip| !claims.addresses.contains(ip))
            .try_for_each(|ip| {
                check_outside(&ranges, "status.podIPs", ip)?;
                let other = admission.holders.nodes.holders(ip).pop();
                other.map_or(Ok(()), |(other, _)| {
                    Err(format!("status.podIPs: {ip} belongs to node {other:?}"))
                })
            });
    }
    added.try_for_each(|text| {
        // Text that is no address is in no pod CIDR.
        let address = parse_ip(text).unwrap_or(IpAddr::from([0; 4]));
        check_claim(admission, node, &Claim::PodIp(address))
    })
}

/// Whether the user has a permission in the whole cluster.
fn may(
    admission: &Admission,
    attributes: &Attributes<'_>,
    verb: &str,
    (resource, subresource): (&str, &str),
) -> bool {
    let action = Action::Resource {
        verb,
        group: "",
        resource,
        subresource,
        namespace: None,
        name: None,
    };
    admission
        .authorizers
        .allows(&attributes.request.user, &action)
}

fn may_write_status(admission: &Admission, attributes: &Attributes<'_>, resource: &str) -> bool {
    ["patch", "update"]
        .iter()
        .any(|verb| may(admission, attributes, verb, (resource, "status")))
}

fn check_outside(ranges: &[(IpNet, &str)], field: &str, address: IpAddr) -> Result<(), String> {
    let found = ranges.iter().find(|(range, _)| range.contains(&address));
    found.map_or(Ok(()), |(range, of)| {
        Err(format!(
            "{field}: {address} is in {range}, the range of {of}"
        ))
    })
}

/// The ranges of pods and of cluster IPs.
fn cluster_ranges(admission: &Admission) -> Vec<(IpNet, &'static str)> {
    let objects = list(admission, ("networking.k8s.io", "servicecidrs"), "");
    let specs = objects
        .iter()
        .filter_map(|object| object.typed::<ServiceCIDR>()?.spec.as_ref());
    let services = specs
        .flat_map(|spec| spec.cidrs.iter().flatten())
        .filter_map(|cidr| cidr.parse().ok());
    let services = services.chain(admission.storage.ranges.service_cidrs.iter().copied());
    let pods = admission
        .pod_ranges
        .iter()
        .map(|(range, _)| (*range, "pods"));
    services
        .map(|range| (range, "cluster IPs"))
        .chain(pods)
        .collect()
}

/// The addresses of the API servers, and their port.
fn api_endpoints(admission: &Admission) -> (Vec<IpAddr>, i32) {
    const KEY: &str = "default/kubernetes";
    let objects = list(admission, ("discovery.k8s.io", "endpointslices"), KEY);
    let Some(slice) = objects
        .iter()
        .find(|object| *object.key == *KEY)
        .and_then(|object| object.typed::<EndpointSlice>())
    else {
        return (Vec::new(), 0);
    };
    let servers = Vec::from_iter(Slice::decode(slice).servers());
    let addresses = servers.iter().map(|server| server.ip().to_canonical());
    let port = servers.first().map_or(0, |server| server.port().into());
    (addresses.collect(), port)
}

fn list(admission: &Admission, (group, plural): (&str, &str), prefix: &str) -> Vec<Arc<Cached>> {
    let cache = &admission.storage.cache;
    Served::find(&cache.registry(), group, "v1", plural)
        .map(|served| cache.list(&served, prefix).items)
        .unwrap_or_default()
}
