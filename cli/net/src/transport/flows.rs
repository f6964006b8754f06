//! The stream of flow events from one node.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::TryStreamExt as _;
use futures::stream::BoxStream;
use skep_inspect::v1;

use super::timeout::timeout_or;

/// Batches of events, until the node stops.
pub(crate) type Batches = BoxStream<'static, Result<Vec<v1::FlowEvent>>>;

/// The events that `skep net flows --since` reads from a node. More are an error.
#[doc(alias = "limit")]
const HISTORY_EVENTS_MAX: usize = 1_000_000;
const HISTORY_TIMEOUT: Duration = Duration::from_secs(30);

/// Reads a stream that was requested with `since_s`, and therefore ends.
pub(crate) async fn history(batches: Batches) -> Result<Vec<v1::FlowEvent>> {
    let events = batches.try_fold(Vec::new(), async |mut all: Vec<v1::FlowEvent>, batch| {
        all.extend(batch);
        ensure!(
            all.len() <= HISTORY_EVENTS_MAX,
            "the flow history has more than {HISTORY_EVENTS_MAX} events"
        );
        Ok(all)
    });
    let events = tokio::time::timeout(timeout_or(HISTORY_TIMEOUT), events).await;
    events
        .ok()
        .context("timed out: nodes of Skep 0.2 have no flow history")?
}
