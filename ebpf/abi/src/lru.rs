//! The owners of the entries that traffic adds to LRU maps (ADR 407).

use crate::map::maps;
use crate::plain::layout;
use crate::{AFFINITY, CONNECTIONS, FRAGMENTS, SESSIONS, UDP_ORIGIN};

maps! {
    mod lru;

    /// A slot for each entry of an [`LruMap`]. A map has fewer slots than elements, so that
    /// programs choose what is evicted, and not the kernel.
    LRU_SLOTS: Array<u32, LruSlot> by Programs {
        entries: AFFINITY::SPEC.entries
            + SESSIONS::SPEC.entries
            + UDP_ORIGIN::SPEC.entries
            + FRAGMENTS::SPEC.entries
            + FRAGMENTS_QUEUED_MAX
            + CONNECTIONS::SPEC.entries,
        kept_or_else: Some("older affinities and sessions are evicted first"),
    }

    /// The number of slots of each owner.
    LRU_OWNERS: Array<u32, LruOwners> by Programs {
        entries: 1,
        kept_or_else: Some("older affinities and sessions are evicted first"),
    }
}

/// Elements of the programs' private map `FRAGMENT_QUEUE`.
pub const FRAGMENTS_QUEUED_MAX: u32 = 256;
/// The counters to which the owners in one map are hashed.
pub const LRU_COUNTERS: usize = 4_096;

/// A map whose entries have owners, and are evicted when it is full.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LruMap {
    /// `AFFINITY`, by the Service's namespace.
    Affinity,
    /// `SESSIONS`, by the Service's namespace, or by the network namespace of a socket.
    Sessions,
    /// `UDP_ORIGIN`, by the socket's network namespace.
    UdpOrigin,
    /// `FRAGMENTS`, by the namespace of a local pod, or else by source.
    Fragments,
    /// `FRAGMENT_QUEUE`, with the same owners.
    FragmentQueue,
    /// `CONNECTIONS`, by the Service's namespace.
    Connections,
}

impl LruMap {
    /// The number of such maps.
    pub const COUNT: usize = 6;
}

/// Who has a slot, and since when. It changes by compare-and-swap, as one word.
#[repr(C, align(8))]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LruClaim {
    /// The tick in which the entry was added.
    pub added: u32,
    /// An index into [`LruOwners::slots`].
    pub owner: u16,
    /// How long an idle entry is still needed, in units of 8 ticks; 0 if the slot is free.
    pub lifetime: u16,
}

impl LruClaim {
    /// The ticks in a unit of [`LruClaim::lifetime`], which is a little over two seconds.
    pub const LIFETIME_TICKS: u32 = 8;

    /// As a word, for atomic access.
    #[inline(always)]
    pub const fn to_bits(self) -> u64 {
        self.added as u64 | (self.owner as u64) << 32 | (self.lifetime as u64) << 48
    }

    /// The inverse of [`LruClaim::to_bits`].
    #[inline(always)]
    pub const fn from_bits(bits: u64) -> Self {
        Self {
            added: bits as u32,
            owner: (bits >> 32) as u16,
            lifetime: (bits >> 48) as u16,
        }
    }
}

/// A row of `LRU_SLOTS`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LruSlot {
    /// The owner.
    pub claim: LruClaim,
    /// The bytes of the entry's key.
    pub entry: [u64; 5],
}

/// The only row of `LRU_OWNERS`.
#[repr(C)]
#[derive(Clone, Copy, Debug)]
pub struct LruOwners {
    /// For each [`LruMap`], a counter that selects the slot that a new entry tries first.
    pub cursors: [u64; LruMap::COUNT],
    /// Slots by owner, with [`LRU_COUNTERS`] counters for each map. The length is a power of two,
    /// because Linux 6.1 sees only a mask as a bound.
    pub slots: [i32; LruMap::COUNT.next_power_of_two() * LRU_COUNTERS],
}

layout! {
    LruSlot = 48,
    LruOwners = 131_120,
}
