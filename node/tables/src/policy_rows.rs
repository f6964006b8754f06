//! Decodes the policy tables, with names.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::Serialize;
use skep_abi::{
    ACTION_ACCEPT, ACTION_PASS, BLOCK_BITS_OWNER, BlockPrefix, EndpointFlags, Ip, PEER_ANY_POD,
    PEER_ANYONE, PEER_OTHER_NODES, PEER_UNKNOWN_POD, POLICY_AUDIT, POLICY_BITS_PEER,
    POLICY_BITS_PROTO, POLICY_EGRESS, POLICY_INGRESS, Peer, PolicyPrefix, PolicyRow, PolicyRule,
    RuleKey, TIER_ADMIN, TIER_BASELINE, TIER_DEFAULT,
};
use skep_netmodel::{Enforcement, Ports};

use crate::difference::{Difference, compare};
use crate::policy::encode;
use crate::prefix::prefix_text;
use crate::{PolicyDump, Show as _};

/// A rule in a row of `POLICY`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct PolicyEntry {
    /// Id of the identity that the policy selects.
    pub subject_id: u32,
    /// The pods.
    pub subject: String,
    /// `ingress` or `egress`. With ` (audit)`, the row is as if all policies were enforced.
    pub direction: &'static str,
    /// Id of the peer.
    pub peer_id: u32,
    /// The peer.
    pub peer: String,
    /// `any`, `TCP`, `80/TCP`, `80-95/TCP`.
    pub ports: String,
    /// `allow`, `pass` or `deny`.
    pub verdict: &'static str,
    /// The rule, as [`rule_text`] writes it.
    pub rule: String,
    /// Policy lookups that the rule decided or passed on.
    pub hits: u64,
}

/// An address with its id in the policy tables.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct IdentityEntry {
    /// A pod's address, or an address block.
    pub address: String,
    /// Id.
    pub id: u32,
    /// Namespace and labels of the pods, or the block.
    pub labels: String,
    /// Id of the pod's namespace; 0 for a block.
    pub namespace_id: u32,
    /// Directions in which policies select the pod, if it is on this node: `none`, `ingress`,
    /// `egress`, `both`; empty for others.
    pub enforced: String,
}

/// The policies' rules in all rows, with their hits, sorted by their texts.
pub fn decode_policy(dump: &PolicyDump, hits: &BTreeMap<RuleKey, u64>) -> Vec<PolicyEntry> {
    let rules = dump
        .rows
        .iter()
        .flat_map(|(prefix, row)| [(prefix, row.admin), (prefix, row.other)]);
    let entry = |(prefix, rule): (&PolicyPrefix, PolicyRule)| {
        let key = RuleKey {
            policy: rule.policy,
            index: rule.index(),
            direction: prefix.key.direction,
            pad: 0,
        };
        PolicyEntry {
            hits: hits.get(&key).copied().unwrap_or(0),
            ..decode_rule(prefix, rule, &dump.names)
        }
    };

    // Policy 0 is an empty slot, or the default that no policy has set.
    let mut entries: Vec<PolicyEntry> = rules
        .filter(|(_, rule)| rule.policy != 0)
        .map(entry)
        .collect();
    entries.sort_by(|a, b| {
        (&a.subject, a.direction, &a.peer, &a.ports).cmp(&(
            &b.subject,
            b.direction,
            &b.peer,
            &b.ports,
        ))
    });
    entries
}

/// A rule as `namespace/name ingress[0]`, `Admin:name egress[1]` or `Baseline:name egress[2]`.
/// The isolation by a NetworkPolicy is `namespace/name`. `policy` is the text of the policy's id,
/// and `direction` is that of a row's key.
pub fn rule_text(rule: PolicyRule, policy: &str, direction: u8) -> String {
    let name = policy.trim_start_matches("policy ");
    let tier = match rule.tier() {
        TIER_DEFAULT => return name.to_owned(),
        TIER_ADMIN => "Admin:",
        TIER_BASELINE => "Baseline:",
        _ => "",
    };
    format!(
        "{tier}{name} {}[{}]",
        direction_text(direction & !POLICY_AUDIT),
        rule.index()
    )
}

pub(crate) fn action_text(rule: PolicyRule) -> &'static str {
    match rule.action() {
        ACTION_ACCEPT => "allow",
        ACTION_PASS => "pass",
        _ => "deny",
    }
}

pub(crate) fn direction_text(direction: u8) -> &'static str {
    match direction {
        POLICY_INGRESS => "ingress",
        POLICY_EGRESS => "egress",
        POLICY_AUDIT => "ingress (audit)",
        _ => "egress (audit)",
    }
}

