//! Groups of peers that rules name, with their current ids.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use ipnet::{IpNet, Ipv4Net};

use crate::ObjectName;
use crate::identity::{Identity, Labels};
use crate::policy::Block;
use crate::selector::Selector;

/// A peer of a rule.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Peer {
    Anyone,
    AnyPod,
    UnknownPod,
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
    Block { is_cluster: bool, cidr: IpNet, except: Vec<IpNet> },
    /// A domain name or a wildcard, in lower case. It has an id of its own.
    Domain(String),
}

/// Namespaces of the pods in a group.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Scope {
    Own(String),
    Selected(Selector),
    /// No pods, but the node itself.
    Node,
}

/// Members of a group, and the policies that use it, with the number of uses.
#[derive(Debug, Default)]
pub(crate) struct Group {
    pub(crate) members: BTreeSet<u32>,
    pub(crate) users: BTreeMap<ObjectName, usize>,
}

impl Peer {
    /// The selected pods of the selected namespaces.
    pub(crate) fn of_pods(namespaces: Selector, pods: Selector) -> Self {
        match (namespaces.is_empty(), pods.is_empty()) {
            (true, true) => Self::AnyPod,
            (false, true) => Self::Group(GroupKey::Namespaces(namespaces)),
            (_, false) => Self::Group(GroupKey::Pods { scope: Scope::Selected(namespaces), pods }),
        }
    }

    /// The same pods, by their identities; `None` if the peer has no pods.
    pub(crate) fn by_identity(&self) -> Option<Self> {
        let pods = |scope| Some(Self::Group(GroupKey::Pods { scope, pods: Selector::default() }));
        match self {
            Self::Anyone | Self::AnyPod => pods(Scope::Selected(Selector::default())),
            Self::Group(GroupKey::Namespace(name)) => pods(Scope::Own(name.clone())),
            Self::Group(GroupKey::Namespaces(selector)) => pods(Scope::Selected(selector.clone())),
            Self::UnknownPod | Self::Group(GroupKey::Pods { .. }) => Some(self.clone()),
            Self::Group(GroupKey::Block { .. } | GroupKey::Domain(_)) => None,
        }
    }
}

impl GroupKey {
    /// Whether a namespace is a member.
    pub(crate) fn has_namespace(&self, name: &str, labels: &Labels) -> bool {
        match self {
            Self::Namespace(own) => own == name,
            Self::Namespaces(selector) => selector.matches(labels),
            Self::Pods { .. } | Self::Block { .. } | Self::Domain(_) => false,
        }
    }

    /// Whether an identity is a member; `labels` are its namespace's.
    pub(crate) fn has_identity(&self, identity: &Identity, labels: &Labels) -> bool {
        let Self::Pods { scope, pods } = self else { return false };
        let in_scope = match scope {
            Scope::Own(own) => *own == identity.namespace,
            Scope::Selected(selector) => selector.matches(labels),
            Scope::Node => false,
        };
        in_scope && pods.matches(&identity.labels)
    }

    /// Whether an address block is a member. A block covers the addresses that are in no smaller
    /// block.
    pub(crate) fn has_block(&self, block: &Block) -> bool {
        let Self::Block { is_cluster, cidr, except } = self else { return false };
        let contains = |net: &IpNet| net.contains(&block.net);
        *is_cluster == block.is_cluster && contains(cidr) && !except.iter().any(contains)
    }

    /// The address blocks that it needs. The kernel has IPv4 addresses as mapped ones, so an IPv6
    /// network that contains those needs a block for them too, which is no member.
    pub(crate) fn blocks(&self) -> Vec<Block> {
        let Self::Block { is_cluster, cidr, except } = self else { return Vec::new() };
        let mapped = IpAddr::V6(Ipv4Addr::UNSPECIFIED.to_ipv6_mapped());
        let ipv4 = cidr.contains(&mapped).then(|| IpNet::V4(Ipv4Net::default()));
        let nets = [*cidr].into_iter().chain(except.iter().copied()).chain(ipv4);
        nets.map(|net| Block { is_cluster: *is_cluster, net }).collect()
    }
}
