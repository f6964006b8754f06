//! The load-balancer tables: services in a hash, their backends in ranges of an array.

use crate::{Be16, Ip};

/// Scope of callers outside the cluster (external traffic policy).
pub const SCOPE_EXTERNAL: u8 = 0;
/// Scope of callers inside the cluster (internal traffic policy).
pub const SCOPE_INTERNAL: u8 = 1;
/// Scope of [`SvcKey::external_address`].
const SCOPE_TRANSIT: u8 = 2;

/// Flag of [`Svc::flags`]: the frontend is a node port.
pub const SVC_NODE_PORT: u32 = 1 << 0;
/// Flag of [`Svc::flags`]: the frontend is an external IP or load balancer IP, open to clients
/// outside the cluster.
pub const SVC_EXTERNAL: u32 = 1 << 1;
/// Flag of [`Svc::flags`]: this list is for clients outside the cluster. Those inside have another
/// one, at [`SCOPE_INTERNAL`].
pub const SVC_TWO_SCOPES: u32 = 1 << 2;
/// Flag of [`Svc::flags`]: the entry covers a whole address, at port 0 and protocol 0. Packets to
/// ports that no service has are rejected.
pub const SVC_ADDRESS: u32 = 1 << 3;
/// Flag of [`Svc::flags`]: all backends are on other nodes, and the traffic policy is `Local`.
/// Packets are dropped instead of rejected.
pub const SVC_REMOTE_ONLY: u32 = 1 << 4;
/// Flag of [`Svc::flags`]: only clients with a prefix in `SOURCES` may use it.
pub const SVC_SOURCES: u32 = 1 << 5;
/// Flag of [`Svc::flags`]: TCP connections are reset when their backend is removed. Only the daemon
/// reads it, after a restart.
pub const SVC_RESET: u32 = 1 << 6;
/// Flag of [`Svc::flags`]: the service has a port range, so its connections may have any port of a
/// backend. Only the daemon reads it.
pub const SVC_PORT_RANGE: u32 = 1 << 16;
/// Flag of [`Svc::flags`]: direct server return. Packets from outside go unchanged to the node of
/// their backend, which answers the client.
pub const SVC_DSR: u32 = 1 << 7;
/// Flag of [`Svc::flags`]: an external flow's backend is chosen by its hash. A service has at most
/// one of this flag and the next three. With none, backends are chosen at random.
pub const SVC_MAGLEV: u32 = 1 << 8;
/// Flag of [`Svc::flags`]: the backend is chosen by the hash of the client, without its port.
pub const SVC_SOURCE_HASH: u32 = 1 << 9;
/// Flag of [`Svc::flags`]: round robin, with its position in `ROUND_ROBIN`.
pub const SVC_ROUND_ROBIN: u32 = 1 << 10;
/// Flag of [`Svc::flags`]: the less loaded of two backends is chosen, by `CONNECTIONS`.
pub const SVC_LEAST_CONNECTIONS: u32 = 1 << 11;
/// Flag of [`Svc::flags`]: the frontend is from `spec.externalIPs`. It does not apply to the
/// daemons' connections, or to packets for a socket of the host.
pub const SVC_EXTERNAL_IP: u32 = 1 << 12;

/// Flag of [`Backend::flags`]: the backend is terminating and still serves. It comes after the
/// active ones.
pub const BACKEND_TERMINATING: u8 = 1 << 0;
/// Flag of [`Backend::flags`]: the backend is ejected, because it refuses connections. Programs
/// treat an ejected backend like a terminating one, and read none of these flags.
pub const BACKEND_REFUSED: u8 = 1 << 1;
/// Flag of [`Backend::flags`]: the backend is ejected, because it does not answer.
pub const BACKEND_UNANSWERED: u8 = 1 << 2;
/// Flag of [`Backend::flags`]: the backend is ejected, because its node does not answer.
pub const BACKEND_UNREACHABLE: u8 = 1 << 3;
/// Flag of [`Backend::flags`]: the backend is healthy, but the node does not need its tier.
pub const BACKEND_STANDBY: u8 = 1 << 4;
/// The bits of [`Backend::flags`] that are zero for an active backend.
pub const BACKEND_STATE: u8 = (1 << BACKEND_TIER_SHIFT) - 1;
/// The bits of [`Backend::flags`] from this one on are the backend's tier, from 1; 0 is none.
pub const BACKEND_TIER_SHIFT: u8 = 5;

