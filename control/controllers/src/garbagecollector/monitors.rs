//! Watches the metadata of all resources that discovery finds.

use std::collections::{HashMap, HashSet};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use kube::Client;
use kube::core::ApiResource;
use kube::discovery::{ApiCapabilities, Discovery, Scope, verbs};
use parking_lot::Mutex;
use serde::Deserialize;
use skep_informer::{RawObject, WatchEvent};
use skep_reconcile::{CancellationToken, WorkQueue};
use tokio::sync::watch::Sender;
use tracing::{debug, warn};

use super::graph::{Graph, Meta, Node};
use crate::objects::ObjectKey;
use crate::watches::{Watches, watch_metadata};

/// How often discovery runs.
const DISCOVERY_PERIOD: Duration = Duration::from_secs(30);
/// Delay after discovery failed.
const DISCOVERY_RETRY: Duration = Duration::from_secs(1);
/// The timeout for the initial sync of all resources.
const SYNC_TIMEOUT: Duration = Duration::from_secs(30);

/// A resource and its scope.
#[derive(Clone)]
pub(crate) struct ServedResource {
    pub(crate) resource: Arc<ApiResource>,
    pub(crate) namespaced: bool,
}

impl From<(ApiResource, ApiCapabilities)> for ServedResource {
    fn from((resource, capabilities): (ApiResource, ApiCapabilities)) -> Self {
        Self {
            resource: Arc::new(resource),
            namespaced: capabilities.scope == Scope::Namespaced,
        }
    }
}

/// `apiVersion` and `kind`, as in owner references.
type Kind = (String, String);

pub(crate) type ResourcesByKind = HashMap<Kind, ServedResource>;

/// The resources that are not fully in the graph yet. `None` before the first discovery.
#[derive(Clone)]
pub(crate) struct Unlisted(Sender<Option<HashSet<Kind>>>);

impl Unlisted {
    pub(crate) fn new() -> Self {
        Self(Sender::new(None))
    }

    /// Waits until the graph has all objects; until then, dependents may be missing. A resource
    /// that cannot be listed delays this only until a timeout, as upstream.
    pub(crate) async fn synced(&self) {
        let mut unlisted = self.0.subscribe();
        let all = unlisted.wait_for(|kinds| kinds.as_ref().is_some_and(HashSet::is_empty));
        if tokio::time::timeout(SYNC_TIMEOUT, all).await.is_err() {
            warn!(
                kinds = ?*self.0.borrow(),
                "failed to list resources; their objects do not block owner deletion"
            );
        }
    }
}

/// All resources that support list, watch and delete, in their preferred version. Events are left
/// out: they have no owners and own nothing.
pub(crate) async fn deletable_resources(client: &Client) -> kube::Result<Vec<ServedResource>> {
    let discovery = Discovery::new(client.clone()).run_aggregated().await?;
    Ok(discovery
        .groups()
        .flat_map(|group| collectable(group.recommended_resources()))
        .collect())
}

fn collectable(found: Vec<(ApiResource, ApiCapabilities)>) -> impl Iterator<Item = ServedResource> {
    let is_event = |resource: &ApiResource| {
        resource.plural == "events" && matches!(&*resource.group, "" | "events.k8s.io")
    };
    found
        .into_iter()
        .filter(move |(resource, can)| !is_event(resource) && is_collectable(can))
        .map(ServedResource::from)
}

fn is_collectable(capabilities: &ApiCapabilities) -> bool {
    [verbs::LIST, verbs::WATCH, verbs::DELETE]
        .iter()
        .all(|verb| capabilities.supports_operation(verb))
}

