//! Flow events, which programs emit while a watcher is active, and the flow history.

use crate::flags::flags;
use crate::map::maps;
use crate::plain::layout;
use crate::{Be16, Ip, Map as _, Metric};

maps! {
    mod event;

    /// Event filters of flow watchers.
    WATCHES: Array<u32, FlowWatch> by Daemon {
        entries: WATCHES_MAX as u32,
    }

    /// Flow events, while a watcher is active.
    FLOW_EVENTS: RingBuf<(), FlowEvent> by Programs {
        // In bytes: some 13,000 events.
        entries: 1 << 20,
    }

    /// The flow history: the last time of each kind of connection, refusal and drop (ADR 322).
    RECENT: LruHash<RecentKey, Recent> by Programs {
        entries: 16_384,
        kept_or_else: Some("the flow history is lost"),
    }

    /// What was added to `RECENT`, `FLOW_EVENTS` and `TRAFFIC`, by the hash of its owner: a period
    /// in the high half, and the number of additions in the low half.
    RECENT_RATES: Array<u32, u32> by Programs {
        entries: 8_192,
    }
}

flags! {
    /// What happened to a flow. An event has exactly one of these flags.
    pub struct FlowVerdict: u8 {
        /// The connection was established, or the flow was translated.
        const FORWARDED = 1 << 0;
        /// The client got an error, a RST or an ICMP error.
        const REFUSED = 1 << 1;
        /// The packet was dropped.
        const DROPPED = 1 << 2;
        /// A trace event for a socket call, or for a packet that opens or accepts a connection.
        /// Processing continues.
        const DECIDED = 1 << 3;
        /// The connection passed, but policies in audit mode deny it.
        const AUDITED = 1 << 4;
        /// The packet waits for its Service to wake. Only the daemon reports this.
        const WAITING = 1 << 7;
    }
}

/// The verdicts that a watcher asks for.
#[repr(transparent)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WatchedVerdicts(u32);

impl WatchedVerdicts {
    /// The verdicts as flags.
    #[inline(always)]
    pub const fn get(self) -> FlowVerdict {
        FlowVerdict(self.0 as u8)
    }
}

impl From<FlowVerdict> for WatchedVerdicts {
    fn from(verdicts: FlowVerdict) -> Self {
        Self(verdicts.bits().into())
    }
}

/// Reason of [`FlowEvent::reason`]: the service IP does not expose this port.
pub const REASON_UNKNOWN_PORT: u32 = 1_000;
/// Reason of [`FlowEvent::reason`]: the destination refused the connection.
pub const REASON_RESET: u32 = 1_001;
/// Reason of [`FlowEvent::reason`]: the destination's TCP did not answer. The client gave up, or
/// got an ICMP error.
pub const REASON_UNANSWERED: u32 = 1_002;
/// Reason of [`FlowEvent::reason`]: the connection is not tracked, and its backend cannot be
/// determined.
pub const REASON_UNKNOWN_BACKEND: u32 = 1_003;
/// Reason of [`FlowEvent::reason`]: the policies of both ends allow the connection.
pub const REASON_ALLOWED: u32 = 1_004;
/// Reason of [`FlowEvent::reason`]: the backend answered with an ICMP port unreachable.
pub const REASON_PORT_UNREACHABLE: u32 = 1_005;

/// Rows of `WATCHES`.
pub const WATCHES_MAX: usize = 8;
/// Maximum number of services in a watch filter.
pub const WATCHED_SERVICES_MAX: usize = 16;

/// A connection, a refusal or a drop, as it is in `FLOW_EVENTS`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FlowEvent {
    /// Nanoseconds of the monotonic clock.
    pub time_ns: u64,
    /// Cookie of the client's network namespace, if `src` is not known yet; else 0.
    pub netns: u64,
    /// Source address; [`Ip::NONE`] if the socket has none yet.
    pub src: Ip,
    /// Destination address. For a forwarded flow of a service, it is that of the backend.
    pub dst: Ip,
    /// Id of the service; 0 is none.
    pub service: u32,
    /// Microseconds from the first SYN until the connection was established; 0 if unknown.
    pub latency_us: u32,
    /// A [`Metric`] or `REASON_*`; 0 if the flow was forwarded. For a decision, it is what was
    /// decided.
    pub reason: u32,
    /// Source port; 0 if the socket has none yet, or the protocol has no ports.
    pub src_port: Be16,
    /// Destination port.
    pub dst_port: Be16,
    /// Port of the service; 0 if `dst_port` is it, or there is none.
    pub service_port: Be16,
    /// IANA protocol number.
    pub proto: u8,
    /// What happened.
    pub verdict: FlowVerdict,
    /// Bitmask of the matching rows of `WATCHES`.
    pub watches: u8,
    /// Zero.
    pub pad: [u8; 3],
}

