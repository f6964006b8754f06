//! A DNS server's answers to `skep net dns`. Nodes of another version may lack fields.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// The number of latency buckets. The last one has no upper bound.
pub const BUCKETS: usize = 21;
/// The upper bound of the first latency bucket. Each further bound is twice the previous one.
pub const BOUND_MIN_US: u64 = 16;

/// Counts of answered queries.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Counts {
    /// All of them.
    pub queries: u64,
    /// Those that waited for an upstream server.
    pub forwarded: u64,
    /// By response code, such as `NXDOMAIN`.
    pub codes: BTreeMap<String, u64>,
    /// By latency: see [`bound_us`].
    pub latency: [u64; BUCKETS],
}

/// The queries of a pod (noun `dns`), or of a pod for one name (`dns-names`).
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Total {
    /// Empty for the node's processes and host-network pods.
    pub namespace: String,
    /// `namespace/name`, or empty like the namespace.
    pub pod: String,
    /// The name. Empty for the sum of several.
    pub domain: String,
    /// The queries.
    #[serde(flatten)]
    pub counts: Counts,
}

/// A recent query (`dns-queries`).
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Query {
    /// The time of the answer, in microseconds since the Unix epoch.
    pub time_us: u64,
    /// As the parameter `after`, this selects the later queries.
    pub cursor: u64,
    /// Counts the pod's queries. A gap means that some were missed.
    pub number: u64,
    /// As in [`Total`].
    pub namespace: String,
    /// As in [`Total`].
    pub pod: String,
    /// `UDP` or `TCP`.
    pub protocol: String,
    /// Whether it waited for an upstream server.
    pub forwarded: bool,
    /// The time from reading the query until the answer was ready.
    pub latency_us: u64,
    /// The question and its answer.
    #[serde(flatten)]
    pub answer: Answer,
}

/// A question and its answer.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Answer {
    /// The name, with escapes for unprintable bytes. Empty if the query was rejected.
    pub domain: String,
    /// The record type.
    #[serde(rename = "type")]
    pub kind: String,
    /// The response code.
    pub code: String,
    /// The first addresses.
    pub addresses: Vec<IpAddr>,
}

/// A cached answer of an upstream server (`dns-cache`).
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Cached {
    /// The namespace whose cache has it. Empty for the node's own.
    pub namespace: String,
    /// Seconds until it expires.
    pub ttl_s: u64,
    /// The question and its answer.
    #[serde(flatten)]
    pub answer: Answer,
}

/// An upstream server (`dns-upstreams`).
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Upstream {
    /// `ADDRESS:PORT`.
    pub server: String,
    /// The stub domains that it serves, and `.` for all other names.
    pub domains: Vec<String>,
    /// `up`, `down`, or `unknown` until the first response or health check.
    pub health: String,
    /// The queries sent to it.
    pub requests: u64,
    /// The health checks that it did not answer.
    pub failed_checks: u64,
    /// Its responses, except those that came after another server's.
    pub responses: Counts,
}

/// The upper bound of a latency bucket.
#[must_use]
pub fn bound_us(bucket: usize) -> Option<u64> {
    (bucket < BUCKETS - 1).then(|| BOUND_MIN_US << bucket)
}

impl Counts {
    /// Adds other queries.
    pub fn add(&mut self, other: &Self) {
        // The counts come from other nodes, and may have any value.
        let add = |sum: &mut u64, count: u64| *sum = sum.saturating_add(count);
        add(&mut self.queries, other.queries);
        add(&mut self.forwarded, other.forwarded);
        for (code, count) in &other.codes {
            add(self.codes.entry(code.clone()).or_default(), *count);
        }
        for (sum, count) in self.latency.iter_mut().zip(other.latency) {
            add(sum, count);
        }
    }

    /// The latency bucket of a percentile. `None` without queries.
    #[must_use]
    pub fn percentile(&self, percent: u8) -> Option<usize> {
        let rank = (u128::from(self.queries) * u128::from(percent))
            .div_ceil(100)
            .max(1);
        let mut seen = 0_u128;
        self.latency.iter().position(|count| {
            seen += u128::from(*count);
            seen >= rank
        })
    }
}
