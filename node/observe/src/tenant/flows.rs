//! Filters flows, and shares the kernel's few flow filters among namespaces.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::StreamExt as _;
use futures::stream::BoxStream;
use jiff::Timestamp;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::scope::{HIDDEN, Scope};
use crate::{InspectService, v1};

/// Live flow streams for `pods/network` on a node. One namespace may have half of them. A further
/// one replaces the oldest if that has run for a minute, and otherwise gets 429.
#[doc(alias = "limit")]
const STREAMS_MAX: usize = 4;
/// How long a stream runs before a new one may replace it.
const STREAM_LIFETIME_MIN: Duration = Duration::from_secs(60);

/// The live streams, oldest first. Those that have ended are removed when one is added.
#[derive(Clone, Default)]
pub(super) struct Streams(Arc<Mutex<Vec<LiveStream>>>);

struct LiveStream {
    namespace: String,
    started: Instant,
    stop: CancellationToken,
}

impl Streams {
    pub(super) async fn open(
        self,
        service: InspectService,
        scope: Scope,
        wanted: v1::WatchFlowsRequest,
    ) -> Result<BoxStream<'static, Vec<v1::FlowEvent>>, Status> {
        scope.check(&wanted.pod)?;
        scope.check(&wanted.service)?;
        if wanted.since_s != 0 {
            return Ok(futures::stream::iter([history(&service, &scope, wanted).await?]).boxed());
        }

        let stop = self.admit(&scope.namespace, Instant::now());
        let stop = stop.ok_or_else(|| Status::resource_exhausted("too many flow streams"))?;
        let guard = stop.clone().drop_guard();
        let batches = service.flows(wanted).await?;
        let (sender, receiver) = mpsc::channel(1);

        // A task, so that a client that does not read can be replaced too.
        tokio::spawn(async move {
            tokio::select! {
                () = stop.cancelled() => {}
                () = sender.closed() => {}
                _ = forward(&service, &scope.namespace, batches, &sender) => {}
            }
            drop(guard);
        });
        Ok(ReceiverStream::new(receiver).boxed())
    }

    /// Adds a stream, which counts until its token is canceled.
    fn admit(&self, namespace: &str, now: Instant) -> Option<CancellationToken> {
        let mut all = self.0.lock();
        all.retain(|stream| !stream.stop.is_cancelled());
        if all
            .iter()
            .filter(|stream| stream.namespace == namespace)
            .count()
            >= STREAMS_MAX / 2
        {
            return None;
        }

        if all.len() >= STREAMS_MAX {
            let oldest = all.first()?;
            if now - oldest.started < STREAM_LIFETIME_MIN {
                return None;
            }
            oldest.stop.cancel();
        }

        let stop = CancellationToken::new();
        all.push(LiveStream {
            namespace: namespace.to_owned(),
            started: now,
            stop: stop.clone(),
        });
        Some(stop)
    }
}

/// The drops and refusals in the flow history, by reason. The node's counters have no namespace.
pub(super) async fn drops(
    service: &InspectService,
    scope: &Scope,
) -> Result<Vec<v1::Counter>, Status> {
    let verdict = "refused,dropped".to_owned();
    let wanted = v1::WatchFlowsRequest {
        verdict,
        since_s: u32::MAX,
        ..v1::WatchFlowsRequest::default()
    };

    let mut counts = BTreeMap::<String, u64>::new();
    let events = history(service, scope, wanted).await?;
    for event in events.into_iter().filter(|event| event.lost.is_none()) {
        let name = event.reason.or(event.verdict).unwrap_or_default();
        *counts.entry(name).or_default() += u64::from(event.count.unwrap_or(1));
    }

    let counter = |(name, packets)| v1::Counter {
        name,
        packets,
        drop: true,
        ..v1::Counter::default()
    };
    Ok(counts.into_iter().map(counter).collect())
}

async fn history(
    service: &InspectService,
    scope: &Scope,
    wanted: v1::WatchFlowsRequest,
) -> Result<Vec<v1::FlowEvent>, Status> {
    let pods = scope.pods.clone();
    let all = service
        .flows_of(wanted, move |address| pods.contains_key(&address))
        .await?
        .recv()
        .await
        .unwrap_or_default();
    Ok(all
        .into_iter()
        .filter_map(|one| event(scope, one))
        .collect())
}

