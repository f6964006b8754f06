//! State of backends that programs write: open connections, and unanswered connection attempts.

use crate::map::maps;
use crate::plain::layout;
use crate::{Be16, Ip, NAMES};

maps! {
    mod balance;

    /// Open TCP connections of backends, for least connections. A number may be below 0 for a
    /// while.
    CONNECTIONS: Hash<BackendKey, i32> by Programs {
        // Backends that are chosen by their connections, and have clients on this node.
        entries: 16_384,
        value_name: "open",
        kept_or_else: Some("least connections misses open connections for a while"),
    }

    /// The next position of round robin, by the service's id.
    ROUND_ROBIN: Hash<u32, u32> by Programs {
        // Each Service has a name, and the daemon resizes the map together with `NAMES`.
        entries: NAMES::SPEC.entries,
        key_name: "service",
        value_name: "position",
        former_name: Some("TURNS"),
    }

    /// Connection attempts that no backend has accepted yet.
    ATTEMPTS: Array<u32, Attempt> by Programs {
        entries: 16_384,
    }

    /// Backends that have accepted no connection for a while, each as a [`BackendKey`].
    SUSPECTS: RingBuf<(), BackendKey> by Programs {
        // In bytes: one page of the largest size.
        entries: 1 << 16,
    }
}

/// A TCP backend of a service. Key of `CONNECTIONS`, and element of `SUSPECTS`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BackendKey {
    /// Backend address.
    pub addr: Ip,
    /// Backend port.
    pub port: Be16,
    /// Zero.
    pub pad: [u8; 2],
    /// Id of the service.
    pub service: u32,
}

impl BackendKey {
    /// From its parts.
    #[inline(always)]
    pub const fn new(service: u32, addr: Ip, port: Be16) -> Self {
        Self {
            addr,
            port,
            pad: [0; 2],
            service,
        }
    }
}

/// A row of `ATTEMPTS`, by the hash of a [`BackendKey`]: the backend's first SYN since its last
/// SYN-ACK.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Attempt {
    /// Distinguishes the backends that share the row; 0 if it is free.
    pub tag: u32,
    /// The low 32 bits of the monotonic clock, in milliseconds.
    pub since_ms: u32,
}

layout! {
    BackendKey = 24,
    Attempt = 8,
}
