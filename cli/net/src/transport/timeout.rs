//! The timeout of requests to nodes.

use std::sync::OnceLock;
use std::time::Duration;

use anyhow::{Context as _, Result};

/// `--request-timeout`, if it was given.
static REQUEST_TIMEOUT: OnceLock<Duration> = OnceLock::new();

/// Replaces all default timeouts, for the rest of the process.
pub(crate) fn set_request_timeout(timeout: Duration) {
    REQUEST_TIMEOUT.get_or_init(|| timeout);
}

/// How long to wait for a node.
pub(crate) fn timeout_or(default: Duration) -> Duration {
    REQUEST_TIMEOUT.get().copied().unwrap_or(default)
}

pub(crate) async fn in_time<T>(request: impl Future<Output = T>) -> Result<T> {
    let timeout = timeout_or(Duration::MAX);
    let answer = tokio::time::timeout(timeout, Box::pin(request)).await;
    answer
        .ok()
        .with_context(|| format!("timed out after {timeout:?}: see --request-timeout"))
}
