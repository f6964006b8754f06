//! Turns the node's watches into changes to the zone.

use std::collections::BTreeSet;
use std::future::ready;
use std::sync::Arc;

use futures::StreamExt as _;
use futures::stream::{self, BoxStream};
use k8s_openapi::api::core::v1::Service;
use kube::runtime::watcher::Event;
use kube::{Resource, ResourceExt as _};
use skep_dns::Change;
use skep_informer::Events;
use skep_netmodel::ObjectName;
use skep_netmodel::slice::Slice;

use crate::quarantine::Quarantine;

/// The changes that the events of one kind make.
struct Listing<K> {
    apply: fn(&K) -> Change,
    remove: fn(ObjectName) -> Change,
    retain: fn(BTreeSet<ObjectName>) -> Change,
}

/// A change for each event. The zone is complete once both kinds have been listed.
pub(super) fn changes(
    services: Events<Service>,
    slices: Events<Slice>,
    quarantine: &Quarantine,
) -> BoxStream<'static, Change> {
    let services = Listing {
        apply: Change::service,
        remove: Change::remove_service,
        retain: Change::retain_services,
    }
    .changes(services, quarantine.clone());
    let slices = Listing {
        apply: Change::slice,
        remove: Change::remove_slice,
        retain: Change::retain_slices,
    }
    .changes(slices, quarantine.clone());

    // Services and EndpointSlices.
    let mut unlisted_kinds = 2_u8;
    let add_complete = move |(change, ends_first_list): (Change, bool)| {
        unlisted_kinds -= u8::from(ends_first_list);
        stream::iter(
            [change]
                .into_iter()
                .chain((ends_first_list && unlisted_kinds == 0).then(Change::complete)),
        )
    };
    stream::select(services, slices)
        .flat_map(add_complete)
        .boxed()
}

impl<K: Resource<DynamicType = ()> + Send + Sync + 'static> Listing<K> {
    /// Each change, and whether it ends the first list.
    fn changes(
        self,
        events: Events<K>,
        quarantine: Quarantine,
    ) -> BoxStream<'static, (Change, bool)> {
        let events = quarantine.filter(events);
        let mut names = BTreeSet::new();
        let mut is_first = true;
        let change = move |event: Event<Arc<K>>| {
            let name = |object: &K| {
                ObjectName::new(object.namespace().unwrap_or_default(), object.name_any())
            };
            ready(match event {
                Event::Apply(object) => Some(((self.apply)(&quarantine.suspect(object)), false)),
                Event::Delete(object) => Some(((self.remove)(name(&object)), false)),
                Event::Init => {
                    names.clear();
                    None
                }
                Event::InitApply(object) => {
                    names.insert(name(&object));
                    Some(((self.apply)(&quarantine.suspect(object)), false))
                }
                Event::InitDone => Some((
                    (self.retain)(std::mem::take(&mut names)),
                    std::mem::take(&mut is_first),
                )),
            })
        };
        events.filter_map(change).boxed()
    }
}
