//! Evaluates policies directly from the objects. Previews use it, and tests compare the compiled
//! rows with it.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Namespace, Pod};
use k8s_openapi::api::networking::v1::{NetworkPolicy, NetworkPolicyPeer, NetworkPolicyPort};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use crate::identity::proto_number;
use crate::policy::cluster::{ClusterPeer, ClusterRule, ProtocolMatch};
use crate::policy::failsafe::failsafe;
use crate::{ClusterNetworkPolicy, Direction};

/// All relevant objects.
#[derive(Clone, Debug, Default)]
pub struct Cluster {
    /// Namespaces.
    pub namespaces: Vec<Namespace>,
    /// Pods without `hostNetwork`.
    pub pods: Vec<Pod>,
    /// NetworkPolicies.
    pub policies: Vec<NetworkPolicy>,
    /// ClusterNetworkPolicies and NodeNetworkPolicies, without peers that select nodes or domain
    /// names.
    pub cluster_policies: Vec<ClusterNetworkPolicy>,
}

/// One end of a connection.
#[derive(Clone, Copy, Debug)]
pub struct Party<'a> {
    /// Its address.
    pub address: IpAddr,
    /// The pod that has it.
    pub pod: Option<&'a Pod>,
}

/// Destination of a connection.
#[derive(Clone, Copy, Debug)]
pub struct Target<'a> {
    /// `TCP`, `UDP`, `SCTP`, or another protocol, which only rules without ports allow.
    pub protocol: &'a str,
    /// Destination port.
    pub port: u16,
}

/// Whether a connection is allowed. A pod may always connect to its own address.
pub fn allowed(cluster: &Cluster, from: Party<'_>, to: Party<'_>, target: Target<'_>) -> bool {
    [Direction::Egress, Direction::Ingress]
        .into_iter()
        .all(|direction| allowed_in(cluster, direction, from, to, target))
}

/// Whether the policies of one end allow a connection: for egress those of `from`, and for ingress
/// those of `to`.
pub fn allowed_in(
    cluster: &Cluster,
    direction: Direction,
    from: Party<'_>,
    to: Party<'_>,
    target: Target<'_>,
) -> bool {
    let (own, other) = if direction == Direction::Ingress {
        (to, from)
    } else {
        (from, to)
    };
    let Some(pod) = own.pod.filter(|_| from.address != to.address) else {
        return true;
    };
    let policies = cluster
        .cluster_policies
        .iter()
        .filter(|policy| cluster_peer(cluster, &policy.spec.subject, own));
    let tier = |name| {
        tier(
            cluster,
            policies.clone(),
            (name, direction),
            [other, to],
            target,
        )
    };
    let namespaced = || match direction {
        Direction::Ingress => enters(cluster, from, pod, target),
        Direction::Egress => leaves(cluster, pod, to, target),
    };
    tier("Admin")
        .or_else(namespaced)
        .or_else(|| tier("Baseline"))
        .unwrap_or(true)
}

/// Whether the NodeNetworkPolicies that select a node with these labels allow a connection: for
/// ingress the node is `to`, and for egress `from`.
pub fn allowed_at_node(
    cluster: &Cluster,
    (labels, direction): (&BTreeMap<String, String>, Direction),
    from: Party<'_>,
    to: Party<'_>,
    target: Target<'_>,
) -> bool {
    let other = if direction == Direction::Ingress {
        from
    } else {
        to
    };
    let policies = cluster
        .cluster_policies
        .iter()
        .filter(|policy| policy.has_subject_node(labels));
    let tier = |name| {
        tier(
            cluster,
            policies.clone(),
            (name, direction),
            [other, to],
            target,
        )
    };
    let defaults = crate::Failsafe::default();
    let mut failsafe = failsafe(
        direction,
        &defaults,
        policies
            .clone()
            .flat_map(|policy| policy.spec.failsafe.iter().copied()),
    );
    failsafe.any(|ports| {
        Some(ports.proto) == proto_number(Some(target.protocol)) && ports.port == target.port
    }) || tier("Admin").or_else(|| tier("Baseline")).unwrap_or(true)
}

