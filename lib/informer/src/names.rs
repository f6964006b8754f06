//! The names of the objects that a watch selects.

use std::collections::HashSet;
use std::pin::pin;

use futures::StreamExt as _;
use kube::Client;
use tokio::sync::watch;

use crate::list_watch::{ListWatch, Representation, WatchEvent, list_and_watch};

/// Keeps `names` equal to the names of the cluster-scoped objects at `path` that a field selector
/// matches. The value is replaced only by a complete list. Never returns.
pub async fn follow_names(
    client: Client,
    (path, selector): (&str, &'static str),
    names: &watch::Sender<Option<HashSet<String>>>,
) {
    let watch = ListWatch {
        path: path.to_owned(),
        selector,
        representation: Representation::PartialObjectMetadata,
    };
    let mut events = pin!(list_and_watch(client, watch));
    let mut listing = None::<HashSet<String>>;
    while let Some(event) = events.next().await {
        let (name, exists) = match event {
            WatchEvent::Init => {
                listing = Some(HashSet::new());
                continue;
            }
            WatchEvent::InitDone(_) => {
                names.send_replace(listing.take());
                continue;
            }
            WatchEvent::Apply(object) => (object.name, true),
            WatchEvent::Delete(object) => (object.name, false),
        };
        let change = |set: &mut HashSet<String>| {
            if exists {
                set.insert(name)
            } else {
                set.remove(&name)
            }
        };
        match &mut listing {
            Some(listing) => change(listing),
            None => names.send_if_modified(|names| names.as_mut().is_some_and(change)),
        };
    }
}
