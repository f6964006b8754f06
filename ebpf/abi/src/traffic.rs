//! Traffic accounting (ADR 344).

use crate::map::maps;
use crate::plain::layout;
use crate::{Ip, is_outside};

maps! {
    mod traffic;

    /// Bytes of connections that have ended.
    TRAFFIC: Hash<TrafficKey, TrafficBytes> by Programs {
        // Pairs of a client and a server whose connections have ended in the last minute.
        entries: 4 * TRAFFIC_PER_MINUTE_MAX,
    }
}

/// New pairs of a client and a server that a node's traffic accounting takes in a minute, from all
/// clients together. Further pairs are charged to an owner.
#[doc(alias = "limit")]
pub const TRAFFIC_PER_MINUTE_MAX: u32 = 16_384;

/// Further pairs in that minute for the local pods of one namespace. Other clients get 64 for each
/// Service or server. The connections of further pairs are counted as `traffic_not_kept`.
#[doc(alias = "limit")]
pub const NAMESPACE_TRAFFIC_PER_MINUTE_MAX: u32 = 1_024;

/// Key of `TRAFFIC`: all connections of a client to a server.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TrafficKey {
    /// The client's address, [`Ip::of_cookie`] of a socket's network namespace, or [`Ip::NONE`] for
    /// all clients outside the cluster.
    pub client: Ip,
    /// The address after translation; [`Ip::NONE`] for servers outside that are not backends.
    pub server: Ip,
    /// Id of the service; 0 is none.
    pub service: u32,
}

/// Value of `TRAFFIC`: payload, from the client's point of view.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TrafficBytes {
    /// To the server.
    pub sent: u64,
    /// From the server.
    pub received: u64,
}

impl TrafficBytes {
    /// From the counters of a client's TCP socket, which include its SYN.
    #[inline(always)]
    pub const fn of_socket(bytes_acked: u64, bytes_received: u64) -> Self {
        Self {
            sent: bytes_acked.saturating_sub(1),
            received: bytes_received,
        }
    }
}

impl TrafficKey {
    /// The key of a tracked connection.
    #[inline(always)]
    pub const fn of_connection(row: &crate::CtRow) -> Self {
        let mut key = Self {
            client: row.original.src,
            server: row.entry.to.dst,
            service: row.entry.service,
        };
        // Hosts outside share one key, so that they cannot fill the map.
        if is_outside(row.owners[0]) {
            key.client = Ip::NONE;
        }
        if row.entry.service == 0 {
            key.server = Ip::NONE;
        }
        key
    }
}

layout! {
    TrafficKey = 36,
    TrafficBytes = 16,
}