fn decode_rule(
    prefix: &PolicyPrefix,
    rule: PolicyRule,
    names: &BTreeMap<u32, String>,
) -> PolicyEntry {
    let key = &prefix.key;
    PolicyEntry {
        subject_id: key.subject,
        subject: id_text(names, key.subject),
        direction: direction_text(key.direction),
        peer_id: key.peer,
        peer: id_text(names, key.peer),
        ports: decode_ports(prefix).to_string(),
        verdict: action_text(rule),
        rule: rule_text(rule, &id_text(names, rule.policy), key.direction),
        hits: 0,
    }
}

pub(crate) fn decode_ports(prefix: &PolicyPrefix) -> Ports {
    if prefix.bits <= POLICY_BITS_PEER {
        return Ports::ANY;
    }
    let bits = u8::try_from(prefix.bits.saturating_sub(POLICY_BITS_PROTO)).unwrap_or(16);
    Ports {
        proto: prefix.key.proto,
        port: prefix.key.port.get(),
        bits,
    }
}

/// The name of a policy id, or the meaning of a reserved one.
pub(crate) fn id_text(names: &BTreeMap<u32, String>, id: u32) -> String {
    match id {
        PEER_ANYONE => "anyone".to_owned(),
        PEER_ANY_POD => "any pod".to_owned(),
        PEER_UNKNOWN_POD => "unknown pods".to_owned(),
        PEER_OTHER_NODES => "host ports of other nodes".to_owned(),
        id => names.get(&id).cloned().unwrap_or_else(|| format!("?{id}")),
    }
}

fn identity_text(names: &BTreeMap<u32, String>, peer: &Peer) -> String {
    let state = if peer.is_deleted == 0 {
        ""
    } else {
        " (deleted)"
    };
    format!("{}{state}", id_text(names, peer.identity))
}

/// Pods and address blocks with their ids, sorted by address.
pub fn decode_identities(dump: &PolicyDump) -> Vec<IdentityEntry> {
    let pods = dump.peers.iter().map(|(address, peer)| IdentityEntry {
        address: address.to_string(),
        id: peer.identity,
        labels: identity_text(&dump.names, peer),
        namespace_id: peer.namespace,
        enforced: dump
            .endpoints
            .get(&IpAddr::from(*address))
            .map(|&flags| decode_enforcement(flags).to_string())
            .unwrap_or_default(),
    });
    let blocks = dump.blocks.iter().map(|(block, &id)| IdentityEntry {
        address: block_text(block),
        id,
        labels: id_text(&dump.names, id),
        namespace_id: 0,
        enforced: String::new(),
    });
    pods.chain(blocks).collect()
}

fn decode_enforcement(flags: EndpointFlags) -> Enforcement {
    Enforcement {
        ingress: flags.contains(EndpointFlags::INGRESS_POLICY),
        egress: flags.contains(EndpointFlags::EGRESS_POLICY),
    }
}

pub(crate) fn block_text(block: &BlockPrefix) -> String {
    prefix_text(block.key.addr, block.bits.saturating_sub(BLOCK_BITS_OWNER))
}

/// All differences between a state and the tables.
pub fn verify_policy(state: &skep_netmodel::PolicyState, actual: &PolicyDump) -> Vec<Difference> {
    let wanted = encode(state);
    // Stale entries can only be named by the texts in the kernel.
    let mut names = actual.names.clone();
    names.extend(wanted.names.clone());
    let row = |key: &PolicyPrefix, row: &PolicyRow| {
        let one = decode_rule(key, row.decider(), &names);
        (
            format!(
                "{} {} {} {}",
                one.subject, one.direction, one.peer, one.ports
            ),
            row.show(),
        )
    };

    let mut found = Vec::new();
    compare("POLICY", &wanted.rows, &actual.rows, row, &mut found);
    let peer = |address: &Ip, peer: &Peer| {
        let identity = identity_text(&names, peer);
        let namespace = id_text(&names, peer.namespace);
        (address.to_string(), format!("{identity} in {namespace}"))
    };

    compare("IDENTITIES", &wanted.peers, &actual.peers, peer, &mut found);
    let block = |block: &BlockPrefix, id: &u32| (block_text(block), id_text(&names, *id));
    compare("BLOCKS", &wanted.blocks, &actual.blocks, block, &mut found);
    let endpoint = |address: &IpAddr, flags: &EndpointFlags| {
        (
            address.to_string(),
            format!("enforced {}", decode_enforcement(*flags)),
        )
    };

    let node = |(): &(), flags: &EndpointFlags| {
        (
            "node policy".to_owned(),
            decode_enforcement(*flags).to_string(),
        )
    };
    compare(
        "CONFIG",
        &[((), wanted.node)].into(),
        &[((), actual.node)].into(),
        node,
        &mut found,
    );

    compare(
        "ENDPOINTS",
        &wanted.endpoints,
        &actual.endpoints,
        endpoint,
        &mut found,
    );

    compare(
        "DOMAINS",
        &wanted.domains,
        &actual.domains,
        |pattern, id| (pattern.clone(), id.to_string()),
        &mut found,
    );

    compare(
        "NAMES",
        &wanted.names,
        &actual.names,
        |id, name| (id.to_string(), name.clone()),
        &mut found,
    );
    found
}

