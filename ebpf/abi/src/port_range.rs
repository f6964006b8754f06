//! Port ranges of Services. A range leads to the frontend of a listed port (ADR 356).

use crate::map::maps;
use crate::plain::layout;
use crate::{Be16, Ip, SvcKey, TrieKey};

maps! {
    mod port_range;

    /// Blocks of ports that share the frontend of another port.
    PORT_RANGES: LpmTrie<PortPrefix, RangeTarget> by Services {
        // Twice what the limits of Services admit. Only used entries take memory.
        entries: 1 << 21,
    }
}

/// Key of `PORT_RANGES` without its prefix length.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PortKey {
    /// Service address.
    pub addr: Ip,
    /// IANA protocol number.
    pub proto: u8,
    /// Zero.
    pub pad: u8,
    /// A port, or the first of a block.
    pub port: Be16,
}

/// Key of `PORT_RANGES`: an aligned block of ports.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PortPrefix {
    /// Length of the prefix of `key`; host order.
    pub bits: u32,
    /// The key.
    pub key: PortKey,
}

/// Value of `PORT_RANGES`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RangeTarget {
    /// Id of the service. The frontend must have the same.
    pub service: u32,
    /// The port of the frontend in `SVC`.
    pub port: Be16,
    /// Zero.
    pub pad: [u8; 2],
}

impl PortPrefix {
    /// Prefix length of a single port.
    pub const BITS: u32 = 160;

    /// The prefix that only has this destination, for lookups.
    #[inline(always)]
    pub const fn of(to: &SvcKey) -> Self {
        Self {
            bits: Self::BITS,
            key: PortKey {
                addr: to.addr,
                proto: to.proto,
                pad: 0,
                port: to.port,
            },
        }
    }

    /// The first and the last port that it forwards. Port 0 is never forwarded.
    pub fn ports(&self) -> (u16, u16) {
        let first = self.key.port.get();
        let free_bits = Self::BITS.saturating_sub(self.bits).min(u16::BITS);
        (first.max(1), first | ((1_u32 << free_bits) - 1) as u16)
    }
}

impl TrieKey for PortPrefix {
    type Data = PortKey;
}

layout! {
    PortPrefix = 24,
    RangeTarget = 8,
}
