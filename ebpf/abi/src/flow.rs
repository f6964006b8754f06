//! Connection tracking for policy-enforced endpoints. One entry stands for both directions.

use crate::{Be16, Ip};

/// Flag of [`Ct::flags`]: the entry exists. An empty lookup leaves 0.
pub const CT_PRESENT: u32 = 1 << 0;
/// The first end in the key opened the flow.
pub const CT_ORIGIN_LOW: u32 = 1 << 1;
/// The other end has replied.
pub const CT_SEEN_REPLY: u32 = 1 << 2;
/// TCP: the end that is first in the key sent FIN.
pub const CT_FIN_LOW: u32 = 1 << 3;
/// TCP: the end that is second in the key sent FIN.
pub const CT_FIN_HIGH: u32 = 1 << 4;
/// TCP: reset.
pub const CT_RESET: u32 = 1 << 5;
/// Policy now denies the flow: packets are dropped in both directions.
pub const CT_DENIED: u32 = 1 << 6;

/// Per-endpoint quota of `CT` entries. Further flows stay in `CT_CACHE`.
pub const CT_SHARE_MAX: u32 = 32_768;

/// Flows in a bucket of `CT_CACHE`.
pub const CT_WAYS: usize = 4;

/// Key of `CT`, and of a flow in `CT_CACHE`. Packets of both directions have the same key.
#[repr(C, align(8))]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CtKey {
    /// Address of the first end.
    pub low: Ip,
    /// Address of the second end.
    pub high: Ip,
    /// Port of the first end, or the ICMP echo id.
    pub low_port: Be16,
    /// Port of the second end, or the ICMP echo id.
    pub high_port: Be16,
    /// IANA protocol number.
    pub proto: u8,
    /// 1 if the entry has the verdict of the node's policies, and 0 for that of the pods'.
    pub is_node: u8,
    /// Zero.
    pub pad: [u8; 2],
}

impl CtKey {
    /// The key as words, to compare and hash it.
    #[inline(always)]
    pub const fn words(&self) -> [u64; 5] {
        // SAFETY: both types have 40 bytes, and the key has no padding.
        unsafe { core::mem::transmute(*self) }
    }
}

/// Value of `CT`, and of a flow in `CT_CACHE`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Ct {
    /// When a packet was last seen, in seconds of the monotonic clock.
    pub seen_s: u32,
    /// Policy generation of the verdict.
    pub generation: u32,
    /// Endpoint that opened the flow and is charged for its `CT` entry.
    pub owner: u32,
    /// `CT_*` flags.
    pub flags: u32,
}

/// Value of `CT_CACHE`: a bucket of a hash table.
#[repr(C, align(8))]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CtBucket {
    /// Hash tags that distinguish the flows of a bucket; 0 if the slot is free.
    pub tags: [u32; CT_WAYS],
    /// Time of each slot's last write, in jiffies.
    pub written: [u32; CT_WAYS],
    /// Flow states. They precede the keys because eviction reads only tags and states.
    pub states: [Ct; CT_WAYS],
    /// Flow keys.
    pub keys: [CtKey; CT_WAYS],
}