/// The verdict of the first matching rule in a tier. `None` if there is none, or it passes.
fn tier<'a>(
    cluster: &Cluster,
    policies: impl Iterator<Item = &'a ClusterNetworkPolicy>,
    (name, direction): (&str, Direction),
    [other, to]: [Party<'_>; 2],
    target: Target<'_>,
) -> Option<bool> {
    let rules = policies
        .map(|policy| &policy.spec)
        .filter(|spec| spec.tier == name)
        .flat_map(|spec| {
            let rules = if direction == Direction::Ingress {
                &spec.ingress
            } else {
                &spec.egress
            };
            rules
                .iter()
                .enumerate()
                .map(|(index, rule)| (spec.priority, index, rule))
        });
    let matching = rules.filter(|(_, _, rule)| cluster_rule(cluster, rule, other, to, target));
    // The API leaves the order within one priority to the implementation.
    let order = |action: &str| {
        ["Deny", "Pass", "Accept"]
            .iter()
            .position(|one| *one == action)
    };
    let (_, _, first) =
        matching.min_by_key(|(priority, index, rule)| (*priority, *index, order(&rule.action)))?;
    (first.action != "Pass").then(|| first.action == "Accept")
}

fn cluster_rule(
    cluster: &Cluster,
    rule: &ClusterRule,
    other: Party<'_>,
    to: Party<'_>,
    target: Target<'_>,
) -> bool {
    let port = i64::from(target.port);
    let matches = |one: &ProtocolMatch| {
        let named = one.destination_named_port.as_ref().zip(to.pod);
        let ports = [("TCP", &one.tcp), ("UDP", &one.udp), ("SCTP", &one.sctp)].into_iter();
        let mut ports = ports
            .filter(|(name, _)| *name == target.protocol)
            .flat_map(|(_, ports)| ports);
        named.is_some_and(|(name, pod)| {
            number(pod, name, target.protocol) == Some(target.port.into())
        }) || ports.any(|ports| {
            let own = &ports.destination_port;
            own.number == Some(port)
                || own
                    .range
                    .is_some_and(|range| (range.start..=range.end).contains(&port))
        })
    };
    (rule.protocols.is_empty() || rule.protocols.iter().any(matches))
        && rule
            .peers
            .iter()
            .any(|peer| cluster_peer(cluster, peer, other))
}

fn cluster_peer(cluster: &Cluster, peer: &ClusterPeer, party: Party<'_>) -> bool {
    peer.networks
        .iter()
        .flatten()
        .any(|text| holds(text, party.address))
        || party.pod.is_some_and(|pod| {
            peer.namespaces
                .as_ref()
                .is_some_and(|selector| selects_namespace(cluster, selector, pod))
                || peer.pods.as_ref().is_some_and(|pods| {
                    selects(&pods.pod_selector, pod.metadata.labels.as_ref())
                        && selects_namespace(cluster, &pods.namespace_selector, pod)
                })
        })
}

/// `None` if no NetworkPolicy isolates the pod.
fn enters(cluster: &Cluster, from: Party<'_>, pod: &Pod, target: Target<'_>) -> Option<bool> {
    let allows = |policy: &NetworkPolicy| {
        policy
            .spec
            .iter()
            .flat_map(|spec| spec.ingress.iter().flatten())
            .any(|rule| {
                peers(cluster, policy, rule.from.as_deref(), from)
                    && ports(rule.ports.as_deref(), target, |name| {
                        number(pod, name, target.protocol)
                    })
            })
    };
    selecting(cluster, pod)
        .filter(|policy| has_type(policy, "Ingress"))
        .map(allows)
        .max()
}

/// `None` if no NetworkPolicy isolates the pod.
fn leaves(cluster: &Cluster, pod: &Pod, to: Party<'_>, target: Target<'_>) -> Option<bool> {
    let allows = |policy: &NetworkPolicy| {
        policy
            .spec
            .iter()
            .flat_map(|spec| spec.egress.iter().flatten())
            .any(|rule| {
                let list = rule.to.as_deref().unwrap_or_default();
                // A named port has a number only if the peer matches as a pod, not as an address.
                let as_pod = list.is_empty()
                    || list
                        .iter()
                        .any(|one| one.ip_block.is_none() && peer(cluster, policy, one, to));
                peers(cluster, policy, rule.to.as_deref(), to)
                    && ports(rule.ports.as_deref(), target, |name| {
                        to.pod
                            .filter(|_| as_pod)
                            .and_then(|pod| number(pod, name, target.protocol))
                    })
            })
    };
    selecting(cluster, pod)
        .filter(|policy| has_type(policy, "Egress"))
        .map(allows)
        .max()
}

