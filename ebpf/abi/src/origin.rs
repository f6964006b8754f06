//! Original destinations of translated sockets, which `getpeername` and `recvmsg` report.

use crate::flags::{flags, word_union};
use crate::map::maps;
use crate::plain::layout;
use crate::{Be16, Ip, Sealed};

maps! {
    mod origin;

    /// The latest translation of a socket.
    SOCK_ORIGIN: SkStorage<i32, SockOrigin> by Programs {
        kept_or_else: Some("open sockets show the address of their backend"),
    }

    /// Earlier translations of UDP sockets.
    UDP_ORIGIN: LruHash<UdpOriginKey, Sealed<Origin>> by Programs {
        entries: 16_384,
        kept_or_else: Some("open sockets may show the address of their backend"),
    }
}

/// The discard port (RFC 863). A UDP socket whose service has no backend is connected to this port
/// of the node, until the daemon reconnects it (ADR 298).
pub const PARKING_PORT: Be16 = Be16::new(9);

flags! {
    /// Flags of a [`TcpConnect`].
    pub struct SockFlags: u8 {
        /// The connection counts in `CONNECTIONS`.
        const COUNTED = 1 << 0;
        /// The kubelet connects to an address in `ACTIVITY`. The socket has no service.
        const PROBE = 1 << 1;
        /// The connection counts in `SESSIONS` while it is established.
        const SESSION = 1 << 2;
    }
}

/// The latest `connect` of a TCP socket: the low 32 bits of the monotonic clock in microseconds,
/// with [`SockFlags`] in place of the lowest bits.
#[repr(transparent)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TcpConnect(u32);

impl TcpConnect {
    const FLAGS: u32 = SockFlags::all().bits() as u32;

    /// A call at the time `now_us`.
    #[inline(always)]
    pub const fn new(now_us: u32, flags: SockFlags) -> Self {
        Self(now_us & !Self::FLAGS | flags.bits() as u32)
    }

    /// Microseconds since the call.
    #[inline(always)]
    pub const fn age_us(self, now_us: u32) -> u32 {
        now_us.wrapping_sub(self.0 & !Self::FLAGS)
    }

    /// The flags.
    #[inline(always)]
    pub const fn flags(self) -> SockFlags {
        SockFlags((self.0 & Self::FLAGS) as u8)
    }

    /// Clears flags.
    #[inline(always)]
    pub const fn remove(&mut self, flags: SockFlags) {
        self.0 &= !(flags.bits() as u32);
    }
}

word_union! {
    /// State of a translated socket. The socket's protocol selects the member.
    pub union SockTransport {
        /// For UDP: the last known row of the backend in `BACKENDS`.
        row: u32 => of_row, row_mut;
        /// For TCP: when the latest connection began, and its flags.
        connect: TcpConnect => of_connect, connect_mut;
    }
}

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
    /// UDP's backend row, or the time of TCP's call.
    pub transport: SockTransport,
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
    /// When the socket last left the translation, in units of 256 ticks. It wraps around.
    pub used: u16,
    /// The last known row of the backend.
    pub row: u32,
}

layout! {
    SockOrigin = 44,
    UdpOriginKey = 32,
    Origin = 24,
}