/// Returns when either side has ended.
async fn forward(
    service: &InspectService,
    namespace: &str,
    mut batches: mpsc::Receiver<Vec<v1::FlowEvent>>,
    sender: &mpsc::Sender<Vec<v1::FlowEvent>>,
) -> Option<()> {
    loop {
        let batch = batches.recv().await?;
        // Pods come and go during a stream, so each batch gets a new scope.
        let scope = Scope::observe(service, namespace).await.ok()?;
        let batch: Vec<_> = batch
            .into_iter()
            .filter_map(|one| event(&scope, one))
            .collect();
        if !batch.is_empty() {
            sender.send(batch).await.ok()?;
        }
    }
}

/// Keeps an event of a local pod, unless it was decided at an end in another namespace.
fn event(scope: &Scope, mut event: v1::FlowEvent) -> Option<v1::FlowEvent> {
    if event.lost.is_some() {
        // The number includes the events of others.
        return Some(v1::FlowEvent {
            node: event.node,
            lost: Some(0),
            ..v1::FlowEvent::default()
        });
    }

    let time: Timestamp = event.time().parse().ok()?;
    let mut has_local = false;
    let [is_client, is_server] = [&mut event.source, &mut event.destination].map(|end| {
        let Some(end) = end else { return false };
        end.pod = match scope.pod_at(end.ip()) {
            // The address belonged to another pod at that time.
            Some(pod) if time < pod.since => None,
            Some(pod) => {
                has_local = true;
                Some(pod.name.clone())
            }
            None => end.pod.take().filter(|name| scope.owns(name)),
        };
        end.pod.is_some()
    });
    event.service = event.service.filter(|name| scope.owns(name));
    // The first flow may be that of an earlier owner of the address.
    event.not_before = None;

    // A policy's decision is shown only to the end that has the policy.
    let is_visible = match (event.verdict(), event.reason()) {
        (_, "egress_policy" | "unanswered") => is_client,
        (_, "ingress_policy") => is_server,
        ("forwarded" | "refused", _) => true,
        ("decided", _) => is_client && is_server,
        _ => is_server || event.service.is_some(),
    };

    // The reason of a refusal would tell what runs at an address of another namespace.
    if !is_server
        && event.service.is_none()
        && event.verdict() == "refused"
        && !matches!(event.reason(), "egress_policy" | "unanswered")
    {
        event.reason = None;
    }

    // The domain is what the client has looked up.
    if let Some(end) = event.destination.as_mut().filter(|_| !is_client) {
        end.domain = None;
    }

    if event
        .policy
        .as_ref()
        .is_some_and(|list| !list.split(',').all(|name| scope.owns(name)))
    {
        event.policy = Some(HIDDEN.to_owned());
    }
    (has_local && is_visible).then_some(event)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn shown(second: i64, source: &Value, destination: &Value, reason: &str) -> Option<String> {
        let flow = json!({
            "time": Timestamp::constant(second, 0).to_string(),
            "source": source,
            "reason": reason,
            "destination": destination,
            "verdict": "dropped",
            "service": "secret/db",
            "policy": "Admin:secret",
        });
        event(&Scope::example(), serde_json::from_value(flow).unwrap())
            .map(|event| json!(event).to_string())
    }

    #[test]
    fn only_decisions_about_own_pods_are_shown() {
        let own = &json!({"ip": "10.42.0.5", "pod": "a/web"});
        let other = &json!({"ip": "10.42.0.6", "pod": "secret/db"});
        for text in [
            shown(2_000, own, other, "egress_policy"),
            shown(2_000, other, own, "ingress_policy"),
        ] {
            assert!(
                text.as_ref()
                    .is_some_and(|text| text.contains("a/web") && !text.contains("secret")),
                "{text:?}"
            );
        }
        assert_eq!(shown(2_000, own, other, "ingress_policy"), None);
        assert_eq!(shown(2_000, other, own, "egress_policy"), None);
        assert_eq!(
            shown(999, own, other, "egress_policy"),
            None,
            "an earlier owner of the address"
        );
        let claimed = &json!({"ip": "10.42.1.7", "pod": "a/remote"});
        assert_eq!(
            shown(2_000, claimed, other, "egress_policy"),
            None,
            "no local pod"
        );
    }

    #[test]
    fn no_namespace_keeps_others_from_streaming() {
        let streams = Streams::default();
        let now = Instant::now();
        let [oldest, second] = ["a", "a"].map(|namespace| streams.admit(namespace, now).unwrap());
        assert!(streams.admit("a", now).is_none());
        assert_eq!(
            ["b", "c", "d"].map(|namespace| streams.admit(namespace, now).is_some()),
            [true, true, false]
        );
        assert!(
            streams
                .admit("d", now.checked_add(STREAM_LIFETIME_MIN).unwrap())
                .is_some()
        );
        assert!(oldest.is_cancelled() && !second.is_cancelled());
    }
}
