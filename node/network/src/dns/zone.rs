//! Keeps the zone up to date from the node's watches.

use std::collections::BTreeSet;
use std::sync::{Arc, PoisonError, RwLock};

use futures::StreamExt as _;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::ResourceExt;
use kube::runtime::watcher::Event;
use skep_dns::Zone;
use skep_informer::Events;
use skep_netmodel::ObjectName;

use crate::quarantine::Quarantine;

/// Applies all events until one of the watches ends.
pub(super) async fn follow(
    zone: Arc<RwLock<Zone>>,
    services: Events<Service>,
    slices: Events<EndpointSlice>,
    quarantine: Quarantine,
) {
    if zone.is_poisoned() {
        // A panic may have left the zone half updated. The server has not answered from it so far.
        zone.write().unwrap_or_else(PoisonError::into_inner).clear();
        zone.clear_poison();
    }
    let [mut listed_services, mut listed_slices] = [Listing::default(), Listing::default()];
    let (mut services, mut slices) = (services.fuse(), slices.fuse());
    loop {
        tokio::select! {
            event = services.next() => {
                let Some(event) = event else { return };
                let mut zone = zone.write().unwrap_or_else(PoisonError::into_inner);
                match listed_services.handle(event) {
                    Update::Apply(service) => zone.upsert_service(&quarantine.suspect(service)),
                    Update::Delete(name) => zone.remove_service(&name.namespace, &name.name),
                    Update::Retain(listed) => zone.retain_services(&listed),
                    Update::None => {}
                }
            }
            event = slices.next() => {
                let Some(event) = event else { return };
                let mut zone = zone.write().unwrap_or_else(PoisonError::into_inner);
                match listed_slices.handle(event) {
                    Update::Apply(slice) => zone.upsert_slice(&quarantine.suspect(slice)),
                    Update::Delete(name) => zone.remove_slice(&name.namespace, &name.name),
                    Update::Retain(listed) => zone.retain_slices(&listed),
                    Update::None => {}
                }
            }
        }
        if listed_services.complete && listed_slices.complete {
            zone.write().unwrap_or_else(PoisonError::into_inner).set_complete();
        }
    }
}

/// The names of the objects in the current list of a watch.
#[derive(Default)]
struct Listing {
    names: BTreeSet<ObjectName>,
    /// Whether a list has been completed once.
    complete: bool,
}

/// The change that an event makes.
enum Update<K> {
    Apply(Arc<K>),
    Delete(ObjectName),
    /// All other objects are gone.
    Retain(BTreeSet<ObjectName>),
    None,
}

impl Listing {
    fn handle<K: ResourceExt>(&mut self, event: Event<Arc<K>>) -> Update<K> {
        let name = |object: &K| ObjectName::new(object.namespace().unwrap_or_default(), object.name_any());
        match event {
            Event::Apply(object) => Update::Apply(object),
            Event::Delete(object) => Update::Delete(name(&object)),
            Event::Init => {
                self.names.clear();
                Update::None
            }
            Event::InitApply(object) => {
                self.names.insert(name(&object));
                Update::Apply(object)
            }
            Event::InitDone => {
                self.complete = true;
                Update::Retain(std::mem::take(&mut self.names))
            }
        }
    }
}