fn selecting<'a>(cluster: &'a Cluster, pod: &'a Pod) -> impl Iterator<Item = &'a NetworkPolicy> {
    cluster.policies.iter().filter(|policy| {
        let selector = policy
            .spec
            .as_ref()
            .and_then(|spec| spec.pod_selector.as_ref());
        policy.metadata.namespace == pod.metadata.namespace
            && selector.is_none_or(|selector| selects(selector, pod.metadata.labels.as_ref()))
    })
}

fn has_type(policy: &NetworkPolicy, wanted: &str) -> bool {
    let Some(spec) = &policy.spec else {
        return false;
    };
    match spec.policy_types.as_deref() {
        None | Some([]) => {
            wanted == "Ingress" || spec.egress.as_ref().is_some_and(|rules| !rules.is_empty())
        }
        Some(types) => types.iter().any(|one| one == wanted),
    }
}

fn peers(
    cluster: &Cluster,
    policy: &NetworkPolicy,
    list: Option<&[NetworkPolicyPeer]>,
    party: Party<'_>,
) -> bool {
    let list = list.unwrap_or_default();
    list.is_empty() || list.iter().any(|one| peer(cluster, policy, one, party))
}

fn peer(
    cluster: &Cluster,
    policy: &NetworkPolicy,
    peer: &NetworkPolicyPeer,
    party: Party<'_>,
) -> bool {
    if let Some(block) = &peer.ip_block {
        return holds(&block.cidr, party.address)
            && !block
                .except
                .iter()
                .flatten()
                .any(|text| holds(text, party.address));
    }
    let Some(pod) = party.pod else { return false };
    let namespace = match &peer.namespace_selector {
        None => policy.metadata.namespace == pod.metadata.namespace,
        Some(selector) => selects_namespace(cluster, selector, pod),
    };
    namespace
        && peer
            .pod_selector
            .as_ref()
            .is_none_or(|selector| selects(selector, pod.metadata.labels.as_ref()))
}

fn holds(cidr: &str, address: IpAddr) -> bool {
    cidr.parse::<IpNet>()
        .is_ok_and(|net| net.contains(&address))
}

fn selects_namespace(cluster: &Cluster, selector: &LabelSelector, pod: &Pod) -> bool {
    let own = cluster
        .namespaces
        .iter()
        .find(|one| one.metadata.name == pod.metadata.namespace);
    own.is_some_and(|own| selects(selector, own.metadata.labels.as_ref()))
}

fn ports(
    list: Option<&[NetworkPolicyPort]>,
    target: Target<'_>,
    number: impl Fn(&str) -> Option<i32>,
) -> bool {
    let list = list.unwrap_or_default();
    list.is_empty()
        || list.iter().any(|port| {
            port.protocol.as_deref().unwrap_or("TCP") == target.protocol
                && match &port.port {
                    None => true,
                    Some(IntOrString::Int(first)) => {
                        (*first..=port.end_port.unwrap_or(*first)).contains(&i32::from(target.port))
                    }
                    Some(IntOrString::String(name)) => number(name) == Some(i32::from(target.port)),
                }
        })
}

/// The number of a named port of a pod.
fn number(pod: &Pod, name: &str, protocol: &str) -> Option<i32> {
    let containers = pod.spec.iter().flat_map(|spec| &spec.containers);
    let mut ports = containers.flat_map(|container| container.ports.iter().flatten());
    let is = |port: &k8s_openapi::api::core::v1::ContainerPort| {
        port.name.as_deref() == Some(name) && port.protocol.as_deref().unwrap_or("TCP") == protocol
    };
    ports.find(|port| is(port)).map(|port| port.container_port)
}

fn selects(selector: &LabelSelector, labels: Option<&BTreeMap<String, String>>) -> bool {
    let value = |key: &str| labels.and_then(|labels| labels.get(key));
    let labels = selector
        .match_labels
        .iter()
        .flatten()
        .all(|(key, wanted)| value(key) == Some(wanted));
    let expressions = selector.match_expressions.iter().flatten().all(|one| {
        let listed = value(&one.key)
            .is_some_and(|value| one.values.iter().flatten().any(|wanted| wanted == value));
        match one.operator.as_str() {
            "In" => listed,
            "NotIn" => !listed,
            "Exists" => value(&one.key).is_some(),
            _ => value(&one.key).is_none(),
        }
    });
    labels && expressions
}
