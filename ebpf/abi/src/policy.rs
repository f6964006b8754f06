//! Network policy: identities of pods, address blocks, and rows of allowed traffic.

use crate::{Be16, Ip};

/// Flag of [`crate::Endpoint::flags`]: an ingress policy selects the endpoint.
pub const EP_INGRESS: u32 = 1 << 0;
/// Flag of [`crate::Endpoint::flags`]: an egress policy selects the endpoint.
pub const EP_EGRESS: u32 = 1 << 1;

/// Peer of [`PolicyKey::peer`]: every address.
pub const PEER_ANYONE: u32 = 0;
/// Peer of [`PolicyKey::peer`]: every pod.
pub const PEER_ANY_POD: u32 = 1;

/// Direction of [`PolicyKey::direction`]: connections to the subject.
pub const POLICY_INGRESS: u8 = 0;
/// Direction of [`PolicyKey::direction`]: connections by the subject.
pub const POLICY_EGRESS: u8 = 1;

/// Verdict of [`PolicyRow::verdict`]: the traffic may pass, unless another matching row denies it.
pub const POLICY_ALLOW: u8 = 1;
/// Verdict of [`PolicyRow::verdict`]: the traffic is dropped.
pub const POLICY_DENY: u8 = 2;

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
    /// [`POLICY_INGRESS`] or [`POLICY_EGRESS`].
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

/// Value of `POLICY`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PolicyRow {
    /// Id of the policy that the row comes from.
    pub policy: u32,
    /// Index of the rule in the policy.
    pub index: u16,
    /// [`POLICY_ALLOW`] or [`POLICY_DENY`].
    pub verdict: u8,
    /// Zero.
    pub pad: u8,
}

/// Value of `IDENTITIES`, whose key is a pod's address.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Peer {
    /// The identity.
    pub identity: u32,
    /// Id of the pod's namespace.
    pub namespace: u32,
}

/// Key of `BLOCKS`, whose value is the block's id.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BlockPrefix {
    /// Length of the prefix, of 128 bits; host order.
    pub bits: u32,
    /// The address, without alignment.
    pub addr: [u8; 16],
}

/// The one row of `POLICY_STATE`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PolicyEpoch {
    /// Incremented by every change that may deny allowed traffic. Flows from another generation are
    /// re-evaluated.
    pub generation: u32,
    /// Random hash seed of `CT_CACHE`, so that an attacker cannot choose which flows share a
    /// bucket.
    pub seed: u32,
}

/// Value of [`FragmentKey::by`]: for policy, which sees the packet before translation.
pub const FRAGMENT_POLICY: u8 = 0;
/// Value of [`FragmentKey::by`]: for translation, where an echo has one port only.
pub const FRAGMENT_TRANSLATED: u8 = 1;
/// Value of [`FragmentKey::by`]: the first fragment has arrived from another host. No ports are
/// stored.
pub const FRAGMENT_ARRIVED: u8 = 2;

/// Key of `FRAGMENTS`: fields that all fragments of a datagram have.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct FragmentKey {
    /// Source address.
    pub src: Ip,
    /// Destination address.
    pub dst: Ip,
    /// Identification, in the packet's own order.
    pub id: u32,
    /// IANA protocol number.
    pub proto: u8,
    /// `FRAGMENT_*`: which program part the ports are for.
    pub by: u8,
    /// Zero.
    pub pad: [u8; 2],
}

/// Value of `FRAGMENTS`: ports, which only the first fragment has.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FragmentPorts {
    /// Source port.
    pub src: Be16,
    /// Destination port.
    pub dst: Be16,
}
