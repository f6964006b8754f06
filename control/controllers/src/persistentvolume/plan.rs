//! The observed state and the planned changes.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use skep_informer::EventType;

use super::claim::{self, ClaimState};
use super::volume::{self, VolumeState};

/// The state of the object behind a key.
pub(super) enum Observed {
    Claim(ClaimState),
    Volume(VolumeState),
}

/// An object before and after its change.
#[derive(Debug)]
pub(super) struct Change<K> {
    pub(super) old: Arc<K>,
    pub(super) new: K,
}

impl<K: PartialEq> Change<K> {
    /// `None` if nothing changes.
    pub(super) fn of(old: &Arc<K>, new: K) -> Option<Self> {
        (new != **old).then(|| Self {
            old: Arc::clone(old),
            new,
        })
    }
}

/// An event about the claim or the volume of a plan.
#[derive(Debug)]
pub(super) struct Event {
    pub(super) subject: Subject,
    pub(super) kind: EventType,
    pub(super) reason: &'static str,
    pub(super) message: String,
}

#[derive(Debug)]
pub(super) enum Subject {
    Claim(Arc<PersistentVolumeClaim>),
    Volume(Arc<PersistentVolume>),
}

/// The changes, in the order in which they are made.
#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) volume: Option<Change<PersistentVolume>>,
    pub(super) claim: Option<Change<PersistentVolumeClaim>>,
    pub(super) events: Vec<Event>,
    /// The claim is pending. Its event is repeated periodically.
    pub(super) waits: bool,
}

pub(super) fn plan(observed: &Observed) -> Plan {
    match observed {
        Observed::Claim(state) => claim::plan(state),
        Observed::Volume(state) => volume::plan(state),
    }
}

#[cfg(test)]
mod tests;
