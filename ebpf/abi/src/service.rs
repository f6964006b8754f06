//! The load-balancer tables: services in a hash, their backends in ranges of an array.

use crate::flags::flags;
use crate::map::maps;
use crate::plain::layout;
use crate::{Be16, F_MMAPABLE, Ip, Sealed, TrieKey};

maps! {
    mod service;

    /// Services, by address and port.
    SVC: Hash<SvcKey, Sealed<Svc>> by Daemon {
        entries: 32_768,
        grows: true,
        is_in_events: true,
    }

    /// Backends. A service has a range of rows.
    BACKENDS: Array<u32, Backend> by Daemon {
        entries: 32_768,
        flags: F_MMAPABLE,
        grows: true,
        is_in_events: true,
    }

    /// Maglev tables, and weighted round-robin schedules. A service has a range of rows.
    MAGLEV: Array<u32, MaglevRow> by Daemon {
        // Four slots each: enough for some 60 Services of 25 backends.
        entries: 65_536,
        flags: F_MMAPABLE,
        grows: true,
        value_name: "slots",
    }

    /// Client prefixes that may call a service with `loadBalancerSourceRanges`.
    SOURCES: LpmTrie<SourcePrefix, u32> by Services {
        entries: 65_536,
    }

    /// The cluster IPs and ports to which a server on the node is bound (ADR 395). The value is 1.
    LOCAL_SERVERS: Hash<SvcKey, u32> by Daemon {
        entries: 256,
    }
}

/// Scope of callers outside the cluster (external traffic policy).
pub const SCOPE_EXTERNAL: u8 = 0;
/// Scope of callers inside the cluster (internal traffic policy).
pub const SCOPE_INTERNAL: u8 = 1;
/// Scope of [`SvcKey::external_address`].
const SCOPE_TRANSIT: u8 = 2;

flags! {
    /// Flags of [`Svc::flags`].
    pub struct SvcFlags: u32 {
        /// The frontend is a node port.
        const NODE_PORT = 1 << 0;
        /// The frontend is an external IP or load balancer IP, open to clients outside the cluster.
        const EXTERNAL = 1 << 1;
        /// This list is for clients outside the cluster. Those inside have another one, at
        /// [`SCOPE_INTERNAL`].
        const TWO_SCOPES = 1 << 2;
        /// The entry covers a whole address, at port 0 and protocol 0. Packets to ports that no
        /// service has are rejected.
        const ADDRESS = 1 << 3;
        /// All backends are on other nodes, and the traffic policy is `Local`. Packets are dropped
        /// instead of rejected.
        const REMOTE_ONLY = 1 << 4;
        /// Only clients with a prefix in `SOURCES` may use it.
        const SOURCES = 1 << 5;
        /// TCP connections are reset when their backend is removed. Only the daemon reads it, after
        /// a restart.
        const RESET = 1 << 6;
        /// Direct server return. Packets from outside go unchanged to the node of their backend,
        /// which answers the client.
        const DSR = 1 << 7;
        /// An external flow's backend is chosen by its hash. A service has at most one of this flag
        /// and the next three. With none, backends are chosen at random.
        const MAGLEV = 1 << 8;
        /// The backend is chosen by the hash of the client, without its port.
        const SOURCE_HASH = 1 << 9;
        /// Round robin, with its position in `ROUND_ROBIN`.
        const ROUND_ROBIN = 1 << 10;
        /// The less loaded of two backends is chosen, by `CONNECTIONS`.
        const LEAST_CONNECTIONS = 1 << 11;
        /// The frontend is from `spec.externalIPs`. It does not apply to the daemons' connections,
        /// or to packets for a socket of the host.
        const EXTERNAL_IP = 1 << 12;
        /// The service scales to zero. New connections wait while it has no backend.
        const SLEEPS = 1 << 13;
        /// With [`SvcFlags::SLEEPS`]: all new connections wait.
        const DRAINING = 1 << 14;
        /// With [`SvcFlags::SLEEPS`]: new connections wait for an active backend.
        const ASLEEP = 1 << 15;
        /// The service has a port range, so its connections may have any port of a backend.
        const PORT_RANGE = 1 << 16;
        /// With [`SvcFlags::SLEEPS`]: a TCP connection from outside that would wait gets a SYN
        /// cookie, and its first data waits instead (ADR 412).
        const ANSWERS_EMPTY = 1 << 17;
        /// A client has one backend for all ports of the Service, and keeps it while it has an open
        /// connection (ADR 376).
        const SERVICE_AFFINITY = 1 << 20;
        /// UDP flows leave a backend as soon as it takes no new ones (ADR 377).
        const MOVES_FLOWS = 1 << 21;
    }
}

impl SvcFlags {
    /// Whether the frontend is a cluster IP.
    #[inline(always)]
    pub const fn is_cluster_ip(self) -> bool {
        !self.intersects(Self::NODE_PORT.union(Self::EXTERNAL))
    }
}

flags! {
    /// Flags of [`Backend::flags`]: why a backend is not active. The three bits above them are its
    /// [tier](BackendFlags::tier).
    pub struct BackendFlags: u8 {
        /// The backend is terminating and still serves. It comes after the active ones.
        const TERMINATING = 1 << 0;
        /// The backend is ejected, because it refuses connections.
        const REFUSED = 1 << 1;
        /// The backend is ejected, because it does not answer.
        const UNANSWERED = 1 << 2;
        /// The backend is ejected, because its node does not answer.
        const UNREACHABLE = 1 << 3;
        /// The backend is healthy, but the node does not need its tier.
        const STANDBY = 1 << 4;
    }
}

impl BackendFlags {
    const TIER_SHIFT: u32 = 5;

    /// All reasons for an ejection.
    pub const EJECTED: Self = Self::REFUSED
        .union(Self::UNANSWERED)
        .union(Self::UNREACHABLE);

    /// Whether the backend gets new connections.
    pub const fn is_active(self) -> bool {
        !self.intersects(Self::all())
    }

    /// The backend's tier, from 1 to 7; 0 is none.
    pub const fn tier(self) -> u8 {
        self.0 >> Self::TIER_SHIFT
    }

    /// The same flags with another [tier](BackendFlags::tier).
    #[must_use]
    pub const fn with_tier(self, tier: u8) -> Self {
        Self(self.0 & Self::all().0 | tier << Self::TIER_SHIFT)
    }
}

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
    /// The key of a flow's destination.
    #[inline(always)]
    pub const fn destination(flow: &crate::Tuple) -> Self {
        Self {
            addr: flow.dst,
            port: flow.dst_port,
            proto: flow.proto,
            scope: SCOPE_EXTERNAL,
        }
    }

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
    /// The kind of frontend, and the options of its service.
    pub flags: SvcFlags,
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
    /// The service in the keys of `AFFINITY`: its own id or, with [`SvcFlags::SERVICE_AFFINITY`],
    /// one that all ports of the Service share.
    pub affinity_id: u32,
    /// A hash of the name of the Service's namespace, which owns what its clients add to maps.
    pub namespace: u32,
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
    /// State and tier.
    pub flags: BackendFlags,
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

impl TrieKey for SourcePrefix {
    type Data = Source;
}

layout! {
    SvcKey = 20,
    Svc = 40,
    MaglevRow = 8,
    Backend = 32,
    Source = 20,
    SourcePrefix = 24,
}
