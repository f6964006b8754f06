//! Writes Kubernetes Events. A repeated event within ten minutes raises the count of the existing
//! one, and similar events are combined.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Event, EventSource, ObjectReference};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use kube::api::{Patch, PatchParams, PostParams};
use kube::{Api, Client, Resource};
use parking_lot::Mutex;
use serde_json::json;
use skep_fair::FairQueue;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::debug;

use crate::correlator::{Correlator, Disposition};

/// The Events of one component that wait to be written. Beyond this, a namespace that has 16
/// waiting loses further ones. At four times as many, all do.
#[doc(alias = "limit")]
const QUEUE_LEN_MAX: usize = 1000;
const CROWDED_NAMESPACE_LEN_MAX: usize = 16;
/// How many written events are remembered.
pub(crate) const KNOWN_LEN_MAX: usize = 4096;
/// After this time, a repeated event is written as a new one.
pub(crate) const REPEATED_WITHIN: Duration = Duration::from_secs(600);

/// The message of an Event that Skep records. A longer one is truncated.
#[doc(alias = "limit")]
const MESSAGE_BYTES_MAX: usize = 4 << 10;
/// Leaves room for a dot and a timestamp in the 253 characters of a name.
const NAME_PREFIX_BYTES_MAX: usize = 236;

/// `type` of an Event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum EventType {
    /// For information.
    Normal,
    /// Something may go wrong.
    Warning,
}

/// Writes Events for one component. Clones share the queue.
#[derive(Clone)]
pub struct Recorder {
    queue: Queue,
    /// Wakes the task that writes, which ends with the last clone.
    wake: mpsc::Sender<()>,
}

#[derive(Clone, Default)]
struct Queue(Arc<Mutex<FairQueue<Emitted>>>);

impl Queue {
    /// Events have a bounded size, so each counts the same.
    fn pop(&self) -> Option<Emitted> {
        let mut queue = self.0.lock();
        let (turn, emitted) = queue.pop()?;
        queue.finish(turn, Duration::ZERO);
        Some(emitted)
    }
}

struct Emitted {
    kind: EventType,
    regarding: ObjectReference,
    reason: &'static str,
    message: String,
    at: Timestamp,
}

/// The key that identifies a repeated event: object, field path, type, reason and message. Combined
/// events have no message of their own.
type FoldKey = (
    Option<String>,
    Option<String>,
    EventType,
    &'static str,
    Option<String>,
);

struct Folded {
    namespace: String,
    name: String,
    count: i32,
    last: Instant,
}

impl Recorder {
    /// Starts the task that writes. `component` is e.g. `replicaset-controller`.
    pub fn spawn(client: Client, component: &'static str, stop: CancellationToken) -> Self {
        Self::spawn_as(
            client,
            EventSource {
                component: Some(component.to_owned()),
                host: None,
            },
            stop,
        )
    }

    /// Like [`Recorder::spawn`], for a component that runs on every node, such as the kubelet.
    pub fn spawn_as(client: Client, source: EventSource, stop: CancellationToken) -> Self {
        let queue = Queue::default();
        let (wake, woken) = mpsc::channel(1);
        tokio::spawn(write_all(client, source, queue.clone(), woken, stop));
        Self { queue, wake }
    }

    /// Records an event about an object. It never blocks: when the queue is full, the event is
    /// dropped.
    pub fn event(
        &self,
        kind: EventType,
        regarding: ObjectReference,
        reason: &'static str,
        message: impl Into<String>,
    ) {
        let mut message = message.into();
        if message.len() > MESSAGE_BYTES_MAX {
            message = format!("{} ...", prefix(&message, MESSAGE_BYTES_MAX - " ...".len()));
        }
        let namespace = regarding.namespace.clone().unwrap_or_default();
        let mut queue = self.queue.0.lock();
        let has_few = queue.len_of(&namespace) < CROWDED_NAMESPACE_LEN_MAX;
        if queue.len()
            >= if has_few {
                4 * QUEUE_LEN_MAX
            } else {
                QUEUE_LEN_MAX
            }
        {
            return debug!(reason, namespace, "event queue full; dropping event");
        }
        queue.push(
            &namespace,
            Emitted {
                kind,
                regarding,
                reason,
                message,
                at: Timestamp::now(),
            },
        );
        let _already_woken = self.wake.try_send(());
    }
}

/// The reference to an object, as an event's `involvedObject`.
pub fn reference<K: Resource<DynamicType = ()>>(object: &K) -> ObjectReference {
    let meta = object.meta();
    ObjectReference {
        api_version: Some(K::api_version(&()).into_owned()),
        kind: Some(K::kind(&()).into_owned()),
        namespace: meta.namespace.clone(),
        name: meta.name.clone(),
        uid: meta.uid.clone(),
        resource_version: meta.resource_version.clone(),
        ..ObjectReference::default()
    }
}

async fn write_all(
    client: Client,
    source: EventSource,
    queue: Queue,
    mut woken: mpsc::Receiver<()>,
    stop: CancellationToken,
) {
    let mut known: HashMap<FoldKey, Folded> = HashMap::new();
    let mut correlator = Correlator::default();
    while !stop.is_cancelled() {
        tokio::task::consume_budget().await;
        let Some(mut emitted) = queue.pop() else {
            match stop.run_until_cancelled(woken.recv()).await.flatten() {
                Some(()) => continue,
                None => return,
            }
        };
        let Emitted {
            kind,
            regarding,
            reason,
            message,
            ..
        } = &emitted;
        let disposition = correlator.correlate(regarding, *kind, reason, message, Instant::now());
        if disposition == Disposition::Dropped {
            continue;
        }
        let is_combined = disposition == Disposition::Combined;
        if is_combined {
            emitted
                .message
                .insert_str(0, "(combined from similar events): ");
        }
        if let Err(error) = write(&client, &source, &mut known, &emitted, is_combined).await {
            debug!(reason = emitted.reason, error = %error, "failed to write event");
        }
    }
}

