//! Network policy: identities of pods, address blocks, and the rules that match between them.

use crate::map::maps;
use crate::plain::layout;
use crate::{Be16, Ip, Sealed, TrieKey};

maps! {
    mod policy;

    /// Pods of the cluster, with their identities.
    IDENTITIES: Hash<Ip, Sealed<Versioned<Peer>>> by Daemon {
        entries: 32_768,
        grows: true,
        is_in_events: true,
    }

    /// CIDRs that are peers in policies.
    BLOCKS: LpmTrie<BlockPrefix, Versioned<u32>> by Daemon {
        entries: 65_536,
        grows: true,
        is_in_events: true,
    }

    /// Rules of policies, by identities and ports.
    POLICY: LpmTrie<PolicyPrefix, Versioned<PolicyRow>> by Daemon {
        entries: 1_048_576,
        grows: true,
        is_in_events: true,
    }

    /// The last committed transaction of `IDENTITIES`, `BLOCKS` and `POLICY`.
    POLICY_VERSION: Array<u32, u64> by Daemon {
        entries: 1,
        value_name: "version",
    }

    /// Generation of the policy.
    POLICY_STATE: Array<u32, PolicyEpoch> by Daemon {
        entries: 1,
        kept_or_else: Some("open connections are evaluated again at the next change of policy"),
    }
}

/// Peer of [`PolicyKey::peer`]: every address.
pub const PEER_ANYONE: u32 = 0;
/// Peer of [`PolicyKey::peer`]: every pod.
pub const PEER_ANY_POD: u32 = 1;
/// [`PolicyKey::subject`] of NodeNetworkPolicies: the node itself.
pub const SUBJECT_NODE: u32 = 2;
/// Peer of [`PolicyKey::peer`]: an address of a pod CIDR that has no identity (ADR 333).
pub const PEER_UNKNOWN_POD: u32 = 4;
/// Peer of [`PolicyKey::peer`]: the other nodes, at the host ports of denied pods (ADR 333).
pub const PEER_OTHER_NODES: u32 = 5;

/// Direction of [`PolicyKey::direction`]: connections to the subject.
pub const POLICY_INGRESS: u8 = 0;
/// Direction of [`PolicyKey::direction`]: connections by the subject.
pub const POLICY_EGRESS: u8 = 1;
/// Flag of [`PolicyKey::direction`]: the row is as if the policies in audit mode were enforced.
/// Only subjects of such a policy have these rows, and then always one for [`PEER_ANYONE`].
pub const POLICY_AUDIT: u8 = 1 << 1;

/// [`PolicyRule::action`]: the traffic passes.
pub const ACTION_ACCEPT: u8 = 1;
/// [`PolicyRule::action`]: the next tier decides. After the last one, the traffic passes.
pub const ACTION_PASS: u8 = 2;
/// [`PolicyRule::action`]: the traffic is dropped.
pub const ACTION_DENY: u8 = 3;

/// [`PolicyRule::tier`]: what happens to traffic that no rule matches.
pub const TIER_DEFAULT: u8 = 0;
/// [`PolicyRule::tier`]: ClusterNetworkPolicies of the tier Baseline.
pub const TIER_BASELINE: u8 = 1;
/// [`PolicyRule::tier`]: NetworkPolicies.
pub const TIER_NETWORK_POLICY: u8 = 2;
/// [`PolicyRule::tier`]: ClusterNetworkPolicies of the tier Admin.
pub const TIER_ADMIN: u8 = 3;

/// [`BlockKey::owner`]: a network of ClusterNetworkPolicies. Tenants' blocks do not divide these.
pub const BLOCK_OF_CLUSTER: u32 = 1;
/// Prefix length of a [`BlockKey`] for all addresses. A block has up to 128 bits more.
pub const BLOCK_BITS_OWNER: u32 = 32;

/// Prefix length of a [`PolicyKey`] for all protocols.
pub const POLICY_BITS_PEER: u32 = 72;
/// Prefix length for all ports of a protocol. A range of ports has up to 16 bits more.
pub const POLICY_BITS_PROTO: u32 = 80;
/// Prefix length of a whole key, for lookups.
pub const POLICY_BITS: u32 = 96;

/// Key of `POLICY` without its prefix length.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PolicyKey {
    /// Identity of the selected pods.
    pub subject: u32,
    /// Id of the other side: a wildcard, a namespace, an identity or an address block.
    pub peer: u32,
    /// [`POLICY_INGRESS`] or [`POLICY_EGRESS`], and perhaps [`POLICY_AUDIT`].
    pub direction: u8,
    /// IANA protocol number.
    pub proto: u8,
    /// Destination port.
    pub port: Be16,
}

/// Key of `POLICY`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PolicyPrefix {
    /// Length of the prefix of `key`, host order.
    pub bits: u32,
    /// The key.
    pub key: PolicyKey,
}

