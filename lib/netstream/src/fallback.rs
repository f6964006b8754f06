//! Fills a replica from plain watches, for a server of Skep 0.2 or earlier.

use std::collections::HashMap;
use std::fmt::Debug;

use futures::StreamExt as _;
use futures::stream::{BoxStream, select_all};
use k8s_openapi::api::core::v1::{Namespace, Node, Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::runtime::watcher::{Config, Event};
use serde::de::DeserializeOwned;

use crate::object::Streamed;
use crate::replica::Replica;
use crate::v1::Entry;

/// Returns when a watch has to list again. The replica changes only after all kinds are listed,
/// because a namespace without its policies would leave new pods open.
pub(crate) async fn watch(client: &kube::Client, replica: &Replica) {
    let mut events = select_all([
        entries::<Namespace>(client),
        entries::<Node>(client),
        entries::<Service>(client),
        entries::<EndpointSlice>(client),
        entries::<Pod>(client),
        entries::<NetworkPolicy>(client),
    ]);
    let (mut unlisted, mut listed) = (events.len(), HashMap::new());
    while let Some((is_relist, event)) = events.next().await {
        match event {
            _ if is_relist => return,
            Event::Apply(entry) | Event::Delete(entry) if unlisted == 0 => replica.load(&[entry], false),
            Event::Apply(entry) | Event::Delete(entry) | Event::InitApply(entry) => {
                listed.insert((entry.kind, entry.namespace.clone(), entry.name.clone()), entry);
            }
            Event::Init => {}
            Event::InitDone => {
                unlisted -= 1;
                if unlisted == 0 {
                    replica.load(&std::mem::take(&mut listed).into_values().collect::<Vec<_>>(), true);
                }
            }
        }
    }
}

/// The events of a kind, and whether each begins a list that replaces earlier events.
fn entries<K: Streamed + Clone + Debug + DeserializeOwned>(
    client: &kube::Client,
) -> BoxStream<'static, (bool, Event<Entry>)> {
    let mut has_events = false;
    let convert = move |event: Event<std::sync::Arc<K>>| {
        let event = match event {
            Event::Init => return (has_events, Event::Init),
            Event::Apply(object) => Event::Apply(object.entry()),
            Event::Delete(object) => Event::Delete(Entry { value: None, ..object.entry() }),
            Event::InitApply(object) => Event::InitApply(object.entry()),
            Event::InitDone => Event::InitDone,
        };
        has_events = true;
        (false, event)
    };
    skep_informer::watch(client, Config::default()).map(convert).boxed()
}
