//! Audit logging, following `k8s.io/apiserver/pkg/audit`.
//!
//! [`AuditLog`] decides by the policy which requests are recorded, and passes their events to a
//! thread that encodes and writes them. No request waits for it: when its queue is full, events are
//! dropped and counted.

mod event;
mod policy;
mod record;
mod webhook;

use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};

use arc_swap::ArcSwap;
use bytes::Bytes;
use skep_telemetry::LogFile;
use skep_telemetry::{Component, Counter, Family, Labels};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use self::event::Event;
use self::policy::Policy;
use self::webhook::Webhook;
use crate::cache::Cache;
use crate::options::{AuditOptions, Error, config_file};
use crate::request::Call;

pub(crate) use self::record::Record;

/// Maximum number of queued events.
const QUEUE_LEN_MAX: usize = 10_000;
/// Maximum total size of the objects in queued events.
const QUEUE_BYTES_MAX: usize = 64 << 20;
/// Maximum number of events in one write.
const BATCH_LEN_MAX: usize = 400;

static EVENTS: LazyLock<Family<Labels, Counter>> = LazyLock::new(|| {
    Component::ApiServer
        .registry()
        .counters("apiserver_audit_event", "Audit events written")
});
static ERRORS: LazyLock<Family<Labels, Counter>> = LazyLock::new(|| {
    Component::ApiServer
        .registry()
        .counters("apiserver_audit_error", "Audit events dropped, by backend")
});

/// Counts dropped events.
fn dropped(plugin: &str, count: usize) {
    ERRORS
        .get_or_create(&vec![("plugin", plugin.to_owned())])
        .inc_by(u64::try_from(count).unwrap_or(u64::MAX));
}

/// Decides which requests are recorded, and takes their events.
pub(crate) struct AuditLog {
    policy: Arc<ArcSwap<Policy>>,
    queue: Queue,
}

/// The queue to the writer.
#[derive(Clone)]
struct Queue {
    events: mpsc::Sender<Event>,
    /// The size of the objects in the queue.
    bytes: Arc<AtomicUsize>,
}

impl Queue {
    fn send(&self, event: Event) {
        let len = event.objects_len();
        let previous = self.bytes.fetch_add(len, Ordering::Relaxed);
        if previous + len > QUEUE_BYTES_MAX || self.events.try_send(event).is_err() {
            self.bytes.fetch_sub(len, Ordering::Relaxed);
            dropped("buffered", 1);
        }
    }
}

impl AuditLog {
    /// Reads the policy, opens the log, and starts the tasks that write events.
    pub(crate) fn start(
        options: &AuditOptions,
        cache: &Arc<Cache>,
        stop: &CancellationToken,
    ) -> Result<Self, Error> {
        let policy = config_file::live(&options.policy, stop, Policy::parse)?;
        let config_error = |path: &std::path::Path, reason: String| Error::ConfigFile {
            path: path.to_owned(),
            reason,
        };
        let log = options.log.as_ref();
        let log = log
            .map(|log| {
                LogFile::open(log).map_err(|error| config_error(&log.path, error.to_string()))
            })
            .transpose()?;
        let open = |path: &PathBuf| {
            Webhook::start(path, options.webhook_wait, cache).map_err(|why| config_error(path, why))
        };
        let webhook = options.webhook.as_ref().map(open);
        let (events, queue) = mpsc::channel(QUEUE_LEN_MAX);
        let queue_bytes = Arc::<AtomicUsize>::default();
        let writer = Writer {
            log,
            webhook: webhook.transpose()?,
            bytes: Arc::clone(&queue_bytes),
        };
        tokio::task::spawn_blocking(move || writer.run(queue));
        Ok(Self {
            policy,
            queue: Queue {
                events,
                bytes: queue_bytes,
            },
        })
    }

    /// The record of a request. `None` if the policy leaves it out.
    pub(crate) fn begin(&self, call: &mut Call) -> Option<Record> {
        let rule = self.policy.load().rule(call)?;
        Some(Record::new(rule, call, self.queue.clone()))
    }
}

/// Encodes events once for all backends. Stops with the server, after the last event.
struct Writer {
    log: Option<LogFile>,
    webhook: Option<Webhook>,
    bytes: Arc<AtomicUsize>,
}

impl Writer {
    fn run(mut self, mut queue: mpsc::Receiver<Event>) {
        let mut events = Vec::with_capacity(BATCH_LEN_MAX);
        while queue.blocking_recv_many(&mut events, BATCH_LEN_MAX) > 0 {
            let mut lines: Vec<Bytes> = Vec::with_capacity(events.len());
            for event in events.drain(..) {
                self.bytes.fetch_sub(event.objects_len(), Ordering::Relaxed);
                let encoded = skep_supervisor::catch(|| {
                    let line = event.encode(usize::MAX);
                    if let Some(webhook) = &self.webhook {
                        webhook.send(&event, &line);
                    }
                    line
                });
                lines.extend(encoded.inspect_err(|_| dropped("log", 1)));
            }
            if let Some(log) = &mut self.log
                && let Err(error) = log.write(&lines)
            {
                tracing::error!(%error, "failed to write audit log; dropping events");
                dropped("log", lines.len());
            }
            EVENTS
                .get_or_create(&Vec::new())
                .inc_by(u64::try_from(lines.len()).unwrap_or_default());
        }
    }
}
