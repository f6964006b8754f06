//! The use of the pods of Services that scale to zero (ADR 411).

use crate::map::maps;
use crate::plain::layout;
use crate::{Be16, ENDPOINTS, Ip};

maps! {
    mod activity;

    /// The local addresses whose use is measured. The daemon adds and removes them.
    ACTIVITY: Hash<Ip, Activity> by Programs {
        entries: ENDPOINTS::SPEC.entries,
    }

    /// The kubelet's latest connections to those addresses, by their source port.
    PROBES: Array<u32, Probe> by Programs {
        // One for each even port of the default ephemeral range, which `connect` prefers.
        entries: 16_384,
    }
}

/// The port ranges that the measurement of a pod's use ignores: those of its Services' annotations,
/// and the parts of its ephemeral range in which it serves nothing. Further ones count as use.
#[doc(alias = "limit")]
pub const IGNORED_RANGES_MAX: usize = 32;
/// The sources that the measurement of a pod's use ignores: those of its Services' annotations, and
/// their other pods. Further ones count as use.
#[doc(alias = "limit")]
pub const IGNORED_SOURCES_MAX: usize = 48;

/// Value of `ACTIVITY`. It has no seal, because a torn value misjudges only one packet.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Activity {
    /// When data last came or went, in nanoseconds of the monotonic clock; 0 is never.
    pub last_ns: u64,
    /// Since when `client` has been the last one.
    pub client_since_ns: u64,
    /// The other end of that data.
    pub client: Ip,
    /// The local port.
    pub port: Be16,
    /// IANA protocol number.
    pub proto: u8,
    /// Zero.
    pub pad: [u8; 5],
    /// The traffic that does not count. Only the daemon writes it.
    pub ignored: Ignored,
}

/// Traffic that is no use of a pod.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ignored {
    /// The valid elements of `ports`.
    pub ports_len: u32,
    /// The valid elements of `sources`.
    pub sources_len: u32,
    /// The first and the last of a range of local ports, host order.
    pub ports: [[u16; 2]; IGNORED_RANGES_MAX],
    /// The network and the mask of a range of peers.
    pub sources: [[Ip; 2]; IGNORED_SOURCES_MAX],
}

/// Value of `PROBES`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Probe {
    /// A hash of the connection's addresses and its source port.
    pub tag: u32,
    /// When it was opened, in ticks.
    pub tick: u32,
}

impl Default for Ignored {
    fn default() -> Self {
        Self {
            ports_len: 0,
            sources_len: 0,
            ports: [[0; 2]; IGNORED_RANGES_MAX],
            sources: [[Ip::NONE; 2]; IGNORED_SOURCES_MAX],
        }
    }
}

/// Whether a thread's name, as in `/proc/PID/comm`, is that of a kubelet: Skep's, upstream's, or
/// one inside k3s or MicroK8s. `start` has its first bytes, padded with zeros.
#[inline(always)]
pub const fn is_kubelet_thread(start: [u8; 8]) -> bool {
    matches!(
        &start,
        [b's', b'k', b'e', b'p', 0 | b':', ..]
            | [b'k', b'3', b's', 0 | b'-', ..]
            | b"kubelet\0"
            | b"kubelite"
    )
}

layout! {
    Activity = 1_712,
    Probe = 8,
}
