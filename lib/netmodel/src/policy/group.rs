//! Groups of peers that rules name, with their current ids.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;

use crate::ObjectName;
use crate::identity::{Identity, Labels};
use crate::selector::Selector;

/// A peer of a rule.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Peer {
    Anyone,
    AnyPod,
    Group(GroupKey),
}

/// Definition of a group.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum GroupKey {
    /// A namespace.
    Namespace(String),
    /// The selected namespaces.
    Namespaces(Selector),
    /// The selected identities.
    Pods { scope: Scope, pods: Selector },
    /// The address blocks inside `cidr` and outside the exceptions.
    Block { cidr: IpNet, except: Vec<IpNet> },
}

/// Namespaces of the pods in a group.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Scope {
    Own(String),
    Selected(Selector),
}

/// Members of a group, and the policies that use it, with the number of uses.
#[derive(Debug, Default)]
pub(crate) struct Group {
    pub(crate) members: BTreeSet<u32>,
    pub(crate) users: BTreeMap<ObjectName, usize>,
}

impl Peer {
    /// The same pods, by their identities; `None` if the peer has no pods.
    pub(crate) fn by_identity(&self) -> Option<Self> {
        let pods = |scope| Some(Self::Group(GroupKey::Pods { scope, pods: Selector::default() }));
        match self {
            Self::Anyone | Self::AnyPod => pods(Scope::Selected(Selector::default())),
            Self::Group(GroupKey::Namespace(name)) => pods(Scope::Own(name.clone())),
            Self::Group(GroupKey::Namespaces(selector)) => pods(Scope::Selected(selector.clone())),
            Self::Group(GroupKey::Pods { .. }) => Some(self.clone()),
            Self::Group(GroupKey::Block { .. }) => None,
        }
    }
}

impl GroupKey {
    /// Whether a namespace is a member.
    pub(crate) fn has_namespace(&self, name: &str, labels: &Labels) -> bool {
        match self {
            Self::Namespace(own) => own == name,
            Self::Namespaces(selector) => selector.matches(labels),
            Self::Pods { .. } | Self::Block { .. } => false,
        }
    }

    /// Whether an identity is a member; `labels` are its namespace's.
    pub(crate) fn has_identity(&self, identity: &Identity, labels: &Labels) -> bool {
        let Self::Pods { scope, pods } = self else { return false };
        let in_scope = match scope {
            Scope::Own(own) => *own == identity.namespace,
            Scope::Selected(selector) => selector.matches(labels),
        };
        in_scope && pods.matches(&identity.labels)
    }

    /// Whether an address block is a member. A block covers the addresses that are in no smaller
    /// block.
    pub(crate) fn has_block(&self, net: &IpNet) -> bool {
        let Self::Block { cidr, except } = self else { return false };
        cidr.contains(net) && !except.iter().any(|hole| hole.contains(net))
    }

    /// The address blocks that it needs.
    pub(crate) fn blocks(&self) -> impl Iterator<Item = &IpNet> {
        let (cidr, except) = match self {
            Self::Block { cidr, except } => (Some(cidr), except.as_slice()),
            _ => (None, [].as_slice()),
        };
        cidr.into_iter().chain(except)
    }
}
