//! Cluster IPs are claimed by IPAddress objects: a Service and the IPAddress of each of its cluster
//! IPs are written and deleted in one transaction. Creating an IPAddress reserves the address.

use bytes::Bytes;
use k8s_openapi::api::networking::v1::IPAddress;
use skep_registry::{CLUSTER_IPS, Claim, Registry};

use crate::object::{Cached, Served};

const GROUP: &str = "networking.k8s.io";
const PLURAL: &str = "ipaddresses";

/// The key of an IPAddress in the store.
pub(crate) fn key(address: &str) -> String {
    format!("/registry/{GROUP}/{PLURAL}/{address}")
}

/// The resource, if it is served.
pub(crate) fn served(registry: &Registry) -> Option<Served> {
    Served::find(registry, GROUP, "v1", PLURAL)
}

/// The key of the Service that an IPAddress refers to: `namespace/name`.
pub(crate) fn service_of(address: &Cached) -> Option<String> {
    let parent = &address.typed::<IPAddress>()?.spec.parent_ref;
    let is_service =
        parent.resource == "services" && parent.group.as_deref().unwrap_or_default().is_empty();
    is_service.then(|| {
        format!(
            "{}/{}",
            parent.namespace.as_deref().unwrap_or_default(),
            parent.name
        )
    })
}

/// The key of the object for which an address is reserved: a Service, or the IPAddress itself.
pub(crate) fn holder(address: &Cached) -> Bytes {
    service_of(address)
        .map_or_else(
            || key(&address.key),
            |service| format!("/registry/core/services/{service}"),
        )
        .into()
}

/// The address, if the claim is for one.
pub(crate) fn of_claim(claim: &Claim) -> Option<&str> {
    (claim.pool == CLUSTER_IPS).then_some(claim.value.as_str())
}
