//! Changes of the policy tables.

use std::collections::BTreeMap;
use std::net::IpAddr;

use skep_abi::{
    ACTION_ACCEPT, ACTION_DENY, ACTION_PASS, BLOCK_BITS_OWNER, BLOCK_OF_CLUSTER, BLOCKS, Be16,
    BlockKey, BlockPrefix, EndpointFlags, IDENTITIES, Ip, MapSpec, POLICY, POLICY_AUDIT,
    POLICY_BITS_PEER, POLICY_BITS_PROTO, POLICY_EGRESS, POLICY_INGRESS, Peer, PolicyKey,
    PolicyPrefix, PolicyRow, PolicyRule, TIER_ADMIN, TIER_BASELINE, TIER_DEFAULT,
    TIER_NETWORK_POLICY,
};
use skep_netmodel::{
    Action, Block, Direction, Enforcement, PeerIds, PolicyDelta, PolicyState, Row, RowKey, Rule,
    Tier,
};

use crate::Full;
use crate::prefix::prefix_bits;

/// Content of the policy tables.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PolicyDump {
    /// Names of ids.
    pub names: BTreeMap<u32, String>,
    /// `POLICY`.
    pub rows: BTreeMap<PolicyPrefix, PolicyRow>,
    /// `IDENTITIES`.
    pub peers: BTreeMap<Ip, Peer>,
    /// `BLOCKS`.
    pub blocks: BTreeMap<BlockPrefix, u32>,
    /// `DOMAINS`.
    pub domains: BTreeMap<String, u32>,
    /// Flags of `ENDPOINTS`.
    pub endpoints: BTreeMap<IpAddr, EndpointFlags>,
    /// The node's own flags, in `CONFIG`.
    pub node: EndpointFlags,
}

/// Changes of the policy tables, which are applied as one transaction (ADR 320).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PolicyPlan {
    /// Names of new ids.
    pub names: Vec<(u32, String)>,
    /// Rows to write.
    pub rows: Vec<(PolicyPrefix, PolicyRow)>,
    /// Address blocks to write.
    pub blocks: Vec<(BlockPrefix, u32)>,
    /// Domain names to write.
    pub domains: Vec<(String, u32)>,
    /// Domain names to delete.
    pub removed_domains: Vec<String>,
    /// Pods to write.
    pub peers: Vec<(Ip, Peer)>,
    /// Pods to delete.
    pub removed_peers: Vec<Ip>,
    /// Flags of this node's pods.
    pub endpoints: Vec<(IpAddr, EndpointFlags)>,
    /// The node's own flags, if they change.
    pub node: Option<EndpointFlags>,
    /// Local pods that were removed.
    pub removed_endpoints: Vec<IpAddr>,
    /// Address blocks to delete.
    pub removed_blocks: Vec<BlockPrefix>,
    /// Rows to delete.
    pub removed_rows: Vec<PolicyPrefix>,
    /// Ids whose names are no longer needed.
    pub removed_names: Vec<u32>,
}

impl PolicyPlan {
    /// The plan for a change of the model.
    pub fn of_delta(delta: &PolicyDelta) -> Self {
        let mut plan = Self {
            node: delta.node.map(encode_enforcement),
            ..Self::default()
        };
        for (&id, text) in &delta.names {
            match text {
                Some(text) => plan.names.push((id, text.clone())),
                None => plan.removed_names.push(id),
            }
        }

        for (key, row) in &delta.rows {
            match row {
                Some(row) => plan.rows.push((encode_key(key), encode_row(row))),
                None => plan.removed_rows.push(encode_key(key)),
            }
        }

        for (block, id) in &delta.blocks {
            match id {
                Some(id) => plan.blocks.push((encode_block(block), *id)),
                None => plan.removed_blocks.push(encode_block(block)),
            }
        }

        for (pattern, id) in &delta.domains {
            match id {
                Some(id) => plan.domains.push((pattern.clone(), *id)),
                None => plan.removed_domains.push(pattern.clone()),
            }
        }

        for (&address, ids) in &delta.peers {
            match ids {
                Some(ids) => plan.peers.push((address.into(), encode_peer(*ids))),
                None => plan.removed_peers.push(address.into()),
            }
        }

        for (&address, enforced) in &delta.endpoints {
            match enforced {
                Some(enforced) => plan
                    .endpoints
                    .push((address, encode_enforcement(*enforced))),
                None => plan.removed_endpoints.push(address),
            }
        }
        plan
    }

    /// The changes from `dump` to `state`.
    pub fn of_state(state: &PolicyState, dump: &PolicyDump) -> Self {
        let wanted = encode(state);
        let (names, removed_names) = diff(&wanted.names, &dump.names);
        let (rows, removed_rows) = diff(&wanted.rows, &dump.rows);
        let (blocks, removed_blocks) = diff(&wanted.blocks, &dump.blocks);
        let (domains, removed_domains) = diff(&wanted.domains, &dump.domains);
        let (peers, removed_peers) = diff(&wanted.peers, &dump.peers);

        // An endpoint may exist before policy knows it, so none is removed here.
        let (endpoints, _) = diff(&wanted.endpoints, &dump.endpoints);

        Self {
            names,
            rows,
            blocks,
            domains,
            removed_domains,
            peers,
            removed_peers,
            endpoints,
            node: (wanted.node != dump.node).then_some(wanted.node),
            removed_endpoints: Vec::new(),
            removed_blocks,
            removed_rows,
            removed_names,
        }
    }

