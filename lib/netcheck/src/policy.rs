//! The checks of NetworkPolicies, ClusterNetworkPolicies and NodeNetworkPolicies.

mod denial;
mod effect;
mod model;

use std::collections::HashMap;
use std::net::IpAddr;

use ipnet::IpNet;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use skep_kubernetes::selector;
use skep_netmodel::{Direction, Tier};

pub use self::denial::{Denied, Remote, why_denied};
pub(crate) use self::effect::{blocks_port, blocks_service};
pub(crate) use self::model::Policy;
use self::model::{Peer, Port, Rule};
use crate::Kind;
use crate::Severity::{Error, Warning};
use crate::finding::{Problem, some_of};
use crate::index::Index;
use crate::nearest::{self, Miss};
use crate::object::{Meta, Named, Pod, port_text, protocol};
use crate::service::Exposed;

/// The destinations of a policy's rule whose Services `skep net check` compares with the rule's
/// ports. Further ones are not compared.
#[doc(alias = "limit")]
const COMPARED_DESTINATIONS_MAX: usize = 16;

pub(crate) fn check_all(index: &mut Index<'_>, exposed: &Exposed<'_>) {
    let cluster = index.cluster;
    let mut cluster_ips = HashMap::new();
    for service in cluster.services.iter().filter(|service| !service.is_dns()) {
        let addresses = service
            .spec
            .cluster_ips
            .iter()
            .flatten()
            .filter_map(|text| text.parse::<IpAddr>().ok());
        cluster_ips.extend(addresses.map(|address| (IpNet::from(address), &service.metadata)));
    }
    let ordered = Vec::from_iter(
        cluster
            .policies
            .iter()
            .filter(|policy| policy.tier != Tier::NetworkPolicy),
    );
    for policy in cluster
        .policies
        .iter()
        .filter(|policy| cluster.scope.is_none() || policy.kind.is_namespaced())
    {
        index.check(policy.kind, &policy.metadata, |index| {
            let invalid = policy
                .invalid
                .iter()
                .map(|it| format!("{}: {}", it.field, it.cause));
            let mut problems = Vec::from_iter(
                invalid.map(|cause| Error.of("InvalidField", &cause, "correct the field")),
            );
            problems.extend(subject(index, policy));
            problems.extend(effect::blocks_dns(index, policy));
            for rule in &policy.rules {
                if !policy.enforces(rule) {
                    let cause = format!(
                        "spec.{} is ignored, because spec.policyTypes lacks it",
                        rule.direction
                    );
                    problems.push(Error.of(
                        "RulesIgnored",
                        &cause,
                        &format!("add {:?} to spec.policyTypes", rule.direction),
                    ));
                    continue;
                }
                problems.extend(peers(index, policy, rule));
                problems.extend(
                    rule.ports
                        .iter()
                        .filter_map(|port| named_port(index, policy, rule, port)),
                );
                problems.extend(service_port(index, policy, rule, exposed));
                problems.extend(cluster_ip(rule, &cluster_ips));
                problems.extend(shadowed(index, policy, rule, &ordered));
            }
            problems
        });
    }
}

fn subject(index: &Index<'_>, policy: &Policy) -> Option<Problem> {
    if let Some(miss) = miss(index, policy, &policy.subject) {
        let severity = if miss.is_typo { Error } else { Warning };
        let cause = miss.cause;
        return Some(severity.of(
            "SelectorMatchesNothing",
            &format!("the policy applies to nothing: {cause}"),
            &miss.remedy,
        ));
    }
    let mut pods = pods(index, policy, &policy.subject)
        .filter(|_| !selector::is_empty(policy.subject.pod_selector()))?;
    let first = pods.next().filter(|pod| pod.spec.host_network)?;
    let cause =
        format!("the policy has no effect: all its pods use the host's network, such as {first}");
    pods.all(|pod| pod.spec.host_network)
        .then(|| Warning.of("HostNetwork", &cause, "use a NodeNetworkPolicy"))
}

/// Charts list peers that may never be installed. So one among others needs to look like a typo.
fn peers(index: &Index<'_>, policy: &Policy, rule: &Rule) -> Vec<Problem> {
    let misses = Vec::from_iter(
        rule.peers
            .iter()
            .filter_map(|peer| peer_miss(index, policy, peer)),
    );
    let problem = |miss: &Miss| {
        let severity = Warning.unless(!miss.is_typo && misses.len() < rule.peers.len());
        severity.of(
            "PeerMatchesNothing",
            &format!("{}: {}", rule.field(), miss.cause),
            &miss.remedy,
        )
    };
    misses.iter().map(problem).collect()
}