#[cfg(test)]
mod tests {
    use skep_netmodel::{Action, Block, Direction, PolicyState, Row, RowKey, Rule, Tier};

    use super::*;
    use crate::PolicyPlan;

    fn state() -> PolicyState {
        let mut state = PolicyState::default();
        for (id, name) in [
            (20, "pods x{app=a}"),
            (21, "policy x/web"),
            (22, "block 10.0.0.0/8"),
            (23, "policy all"),
        ] {
            state.names.insert(id, name.to_owned());
        }
        let ports = Ports {
            proto: 6,
            port: 80,
            bits: 12,
        };
        let rule = Rule {
            policy: 21,
            tier: Tier::NetworkPolicy,
            index: 2,
            ..Rule::DEFAULT
        };
        let row = Row {
            admin: None,
            other: Some(rule),
        };
        state.rows.insert(
            RowKey {
                subject: 20,
                direction: Direction::Ingress,
                is_audit: false,
                peer: 22,
                ports,
            },
            row,
        );
        let admin = Some(Rule {
            policy: 23,
            tier: Tier::Admin,
            priority: 1_000,
            index: 24,
            action: Action::Pass,
        });
        let row = Row {
            admin,
            other: Some(Rule::DEFAULT),
        };
        state.rows.insert(
            RowKey {
                subject: 20,
                direction: Direction::Egress,
                is_audit: false,
                peer: 0,
                ports: Ports::ANY,
            },
            row,
        );
        state.blocks.insert(
            Block {
                namespace: Some(19),
                net: "10.0.0.0/8".parse().unwrap(),
            },
            22,
        );
        state
            .endpoints
            .insert([10, 42, 0, 2].into(), Enforcement::BOTH);
        state
    }

    #[test]
    fn rows_read_as_they_were_meant() {
        let hits = [(
            RuleKey {
                policy: 21,
                index: 2,
                direction: POLICY_INGRESS,
                pad: 0,
            },
            5,
        )]
        .into();
        let rows = decode_policy(&encode(&state()), &hits);
        assert_eq!((rows[0].hits, rows[1].hits), (0, 5));
        assert_eq!(
            (
                rows[0].direction,
                rows[0].peer.as_str(),
                rows[0].ports.as_str()
            ),
            ("egress", "anyone", "any")
        );
        assert_eq!(
            (rows[1].peer.as_str(), rows[1].ports.as_str()),
            ("block 10.0.0.0/8", "80-95/TCP")
        );
        let rules: Vec<_> = rows
            .iter()
            .map(|row| (row.verdict, row.rule.as_str()))
            .collect();
        assert_eq!(
            rules,
            [
                ("pass", "Admin:all egress[24]"),
                ("allow", "x/web ingress[2]")
            ]
        );
        assert_eq!(
            decode_identities(&encode(&state()))[0].address,
            "10.0.0.0/8"
        );
    }

    #[test]
    fn differences_are_found_and_a_plan_fixes_them() {
        let mut actual = encode(&state());
        let state = state();
        assert_eq!(verify_policy(&state, &actual), []);
        let (gone, _) = actual.rows.pop_last().unwrap();
        actual
            .rows
            .insert(PolicyPrefix { bits: 72, ..gone }, PolicyRow::default());
        actual
            .endpoints
            .insert([10, 42, 0, 2].into(), EndpointFlags::empty());
        let found = verify_policy(&state, &actual);
        assert_eq!(found.len(), 3, "{found:?}");
        assert_eq!(
            (found[2].table, found[2].desired.as_str()),
            ("ENDPOINTS", "enforced both")
        );
        let plan = PolicyPlan::of_state(&state, &actual);
        assert_eq!(
            (
                plan.rows.len(),
                plan.removed_rows.len(),
                plan.endpoints.len(),
                plan.ops()
            ),
            (1, 1, 1, 3)
        );
    }
}