/// Key of `RECENT`: a [`FlowEvent`] without what differs between similar connections.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RecentKey {
    /// [`FlowEvent::src`]. For a forwarded flow, it is the end that opened it.
    pub src: Ip,
    /// [`FlowEvent::dst`]
    pub dst: Ip,
    /// [`FlowEvent::netns`]
    pub netns: u64,
    /// [`FlowEvent::reason`]
    pub reason: u32,
    /// [`FlowEvent::dst_port`]
    pub port: Be16,
    /// IANA protocol number.
    pub proto: u8,
    /// What happened.
    pub verdict: FlowVerdict,
}

/// Value of `RECENT`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Recent {
    /// When it last happened, in nanoseconds of the coarse monotonic clock.
    pub time_ns: u64,
    /// How often it happened. 0 for forwarded datagrams, of which only a sample is seen.
    pub count: u32,
    /// [`FlowEvent::service`]
    pub service: u32,
}

/// New entries that one pod or node adds to the flow history in a minute, for forwarded flows and
/// for others each. Hosts outside the cluster have as many together, and then 16 for each Service
/// or address that they call. Further flows are counted as `flow_not_kept`.
#[doc(alias = "limit")]
pub const RECENT_PER_MINUTE_MAX: u32 = 1_024;

/// Flow events of one pod or node in a quarter of a second, while their buffer is half full. For
/// hosts outside the cluster, the receiver is charged. Further events are counted as
/// `flow_event_lost`.
#[doc(alias = "limit")]
pub const CROWDED_EVENTS_PER_TICK_MAX: u32 = 64;

/// The newest connections whose backend a node remembers while kube-proxy serves it. One that is
/// forgotten before its answer shows the Service's address as its backend, and may count twice.
#[doc(alias = "limit")]
pub const OBSERVED_CONNECTIONS_MAX: u32 = 32_768;

/// The row of `RECENT_RATES` that has the end of the last minute in which a forwarded flow was not
/// kept, in minutes of the monotonic clock; 0 if there was none.
pub const RECENT_GAP_ROW: u32 = RECENT_RATES::SPEC.entries - 1;

/// A row of `WATCHES`: a watcher's event filter.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FlowWatch {
    /// Cookie of the network namespace of the pod at one end; 0 if it is on another node.
    pub netns: u64,
    /// Addresses of the pod at one end. If both are [`Ip::NONE`], any.
    pub addrs: [Ip; 2],
    /// Service ids. If the first is 0, every flow matches, with or without a service.
    pub services: [u32; WATCHED_SERVICES_MAX],
    /// Empty if the row is free.
    pub verdicts: WatchedVerdicts,
    /// Port of the destination or of the service; 0 is any.
    pub port: Be16,
    /// Zero.
    pub pad: [u8; 2],
}

/// The name of a [`FlowEvent::reason`]; empty if it has none.
pub fn reason_name(reason: u32) -> &'static str {
    match reason {
        REASON_UNKNOWN_PORT => "unknown_port",
        REASON_RESET => "reset",
        REASON_UNANSWERED => "unanswered",
        REASON_UNKNOWN_BACKEND => "unknown_backend",
        REASON_ALLOWED => "allowed",
        REASON_PORT_UNREACHABLE => "port_unreachable",
        reason => Metric::ALL
            .iter()
            .find(|metric| **metric as u32 == reason)
            .map_or("", |metric| metric.name()),
    }
}

layout! {
    FlowEvent = 72,
    FlowWatch = 112,
    RecentKey = 48,
    Recent = 16,
}