/// Like [`miss`], for a rule's peer, whose pods may be in another namespace.
fn peer_miss(index: &Index<'_>, policy: &Policy, peer: &Peer) -> Option<Miss> {
    let mut miss = miss(index, policy, peer)?;
    let (Peer::Pods(None, labels), false) = (peer, miss.is_typo) else {
        return Some(miss);
    };

    miss.cause = format!("in namespace {}, {}", policy.metadata.namespace, miss.cause);
    if let Some(pod) = index.find_anywhere(labels) {
        let other = &pod.metadata.namespace;
        miss.cause = format!(
            "{}; {pod} in namespace {other} matches, but the peer has no namespaceSelector",
            miss.cause
        );
        miss.remedy = denial::add_namespace_selector(other);
    } else if index.cluster.scope.is_some() {
        "correct the selector, label the pods, or add a namespaceSelector if they are elsewhere"
            .clone_into(&mut miss.remedy);
    }
    Some(miss)
}

fn named_port(index: &Index<'_>, policy: &Policy, rule: &Rule, port: &Port) -> Option<Problem> {
    let Port::Named(own, name) = port else {
        return None;
    };
    let protocols = ["TCP", "UDP", "SCTP"]
        .into_iter()
        .filter(|it| own.as_deref().is_none_or(|own| own == *it));
    let mut first = None;
    for peer in destinations(policy, rule) {
        for pod in pods(index, policy, peer)? {
            if protocols
                .clone()
                .any(|protocol| pod.port_named(name, protocol).is_some())
            {
                return None;
            }
            first.get_or_insert(pod);
        }
    }
    let field = rule.field();
    let pod = first?;
    let declared = some_of(pod.ports().map(port_text));
    let cause = format!(
        "{field}: no destination has a port named {name} with this protocol; {pod} declares {declared}"
    );
    Some(Error.of(
        "NamedPortNotFound",
        &cause,
        "use the name or number of a container's port",
    ))
}

fn service_port(
    index: &Index<'_>,
    policy: &Policy,
    rule: &Rule,
    exposed: &Exposed<'_>,
) -> Option<Problem> {
    rule.ports.first()?;
    // A rule for whole namespaces is not written for one Service.
    let peers = destinations(policy, rule)
        .iter()
        .filter(|peer| !selector::is_empty(peer.pod_selector()));
    let cost = policy
        .rules
        .iter()
        .take_while(|_| index.charge(1))
        .map(|rule| rule.cost)
        .sum::<usize>();
    for pod in peers
        .filter_map(|peer| pods(index, policy, peer))
        .flatten()
        .take(COMPARED_DESTINATIONS_MAX)
    {
        let services = exposed
            .get(&(pod.metadata.namespace.clone(), pod.metadata.name.clone()))
            .into_iter()
            .flatten();
        let ports = services.flat_map(|service| {
            service
                .ports()
                .iter()
                .map(move |port| (&service.metadata.name, port))
        });
        for (name, port) in ports.take_while(|_| index.charge(cost * pod.cost())) {
            let (number, protocol, Some(target)) =
                (port.port, protocol(&port.protocol), pod.target(port))
            else {
                continue;
            };
            if rule.has_port(pod, number, protocol)
                && !policy
                    .rules
                    .iter()
                    .any(|it| it.direction == rule.direction && it.has_port(pod, target, protocol))
                && pod
                    .ports()
                    .all(|declared| declared.container_port != number)
            {
                let cause = format!(
                    "{}: {number} is the port of Service {name}, but policies see the pod's port",
                    rule.field()
                );
                return Some(Error.of(
                    "ServicePortInPolicy",
                    &cause,
                    &format!("change the port to {target}"),
                ));
            }
        }
    }
    None
}

fn cluster_ip(rule: &Rule, cluster_ips: &HashMap<IpNet, &Meta>) -> Option<Problem> {
    let networks = rule.peers.iter().filter_map(|peer| {
        if let Peer::Networks(all) = peer {
            Some(all)
        } else {
            None
        }
    });
    let (
        net,
        Meta {
            namespace, name, ..
        },
    ) = networks
        .flatten()
        .find_map(|net| Some((net, *cluster_ips.get(net)?)))?;
    let cause = format!(
        "{}: {net} is the cluster IP of {namespace}/{name}, but policies see the backend's address",
        rule.field()
    );
    Some(Warning.of(
        "ClusterIPInPolicy",
        &cause,
        "select the Service's pods, or list the addresses of its endpoints",
    ))
}

