//! A watch has every change of its range once, in order.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use skep_store::{Event, Revision, WatchBatch};

use crate::watcher::Received;

/// Compares a batch with the changes of all revisions.
pub(super) fn check(
    changes: &BTreeMap<Revision, Arc<WatchBatch>>,
    received: &Received,
) -> Result<(), String> {
    let Received { next, batch, .. } = received;
    let revision = batch.revision;
    if revision < *next {
        return Err(format!(
            "revision {revision} came again: the next one was {next}"
        ));
    }
    let expected = |revision: &Revision| -> Vec<&Event> {
        let events = changes
            .get(revision)
            .into_iter()
            .flat_map(|batch| &batch.events);
        events.filter(|event| received.covers(event)).collect()
    };
    if let Some(skipped) = (*next..revision).find(|revision| !expected(revision).is_empty()) {
        return Err(format!(
            "revision {skipped} is missing: {revision} came instead"
        ));
    }
    let events: Vec<&Event> = batch.events.iter().collect();
    if events != expected(&revision) {
        return Err(format!(
            "revision {revision} has {events:?} instead of {:?}",
            expected(&revision)
        ));
    }
    Ok(())
}

impl Received {
    fn covers(&self, event: &Event) -> bool {
        let key: &Bytes = match event {
            Event::Put { kv, .. } => &kv.key,
            Event::Delete { key, .. } => key,
        };
        self.end.is_some() || *key == self.start
    }
}
