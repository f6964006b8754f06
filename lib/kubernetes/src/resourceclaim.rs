//! Resolves the ResourceClaims of a pod, and checks their ownership (KEP-4381). Upstream:
//! `k8s.io/dynamic-resource-allocation/resourceclaim`.

use k8s_openapi::api::core::v1::{Pod, PodExtendedResourceClaimStatus, PodResourceClaim};
use k8s_openapi::api::resource::v1::{
    AllocationResult, DeviceRequestAllocationResult, ResourceClaim, ResourceClaimConsumerReference,
};

/// Keeps a claim while it has devices.
pub const FINALIZER: &str = "resource.kubernetes.io/delete-protection";

/// Why a pod cannot use a claim, in upstream's words.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The claim of a template does not exist yet.
    #[error("pod \"{0}/{1}\": ResourceClaim not created yet")]
    NotCreated(String, String),
    /// The claim has the expected name, but another owner.
    #[error("ResourceClaim {0}/{1} was not created for Pod {0}/{2} (Pod is not owner)")]
    NotOwner(String, String, String),
}

/// The entries of `spec.resourceClaims`.
pub fn pod_claims(pod: &Pod) -> impl Iterator<Item = &PodResourceClaim> {
    pod.spec
        .iter()
        .flat_map(|spec| spec.resource_claims.iter().flatten())
}

/// The name of the claim for an entry of a pod. `None` if the pod needs none.
///
/// # Errors
/// [`Error::NotCreated`] if the claim has not been created from its template yet.
pub fn claim_name<'a>(pod: &'a Pod, entry: &'a PodResourceClaim) -> Result<Option<&'a str>, Error> {
    if let Some(name) = &entry.resource_claim_name {
        return Ok(Some(name));
    }
    let mut statuses = pod
        .status
        .iter()
        .flat_map(|status| status.resource_claim_statuses.iter().flatten());
    let status = statuses.find(|status| status.name == entry.name);
    let missing = || Error::NotCreated(text(&pod.metadata.namespace), text(&pod.metadata.name));
    status
        .map(|status| status.resource_claim_name.as_deref())
        .ok_or_else(missing)
}

/// The names of the pod's claims, as far as they are known.
pub fn claim_names(pod: &Pod) -> impl Iterator<Item = &str> {
    pod_claims(pod)
        .filter_map(|entry| claim_name(pod, entry).ok().flatten())
        .chain(extended_claim(pod).map(|made| made.resource_claim_name.as_str()))
}

/// The claim that the scheduler created for the pod's extended resources (KEP-5004).
#[must_use]
pub fn extended_claim(pod: &Pod) -> Option<&PodExtendedResourceClaimStatus> {
    pod.status.as_ref()?.extended_resource_claim_status.as_ref()
}

/// Checks that a claim from a template belongs to the pod.
///
/// # Errors
/// [`Error::NotOwner`] if the pod does not own the claim.
pub fn check_owner(
    pod: &Pod,
    entry: &PodResourceClaim,
    claim: &ResourceClaim,
) -> Result<(), Error> {
    let mut owners = claim.metadata.owner_references.iter().flatten();
    let is_owned = owners.any(|owner| {
        owner.controller == Some(true) && Some(&owner.uid) == pod.metadata.uid.as_ref()
    });
    if is_owned || entry.resource_claim_name.is_some() {
        return Ok(());
    }
    Err(Error::NotOwner(
        text(&pod.metadata.namespace),
        text(&claim.metadata.name),
        text(&pod.metadata.name),
    ))
}

/// The claim's devices and where they can be used, if it has any.
#[must_use]
pub fn allocation(claim: &ResourceClaim) -> Option<&AllocationResult> {
    claim.status.as_ref()?.allocation.as_ref()
}

/// The devices of an allocation.
#[must_use]
pub fn results(allocation: &AllocationResult) -> &[DeviceRequestAllocationResult] {
    allocation
        .devices
        .as_ref()
        .and_then(|devices| devices.results.as_deref())
        .unwrap_or_default()
}

/// `status.reservedFor`.
#[must_use]
pub fn consumers(claim: &ResourceClaim) -> &[ResourceClaimConsumerReference] {
    claim
        .status
        .as_ref()
        .and_then(|status| status.reserved_for.as_deref())
        .unwrap_or_default()
}

/// A pod as an entry of `status.reservedFor`.
#[must_use]
pub fn consumer(pod: &Pod) -> ResourceClaimConsumerReference {
    let name = text(&pod.metadata.name);
    let uid = text(&pod.metadata.uid);
    ResourceClaimConsumerReference {
        api_group: None,
        resource: "pods".to_owned(),
        name,
        uid,
    }
}

/// Whether the claim keeps its devices for the pod.
#[must_use]
pub fn is_reserved_for(claim: &ResourceClaim, pod: &Pod) -> bool {
    consumers(claim)
        .iter()
        .any(|consumer| Some(&consumer.uid) == pod.metadata.uid.as_ref())
}

fn text(value: &Option<String>) -> String {
    value.clone().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use skep_codec::from_value;

    use super::*;

    #[test]
    fn names_come_from_the_spec_or_the_status() {
        let made = |name: &str| json!({"name": name, "resourceClaimTemplateName": "t"});
        let entries = json!([
            {"name": "a", "resourceClaimName": "shared"},
            made("b"),
            made("c"),
            made("d"),
        ]);
        let pod: Pod = from_value(json!({
            "metadata": {"namespace": "n", "name": "p", "uid": "u"},
            "spec": {"containers": [], "resourceClaims": entries},
            "status": {
                "resourceClaimStatuses": [
                    {"name": "b", "resourceClaimName": "own"},
                    {"name": "c"},
                ],
            },
        }))
        .unwrap();
        let names: Vec<_> = pod_claims(&pod)
            .map(|entry| claim_name(&pod, entry))
            .collect();
        let missing = Err(Error::NotCreated("n".to_owned(), "p".to_owned()));
        assert_eq!(
            names,
            [Ok(Some("shared")), Ok(Some("own")), Ok(None), missing]
        );

        let allowed = |uid: &str| -> Vec<bool> {
            let owner = json!({
                "apiVersion": "v1",
                "kind": "Pod",
                "name": "p",
                "uid": uid,
                "controller": true,
            });
            let claim = from_value(json!({"metadata": {"ownerReferences": [owner]}})).unwrap();
            pod_claims(&pod)
                .take(2)
                .map(|entry| check_owner(&pod, entry, &claim).is_ok())
                .collect()
        };
        assert_eq!(
            (allowed("u"), allowed("former")),
            (vec![true, true], vec![true, false])
        );
    }
}
