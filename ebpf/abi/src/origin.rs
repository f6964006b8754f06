//! Original destinations of translated sockets, which `getpeername` and `recvmsg` report.

use crate::{Be16, Ip};

/// The discard port (RFC 863). A UDP socket whose service has no backend is connected to this port
/// of the node, until the daemon reconnects it (ADR 298).
pub const PARKING_PORT: Be16 = Be16::new(9);

/// Bit of [`SockOrigin::row`] for TCP: the connection counts in `CONNECTIONS`.
pub const SOCK_COUNTED: u32 = 1;

/// Value of `SOCK_ORIGIN`, the storage of a socket: its latest translation.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SockOrigin {
    /// Address before the translation.
    pub addr: Ip,
    /// Address of the backend.
    pub backend: Ip,
    /// Port before the translation.
    pub port: Be16,
    /// Port of the backend.
    pub backend_port: Be16,
    /// The service.
    pub service: u32,
    /// UDP: last known row of the backend. TCP: when the latest connection began, in microseconds
    /// of the monotonic clock, of which these are the low 32 bits. The lowest are [`SOCK_COUNTED`]
    /// and [`crate::SOCK_SLEEPS`].
    pub row: u32,
}

/// Key of `UDP_ORIGIN`. An unconnected socket may talk to several services. Each of its earlier
/// translations has two entries, which lead from the backend to the frontend and back.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct UdpOriginKey {
    /// Socket cookie.
    pub cookie: u64,
    /// Address of the backend or the frontend.
    pub addr: Ip,
    /// Its port.
    pub port: Be16,
    /// 1 for the frontend.
    pub is_frontend: u16,
    /// Zero.
    pub pad: u32,
}

/// Value of `UDP_ORIGIN`: the other side of the translation.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Origin {
    /// The address.
    pub addr: Ip,
    /// The port; never 0.
    pub port: Be16,
    /// Zero.
    pub pad: u16,
    /// The last known row of the backend.
    pub row: u32,
}