/// A value before and after the last transaction that changed it (ADR 320). A trie aligns its
/// values only as far as the length of its keys does.
#[repr(C, packed(4))]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Versioned<T> {
    /// The value of `POLICY_VERSION` that commits the transaction; host order.
    pub since: u64,
    /// The value until then.
    pub before: T,
    /// The value from then on.
    pub after: T,
}

impl<T: Copy> Versioned<T> {
    /// The value while `POLICY_VERSION` is `version`.
    #[inline(always)]
    pub const fn at(&self, version: u64) -> T {
        if version < self.since {
            self.before
        } else {
            self.after
        }
    }
}

/// A rule of a policy. All zeros stand for no rule.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PolicyRule {
    /// Id of the policy; 0 if the traffic is accepted by default.
    pub policy: u32,
    /// Of two rules that match, the one with the higher value wins. From the highest bit: the tier
    /// (4 bits), the inverted priority (10), the inverted index (16) and the action (2).
    precedence: u32,
}

impl PolicyRule {
    const PRIORITY_MAX: u16 = 0x3ff;

    /// A priority above 1,023 counts as that.
    pub fn new(policy: u32, tier: u8, priority: u16, index: u16, action: u8) -> Self {
        // Both are inverted, because the lower one must win.
        let order =
            u32::from(Self::PRIORITY_MAX.saturating_sub(priority)) << 16 | u32::from(!index);
        Self {
            policy,
            precedence: u32::from(tier) << 28 | order << 2 | u32::from(action),
        }
    }

    /// `TIER_*`.
    pub const fn tier(self) -> u8 {
        (self.precedence >> 28) as u8
    }

    /// Index among the policy's rules for the direction.
    #[inline(always)]
    pub const fn index(self) -> u16 {
        !((self.precedence >> 2) as u16)
    }

    /// `ACTION_*`; 0 for no rule.
    #[inline(always)]
    pub const fn action(self) -> u8 {
        (self.precedence & 3) as u8
    }

    #[inline(always)]
    const fn or_earlier(self, other: Self) -> Self {
        if other.precedence > self.precedence {
            other
        } else {
            self
        }
    }
}

/// Value of `POLICY`: the first rules that match all traffic of its key.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PolicyRow {
    /// In the tier Admin.
    pub admin: PolicyRule,
    /// In the other tiers. An isolated pod's rows have only rules of NetworkPolicies here.
    pub other: PolicyRule,
}

impl PolicyRow {
    /// The first rules for traffic that matches both rows.
    #[inline(always)]
    #[must_use]
    pub const fn merge(self, row: Self) -> Self {
        Self {
            admin: self.admin.or_earlier(row.admin),
            other: self.other.or_earlier(row.other),
        }
    }

    /// The rule that decides.
    #[inline(always)]
    pub const fn decider(self) -> PolicyRule {
        if matches!(self.admin.action(), ACTION_ACCEPT | ACTION_DENY) {
            self.admin
        } else {
            self.other
        }
    }

    /// Whether the traffic passes. Without any rule, it does not.
    #[inline(always)]
    pub const fn allows(self) -> bool {
        matches!(self.decider().action(), ACTION_ACCEPT | ACTION_PASS)
    }
}

/// Value of `IDENTITIES`, whose key is a pod's address.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Peer {
    /// The identity.
    pub identity: u32,
    /// Id of the pod's namespace.
    pub namespace: u32,
    /// 1 if the pod was deleted by force. It may still run, or another pod may have the address.
    pub is_deleted: u32,
}

impl Peer {
    /// The pod as policies see it in a connection. A deleted one keeps its identity only in those
    /// that were allowed before, so that the next pod at its address inherits nothing (ADR 379).
    #[inline(always)]
    #[must_use]
    pub fn in_connection(self, is_open: bool) -> Self {
        if is_open || self.is_deleted == 0 {
            self
        } else {
            Self::default()
        }
    }
}

/// Key of `BLOCKS` without its prefix length.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BlockKey {
    /// The id of the namespace whose NetworkPolicies have the block, or [`BLOCK_OF_CLUSTER`].
    pub owner: u32,
    /// The address.
    pub addr: Ip,
}

/// Key of `BLOCKS`, whose value is the block's id.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BlockPrefix {
    /// Length of the prefix of `key`; host order.
    pub bits: u32,
    /// The key.
    pub key: BlockKey,
}

/// The one row of `POLICY_STATE`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PolicyEpoch {
    /// Incremented by every change that may deny allowed traffic. Flows from another generation are
    /// re-evaluated.
    pub generation: u32,
    /// Random hash seed, so that no tenant can choose with whom it shares a counter.
    pub seed: u32,
}

impl TrieKey for PolicyPrefix {
    type Data = PolicyKey;
}

impl TrieKey for BlockPrefix {
    type Data = BlockKey;
}

layout! {
    PolicyKey = 12,
    PolicyPrefix = 16,
    Versioned<PolicyRow> = 40,
    Versioned<Peer> = 32,
    Versioned<u32> = 16,
    BlockPrefix = 24,
    PolicyEpoch = 8,
}
