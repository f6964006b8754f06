//! Retries the steps of a server's startup. They read and write the store, which may lose its
//! leader or its quorum at any time.

use std::time::Duration;

use anyhow::Result;
use skep_store::StoreError;
use tokio::time::Instant;

/// How long a starting server retries a step that fails because the store is unavailable. Then it
/// exits with the last error.
#[doc(alias = "limit")]
const STARTUP_RETRY_TIMEOUT: Duration = Duration::from_secs(120);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Runs an idempotent step until it succeeds.
///
/// # Errors
/// The first permanent error, or the last transient one after the timeout.
pub(crate) async fn retry<T, F: Future<Output = Result<T>>>(
    mut step: impl FnMut() -> F,
) -> Result<T> {
    let began = Instant::now();
    loop {
        match step().await {
            Err(error) if is_transient(&error) && began.elapsed() < STARTUP_RETRY_TIMEOUT => {
                tracing::warn!(
                    error = format!("{error:#}"),
                    "startup step failed; retrying"
                );
            }
            outcome => return outcome,
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

fn is_transient(error: &anyhow::Error) -> bool {
    error.chain().any(|cause| {
        matches!(
            cause.downcast_ref(),
            Some(StoreError::Unavailable { .. } | StoreError::DiskFull { .. })
        ) || matches!(
            cause.downcast_ref(),
            Some(skep_apiserver::Error::Bootstrap { .. })
        ) || matches!(
            cause.downcast_ref(),
            Some(kube::Error::Api(status)) if matches!(status.code, 409 | 429 | 500..)
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether a step that fails `failures` times with `error` eventually succeeds.
    async fn succeeds(error: &StoreError, mut failures: u32) -> bool {
        let step = || {
            let outcome = if failures == 0 {
                Ok(())
            } else {
                Err(skep_apiserver::Error::Load(error.clone()).into())
            };
            failures = failures.saturating_sub(1);
            std::future::ready(outcome)
        };
        retry(step).await.is_ok()
    }

    #[tokio::test(start_paused = true)]
    async fn only_transient_errors_are_retried_and_not_forever() {
        let unavailable = StoreError::Unavailable {
            reason: "no leader".to_owned(),
        };
        assert!(succeeds(&unavailable, 10).await);
        assert!(!succeeds(&unavailable, u32::MAX).await);
        assert!(!succeeds(&StoreError::Stopped, 1).await);
    }
}
