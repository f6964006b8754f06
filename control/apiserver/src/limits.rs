//! Per-account limits on watches, streams, memory and CPU (ADR 291).
//!
//! Priority and fairness orders requests by their user. These limits come before it, and count all
//! service accounts of a namespace as one. Requests within the process have none.

mod body;
mod cpu;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use skep_fair::FairPool;
use skep_https::{Account, Quota, within_file_limit};
use skep_shares::{API_REQUEST_BYTES, API_RESPONSE_BYTES, API_STREAMS, API_WATCHES};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use self::body::Readers;
use self::cpu::Usage;
pub(crate) use self::cpu::{Size, is_abandoned};
use crate::task;

/// Connections to an API server, and at most a third of its limit of open files. A quarter of the
/// authenticated ones is reserved for the control plane and nodes.
#[doc(alias = "limit")]
const CONNECTIONS_MAX: usize = 100_000;

/// The memory overhead of a request besides its body and its object.
const REQUEST_OVERHEAD_BYTES: usize = 32 << 10;

/// How often slow readers and idle accounts are removed.
const SWEEP_INTERVAL: Duration = Duration::from_secs(5);

/// The limits of one server, for all of its listeners.
pub(crate) struct Limits {
    pub connections: skep_https::Limits,
    pub watches: Quota,
    pub streams: Quota,
    requests: Quota,
    responses: Quota,
    readers: Readers,
    usage: Mutex<HashMap<Account, Arc<Usage>>>,
    /// The threads for expensive requests.
    threads: FairPool,
}

/// Charges the CPU time and the responses of one request to its account.
#[derive(Clone)]
pub(crate) struct Meter {
    limits: Arc<Limits>,
    account: Account,
    usage: Arc<Usage>,
    size: Size,
}

impl Limits {
    /// Starts the task that sweeps until `stop`.
    pub(crate) fn start(stop: &CancellationToken) -> Arc<Self> {
        let limits = Arc::new(Self::new());
        let swept = Arc::clone(&limits);
        task::spawn("limits", stop, move || {
            let limits = Arc::clone(&swept);
            async move {
                loop {
                    tokio::time::sleep(SWEEP_INTERVAL).await;
                    limits.sweep(Instant::now());
                }
            }
        });
        limits
    }

    fn new() -> Self {
        Self {
            connections: skep_https::Limits::new(
                "API connections",
                within_file_limit(CONNECTIONS_MAX, 3),
            ),
            watches: Quota::new("watches", API_WATCHES.total, API_WATCHES.owner),
            streams: Quota::new(
                "streams",
                within_file_limit(API_STREAMS.total, 16),
                API_STREAMS.owner,
            ),
            requests: Quota::new(
                "bytes in requests",
                API_REQUEST_BYTES.total,
                API_REQUEST_BYTES.owner,
            ),
            responses: Quota::new(
                "bytes in responses",
                API_RESPONSE_BYTES.total,
                API_RESPONSE_BYTES.owner,
            ),
            readers: Readers::default(),
            usage: Mutex::default(),
            threads: cpu::threads(),
        }
    }

    fn sweep(&self, now: Instant) {
        self.readers.end_slow(now);
        let mut usage = self.usage.lock();
        usage.retain(|_, usage| Arc::strong_count(usage) > 1 || usage.is_over_budget());
    }

    /// Reserves memory for a request with `bytes` of body and objects.
    pub(crate) fn reserve(
        &self,
        account: &Account,
        bytes: usize,
    ) -> Result<skep_https::Permit, skep_https::Refusal> {
        self.requests
            .take(account, bytes.saturating_add(REQUEST_OVERHEAD_BYTES))
    }

    pub(crate) fn meter(self: &Arc<Self>, account: Account, size: Size) -> Meter {
        let mut usage = self.usage.lock();
        let new = || Arc::new(Usage::new(account.to_string(), self.threads.clone()));
        let usage = Arc::clone(usage.entry(account.clone()).or_insert_with(new));
        Meter {
            limits: Arc::clone(self),
            account,
            usage,
            size,
        }
    }
}
