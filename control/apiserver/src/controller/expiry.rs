//! Deletes objects some time after their last write. Events use this.
//!
//! Each resource with a TTL has a task. The task queues a due time for each write, in order, and
//! does nothing until then. The time of a write is not stored: after a restart, existing objects
//! get the full TTL again.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Preconditions;
use skep_clock::InstantExt as _;
use skep_store::Revision;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::cache::Subscription;
use crate::object::watch_event::EventKind;
use crate::object::{Cached, Served};
use crate::storage::Target;
use crate::write::{self, DeleteOptions, WriteOptions, Writer};

/// How long to wait before restarting a failed watch.
const RETRY_WAIT: Duration = Duration::from_secs(1);

/// The maximum jitter added to the TTL. It differs between servers.
const STAGGER_MAX: Duration = Duration::from_secs(10);

/// A write, and when its object expires.
struct Due {
    at: Instant,
    key: String,
    revision: Revision,
}

/// Starts a task for each resource with a TTL.
pub(crate) fn start(
    writer: &Arc<Writer>,
    resources: impl Iterator<Item = Served>,
    stop: &CancellationToken,
) {
    for served in resources {
        let Some(ttl) = served.strategy.time_to_live() else {
            continue;
        };
        // Usually, one of several servers deletes all objects before the others try.
        let ttl = ttl.saturating_add(rand::random_range(Duration::ZERO..=STAGGER_MAX));
        let writer = Arc::clone(writer);
        crate::task::spawn("expiry", stop, move || {
            let writer = Arc::clone(&writer);
            let served = served.clone();
            async move {
                loop {
                    match writer.storage.cache.subscribe(&served, "", None) {
                        Ok(subscription) => expire(&writer, &served, ttl, subscription).await,
                        Err(floor) => tracing::debug!(
                            floor = floor.0,
                            "watch revision is too old, listing again"
                        ),
                    }
                    tokio::time::sleep(RETRY_WAIT).await;
                }
            }
        });
    }
}

/// Deletes expired objects until the subscription ends.
async fn expire(writer: &Writer, served: &Served, ttl: Duration, mut subscription: Subscription) {
    let due = |object: &Cached| Due {
        at: Instant::now().plus(ttl),
        key: object.key.to_string(),
        revision: object.revision,
    };
    let mut queue: VecDeque<Due> = std::mem::take(&mut subscription.items)
        .iter()
        .map(|object| due(object))
        .collect();
    loop {
        let first = queue.front().map(|due| due.at);
        let event = tokio::select! {
            event = subscription.events.recv() => event,
            () = tokio::time::sleep_until(first.unwrap_or_else(Instant::now)), if first.is_some() => {
                if let Some(due) = queue.pop_front() {
                    remove(writer, served, &due).await;
                }
                continue;
            }
        };
        match event {
            Some(event) if event.change.kind == EventKind::Deleted => {}
            Some(event) => queue.push_back(due(&event.change.object)),
            None => return,
        }
    }
}

/// Deletes the object unless it was written again.
async fn remove(writer: &Writer, served: &Served, due: &Due) {
    if writer
        .storage
        .cache
        .get(served, &due.key)
        .is_none_or(|object| object.revision != due.revision)
    {
        return;
    }
    let target = Target::of(served, &due.key);
    let version = Some(due.revision.to_string());
    let options = DeleteOptions {
        preconditions: Preconditions {
            resource_version: version,
            ..Preconditions::default()
        },
        ..DeleteOptions::default()
    };
    let deleted = skep_supervisor::catch_future(write::delete(
        writer,
        &WriteOptions::by_server(),
        &target,
        &options,
    ))
    .await;
    if let Ok(Err(error)) = deleted {
        tracing::debug!(key = due.key, %error, "failed to delete expired object");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admission::{Admission, Policies, Webhooks};
    use crate::cache::{Cache, reflector};
    use crate::extension::ExtensionClients;
    use crate::object::decode;
    use crate::storage::pools::Ranges;
    use crate::storage::{Converter, Storage};
    use skep_registry::Registry;

    const SOON: Duration = Duration::from_secs(60);

    #[tokio::test]
    async fn objects_expire_after_their_last_write() {
        let dir = tempfile::tempdir().unwrap();
        let store = skep_raft::Store::open(skep_raft::Options::new(dir.path(), 1))
            .await
            .unwrap();
        let registry = Arc::new(Registry::builtin());
        let cache = Arc::new(Cache::new(
            Arc::clone(&registry),
            Vec::new(),
            Default::default(),
        ));
        let stop = CancellationToken::new();
        reflector::start(Arc::clone(&cache), (0, store.clone().into()), stop.clone())
            .await
            .unwrap();
        let ranges = Ranges {
            service_cidrs: vec!["10.96.0.0/16".parse().unwrap()],
            node_ports: 30000..=32767,
        };
        let extensions = Arc::new(ExtensionClients::new(&cache, None));
        let converter = Converter::new(&cache, Arc::clone(&extensions));
        let storage = Arc::new(Storage {
            quota_bytes: None,
            store: store.clone().into(),
            overrides: Vec::new(),
            cache,
            ranges,
            converter,
        });
        let reviewers = (Policies::default(), Webhooks::default(), extensions);
        let admission = Admission::new(
            Arc::clone(&storage),
            Default::default(),
            reviewers,
            &registry,
            &crate::Options::new(),
        )
        .unwrap();
        let writer = Arc::new(Writer {
            storage,
            admission,
            pacing: Default::default(),
            precedence: Default::default(),
        });
        let events = Served::find(&registry, "", "v1", "events").unwrap();
        let event = serde_json::json!({
            "apiVersion": "v1",
            "kind": "Event",
            "metadata": {"name": "e"},
            "involvedObject": {"namespace": "n"},
        });
        let event = decode(&events, event.to_string().as_bytes()).unwrap();
        let namespaces = Served::find(&registry, "", "v1", "namespaces").unwrap();
        let namespace = decode(&namespaces, br#"{"metadata": {"name": "n"}}"#).unwrap();
        let options = WriteOptions::by_server();
        write::create(&writer, &options, &namespaces, None, namespace)
            .await
            .unwrap();
        write::create(&writer, &options, &events, Some("n"), event)
            .await
            .unwrap();
        let subscription = writer.storage.cache.subscribe(&events, "", None).unwrap();
        let expiring = expire(&writer, &events, Duration::from_millis(1), subscription);
        let gone = async {
            while writer.storage.cache.get(&events, "n/e").is_some() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::select! {
            () = expiring => panic!("the subscription ended"),
            gone = tokio::time::timeout(SOON, gone) => gone.unwrap(),
        }
        stop.cancel();
        store.shutdown().await.unwrap();
    }
}
