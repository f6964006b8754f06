//! Limits what each owner adds to the flow history, to `FLOW_EVENTS` and to `TRAFFIC` (ADR 407).
//!
//! Owners are hashed to rows of `RECENT_RATES`. Outside addresses may be forged, so the receiver is
//! charged for them. Receivers have few rows, which bounds what all outside hosts add together.

use skep_abi::{
    CROWDED_EVENTS_PER_TICK_MAX, Ip, NAMESPACE_TRAFFIC_PER_MINUTE_MAX, RECENT_GAP_ROW,
    RECENT_PER_MINUTE_MAX, RemoteFlags, TRAFFIC_PER_MINUTE_MAX,
};

use crate::maps::{RECENT_RATES, seed};
use crate::table::address::{foreign_pod_netns, remote_flags};
use crate::table::policy::has_identity;

/// New entries of the history in a minute, by pod or node.
pub const HISTORY_BY_SENDER: Rate = Rate {
    first: 0,
    rows: 4_096,
    max: RECENT_PER_MINUTE_MAX,
};
/// The same for all outside hosts together.
pub const HISTORY_OUTSIDE: Rate = HISTORY_BY_SENDER.followed_by(2, RECENT_PER_MINUTE_MAX);
/// The reserve beyond that.
pub const HISTORY_BY_RECEIVER: Rate = HISTORY_OUTSIDE.followed_by(128, 16);

/// Flow events in a tick while their buffer is half full, by pod or node.
pub const EVENTS_BY_SENDER: Rate =
    HISTORY_BY_RECEIVER.followed_by(2_048, CROWDED_EVENTS_PER_TICK_MAX);
/// The same for outside hosts.
pub const EVENTS_BY_RECEIVER: Rate = EVENTS_BY_SENDER.followed_by(64, CROWDED_EVENTS_PER_TICK_MAX);

/// New entries of `TRAFFIC` in a minute, for all clients together.
pub const TRAFFIC_SHARED: Rate = EVENTS_BY_RECEIVER.followed_by(1, TRAFFIC_PER_MINUTE_MAX);
/// The reserve beyond that for local pods.
pub const TRAFFIC_BY_NAMESPACE: Rate =
    TRAFFIC_SHARED.followed_by(1_024, NAMESPACE_TRAFFIC_PER_MINUTE_MAX);
/// The reserve for the host and for outside clients.
pub const TRAFFIC_BY_RECEIVER: Rate = TRAFFIC_BY_NAMESPACE.followed_by(64, 64);

const NS_PER_MINUTE: u64 = 60_000_000_000;

/// A range of rows, each of which admits `max` additions in a period.
#[derive(Clone, Copy)]
pub struct Rate {
    first: u32,
    rows: u32,
    max: u32,
}

impl Rate {
    /// The first or the second half of the rows.
    #[inline(always)]
    pub const fn half(self, is_second: bool) -> Self {
        let rows = self.rows / 2;
        Self {
            first: self.first + is_second as u32 * rows,
            rows,
            max: self.max,
        }
    }

    /// Charges an addition to an owner. Returns `false` if its rate for the period is used up.
    #[inline(always)]
    pub fn take(self, owner: u32, period: u32) -> bool {
        let offset = if self.rows > 1 {
            let hash = u64::from(owner ^ seed()).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 48;
            (hash as u32 * self.rows) >> 16
        } else {
            0
        };
        let Some(row) = RECENT_RATES.get_ptr_mut(self.first + offset) else {
            return false;
        };

        // SAFETY: the pointer is valid for the row. If another CPU writes it at the same time, the
        // count is too low.
        let row = unsafe { &mut *row };
        let period = period << 16;
        let added = if *row & !0xffff == period {
            *row & 0xffff
        } else {
            0
        };
        if added >= self.max {
            return false;
        }
        *row = period | (added + 1);
        true
    }

    const fn followed_by(self, rows: u32, max: u32) -> Self {
        let first = self.first + self.rows;
        assert!(first + rows <= RECENT_GAP_ROW && max <= 0xffff);
        Self { first, rows, max }
    }
}

/// The minute of a time on the monotonic clock.
#[inline(always)]
pub const fn minute(time_ns: u64) -> u32 {
    (time_ns / NS_PER_MINUTE) as u32
}

/// Whether a sender is a pod or a node. `netns` is 0 unless the sender is a local socket.
#[inline(always)]
pub fn is_known_sender(addr: &Ip, netns: u64) -> bool {
    netns != 0
        || remote_flags(addr).intersects(RemoteFlags::PODS | RemoteFlags::NODE)
        || has_identity(addr)
        || foreign_pod_netns(addr) != 0
}

/// A pod or a node as an owner. The address may be [`Ip::of_cookie`].
#[inline(always)]
pub const fn sender_owner(addr: &Ip, netns: u64) -> u32 {
    let [_, b, c, d] = addr.words();
    b.wrapping_mul(0x9e37_79b1) ^ c.wrapping_mul(0x85eb_ca6b) ^ d ^ netns as u32
}

/// A receiver as an owner: its Service, or else the last word of its address.
#[inline(always)]
pub const fn receiver_owner(service: u32, addr_word: u32) -> u32 {
    if service != 0 { service } else { addr_word }
}
