//! Changes to the zone. The daemon sends them to the server, and a list of them is a snapshot.
//!
//! A server reads the snapshots of other versions, so the encoding must stay compatible.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Service;

use serde::{Deserialize, Serialize};
use skep_netmodel::{ObjectName, slice};

use super::object::{Records, Slice};

/// A change to the cluster's names.
#[derive(Debug, Serialize, Deserialize)]
pub struct Change(pub(super) Kind);

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Kind {
    Service(ObjectName, Arc<Records>),
    /// With the name of its Service.
    Slice(ObjectName, String, Arc<Slice>),
    RemoveService(ObjectName),
    RemoveSlice(ObjectName),
    RetainServices(BTreeSet<ObjectName>),
    RetainSlices(BTreeSet<ObjectName>),
    Complete,
    /// In no snapshot, because only a running daemon probes.
    Unreachable(BTreeSet<Box<str>>),
}

impl Change {
    /// Adds or updates a Service.
    #[must_use]
    pub fn service(service: &Service) -> Self {
        Self(Kind::Service(
            ObjectName::of(&service.metadata),
            Arc::new(Records::of(service)),
        ))
    }

    /// Adds or updates an EndpointSlice.
    #[must_use]
    pub fn slice(slice: &slice::Slice) -> Self {
        let name = ObjectName::of(&slice.metadata);
        Self(match &slice.service {
            Some(service) => Kind::Slice(name, service.clone(), Arc::new(Slice::of(slice))),
            // The slice may have had a Service before its label was removed.
            None => Kind::RemoveSlice(name),
        })
    }

    /// Removes a Service.
    #[must_use]
    pub fn remove_service(name: ObjectName) -> Self {
        Self(Kind::RemoveService(name))
    }

    /// Removes an EndpointSlice.
    #[must_use]
    pub fn remove_slice(name: ObjectName) -> Self {
        Self(Kind::RemoveSlice(name))
    }

    /// Removes all Services that are not listed, after a new list of a watch.
    #[must_use]
    pub fn retain_services(listed: BTreeSet<ObjectName>) -> Self {
        Self(Kind::RetainServices(listed))
    }

    /// Removes all EndpointSlices that are not listed, after a new list of a watch.
    #[must_use]
    pub fn retain_slices(listed: BTreeSet<ObjectName>) -> Self {
        Self(Kind::RetainSlices(listed))
    }

    /// Sets the linked clusters whose endpoints are left out of the answers for a Service's name.
    #[must_use]
    pub fn unreachable(clusters: BTreeSet<Box<str>>) -> Self {
        Self(Kind::Unreachable(clusters))
    }

    /// Marks the zone as synced. From now on, a name without an object does not exist.
    #[must_use]
    pub fn complete() -> Self {
        Self(Kind::Complete)
    }
}