async fn write(
    client: &Client,
    source: &EventSource,
    known: &mut HashMap<FoldKey, Folded>,
    emitted: &Emitted,
    is_combined: bool,
) -> kube::Result<()> {
    let ObjectReference {
        uid, field_path, ..
    } = emitted.regarding.clone();
    let message = (!is_combined).then(|| emitted.message.clone());
    let key = (uid, field_path, emitted.kind, emitted.reason, message);
    if let Some(folded) = known.get_mut(&key)
        && folded.last.elapsed() < REPEATED_WITHIN
    {
        let api: Api<Event> = Api::namespaced(client.clone(), &folded.namespace);
        let count = folded.count.saturating_add(1);
        let patch =
            json!({"count": count, "lastTimestamp": Time(emitted.at), "message": emitted.message});
        match api
            .patch(&folded.name, &PatchParams::default(), &Patch::Merge(patch))
            .await
        {
            Ok(_) => {
                folded.count = count;
                folded.last = Instant::now();
                return Ok(());
            }
            // The event expired or was deleted: write a new one.
            Err(kube::Error::Api(status)) if status.is_not_found() => {}
            Err(error) => return Err(error),
        }
    }
    let event = build(source, emitted);
    let namespace = event.metadata.namespace.clone().unwrap_or_default();
    let name = event.metadata.name.clone().unwrap_or_default();
    // `Api::create` would decode the response.
    let body = serde_json::to_vec(&event).map_err(kube::Error::SerdeError)?;
    let request = kube::core::Request::new(Event::url_path(&(), Some(&namespace)))
        .create(&PostParams::default(), body);
    client
        .request_text(request.map_err(kube::Error::BuildRequest)?)
        .await?;
    if known.len() >= KNOWN_LEN_MAX {
        known.clear();
    }
    known.insert(
        key,
        Folded {
            namespace,
            name,
            count: 1,
            last: Instant::now(),
        },
    );
    Ok(())
}

fn prefix(text: &str, bytes_max: usize) -> &str {
    text.split_at(text.floor_char_boundary(bytes_max)).0
}

fn build(source: &EventSource, emitted: &Emitted) -> Event {
    let object = emitted.regarding.name.as_deref().unwrap_or_default();
    let object = prefix(object, NAME_PREFIX_BYTES_MAX).trim_end_matches(['.', '-']);
    // Events of cluster-scoped objects live in `default`.
    let namespace = emitted
        .regarding
        .namespace
        .clone()
        .unwrap_or_else(|| "default".to_owned());
    let kind = match emitted.kind {
        EventType::Normal => "Normal",
        EventType::Warning => "Warning",
    };
    Event {
        metadata: ObjectMeta {
            namespace: Some(namespace),
            name: Some(format!("{object}.{:x}", emitted.at.as_nanosecond())),
            ..ObjectMeta::default()
        },
        involved_object: emitted.regarding.clone(),
        type_: Some(kind.to_owned()),
        reason: Some(emitted.reason.to_owned()),
        message: Some(emitted.message.clone()),
        first_timestamp: Some(Time(emitted.at)),
        last_timestamp: Some(Time(emitted.at)),
        count: Some(1),
        source: Some(source.clone()),
        reporting_component: source.component.clone(),
        // The API requires the field; upstream's recorder also leaves it empty if there is no host.
        reporting_instance: Some(source.host.clone().unwrap_or_default()),
        ..Event::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_names_and_messages_give_valid_events() {
        let recorder = Recorder {
            queue: Queue::default(),
            wake: mpsc::channel(1).0,
        };
        let regarding = ObjectReference {
            name: Some("a".repeat(253)),
            ..ObjectReference::default()
        };
        for (bytes, is_truncated) in [(MESSAGE_BYTES_MAX, false), (MESSAGE_BYTES_MAX + 1, true)] {
            recorder.event(
                EventType::Warning,
                regarding.clone(),
                "Test",
                "m".repeat(bytes),
            );
            let event = build(&EventSource::default(), &recorder.queue.pop().unwrap());
            let message = event.message.unwrap();
            assert_eq!(
                (message.len(), message.ends_with("...")),
                (MESSAGE_BYTES_MAX, is_truncated)
            );
            assert_eq!(event.metadata.name.unwrap().len(), 253);
        }
    }

    #[test]
    fn a_namespace_that_fills_the_queue_neither_drops_nor_delays_other_events() {
        let recorder = Recorder {
            queue: Queue::default(),
            wake: mpsc::channel(1).0,
        };
        for namespace in std::iter::repeat_n("a", QUEUE_LEN_MAX + 1).chain(["b"]) {
            let regarding = ObjectReference {
                namespace: Some(namespace.to_owned()),
                ..ObjectReference::default()
            };
            recorder.event(EventType::Normal, regarding, "Test", namespace);
        }
        let order: String = std::iter::from_fn(|| recorder.queue.pop())
            .map(|event| event.message)
            .collect();
        assert!(order.starts_with("aba") && order.len() == QUEUE_LEN_MAX + 1);
    }
}
