//! Installs custom resources in the registry. The reflector does this when it reaches the change of
//! a definition, so all servers serve the same resources at the same revision. A controller that
//! watches the API, as upstream, would leave a gap after `Established`.

use std::collections::HashMap;
use std::sync::Arc;

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use skep_encryption::Store;
use skep_registry::{Registry, Resource};
use skep_store::{Event, KeyValue, Revision, StoreError};
use skep_supervisor::catch;

use super::reflector::{Items, cached, for_each_page};
use super::{Cache, ResourceCache};
use crate::object;

/// The definitions' prefix in the store.
const PREFIX: &str = "/registry/apiextensions.k8s.io/customresourcedefinitions/";

/// The definitions whose resources are in the registry, by name.
#[derive(Default)]
pub(super) struct Installed(HashMap<String, CustomResourceDefinition>);

fn read(kv: &KeyValue) -> Option<CustomResourceDefinition> {
    skep_codec::from_slice(&kv.value).ok()
}

/// A definition that causes a panic has no resources. It is still served itself, and can be
/// deleted.
fn resources_of(definition: &CustomResourceDefinition) -> Vec<Resource> {
    catch(|| skep_crd::resources(definition)).unwrap_or_else(|error| {
        tracing::error!(
            definition = definition.metadata.name,
            %error,
            "failed to install CRD; it is not served"
        );
        Vec::new()
    })
}

fn name(key: &[u8]) -> Option<String> {
    String::from_utf8(key.strip_prefix(PREFIX.as_bytes())?.to_vec()).ok()
}

/// Whether any event changes a definition.
pub(super) fn any_definition(events: &[Event]) -> bool {
    let key = |event: &Event| match event {
        Event::Put { kv, .. } => kv.key.starts_with(PREFIX.as_bytes()),
        Event::Delete { key, .. } => key.starts_with(PREFIX.as_bytes()),
    };
    events.iter().any(key)
}

impl Installed {
    /// Loads all definitions. Returns a registry with their resources, and the revision of the
    /// read.
    pub(super) async fn load(
        registry: &Registry,
        store: &Store,
    ) -> Result<(Self, Registry, Revision), StoreError> {
        let mut all = HashMap::new();
        let revision = for_each_page(store, PREFIX, 0, |page| {
            for kv in page {
                if let (Some(name), Some(definition)) = (name(&kv.key), read(kv)) {
                    all.insert(name, definition);
                }
            }
        })
        .await?;
        let resources = all.values().flat_map(resources_of).collect();
        let registry = registry.replaced(&|_| true, resources);
        Ok((Self(all), registry, revision))
    }

    /// Installs the definitions that a transaction changes, before its events are applied.
    pub(super) async fn apply(
        &mut self,
        cache: &Cache,
        store: &Store,
        revision: Revision,
        events: &[Event],
    ) -> Result<(), StoreError> {
        for event in events {
            let (key, now) = match event {
                Event::Put { kv, .. } => (&kv.key, read(kv)),
                Event::Delete { key, .. } => (key, None),
            };
            let Some(name) = name(key) else { continue };
            let alike = match (self.0.get(&name), &now) {
                (Some(before), Some(now)) => {
                    catch(|| skep_crd::serves_same_api(before, now)).unwrap_or(false)
                }
                (None, None) => true,
                _ => false,
            };
            if !alike {
                let resources = now.as_ref().map(resources_of).unwrap_or_default();
                install(cache, store, &name, resources, revision).await?;
            }
            match now {
                Some(now) => self.0.insert(name, now),
                None => self.0.remove(&name),
            };
        }
        Ok(())
    }
}

/// Replaces the resources of a definition and loads their stored objects. Watches of the old
/// resources end.
async fn install(
    cache: &Cache,
    store: &Store,
    name: &str,
    resources: Vec<Resource>,
    revision: Revision,
) -> Result<(), StoreError> {
    let own = |resource: &&Arc<Resource>| resource.definition.as_deref() == Some(name);
    let old = cache.registry();
    let gone: Vec<usize> = old
        .resources()
        .iter()
        .filter(own)
        .map(|resource| resource.slot)
        .collect();
    if resources.is_empty() && gone.is_empty() {
        return Ok(());
    }
    let next = old.replaced(&|definition| definition == name, resources);
    let new: Vec<&Arc<Resource>> = next.resources().iter().filter(own).collect();
    let mut objects: HashMap<usize, Items> = new
        .iter()
        .map(|resource| (resource.slot, Items::new()))
        .collect();
    if let Some(first) = new.first() {
        let prefix = object::prefix(first);
        for_each_page(store, &prefix, revision, |page| {
            for kv in page {
                let key = std::str::from_utf8(&kv.key)
                    .ok()
                    .and_then(|key| key.strip_prefix(&prefix));
                for resource in &new {
                    let object = key.and_then(|key| cached(resource, key, kv));
                    if let (Some(object), Some(items)) = (object, objects.get_mut(&resource.slot)) {
                        items.insert(object.key.clone(), object);
                    }
                }
            }
        })
        .await?;
    }
    let count = new.len();
    let mut state = cache.state.write();
    state.resources.extend(
        objects
            .into_iter()
            .map(|(slot, items)| (slot, ResourceCache::new(items, revision))),
    );
    state.charged = super::usage::charged_slots(&next);
    cache.registry.store(Arc::new(next));
    for slot in gone {
        state.resources.remove(&slot);
    }
    drop(state);
    tracing::info!(
        definition = name,
        versions = count,
        revision,
        "installed a custom resource"
    );
    Ok(())
}