fn shadowed(
    index: &Index<'_>,
    policy: &Policy,
    rule: &Rule,
    ordered: &[&Policy],
) -> Option<Problem> {
    let others = ordered
        .iter()
        .take_while(|_| policy.tier != Tier::NetworkPolicy && index.charge(1));
    let others = others.filter(|it| {
        (it.kind, it.tier, it.is_audit) == (policy.kind, policy.tier, policy.is_audit)
    });
    let others = others.filter(|other| other.subject.covers(&policy.subject));
    let (other, first) = others
        .flat_map(|other| other.rules.iter().map(move |rule| (other, rule)))
        .filter(|(other, it)| (other.priority, it.number) < (policy.priority, rule.number))
        .filter(|(_, it)| index.charge(it.cost) && it.covers(rule))
        .min_by_key(|(other, it)| (other.priority, it.number))
        .filter(|(_, it)| it.action != rule.action)?;
    let field = rule.field();
    let earlier = first.field();
    let name = &other.metadata.name;
    let cause = format!(
        "{field} is never reached: {earlier} of {name} matches first, with the action {:?}",
        first.action
    );
    Some(Error.of(
        "RuleShadowed",
        &cause,
        "move the rule up, or give its policy a lower priority number",
    ))
}

fn destinations<'a>(policy: &'a Policy, rule: &'a Rule) -> &'a [Peer] {
    if rule.direction == Direction::Ingress {
        std::slice::from_ref(&policy.subject)
    } else {
        &rule.peers
    }
}

/// Explains a peer that is known to select nothing. Selecting all of an empty namespace is fine.
fn miss(index: &Index<'_>, policy: &Policy, peer: &Peer) -> Option<Miss> {
    let among = |noun: &str, selector: &LabelSelector, all: &[Named]| {
        let candidates = all
            .iter()
            .map(|it| (&it.metadata.name, &it.metadata.labels));
        (!selector::is_empty(selector)).then(|| nearest::explain(index, noun, selector, candidates))
    };
    match peer {
        Peer::Nodes(nodes) if index.cluster.knows(Kind::Node, "") => {
            let all = &index.cluster.nodes;
            if all.iter().any(|node| index.matches(nodes, &node.metadata)) {
                None
            } else {
                among("node", nodes, all)
            }
        }
        Peer::Pods(scope, labels) => {
            let mut names = namespaces(index, policy, scope.as_ref())?.peekable();
            if names.peek().is_none() {
                return among("namespace", scope.as_ref()?, &index.cluster.namespaces);
            }
            let candidates = names
                .flat_map(|name| index.pods_in(name))
                .map(|pod| (pod, &pod.metadata.labels));
            let is_missing =
                !selector::is_empty(labels) && pods(index, policy, peer)?.next().is_none();
            is_missing.then(|| nearest::explain(index, "pod", labels, candidates))
        }
        _ => None,
    }
}

/// The namespaces of a peer. `None` if they are unknown.
fn namespaces<'a>(
    index: &'a Index<'a>,
    policy: &'a Policy,
    selector: Option<&'a LabelSelector>,
) -> Option<Box<dyn Iterator<Item = &'a str> + 'a>> {
    let Some(selector) = selector else {
        return Some(Box::new(std::iter::once(
            policy.metadata.namespace.as_str(),
        )));
    };
    let all = match selector
        .match_labels
        .as_ref()
        .and_then(|labels| labels.get("kubernetes.io/metadata.name"))
    {
        _ if !index.cluster.knows(Kind::Namespace, "") || !index.charge(1) => return None,
        Some(name) => index.namespaces.range(name.as_str()..=name.as_str()),
        None => index.namespaces.range(""..),
    };
    Some(Box::new(
        all.filter(move |(_, meta)| index.matches(selector, meta))
            .map(|(name, _)| *name),
    ))
}

/// The pods and templates of a peer. `None` if they are unknown, or it selects something else.
fn pods<'a>(
    index: &'a Index<'a>,
    policy: &'a Policy,
    peer: &'a Peer,
) -> Option<impl Iterator<Item = &'a Pod>> {
    let Peer::Pods(scope, labels) = peer else {
        return None;
    };
    let is_known = index.cluster.knows(
        Kind::Pod,
        if scope.is_some() {
            ""
        } else {
            &policy.metadata.namespace
        },
    );
    let names =
        namespaces(index, policy, scope.as_ref()).filter(|_| is_known && index.charge(1))?;
    Some(names.flat_map(move |name| index.select(name, labels)))
}
