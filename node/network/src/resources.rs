//! Skep's custom resources that nodes follow. Their definitions have the defaults.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;

use futures::StreamExt as _;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use kube::ResourceExt as _;
use kube::core::{ClusterResourceScope, Selector, SelectorExt as _};
use kube::runtime::watcher::Config;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use skep_informer::Events;

use crate::inputs::{Listing, Update};

/// The `spec` of a kind, apart from `nodeSelector`.
pub(crate) trait Kind: Clone + Debug + DeserializeOwned + Send + Sync + 'static {
    const KIND: &str;
    const PLURAL: &str;
}

/// An object of the group `skep.io`.
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct Object<K> {
    metadata: ObjectMeta,
    spec: Spec<K>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Spec<K> {
    node_selector: Option<LabelSelector>,
    #[serde(flatten)]
    own: K,
}

impl<K> Object<K> {
    pub(crate) fn spec(&self) -> &K {
        &self.spec.own
    }

    /// Whether the object selects a node with these labels.
    pub(crate) fn selects(&self, labels: &BTreeMap<String, String>) -> bool {
        // No selector selects all nodes, and an invalid one none.
        Selector::try_from(self.spec.node_selector.clone().unwrap_or_default())
            .is_ok_and(|selector| selector.matches(labels))
    }
}

impl<K: Kind> k8s_openapi::Resource for Object<K> {
    const API_VERSION: &str = "skep.io/v1alpha1";
    const GROUP: &str = "skep.io";
    const KIND: &str = K::KIND;
    const VERSION: &str = "v1alpha1";
    const URL_PATH_SEGMENT: &str = K::PLURAL;
    type Scope = ClusterResourceScope;
}

impl<K: Kind> k8s_openapi::Metadata for Object<K> {
    type Ty = ObjectMeta;

    fn metadata(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn metadata_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

/// All objects of a kind, from a watch.
pub(crate) struct Objects<K> {
    events: Events<Object<K>>,
    listing: Listing<Arc<Object<K>>>,
    by_name: BTreeMap<String, Arc<Object<K>>>,
}

impl<K: Kind> Objects<K> {
    pub(crate) fn watch(client: &kube::Client) -> Self {
        Self {
            events: skep_informer::watch(client, Config::default()),
            listing: Listing::new(),
            by_name: BTreeMap::new(),
        }
    }

    /// Waits for the next event. Cancel safe.
    pub(crate) async fn changed(&mut self) {
        let Some(event) = self.events.next().await else {
            // Returning would make the caller spin on a watch that has ended.
            return std::future::pending().await;
        };
        match self.listing.update(event) {
            Some(Update::Apply(object)) => drop(self.by_name.insert(object.name_any(), object)),
            Some(Update::Delete(object)) => drop(self.by_name.remove(&object.name_any())),
            Some(Update::Replace(all)) => {
                self.by_name = all
                    .into_iter()
                    .map(|object| (object.name_any(), object))
                    .collect();
            }
            None => {}
        }
    }

    pub(crate) fn is_listed(&self) -> bool {
        self.listing.is_complete()
    }

    /// Sorted by name.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Arc<Object<K>>> {
        self.by_name.values()
    }
}
