//! ClusterNetworkPolicies and NodeNetworkPolicies as nodes get them: a peer that selects nodes is
//! replaced by the addresses of those, so that no node needs the labels of the others.

use std::collections::BTreeMap;
use std::net::IpAddr;

use skep_netmodel::{ClusterNetworkPolicy, ObjectName, PolicyScope};
use skep_netstream::{Streamed as _, hash};

use crate::interest::PolicyRecord;
use crate::record::{Encoded, Labels};

/// The labels of a Node, and the IP addresses in its status.
pub(crate) type NodePeer = (Labels, Vec<IpAddr>);

#[derive(Default)]
pub(crate) struct ClusterPolicies {
    pub(crate) nodes: BTreeMap<String, NodePeer>,
    /// The policies whose subject or peer selects nodes.
    selecting: BTreeMap<ObjectName, ClusterNetworkPolicy>,
}

impl ClusterPolicies {
    /// Returns the policy's record. `None` if it is deleted or invalid.
    pub(crate) fn set_policy(
        &mut self,
        name: &ObjectName,
        policy: Option<ClusterNetworkPolicy>,
    ) -> Option<PolicyRecord> {
        self.selecting.remove(name);
        let policy = policy?;
        let record = self.record(name, &policy);
        if record.is_none() {
            tracing::error!(
                name = name.name,
                "invalid tier or subject in a ClusterNetworkPolicy; it has no effect"
            );
        }
        self.selecting
            .extend(policy.selects_nodes().then(|| (name.clone(), policy)));
        record
    }

    /// Returns the records that may have changed.
    pub(crate) fn set_node(
        &mut self,
        name: &str,
        node: Option<NodePeer>,
    ) -> Vec<(ObjectName, PolicyRecord)> {
        if self.nodes.get(name) == node.as_ref() {
            return Vec::new();
        }
        self.nodes.remove(name);
        self.nodes.extend(node.map(|node| (name.to_owned(), node)));
        self.selecting
            .iter()
            .filter_map(|(name, policy)| Some((name.clone(), self.record(name, policy)?)))
            .collect()
    }

    fn record(&self, name: &ObjectName, policy: &ClusterNetworkPolicy) -> Option<PolicyRecord> {
        let policy = policy.with_nodes(self.nodes.values());
        let entry = Encoded::of(&policy.entry())?;
        let scope = PolicyScope::of_cluster(&policy, name)?;
        let nodes = self.nodes.iter().take_while(|_| policy.is_for_nodes());
        let subjects = nodes.filter(|(_, (labels, _))| policy.has_subject_node(labels));
        Some(PolicyRecord {
            entry,
            scope,
            subject_nodes: subjects.map(|(name, _)| hash(name)).collect(),
        })
    }
}
