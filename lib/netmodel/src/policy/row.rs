//! Rows of the policy table.

use std::cmp::Reverse;
use std::fmt;

use ipnet::IpNet;
use serde::Serialize;

/// Direction of a connection, relative to the selected pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Direction {
    /// To the pod.
    Ingress,
    /// From the pod.
    Egress,
}

/// The directions in which policies select a pod. In the others, no row is looked up.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub struct Enforcement {
    /// Connections to the pod.
    pub ingress: bool,
    /// Connections from the pod.
    pub egress: bool,
}

/// Destination ports: all protocols, all ports of one, or the ports whose first `bits` bits are
/// those of `port`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub struct Ports {
    /// IANA protocol number; 0 for all protocols, and then the other fields are 0 too.
    pub proto: u8,
    /// First port.
    pub port: u16,
    /// Length of the prefix, 0 to 16.
    pub bits: u8,
}

/// Key of a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub struct RowKey {
    /// Identity of the selected pods.
    pub subject: u32,
    /// The direction.
    pub direction: Direction,
    /// Whether the row is as if the policies in audit mode were enforced. It drops nothing.
    pub is_audit: bool,
    /// Id of the peer: [`crate::ANYONE`], [`crate::ANY_POD`], or that of a namespace, an identity
    /// or an address block.
    pub peer: u32,
    /// The ports.
    pub ports: Ports,
}

/// A tier of policies, from the last to the first that is evaluated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub enum Tier {
    /// The verdict for traffic that no rule matches.
    Default,
    /// ClusterNetworkPolicies for pods that no NetworkPolicy isolates.
    Baseline,
    /// NetworkPolicies.
    NetworkPolicy,
    /// ClusterNetworkPolicies that tenants cannot override.
    Admin,
}

/// A rule's action on the traffic that it matches.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub enum Action {
    /// Allows it.
    #[default]
    Accept,
    /// Leaves it to the next tier.
    Pass,
    /// Drops it.
    Deny,
}

/// A rule of a policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize)]
pub struct Rule {
    /// Id of the policy; 0 for [`Rule::DEFAULT`].
    pub policy: u32,
    /// The policy's tier.
    pub tier: Tier,
    /// The policy's priority; lower ones come first. 0 for a NetworkPolicy.
    pub priority: u16,
    /// Index among the policy's rules for the direction.
    pub index: u16,
    /// The action.
    pub action: Action,
}

/// The first rules that match all traffic of a [`RowKey`], among those that have its peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize)]
pub struct Row {
    /// In [`Tier::Admin`].
    pub admin: Option<Rule>,
    /// In the other tiers.
    pub other: Option<Rule>,
}

/// An address block. It covers the addresses that are in no smaller block of its owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Block {
    /// The id of the namespace whose policies have it; `None` for ClusterNetworkPolicies. Each has
    /// its own blocks, so that nobody can multiply another's rows.
    pub namespace: Option<u32>,
    /// The network.
    pub net: IpNet,
}

impl Rule {
    /// For a pod that no NetworkPolicy isolates.
    pub const DEFAULT: Self = Self {
        policy: 0,
        tier: Tier::Default,
        priority: 0,
        index: 0,
        action: Action::Accept,
    };

    /// In the rows for audits, for a pod that a NetworkPolicy isolates. It needs that policy's id.
    pub(crate) const ISOLATED: Self = Self {
        index: u16::MAX,
        action: Action::Deny,
        ..Self::DEFAULT
    };

    /// The higher one wins. Policies of one priority take turns rule by rule, and Deny wins a tie.
    fn precedence(self) -> impl Ord {
        (self.tier, Reverse((self.priority, self.index)), self.action)
    }
}

impl Row {
    /// Adds a rule that matches too.
    pub(crate) fn add(&mut self, rule: Rule) {
        // A Pass in the admin tier leaves the decision to the other rule, so both are kept.
        let current = if rule.tier == Tier::Admin {
            &mut self.admin
        } else {
            &mut self.other
        };
        if current.is_none_or(|it| rule.precedence() > it.precedence()) {
            *current = Some(rule);
        }
    }

    /// The rules that it has.
    pub(crate) fn rules(self) -> impl Iterator<Item = Rule> {
        self.admin.into_iter().chain(self.other)
    }
}