/// Watches all resources until `stop` is cancelled.
pub(crate) async fn run_monitors(
    client: Client,
    graph: Arc<Mutex<Graph>>,
    resources: Arc<Mutex<ResourcesByKind>>,
    queue: WorkQueue<ObjectKey>,
    unlisted: Unlisted,
    stop: CancellationToken,
) {
    let mut watches = Watches::new(stop.clone());
    loop {
        let wait = match Discovery::new(client.clone()).run_aggregated().await {
            Ok(discovery) => {
                let by_kind = |served: ServedResource| (key(&served.resource), served);
                let recommended = discovery
                    .groups()
                    .flat_map(|group| collectable(group.recommended_resources()));
                let served: ResourcesByKind = recommended.map(by_kind).collect();
                // References can name any version of their owners.
                let versions = discovery
                    .groups()
                    .flat_map(|group| group.versions().map(move |version| (group, version)));
                let owners =
                    versions.flat_map(|(group, version)| group.versioned_resources(version));
                let owners = owners.map(ServedResource::from).map(by_kind).collect();
                *resources.lock() = owners;
                unlisted.0.send_if_modified(|kinds| {
                    let first = kinds.is_none();
                    kinds.get_or_insert_with(|| served.keys().cloned().collect());
                    first
                });
                watches.sync(served.keys().cloned(), |key| {
                    let client = client.clone();
                    let served = served[key].clone();
                    let graph = Arc::clone(&graph);
                    let queue = queue.clone();
                    let unlisted = unlisted.clone();
                    move || {
                        watch(
                            client.clone(),
                            served.clone(),
                            Arc::clone(&graph),
                            queue.clone(),
                            unlisted.clone(),
                        )
                    }
                });
                DISCOVERY_PERIOD
            }
            Err(error) => {
                debug!(error = %error, "discovery failed");
                DISCOVERY_RETRY
            }
        };
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(wait) => {}
        }
    }
}

fn key(resource: &ApiResource) -> Kind {
    (resource.api_version.clone(), resource.kind.clone())
}

/// `PartialObjectMetadata`.
#[derive(Deserialize)]
struct Object {
    metadata: Meta,
}

/// Updates the graph with the objects of one resource.
async fn watch(
    client: Client,
    served: ServedResource,
    graph: Arc<Mutex<Graph>>,
    queue: WorkQueue<ObjectKey>,
    unlisted: Unlisted,
) {
    let mut events = pin!(watch_metadata(client, &served.resource));
    // The UIDs in the current list. When it is complete, all other objects of the resource are
    // gone.
    let mut listing = None;
    while let Some(event) = events.next().await {
        let is_listed = matches!(event, WatchEvent::InitDone(_));
        let concerned = {
            let mut graph = graph.lock();
            let uids = process_event(&mut graph, &served.resource, &mut listing, event);
            Vec::from_iter(uids.iter().filter_map(|uid| graph.get(uid)))
        };
        concerned
            .into_iter()
            .for_each(|node| queue.add(node.key(), "metadata"));
        if is_listed {
            let kind = key(&served.resource);
            unlisted
                .0
                .send_if_modified(|kinds| kinds.as_mut().is_some_and(|kinds| kinds.remove(&kind)));
        }
    }
}

/// Applies an event to the graph. Returns the UIDs to enqueue.
fn process_event(
    graph: &mut Graph,
    resource: &Arc<ApiResource>,
    listing: &mut Option<HashSet<String>>,
    event: WatchEvent,
) -> Vec<String> {
    let read = |object: &RawObject| {
        let why = |error: &_| {
            warn!(
                kind = resource.kind,
                name = object.name,
                %error,
                "failed to decode object metadata"
            );
        };
        object
            .decode::<Object>()
            .inspect_err(why)
            .ok()
            .map(|object| object.metadata)
    };
    match event {
        WatchEvent::Init => {
            *listing = Some(HashSet::new());
            Vec::new()
        }
        WatchEvent::Apply(object) => {
            let Some(meta) = read(&object) else {
                return Vec::new();
            };
            if let Some(listing) = listing {
                listing.extend(meta.uid.clone());
            }
            graph.set(Node::new(Arc::clone(resource), meta))
        }
        WatchEvent::Delete(object) => {
            let uid = read(&object).and_then(|meta| meta.uid);
            uid.map(|uid| graph.remove(&uid)).unwrap_or_default()
        }
        WatchEvent::InitDone(_) => listing
            .take()
            .map(|uids| graph.retain(resource, &uids))
            .unwrap_or_default(),
    }
}
