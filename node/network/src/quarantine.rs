//! Quarantines objects whose translation panicked.
//!
//! The panic ends the loop, and with it the half-updated model. The next run builds a new model
//! from a new list, without that version of the object. The kernel keeps its tables meanwhile.

use std::collections::HashMap;
use std::future::ready;
use std::ops::Deref;
use std::sync::Arc;

use futures::StreamExt as _;
use kube::runtime::watcher::Event;
use kube::{Resource, ResourceExt as _};
use parking_lot::Mutex;
use skep_informer::Events;
use skep_netmodel::ObjectName;

use crate::reporter::{Notice, Reporter};

/// The objects that one loop skips. Outlives the loop's restarts.
#[derive(Clone)]
pub(crate) struct Quarantine {
    /// Resource versions by UID.
    versions: Arc<Mutex<HashMap<Option<String>, Option<String>>>>,
    pub(crate) reporter: Reporter,
}

/// An object that is quarantined if a panic drops this guard.
pub(crate) struct Suspect<'a, K: Resource<DynamicType = ()>> {
    object: Arc<K>,
    quarantine: &'a Quarantine,
}

impl Quarantine {
    pub(crate) fn new(reporter: &Reporter) -> Self {
        Self {
            versions: Arc::default(),
            reporter: reporter.clone(),
        }
    }

    pub(crate) fn suspect<K: Resource<DynamicType = ()>>(&self, object: Arc<K>) -> Suspect<'_, K> {
        Suspect {
            object,
            quarantine: self,
        }
    }

    /// Suspects the object that an event adds or changes.
    pub(crate) fn suspect_of<K: Resource<DynamicType = ()>>(
        &self,
        event: &Event<Arc<K>>,
    ) -> Option<Suspect<'_, K>> {
        let (Event::Apply(object) | Event::InitApply(object)) = event else {
            return None;
        };
        Some(self.suspect(Arc::clone(object)))
    }

    /// The events without the quarantined objects.
    pub(crate) fn filter<K: Resource + Send + Sync + 'static>(
        &self,
        events: Events<K>,
    ) -> Events<K> {
        let own = self.clone();
        events
            .filter_map(move |event| ready(own.pass(event, |_| None)))
            .boxed()
    }

    /// An event with a harmless substitute for a quarantined object. `None` if there is none.
    pub(crate) fn pass<K: Resource>(
        &self,
        event: Event<Arc<K>>,
        harmless: fn(&K) -> Option<K>,
    ) -> Option<Event<Arc<K>>> {
        let mut versions = self.versions.lock();
        let is_quarantined =
            |object: &K| versions.get(&object.meta().uid) == Some(&object.meta().resource_version);
        match event {
            Event::InitApply(object) if is_quarantined(&object) => {
                harmless(&object).map(Arc::new).map(Event::InitApply)
            }
            Event::Apply(object) if is_quarantined(&object) => {
                harmless(&object).map(Arc::new).map(Event::Apply)
            }
            Event::Delete(object) => {
                versions.remove(&object.meta().uid);
                Some(Event::Delete(object))
            }
            event => Some(event),
        }
    }
}

impl<K: Resource<DynamicType = ()>> Deref for Suspect<'_, K> {
    type Target = K;

    fn deref(&self) -> &K {
        &self.object
    }
}

impl<K: Resource<DynamicType = ()>> Drop for Suspect<'_, K> {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        let own = &*self.object;
        self.quarantine
            .versions
            .lock()
            .insert(own.uid(), own.resource_version());

        let kind = K::kind(&()).into_owned();
        let object = ObjectName::new(own.namespace().unwrap_or_default(), own.name_any());
        tracing::error!(kind, %object, "panicked on this object; ignoring it until it changes");
        let message = "The node panicked on this object, and ignores it until it changes. This is a bug in Skep.";
        let notice = Notice {
            kind,
            object,
            reason: "NodePanicked",
            message: message.to_owned(),
            is_local: false,
        };
        self.quarantine.reporter.send(notice);
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Service;
    use k8s_openapi::serde_json::{from_value, json};
    use tokio_util::sync::CancellationToken;

    use super::*;

    fn service(name: &str, version: &str) -> Arc<Service> {
        Arc::new(
            from_value(
                json!({"metadata": {"name": name, "uid": name, "resourceVersion": version}}),
            )
            .unwrap(),
        )
    }

    #[tokio::test]
    async fn the_next_run_builds_its_model_without_the_version_that_panicked() {
        let (reporter, notices) = Reporter::new();
        let quarantine = Quarantine::new(&reporter);
        let stop = CancellationToken::new();
        let built = Mutex::new(Vec::new());
        skep_supervisor::supervise("planted", &stop, || async {
            let listed =
                [service("a", "1"), service("bad", "2"), service("c", "3")].map(Event::InitApply);
            let events = futures::stream::iter(
                listed
                    .into_iter()
                    .chain([Event::Apply(service("bad", "4"))]),
            );
            let mut events = quarantine.filter(events.boxed());
            let mut model = Vec::new();
            while let Some(event) = events.next().await {
                let suspect = quarantine.suspect_of(&event).unwrap();
                model.extend(suspect.metadata.resource_version.clone());
                assert_ne!(model.last().unwrap(), "2", "planted");
            }
            *built.lock() = model;
            stop.cancel();
        })
        .await;
        assert_eq!(built.into_inner(), ["1", "3", "4"]);
        assert_eq!(
            notices.take().map(|notice| notice.object.name).as_deref(),
            Some("bad")
        );
        assert_eq!(notices.take(), None);
    }
}
