//! What all policies of a pod deny together. In doubt, a connection counts as allowed.

use std::net::IpAddr;

use skep_netmodel::{Action, Direction, Tier};

use super::model::{Peer, Policy, Rule};
use crate::Kind;
use crate::Severity::Warning;
use crate::finding::{Problem, some_of};
use crate::index::Index;
use crate::object::{Pod, Service, protocol};

/// How much of the connections in question a rule matches.
enum Overlap {
    None,
    Some,
    All,
}

impl Rule {
    /// For the connections of all pods to a port.
    fn overlap(&self, pod: &Pod, number: i32, protocol: &str) -> Overlap {
        match self.has_port(pod, number, protocol) {
            true if self.peers.iter().any(Peer::is_all_pods) => Overlap::All,
            true => Overlap::Some,
            false => Overlap::None,
        }
    }
}

/// Reports a Service whose pods no pod can reach on any of its ports.
pub(crate) fn blocks_service(
    index: &Index<'_>,
    service: &Service,
    pods: &[&Pod],
) -> Option<Problem> {
    let mut found = None;
    for pod in pods.iter().filter(|_| !service.is_headless()) {
        let policies = index.policies_of(pod);
        for port in service.ports() {
            let number = pod.target(port)?;
            let protocol = protocol(&port.protocol);
            let overlap = |_: &Policy, rule: &Rule| rule.overlap(pod, number, protocol);
            let policy = denier(index, &policies, Direction::Ingress, pod, &overlap)?;
            found.get_or_insert((policy, pod));
        }
    }
    let (policy, pod) = found?;
    let ports = service
        .ports()
        .iter()
        .filter_map(|it| Some(format!("{}/{}", pod.target(it)?, protocol(&it.protocol))));
    let ports = some_of(ports);
    let cause = format!(
        "{:?} {} isolates {pod}, and no rule admits {ports}",
        policy.kind, policy.metadata.name
    );
    // A policy that allows nothing is meant to deny.
    let allows = policy.tier == Tier::NetworkPolicy
        && policy
            .rules
            .iter()
            .any(|it| it.direction == Direction::Ingress);
    Some(Warning.unless(!allows).of(
        "BlockedByPolicy",
        &cause,
        &format!("allow ingress to {ports} from the clients"),
    ))
}

/// Whether the policies of a pod deny all pods' connections to a port.
pub(crate) fn blocks_port(index: &Index<'_>, pod: &Pod, number: u16, protocol: &str) -> bool {
    let policies = index.policies_of(pod);
    let overlap = |_: &Policy, rule: &Rule| rule.overlap(pod, number.into(), protocol);
    denier(index, &policies, Direction::Ingress, pod, &overlap).is_some()
}

/// Reports a policy that allows destinations with names, but whose pods cannot resolve them.
pub(super) fn blocks_dns(index: &Index<'_>, policy: &Policy) -> Option<Problem> {
    let has_name = |peer: &Peer| match peer {
        Peer::Domains(_) => true,
        _ if policy.kind != Kind::NetworkPolicy => false,
        Peer::Networks(networks) => networks.iter().any(|net| net.prefix_len() == 0),
        _ => true,
    };
    let mut rules = policy
        .rules
        .iter()
        .filter(|it| it.direction == Direction::Egress && policy.enforces(it));
    rules.find(|rule| {
        !policy.is_audit && (rule.peers.is_empty() || rule.peers.iter().any(has_name))
    })?;
    let dns = &index.cluster.dns;
    let service = index.services.get(&("kube-system", "kube-dns"));
    let address = service.and_then(|it| it.spec.cluster_ip.as_ref()?.parse::<IpAddr>().ok());
    let overlap = |policy: &Policy, rule: &Rule| {
        let includes = |peer: &Peer| match peer {
            Peer::Networks(all) => address.map_or(rule.action != Action::Deny, |it| {
                all.iter().any(|net| net.contains(&it))
            }),
            _ => policy.may_include(index, peer, dns),
        };
        let matches = rule.has_port(dns, 53, "UDP")
            && (rule.peers.is_empty() || rule.peers.iter().any(includes));
        if matches { Overlap::All } else { Overlap::None }
    };
    let mut pods = super::pods(index, policy, &policy.subject)?
        .filter(|it| it.is_active() && !std::ptr::eq(*it, dns));
    let (pod, denier) = pods.find_map(|pod| {
        Some((
            pod,
            denier(
                index,
                &index.policies_of(pod),
                Direction::Egress,
                dns,
                &overlap,
            )?,
        ))
    })?;
    let kind = denier.kind;
    let name = &denier.metadata.name;
    let cause =
        format!("{pod} cannot resolve the names of its destinations: {kind:?} {name} denies DNS");
    let remedy = "allow egress to 53/UDP and 53/TCP of the pods k8s-app=kube-dns in kube-system";
    Some(Warning.of("DNSBlocked", &cause, remedy))
}

/// The policy that denies all connections in question to `destination`.
fn denier<'a>(
    index: &Index<'_>,
    policies: &[&'a Policy],
    direction: Direction,
    destination: &Pod,
    overlap: &dyn Fn(&Policy, &Rule) -> Overlap,
) -> Option<&'a Policy> {
    let cost = policies
        .iter()
        .flat_map(|policy| &policy.rules)
        .map(|rule| rule.cost)
        .sum::<usize>()
        + policies.len();
    let is_known = index.cluster.knows(
        Kind::NetworkPolicy,
        index.cluster.scope.as_deref().unwrap_or_default(),
    );
    if policies.is_empty() || !is_known || !index.charge(cost * destination.cost()) {
        return None;
    }
    let rules_of = |policy: &'a Policy| {
        policy
            .rules
            .iter()
            .filter(move |it| it.direction == direction && policy.enforces(it))
    };
    for tier in [Tier::Admin, Tier::NetworkPolicy, Tier::Baseline] {
        let own = policies
            .iter()
            .copied()
            .filter(|policy| policy.tier == tier);
        let mut rules = Vec::from_iter(
            own.clone()
                .flat_map(|policy| rules_of(policy).map(move |rule| (policy, rule))),
        );
        rules.sort_by_key(|(policy, rule)| (policy.priority, rule.number));
        let mut has_passed = false;
        for (policy, rule) in rules {
            match (rule.action, overlap(policy, rule)) {
                (_, Overlap::None) | (Action::Deny, Overlap::Some) => {}
                (Action::Accept, _) => return None,
                (Action::Pass, Overlap::Some) => has_passed = true,
                (Action::Deny, Overlap::All) if !has_passed => return Some(policy),
                (_, Overlap::All) => break,
            }
        }
        let isolating = own.filter(|policy| policy.isolates.contains(&direction));
        if let Some(policy) = isolating.max_by_key(|&policy| rules_of(policy).count()) {
            return Some(policy);
        }
    }
    None
}
