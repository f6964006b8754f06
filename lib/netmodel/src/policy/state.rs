//! The desired policy tables, and their changes.

use std::collections::{BTreeMap, btree_map};
use std::net::IpAddr;

use serde::Serialize;

use crate::Problem;
use crate::policy::{Block, Enforcement, Row, RowKey};

/// Ids of a pod's address.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub struct PeerIds {
    /// Its identity.
    pub identity: u32,
    /// Its namespace's id.
    pub namespace: u32,
    /// Whether the pod was deleted by force, and has no sandbox on this node. The ids then apply
    /// only to open connections.
    pub is_deleted: bool,
}

/// Desired content of the policy tables.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PolicyState {
    /// Texts of ids, for `skep net` and for a later daemon.
    pub names: BTreeMap<u32, String>,
    /// Rules for the pods of this node.
    pub rows: BTreeMap<RowKey, Row>,
    /// Pods of the cluster.
    pub peers: BTreeMap<IpAddr, PeerIds>,
    /// Address blocks of policies.
    pub blocks: BTreeMap<Block, u32>,
    /// Domain names and wildcards of policies.
    pub domains: BTreeMap<String, u32>,
    /// Pods of this node.
    pub endpoints: BTreeMap<IpAddr, Enforcement>,
    /// The node itself.
    pub node: Enforcement,
}

/// Changes of the policy tables; `None` means removed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PolicyDelta {
    /// Texts of ids.
    pub names: BTreeMap<u32, Option<String>>,
    /// Rules.
    pub rows: BTreeMap<RowKey, Option<Row>>,
    /// Pods of the cluster.
    pub peers: BTreeMap<IpAddr, Option<PeerIds>>,
    /// Address blocks.
    pub blocks: BTreeMap<Block, Option<u32>>,
    /// Domain names and wildcards.
    pub domains: BTreeMap<String, Option<u32>>,
    /// Pods of this node.
    pub endpoints: BTreeMap<IpAddr, Option<Enforcement>>,
    /// The node itself, if it has changed.
    pub node: Option<Enforcement>,
    /// Fields that are invalid or exceed a limit.
    pub problems: Vec<Problem>,
}

impl PolicyDelta {
    /// Number of entries to write or delete.
    pub fn len(&self) -> usize {
        self.names.len()
            + self.rows.len()
            + self.peers.len()
            + self.blocks.len()
            + self.domains.len()
            + self.endpoints.len()
            + usize::from(self.node.is_some())
    }

    /// Whether nothing changed.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// State and changes, which are updated together.
#[derive(Debug, Default)]
pub(crate) struct Tables {
    pub(crate) state: PolicyState,
    pub(crate) delta: PolicyDelta,
}

impl Tables {
    pub(crate) fn set_name(&mut self, id: u32, text: Option<String>) {
        set(&mut self.state.names, &mut self.delta.names, id, text);
    }

    pub(crate) fn set_row(&mut self, key: RowKey, row: Option<Row>) {
        set(&mut self.state.rows, &mut self.delta.rows, key, row);
    }

    pub(crate) fn set_peer(&mut self, address: IpAddr, ids: Option<PeerIds>) {
        set(&mut self.state.peers, &mut self.delta.peers, address, ids);
    }

    pub(crate) fn set_block(&mut self, block: Block, id: Option<u32>) {
        set(&mut self.state.blocks, &mut self.delta.blocks, block, id);
    }

    pub(crate) fn set_domain(&mut self, pattern: &str, id: Option<u32>) {
        set(
            &mut self.state.domains,
            &mut self.delta.domains,
            pattern.to_owned(),
            id,
        );
    }

    pub(crate) fn set_node(&mut self, enforced: Enforcement) {
        if std::mem::replace(&mut self.state.node, enforced) != enforced {
            self.delta.node = Some(enforced);
        }
    }

    pub(crate) fn set_endpoint(&mut self, address: IpAddr, enforced: Option<Enforcement>) {
        set(
            &mut self.state.endpoints,
            &mut self.delta.endpoints,
            address,
            enforced,
        );
    }
}

fn set<K: Ord + Clone, V: PartialEq + Clone>(
    state: &mut BTreeMap<K, V>,
    delta: &mut BTreeMap<K, Option<V>>,
    key: K,
    value: Option<V>,
) {
    match (state.entry(key.clone()), value) {
        (btree_map::Entry::Vacant(_), None) => {}
        (btree_map::Entry::Vacant(slot), Some(value)) => {
            slot.insert(value.clone());
            delta.insert(key, Some(value));
        }
        (btree_map::Entry::Occupied(slot), None) => {
            slot.remove();
            delta.insert(key, None);
        }
        (btree_map::Entry::Occupied(mut slot), Some(value)) => {
            // An unchanged value costs no write to the kernel.
            if *slot.get() != value {
                slot.insert(value.clone());
                delta.insert(key, Some(value));
            }
        }
    }
}