    /// Number of entries to write or delete.
    pub fn ops(&self) -> usize {
        self.changes()
            + self.names.len()
            + self.removed_names.len()
            + self.domains.len()
            + self.removed_domains.len()
    }

    /// Number of entries whose change may change a verdict.
    pub fn changes(&self) -> usize {
        self.versioned_changes()
            + self.endpoints.len()
            + self.removed_endpoints.len()
            + usize::from(self.node.is_some())
    }

    /// Number of entries of `POLICY`, `BLOCKS` and `IDENTITIES` to write or delete.
    pub fn versioned_changes(&self) -> usize {
        let written = self.rows.len() + self.blocks.len() + self.peers.len();
        written + self.removed_rows.len() + self.removed_blocks.len() + self.removed_peers.len()
    }
}

/// Checks that a state fits into the maps, whose sizes `capacity` returns.
///
/// # Errors
/// The first map that is too small, or the error of `capacity`.
pub fn fits<E: From<Full>>(
    state: &PolicyState,
    capacity: impl Fn(&MapSpec) -> Result<u32, E>,
) -> Result<(), E> {
    Full::check(POLICY.name, capacity(&POLICY)?, state.rows.len())?;
    Full::check(IDENTITIES.name, capacity(&IDENTITIES)?, state.peers.len())?;
    Full::check(BLOCKS.name, capacity(&BLOCKS)?, state.blocks.len())?;
    Ok(())
}

/// Encodes a state as the content of the tables.
pub fn encode(state: &PolicyState) -> PolicyDump {
    PolicyDump {
        names: state.names.clone(),
        node: encode_enforcement(state.node),
        domains: state.domains.clone(),
        rows: state
            .rows
            .iter()
            .map(|(key, row)| (encode_key(key), encode_row(row)))
            .collect(),
        peers: state
            .peers
            .iter()
            .map(|(&address, ids)| (address.into(), encode_peer(*ids)))
            .collect(),
        blocks: state
            .blocks
            .iter()
            .map(|(block, &id)| (encode_block(block), id))
            .collect(),
        endpoints: state
            .endpoints
            .iter()
            .map(|(&address, enforced)| (address, encode_enforcement(*enforced)))
            .collect(),
    }
}

type Diff<K, V> = (Vec<(K, V)>, Vec<K>);

/// The entries to write, and the keys to delete.
fn diff<K: Ord + Clone, V: PartialEq + Clone>(
    wanted: &BTreeMap<K, V>,
    current: &BTreeMap<K, V>,
) -> Diff<K, V> {
    let write = wanted
        .iter()
        .filter(|(key, value)| current.get(*key) != Some(*value));
    let remove = current.keys().filter(|key| !wanted.contains_key(*key));
    (
        write
            .map(|(key, value)| (key.clone(), value.clone()))
            .collect(),
        remove.cloned().collect(),
    )
}

fn encode_key(key: &RowKey) -> PolicyPrefix {
    // Protocol 0 stands for all, so the prefix ends after the peer.
    let bits = if key.ports.proto == 0 {
        POLICY_BITS_PEER
    } else {
        POLICY_BITS_PROTO + u32::from(key.ports.bits)
    };

    let direction = match key.direction {
        Direction::Ingress => POLICY_INGRESS,
        Direction::Egress => POLICY_EGRESS,
    };
    let key = PolicyKey {
        subject: key.subject,
        peer: key.peer,
        direction: if key.is_audit {
            direction | POLICY_AUDIT
        } else {
            direction
        },
        proto: key.ports.proto,
        port: Be16::new(key.ports.port),
    };
    PolicyPrefix { bits, key }
}

fn encode_row(row: &Row) -> PolicyRow {
    PolicyRow {
        admin: row.admin.map(encode_rule).unwrap_or_default(),
        other: row.other.map(encode_rule).unwrap_or_default(),
    }
}

fn encode_rule(rule: Rule) -> PolicyRule {
    let tier = match rule.tier {
        Tier::Default => TIER_DEFAULT,
        Tier::Baseline => TIER_BASELINE,
        Tier::NetworkPolicy => TIER_NETWORK_POLICY,
        Tier::Admin => TIER_ADMIN,
    };
    let action = match rule.action {
        Action::Accept => ACTION_ACCEPT,
        Action::Pass => ACTION_PASS,
        Action::Deny => ACTION_DENY,
    };
    PolicyRule::new(rule.policy, tier, rule.priority, rule.index, action)
}

fn encode_peer(ids: PeerIds) -> Peer {
    Peer {
        identity: ids.identity,
        namespace: ids.namespace,
        is_deleted: ids.is_deleted.into(),
    }
}

fn encode_block(&Block { namespace, net }: &Block) -> BlockPrefix {
    let owner = namespace.unwrap_or(BLOCK_OF_CLUSTER);
    let bits = BLOCK_BITS_OWNER + prefix_bits(&net);
    BlockPrefix {
        bits,
        key: BlockKey {
            owner,
            addr: net.network().into(),
        },
    }
}

fn encode_enforcement(enforced: Enforcement) -> EndpointFlags {
    EndpointFlags::INGRESS_POLICY.when(enforced.ingress)
        | EndpointFlags::EGRESS_POLICY.when(enforced.egress)
}
