//! Connections that wait for a Service to wake (ADR 353).

use crate::map::maps;
use crate::plain::layout;
use crate::{Ip, Ip4, Map as _, Svc, SvcFlags, SvcKey, Tuple};

maps! {
    mod sleep;

    /// Packets that wait for a service to wake, each after a [`crate::WaitingHeader`].
    WAITING: RingBuf<(), WaitingHeader> by Programs {
        // In bytes: some 1,500 SYNs.
        entries: 1 << 18,
    }

    /// Until when new TCP connections wait although their service has backends, in nanoseconds of
    /// the monotonic clock. The daemon then decides when each one goes on (ADR 412).
    HOLDS: Array<u32, u64> by Daemon {
        // The connections of a service that shares a row only take a detour.
        entries: 4_096,
        value_name: "until_ns",
    }
}

/// Bytes of a frame that waits for a Service to wake. A larger or fragmented datagram wakes the
/// Service, and is lost.
#[doc(alias = "limit")]
pub const WAITING_FRAME_LEN_MAX: usize = 1_536;
/// Packets for sleeping Services that a node takes from a namespace in about a quarter of a second.
/// The host and each external interface have as many for each Service, and 16 times as many in all.
/// Each further 256 bytes count as a packet. The rest is dropped as `wait_full`, and TCP
/// retransmits it.
#[doc(alias = "limit")]
pub const WAITING_PER_TICK_MAX: u32 = 512;
/// The part of [`WAITING_PER_TICK_MAX`] that a sender gets however much the others send.
pub const WAITING_PER_TICK_MIN: u32 = 4;

/// The start of an element of `WAITING`. The frame follows, unless it cannot be sent again.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WaitingHeader {
    /// The client, and the address that it has called.
    pub tuple: Tuple,
    /// The key of the frontend.
    pub frontend: SvcKey,
    /// Id of the service.
    pub service: u32,
    /// The interface at which the packet arrived.
    pub ifindex: u32,
    /// A [`crate::TcProgram`].
    pub program: u32,
    /// [`crate::Endpoint::namespace`], if a local pod has sent it.
    pub namespace: u32,
    /// When it arrived, in ticks.
    pub tick: u32,
}

impl Svc {
    /// Whether a new connection waits, whatever `HOLDS` says.
    #[inline(always)]
    pub const fn makes_wait(&self) -> bool {
        let is_asleep = self.flags.contains(SvcFlags::ASLEEP);
        let has_none = self.active == 0 && (self.terminating == 0 || is_asleep);
        self.flags.contains(SvcFlags::SLEEPS)
            && (has_none || self.flags.contains(SvcFlags::DRAINING))
    }
}

impl Ip {
    /// The address of the same family to which the host's waiting sockets are connected:
    /// 169.254.2.1 or fd73:6b65:7000::1. Its route leads to the program `host_wait`.
    #[inline(always)]
    #[must_use]
    pub fn wait_address(&self) -> Self {
        if self.is_v4() {
            Self::from_v4(Ip4([169, 254, 2, 1]))
        } else {
            Self::from_words([
                0xfd73_6b65_u32.to_be(),
                0x7000_0000_u32.to_be(),
                0,
                1_u32.to_be(),
            ])
        }
    }
}

/// The row of a service in `HOLDS`.
#[inline(always)]
pub const fn hold_row(service: u32) -> u32 {
    service % HOLDS::SPEC.entries
}

layout! {
    WaitingHeader = 80,
}