/// Key of `SVC`. A node port has the address [`Ip::ANY_V4`] or [`Ip::NONE`].
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SvcKey {
    /// Service address.
    pub addr: Ip,
    /// Service port.
    pub port: Be16,
    /// IANA protocol number.
    pub proto: u8,
    /// [`SCOPE_EXTERNAL`] or [`SCOPE_INTERNAL`].
    pub scope: u8,
}

impl SvcKey {
    /// The wildcard key that covers a whole address.
    #[inline(always)]
    pub const fn address(addr: Ip) -> Self {
        Self {
            addr,
            port: Be16::new(0),
            proto: 0,
            scope: SCOPE_EXTERNAL,
        }
    }

    /// The same for an external IP or a load balancer's address. Its other ports may belong to
    /// another host, so only packets from outside that the node would forward are rejected.
    #[inline(always)]
    pub const fn external_address(addr: Ip) -> Self {
        Self {
            scope: SCOPE_TRANSIT,
            ..Self::address(addr)
        }
    }
}

/// Value of `SVC`: which rows of `BACKENDS` serve it. It is replaced as a whole, so that readers
/// see the old or the new list.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Svc {
    /// Id of the service. Its backends have the same.
    pub service: u32,
    /// `SVC_*` flags.
    pub flags: u32,
    /// First row of the range.
    pub base: u32,
    /// Number of active backends, which come first in the range.
    pub active: u32,
    /// Number of standby, ejected and terminating backends. They get new flows only while none is
    /// active (KEP-1669).
    pub terminating: u32,
    /// Session affinity timeout in seconds; 0 is none.
    pub affinity_timeout_s: u32,
    /// First row of its table in `MAGLEV`.
    pub maglev: u32,
    /// Slots of the table; 0 if the frontend uses no hash, and all weights are equal.
    pub slots: u32,
}

/// A row of `MAGLEV`. Each slot is an index into the service's active backends.
#[repr(C, align(8))]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct MaglevRow(pub [u16; Self::SLOTS]);

impl MaglevRow {
    /// Slots in a row.
    pub const SLOTS: usize = 4;

    /// A slot of the row, by the last bits of its number. It is taken from one word, because
    /// programs cannot index their stack.
    #[inline(always)]
    pub const fn slot(self, number: u32) -> u16 {
        let [a, b, c, d] = self.0;
        let word = a as u64 | (b as u64) << 16 | (c as u64) << 32 | (d as u64) << 48;
        (word >> (number as usize % Self::SLOTS * 16)) as u16
    }
}

/// A row of `BACKENDS`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Backend {
    /// Backend address, of the same family as the service's.
    pub addr: Ip,
    /// Backend port.
    pub port: Be16,
    /// IANA protocol number.
    pub proto: u8,
    /// `BACKEND_*` flags.
    pub flags: u8,
    /// Id of the service that the row belongs to; 0 if it is free. If it differs from what a reader
    /// expects, the row was reused meanwhile.
    pub service: u32,
    /// Its weight relative to the service's other backends, at least 1.
    pub weight: u16,
    /// Zero.
    pub pad: [u8; 6],
}

/// Key of `SOURCES` without its prefix length.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Source {
    /// Id of the service.
    pub service: u32,
    /// The client's address.
    pub addr: Ip,
}

/// Key of `SOURCES`: a client prefix that may call a service. The value has no meaning.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SourcePrefix {
    /// Length of the prefix of `key`, at least [`Source::SERVICE_BITS`]; host order.
    pub bits: u32,
    /// The key.
    pub key: Source,
}

impl Source {
    /// Bits of the service's id.
    pub const SERVICE_BITS: u32 = 32;
    /// Prefix length of a whole key, for lookups.
    pub const BITS: u32 = Self::SERVICE_BITS + 128;
}
