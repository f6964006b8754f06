//! Per-CPU service stats and policy rule hit counters.

use crate::NAMES;
use crate::map::maps;
use crate::plain::layout;

maps! {
    mod stats;

    /// Service stats, by id.
    SVC_STATS: PerCpuHash<u32, ServiceStats> by Programs {
        // Each Service has a name, and the daemon resizes the map together with `NAMES`.
        entries: NAMES::SPEC.entries,
        key_name: "service",
        kept_or_else: Some("service stats start at 0"),
    }

    /// Hit counters of policy rules.
    POLICY_HITS: PerCpuHash<RuleKey, u64> by Programs {
        entries: 65_536,
        value_name: "hits",
        kept_or_else: Some("policy hit counters start at 0"),
    }
}

/// Buckets of [`ServiceStats::latency`].
pub const LATENCY_BUCKETS: usize = 48;

/// Value of `SVC_STATS`, by the service's id.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServiceStats {
    /// TCP connections that were established, UDP sockets that began to send to a backend, and
    /// flows that were translated per packet.
    pub connections: u64,
    /// Calls and flows that were refused or dropped because there was no backend.
    pub refused: u64,
    /// Segments that clients retransmitted, including the SYN.
    pub retransmits: u64,
    /// Latency histogram of established TCP connections. See [`latency_floor_us`] for the bounds.
    pub latency: [u32; LATENCY_BUCKETS],
    /// SYNs that were answered with a cookie.
    pub cookies_sent: u64,
    /// Cookies that their clients have answered.
    pub cookies_accepted: u64,
}

impl Default for ServiceStats {
    fn default() -> Self {
        Self {
            connections: 0,
            refused: 0,
            retransmits: 0,
            latency: [0; LATENCY_BUCKETS],
            cookies_sent: 0,
            cookies_accepted: 0,
        }
    }
}

/// The lowest latency of a bucket, in microseconds: 0, 2, 3, 4, 6, 8, 12, 16 and so on. The last
/// one has no upper bound.
pub const fn latency_floor_us(bucket: usize) -> u32 {
    match bucket {
        0 => 0,
        bucket => {
            let octave = (bucket as u32).div_ceil(2);
            let upper_half = bucket.is_multiple_of(2);
            (1 << octave) + if upper_half { 1 << (octave - 1) } else { 0 }
        }
    }
}

/// Key of `POLICY_HITS`, whose value counts the policy lookups that matched the rule.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RuleKey {
    /// Id of the policy.
    pub policy: u32,
    /// Index of the rule in the policy.
    pub index: u16,
    /// [`crate::POLICY_INGRESS`] or [`crate::POLICY_EGRESS`].
    pub direction: u8,
    /// Zero.
    pub pad: u8,
}

layout! {
    ServiceStats = 232,
    RuleKey = 8,
}
