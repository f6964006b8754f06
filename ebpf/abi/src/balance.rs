//! State of backends that programs write: open connections, and unanswered connection attempts.

use crate::{Be16, Ip};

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
