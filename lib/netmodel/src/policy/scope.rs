//! The pods that a policy concerns. A node needs a policy only if it selects one of the
//! node's pods, and a pod of another node only if it is a peer in such a policy.

use std::collections::BTreeSet;

use k8s_openapi::api::networking::v1::NetworkPolicy;

use crate::ObjectName;
use crate::identity::Labels;
use crate::policy::ClusterNetworkPolicy;
use crate::policy::group::{GroupKey, Peer, Scope};
use crate::policy::parse::{Policy, parse, parse_cluster};
use crate::selector::Selector;

/// The subjects and the peers of a policy.
#[derive(Clone, Debug)]
pub struct PolicyScope {
    /// The pods that it selects.
    pub subjects: PodGroup,
    /// The pods whose identities its rules need. Rules for any address, and address blocks, need
    /// none.
    pub peers: BTreeSet<PodGroup>,
}

/// The pods with some labels in some namespaces.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PodGroup {
    pub(crate) scope: Scope,
    pub(crate) pods: Selector,
}

impl PolicyScope {
    /// `None` if the policy's pod selector is invalid. Nodes ignore such a policy.
    pub fn of(policy: &NetworkPolicy, name: &ObjectName) -> Option<Self> {
        parse(policy, name, &mut Vec::new()).map(Self::new)
    }

    /// `None` if the policy's tier or subject is invalid. Nodes ignore such a policy.
    pub fn of_cluster(policy: &ClusterNetworkPolicy, name: &ObjectName) -> Option<Self> {
        parse_cluster(policy, name, &mut Vec::new()).map(Self::new)
    }

    fn new(policy: Policy) -> Self {
        let rules = policy.ingress.iter().chain(&policy.egress);
        let peers = rules.flat_map(|rule| rule.peers.iter().chain(&rule.named_peers));
        let group = |peer: &Peer| match peer.by_identity()? {
            Peer::Group(GroupKey::Pods { scope, pods }) => Some(PodGroup { scope, pods }),
            // Only a node that has all pods can tell which are unknown.
            Peer::UnknownPod => Some(PodGroup::all()),
            _ => None,
        };
        let peers = peers
            .filter(|peer| **peer != Peer::Anyone)
            .filter_map(group)
            .collect();
        Self {
            subjects: policy.subjects,
            peers,
        }
    }
}

impl PodGroup {
    /// All pods of a namespace.
    pub fn of_namespace(name: &str) -> Self {
        Self {
            scope: Scope::Own(name.to_owned()),
            pods: Selector::default(),
        }
    }

    /// All pods of the cluster.
    pub fn all() -> Self {
        Self {
            scope: Scope::Selected(Selector::default()),
            pods: Selector::default(),
        }
    }

    /// The group's only namespace. `None` if it selects namespaces by labels.
    pub fn namespace(&self) -> Option<&str> {
        match &self.scope {
            Scope::Own(name) => Some(name),
            Scope::Selected(_) | Scope::Node => None,
        }
    }

    /// A superset that has no selectors.
    #[must_use]
    pub fn widened(&self) -> Self {
        self.namespace().map_or_else(Self::all, Self::of_namespace)
    }

    /// The cost of its selectors, which is about their number of requirements.
    pub fn cost(&self) -> usize {
        let of_namespaces = match &self.scope {
            Scope::Selected(selector) => selector.cost(),
            Scope::Own(_) | Scope::Node => 0,
        };
        self.pods.cost() + of_namespaces
    }

    /// Whether pods of this namespace can be members.
    pub fn has_namespace(&self, name: &str, labels: &Labels) -> bool {
        self.scope.has(name, labels)
    }

    /// Whether a pod in one of the group's namespaces is a member.
    pub fn has_pod(&self, labels: &Labels) -> bool {
        self.pods.matches(labels)
    }
}
