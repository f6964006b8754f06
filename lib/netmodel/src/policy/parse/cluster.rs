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

/// The field of a rule that is not understood. It is displayed as its path below the rule.
#[derive(Debug, thiserror::Error)]
enum InvalidField {
    #[error("action")]
    Action,
    /// The list of peers, `from` or `to`, is empty.
    #[error("{0}")]
    NoPeers(&'static str),
    #[error("{0}[{1}]")]
    Peer(&'static str, usize),
    #[error("protocols[{0}]")]
    Protocol(usize),
}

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
        // The server sends a NodeNetworkPolicy only to the nodes that it selects.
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
                // An unknown action may be a stricter one than Accept.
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

fn parse_rule(
    rule: &ClusterRule,
    direction: Direction,
    is_for_node: bool,
) -> Result<PolicyRule, InvalidField> {
    let mut parsed = PolicyRule {
        action: action(rule).ok_or(InvalidField::Action)?,
        ..PolicyRule::default()
    };

    let field = if direction == Direction::Ingress {
        "from"
    } else {
        "to"
    };
    // Unlike in a NetworkPolicy, an empty list does not stand for all peers.
    if rule.peers.is_empty() {
        return Err(InvalidField::NoPeers(field));
    }
    for (index, peer) in rule.peers.iter().enumerate() {
        let peers = match &peer.domain_names {
            // Domain names apply only to the egress of pods.
            _ if is_for_node => peers(peer),
            _ if direction == Direction::Ingress => pods(peer),
            // A pod could evade a Deny by not resolving the name.
            Some(names) => names
                .iter()
                .map(|name| domain(name).filter(|_| parsed.action == Action::Accept))
                .collect(),
            None => peers(peer),
        };
        let peers = peers.ok_or(InvalidField::Peer(field, index))?;
        parsed.peers.extend(peers);
    }

    // A pod that the node has not heard of yet may be one of those that are denied (ADR 333).
    let has_pods = parsed.peers.iter().any(|peer| peer.by_identity().is_some());
    if parsed.action == Action::Deny && has_pods {
        parsed.peers.push(Peer::UnknownPod);
    }

    if rule.protocols.is_empty() {
        parsed.blocks.push(Ports::ANY);
    }
    for (index, protocol) in rule.protocols.iter().enumerate() {
        if let Some(name) = &protocol.destination_named_port {
            // The rule names no protocol: the pod's port has it.
            parsed
                .named
                .extend(PROTOCOLS.map(|proto| (name.clone(), proto)));
        } else {
            let blocks = ports(protocol).ok_or(InvalidField::Protocol(index))?;
            parsed.blocks.extend(blocks);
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
    let domain = text.strip_prefix("*.").unwrap_or(text);
    let is_valid = text.len() <= DOMAIN_LEN_MAX && domain.split('.').all(is_label);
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

    let (first, last) = match port.range {
        Some(range) => (range.start, range.end),
        None => (port.number?, port.number?),
    };
    let first = u16::try_from(first).ok()?;
    let last = u16::try_from(last).ok()?;
    (first <= last).then(|| Ports::range(proto, first, last))
}
