//! Sessions: the open connections of a client to a backend (ADR 376).

use crate::map::maps;
use crate::plain::layout;
use crate::{InExplain, Ip};

maps! {
    mod session;

    /// Connections by client and backend, for Services with port ranges or Service-wide affinity.
    SESSIONS: LruHash<SessionKey, Session> by Programs {
        entries: 16_384,
        in_explain: InExplain::Copied,
        kept_or_else: Some("clients with open connections may get another backend"),
    }
}

/// Key of `SESSIONS`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SessionKey {
    /// The client's IP address or, for a socket, its netns cookie ([`Ip::of_cookie`]).
    pub client: Ip,
    /// The backend's address.
    pub backend: Ip,
}

/// Value of `SESSIONS`. It is changed in place, and so is not sealed. Instead, readers check the
/// connections against `CONNTRACK`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Session {
    /// The [`crate::CtEntry::ifindex`] of the latest tracked connection.
    pub ifindex: u32,
    /// Established TCP connections that were translated at the socket.
    pub sockets: i32,
    /// Tracked connections, which may have ended since.
    pub connections: [CtRef; Self::CONNECTIONS],
}

impl Session {
    /// The tracked connections that a session remembers.
    pub const CONNECTIONS: usize = 6;
}

/// A reference to a connection in `CONNTRACK`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CtRef {
    /// The connection's row.
    pub row: u32,
    /// The reference is valid while this equals the row's [`crate::CtStatus::serial`].
    pub serial: u16,
    /// 0 if it refers to nothing.
    pub is_set: u16,
}

layout! {
    SessionKey = 32,
    Session = 56,
    CtRef = 8,
}
