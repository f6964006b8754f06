//! Groups of peers that rules name, with their current ids.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use ipnet::{IpNet, Ipv4Net};

use crate::ObjectName;
use crate::identity::{Identity, Labels};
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
    /// The address blocks inside `cidr` and outside the exceptions, which are sorted and disjoint.
    /// The namespace is that of the policy, and may be empty.
    Block {
        namespace: String,
        cidr: IpNet,
        except: Vec<IpNet>,
    },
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
    /// The members that are identities, by namespace.
    pub(crate) identities: BTreeMap<String, BTreeSet<u32>>,
    pub(crate) users: BTreeMap<ObjectName, usize>,
}

impl Group {
    /// Adds or removes an identity. Returns whether that changed the group.
    pub(crate) fn set_identity(&mut self, namespace: &str, id: u32, is_member: bool) -> bool {
        if is_member {
            if !self.members.insert(id) {
                return false;
            }
            let identities = self.identities.entry(namespace.to_owned()).or_default();
            return identities.insert(id);
        }

        // A namespace counts as a peer's while it has an entry, so an empty one must go.
        if let Some(identities) = self.identities.get_mut(namespace)
            && identities.remove(&id)
            && identities.is_empty()
        {
            self.identities.remove(namespace);
        }
        self.members.remove(&id)
    }
}

impl Scope {
    /// Whether it has the pods of a namespace.
    pub(crate) fn has(&self, namespace: &str, labels: &Labels) -> bool {
        match self {
            Self::Own(own) => own == namespace,
            Self::Selected(selector) => selector.matches(labels),
            Self::Node => false,
        }
    }
}

impl Peer {
    /// The selected pods of the selected namespaces.
    pub(crate) fn of_pods(namespaces: Selector, pods: Selector) -> Self {
        match (namespaces.is_empty(), pods.is_empty()) {
            (true, true) => Self::AnyPod,
            // One row for each namespace stands for all its identities.
            (false, true) => Self::Group(GroupKey::Namespaces(namespaces)),
            (_, false) => Self::Group(GroupKey::Pods {
                scope: Scope::Selected(namespaces),
                pods,
            }),
        }
    }

    /// The same pods, by their identities; `None` if the peer has no pods.
    pub(crate) fn by_identity(&self) -> Option<Self> {
        let pods = |scope| {
            Some(Self::Group(GroupKey::Pods {
                scope,
                pods: Selector::default(),
            }))
        };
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
        let Self::Pods { scope, pods } = self else {
            return false;
        };
        scope.has(&identity.namespace, labels) && pods.matches(&identity.labels)
    }

    /// Whether an address block of the same owner is a member. A block covers the addresses that
    /// are in no smaller block.
    pub(crate) fn has_block(&self, net: &IpNet) -> bool {
        let Self::Block { cidr, except, .. } = self else {
            return false;
        };
        // Exceptions are sorted and disjoint, so only the last one up to `net` can contain it.
        let nearest = except[..except.partition_point(|one| one <= net)].last();
        cidr.contains(net) && !nearest.is_some_and(|one| one.contains(net))
    }

    /// The address blocks that it needs. The kernel has IPv4 addresses as mapped ones, so an IPv6
    /// network that contains those needs a block for them too, which is no member.
    pub(crate) fn blocks(&self) -> Vec<IpNet> {
        let Self::Block { cidr, except, .. } = self else {
            return Vec::new();
        };
        let mapped = IpAddr::V6(Ipv4Addr::UNSPECIFIED.to_ipv6_mapped());
        let ipv4 = cidr
            .contains(&mapped)
            .then(|| IpNet::V4(Ipv4Net::default()));
        [*cidr]
            .into_iter()
            .chain(except.iter().copied())
            .chain(ipv4)
            .collect()
    }
}
