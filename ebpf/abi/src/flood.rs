//! Floods from outside, and SYN cookies (ADR 384, 385).

use crate::NAMES;
use crate::map::maps;
use crate::plain::layout;

maps! {
    mod flood;

    /// What tells a flood, by the id of its service.
    FLOODS: Hash<u32, Flood> by Programs {
        // Each Service has a name, and the daemon resizes the map together with `NAMES`.
        entries: NAMES::SPEC.entries,
        key_name: "service",
        kept_or_else: Some("handshakes with a SYN cookie fail"),
    }

    /// The latest [`Flood::until`] of all TCP services. Packets are screened only around it.
    LAST_SYN_FLOOD: Array<u32, u32> by Programs {
        entries: 1,
        value_name: "until",
        kept_or_else: Some("handshakes with a SYN cookie fail"),
    }

    /// The keys of SYN cookies, by their epoch.
    COOKIE_KEYS: Array<u32, CookieKey> by Daemon {
        // Two are in use, and the daemon replaces the one that is farthest from them.
        entries: 4,
        kept_or_else: Some("handshakes with a SYN cookie fail"),
    }
}

/// Value of `FLOODS`. Times are in ticks.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Flood {
    /// The number of the second that `excess` is about.
    pub second: u32,
    /// For TCP: the SYNs of that second, less the handshakes that were completed in it. For UDP:
    /// the new flows that found no room.
    pub excess: i32,
    /// When the latest flood began.
    pub since: u32,
    /// When it ends, unless it goes on; 0 if there never was one.
    pub until: u32,
    /// The smallest MSS that a backend has offered recently; 0 if none has.
    pub mss: u16,
    /// IANA protocol number.
    pub proto: u8,
    /// The low bits of the period in which `mss` was offered.
    pub mss_period: u8,
}

/// A row of `COOKIE_KEYS`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CookieKey {
    /// The key of SipHash. Dumps of the map show zeros instead.
    pub secret: [u64; 2],
}

layout! {
    Flood = 20,
    CookieKey = 16,
}