impl Ports {
    /// All protocols, including those without ports.
    pub const ANY: Self = Self {
        proto: 0,
        port: 0,
        bits: 0,
    };

    /// Sorts after all ports. The end of a range of keys.
    pub(crate) const LAST: Self = Self {
        proto: u8::MAX,
        port: u16::MAX,
        bits: u8::MAX,
    };

    /// One port of a protocol.
    pub(crate) const fn single(proto: u8, port: u16) -> Self {
        Self {
            proto,
            port,
            bits: 16,
        }
    }

    /// All ports of a protocol.
    pub const fn all_of(proto: u8) -> Self {
        Self {
            proto,
            port: 0,
            bits: 0,
        }
    }

    /// The smallest number of blocks that cover `first..=last`: at most 30.
    pub fn range(proto: u8, first: u16, last: u16) -> Vec<Self> {
        let mut blocks = Vec::new();
        // Wider than a port, because it passes 65535 at the end.
        let mut port = u32::from(first);
        while port <= u32::from(last) {
            // As large as the alignment of the start and the end allow.
            let mut size_bits = port.trailing_zeros().min(16);
            while port + (1 << size_bits) - 1 > u32::from(last) {
                size_bits -= 1;
            }
            blocks.push(Self {
                proto,
                port: port as u16,
                bits: 16 - size_bits as u8,
            });
            port += 1 << size_bits;
        }
        blocks
    }

    /// First and last port.
    pub fn bounds(&self) -> (u16, u16) {
        let rest = u16::MAX.checked_shr(u32::from(self.bits)).unwrap_or(0);
        (self.port, self.port | rest)
    }

    /// Whether it has a protocol and destination port.
    pub fn contains(&self, proto: u8, port: u16) -> bool {
        let (first, last) = self.bounds();
        self.proto == 0 || (self.proto == proto && (first..=last).contains(&port))
    }
}

impl Enforcement {
    /// Both directions.
    pub const BOTH: Self = Self {
        ingress: true,
        egress: true,
    };

    /// The directions of either.
    #[must_use]
    pub const fn or(self, other: Self) -> Self {
        Self {
            ingress: self.ingress || other.ingress,
            egress: self.egress || other.egress,
        }
    }

    /// Whether a policy selects any direction.
    pub const fn any(self) -> bool {
        self.ingress || self.egress
    }

    /// Whether a policy selects a direction.
    pub const fn is(self, direction: Direction) -> bool {
        match direction {
            Direction::Ingress => self.ingress,
            Direction::Egress => self.egress,
        }
    }
}

impl fmt::Display for Direction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Ingress => "ingress",
            Self::Egress => "egress",
        })
    }
}

impl fmt::Display for Ports {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let proto = match self.proto {
            0 => return f.write_str("any"),
            6 => "TCP".to_owned(),
            17 => "UDP".to_owned(),
            132 => "SCTP".to_owned(),
            other => other.to_string(),
        };
        match (self.bits, self.bounds()) {
            (0, _) => write!(f, "{proto}"),
            (16, (port, _)) => write!(f, "{port}/{proto}"),
            (_, (first, last)) => write!(f, "{first}-{last}/{proto}"),
        }
    }
}

impl fmt::Display for Enforcement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match (self.ingress, self.egress) {
            (false, false) => "none",
            (true, false) => "ingress",
            (false, true) => "egress",
            (true, true) => "both",
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn blocks_cover_the_range_once(a: u16, b: u16, probe: u16) {
            let first = a.min(b);
            let last = a.max(b);
            let blocks = Ports::range(6, first, last);
            prop_assert!(blocks.len() <= 30);
            let hits = blocks.iter().filter(|block| block.contains(6, probe)).count();
            prop_assert_eq!(hits, usize::from((first..=last).contains(&probe)));
        }
    }

    #[test]
    fn whole_and_single() {
        assert_eq!(Ports::range(6, 0, u16::MAX), [Ports::all_of(6)]);
        assert_eq!(
            Ports::range(17, 53, 53),
            [Ports {
                proto: 17,
                port: 53,
                bits: 16
            }]
        );
        assert_eq!(
            Ports::range(6, 32_768, 32_799)
                .iter()
                .map(Ports::to_string)
                .collect::<String>(),
            "32768-32799/TCP"
        );
        assert!(Ports::ANY.contains(1, 0));
    }
}
