//! The audit webhook backend, which sends events in batches.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;
use skep_clock::InstantExt as _;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::event::Event;
use super::{BATCH_LEN_MAX, QUEUE_LEN_MAX, dropped};
use crate::cache::Cache;
use crate::extension::{CallError, WebhookServer};

/// Longer events are sent without their objects, as with upstream's truncation.
const EVENT_LEN_MAX: usize = 100 << 10;
const BATCH_BYTES_MAX: usize = 10 << 20;
const TIMEOUT: Duration = Duration::from_secs(30);
const ATTEMPTS_MAX: u32 = 5;
/// The initial backoff. It doubles with each failure.
const RETRY: Duration = Duration::from_secs(5);

pub(super) struct Webhook {
    events: mpsc::Sender<Bytes>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct EventList<'a> {
    kind: &'a str,
    api_version: &'a str,
    metadata: std::collections::BTreeMap<(), ()>,
    items: Vec<&'a RawValue>,
}

impl Webhook {
    /// Starts the task that sends events. `wait` is how long a batch is filled.
    pub(super) fn start(
        kubeconfig: &Path,
        wait: Duration,
        cache: &Arc<Cache>,
    ) -> Result<Self, String> {
        let server = WebhookServer::open(kubeconfig, cache)?;
        let (events, queue) = mpsc::channel(QUEUE_LEN_MAX);
        tokio::spawn(run(server, wait, queue));
        Ok(Self { events })
    }

    /// Queues an event, whose full encoding is `line`.
    pub(super) fn send(&self, event: &Event, line: &Bytes) {
        let line = if line.len() > EVENT_LEN_MAX {
            event.encode(EVENT_LEN_MAX)
        } else {
            line.clone()
        };
        if line.len() > EVENT_LEN_MAX || self.events.try_send(line).is_err() {
            dropped("webhook", 1);
        }
    }
}

async fn run(server: WebhookServer, wait: Duration, mut queue: mpsc::Receiver<Bytes>) {
    while let Some(first) = queue.recv().await {
        let end = Instant::now().plus(wait);
        let mut bytes = first.len();
        let mut batch = vec![first];
        while batch.len() < BATCH_LEN_MAX && bytes < BATCH_BYTES_MAX {
            let Ok(Some(event)) = tokio::time::timeout_at(end, queue.recv()).await else {
                break;
            };
            bytes += event.len();
            batch.push(event);
        }
        let posted = skep_supervisor::catch_future(post(&server, &batch))
            .await
            .map_err(|panic| panic.to_string());
        if let Err(error) = posted.and_then(|posted| posted.map_err(|error| error.to_string())) {
            tracing::error!(%error, "failed to send audit events to webhook; dropping them");
            dropped("webhook", batch.len());
        }
    }
}

async fn post(server: &WebhookServer, batch: &[Bytes]) -> Result<(), CallError> {
    let items = batch
        .iter()
        .filter_map(|event| serde_json::from_slice(event).ok())
        .collect();
    let list = EventList {
        kind: "EventList",
        api_version: "audit.k8s.io/v1",
        metadata: [].into(),
        items,
    };
    let mut attempt = 0;
    loop {
        match server.post::<IgnoredAny>(&list, TIMEOUT).await {
            // The response body is ignored.
            Ok(_) | Err(CallError::Malformed(_)) => return Ok(()),
            Err(error) if attempt + 1 == ATTEMPTS_MAX => return Err(error),
            Err(error) => {
                tracing::warn!(%error, "failed to send audit events to webhook; retrying");
            }
        }
        tokio::time::sleep(RETRY.saturating_mul(2_u32.pow(attempt))).await;
        attempt += 1;
    }
}
