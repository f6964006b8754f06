//! Decodes ClusterNetworkPolicies and NodeNetworkPolicies.

use super::{Policy, PolicyRule, is_audit, parse_net};
use crate::identity::PROTOCOLS;
use crate::policy::cluster::{ClusterPeer, ClusterRule, ProtocolMatch};
use crate::policy::group::{GroupKey, Peer, Scope};
use crate::policy::{Action, ClusterNetworkPolicy, Direction, Enforcement, PodGroup, Ports, Tier};
use crate::selector::Selector;
use crate::{Cause, ObjectName, Problem};

const PRIORITY_MAX: u16 = 1_000;
/// RFC 1035, 2.3.4, without the final dot.
const DOMAIN_LEN_MAX: usize = 253;

/// Decodes a policy. A rule with a part that is not understood fails closed. `None` if the tier or
/// the subject is not.
pub(crate) fn parse_cluster(
    policy: &ClusterNetworkPolicy,
    name: &ObjectName,
    problems: &mut Vec<Problem>,
) -> Option<Policy> {
    let spec = &policy.spec;
    let tier = match spec.tier.as_str() {
        "Admin" => Tier::Admin,
        "Baseline" => Tier::Baseline,
        _ => return None,
    };
    let is_for_node = policy.is_for_nodes();
    let subjects = match is_for_node {
        true => PodGroup {
            scope: Scope::Node,
            pods: Selector::default(),
        },
        false => selectors(&spec.subject).map(|(namespaces, pods)| PodGroup {
            scope: Scope::Selected(namespaces),
            pods,
        })?,
    };
    let is_audit = is_audit("ClusterNetworkPolicy", &policy.metadata, name, problems);
    let mut rules = |direction: Direction, rules: &[ClusterRule]| {
        let parse = |(index, rule): (usize, &ClusterRule)| {
            parse_rule(rule, direction, is_for_node).unwrap_or_else(|field| {
                let closed = PolicyRule::closed(action(rule).unwrap_or(Action::Deny));
                let cause = Cause::FailsClosed(closed.action == Action::Deny);
                let field = format!("spec.{direction}[{index}].{field}");
                problems.push(Problem::limit("ClusterNetworkPolicy", name, &field, cause));
                closed
            })
        };
        rules.iter().enumerate().map(parse).collect()
    };
    Some(Policy {
        subjects,
        tier,
        is_audit,
        // A node's failsafe ports have priority 0.
        priority: spec.priority.clamp(0, PRIORITY_MAX.into()) as u16 + u16::from(is_for_node),
        failsafe: spec.failsafe.clone(),
        enforced: Enforcement {
            ingress: !spec.ingress.is_empty(),
            egress: !spec.egress.is_empty(),
        },
        ingress: rules(Direction::Ingress, &spec.ingress),
        egress: rules(Direction::Egress, &spec.egress),
    })
}

/// The error is the field that is not understood.
fn parse_rule(
    rule: &ClusterRule,
    direction: Direction,
    is_for_node: bool,
) -> Result<PolicyRule, String> {
    let mut parsed = PolicyRule {
        action: action(rule).ok_or("action")?,
        ..PolicyRule::default()
    };
    let field = if direction == Direction::Ingress {
        "from"
    } else {
        "to"
    };
    if rule.peers.is_empty() {
        return Err(field.to_owned());
    }
    for (index, peer) in rule.peers.iter().enumerate() {
        let peers = match &peer.domain_names {
            _ if is_for_node => peers(peer),
            _ if direction == Direction::Ingress => pods(peer),
            Some(names) => names
                .iter()
                .map(|name| domain(name).filter(|_| parsed.action == Action::Accept))
                .collect(),
            None => peers(peer),
        };
        parsed
            .peers
            .extend(peers.ok_or_else(|| format!("{field}[{index}]"))?);
    }
    if parsed.action == Action::Deny && parsed.peers.iter().any(|peer| peer.by_identity().is_some())
    {
        parsed.peers.push(Peer::UnknownPod);
    }
    parsed
        .blocks
        .extend(rule.protocols.is_empty().then_some(Ports::ANY));
    for (index, protocol) in rule.protocols.iter().enumerate() {
        match &protocol.destination_named_port {
            Some(name) => parsed
                .named
                .extend(PROTOCOLS.map(|proto| (name.clone(), proto))),
            None => parsed
                .blocks
                .extend(ports(protocol).ok_or_else(|| format!("protocols[{index}]"))?),
        }
    }
    Ok(parsed.with_named_peers(direction))
}

fn action(rule: &ClusterRule) -> Option<Action> {
    match rule.action.as_str() {
        "Accept" => Some(Action::Accept),
        "Pass" => Some(Action::Pass),
        "Deny" => Some(Action::Deny),
        _ => None,
    }
}

fn peers(peer: &ClusterPeer) -> Option<Vec<Peer>> {
    let Some(networks) = &peer.networks else {
        return pods(peer);
    };
    let block = |cidr| {
        Peer::Group(GroupKey::Block {
            namespace: String::new(),
            cidr,
            except: Vec::new(),
        })
    };
    networks
        .iter()
        .map(|text| parse_net(text).map(block))
        .collect()
}

fn pods(peer: &ClusterPeer) -> Option<Vec<Peer>> {
    selectors(peer).map(|(namespaces, pods)| vec![Peer::of_pods(namespaces, pods)])
}

/// A domain name, or `*.` and one (NPEP-133).
fn domain(text: &str) -> Option<Peer> {
    let text = text.strip_suffix('.').unwrap_or(text);
    let is_label = |it: &str| {
        !it.is_empty()
            && it
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    };
    let is_valid = text.len() <= DOMAIN_LEN_MAX
        && text
            .strip_prefix("*.")
            .unwrap_or(text)
            .split('.')
            .all(is_label);
    is_valid.then(|| Peer::Group(GroupKey::Domain(text.to_ascii_lowercase())))
}

/// The selectors of namespaces and of pods.
fn selectors(peer: &ClusterPeer) -> Option<(Selector, Selector)> {
    match &peer.pods {
        Some(pods) => {
            Selector::parse(&pods.namespace_selector).zip(Selector::parse(&pods.pod_selector))
        }
        None => Some((
            Selector::parse(peer.namespaces.as_ref()?)?,
            Selector::default(),
        )),
    }
}

fn ports(protocol: &ProtocolMatch) -> Option<Vec<Ports>> {
    let mut each = [&protocol.tcp, &protocol.udp, &protocol.sctp]
        .into_iter()
        .zip(PROTOCOLS);
    let (port, proto) =
        each.find_map(|(ports, proto)| Some((&ports.as_ref()?.destination_port, proto)))?;
    let (first, last) = port
        .range
        .map(|range| (range.start, range.end))
        .or(port.number.zip(port.number))?;
    let first = u16::try_from(first).ok()?;
    let last = u16::try_from(last).ok()?;
    (first <= last).then(|| Ports::range(proto, first, last))
}
