//! Validation of a pod's status (upstream: `ValidatePodStatusUpdate` in
//! `pkg/apis/core/validation`).

use std::collections::{HashMap, HashSet};

use k8s_openapi::api::core::v1::{Pod, PodExtendedResourceClaimStatus, PodSpec, PodStatus};

use crate::field::{Errors, Path, repeats};
use crate::names;

/// Validates the status that a node, the scheduler or a controller writes.
pub(super) fn validate(errors: &mut Errors, new: &Pod, old: &Pod) {
    let (Some(spec), Some(status)) = (&new.spec, &new.status) else {
        return;
    };
    let path = Path::root("status");
    validate_ips(
        errors,
        &path.child("podIPs"),
        status.pod_ips.iter().flatten().map(|entry| &entry.ip),
    );
    let at = path.child("hostIPs");
    let host_ips = status.host_ips.as_deref().unwrap_or_default();
    validate_ips(errors, &at, host_ips.iter().map(|entry| &entry.ip));
    if let Some(first) = host_ips
        .first()
        .filter(|first| status.host_ip.as_ref() != Some(&first.ip))
    {
        errors.invalid(
            &at.index(0).child("ip"),
            first.ip.as_str(),
            "must be equal to `hostIP`",
        );
    }
    let nominated = status.nominated_node_name.as_deref();
    errors.optional_name(
        &path.child("nominatedNodeName"),
        nominated,
        names::dns1123_subdomain,
    );
    if let Some(generation) = status
        .observed_generation
        .filter(|generation| *generation < 0)
    {
        errors.invalid(
            &path.child("observedGeneration"),
            generation,
            "must be a non-negative integer",
        );
    }
    if let Some(old) = &old.status {
        errors.immutable(&path.child("qosClass"), &status.qos_class, &old.qos_class);
    }
    validate_claims(errors, &path.child("resourceClaimStatuses"), status, spec);
    if let Some(claim) = &status.extended_resource_claim_status {
        validate_extended_claim(
            errors,
            &path.child("extendedResourceClaimStatus"),
            claim,
            spec,
        );
    }
    let at = path.child("ephemeralContainerStatuses");
    for (index, container) in status
        .ephemeral_container_statuses
        .iter()
        .flatten()
        .enumerate()
    {
        if container
            .allocated_resources_status
            .as_ref()
            .is_some_and(|resources| !resources.is_empty())
        {
            let detail = "must not be specified in container status";
            errors.forbidden(&at.index(index).child("allocatedResourcesStatus"), detail);
        }
    }
}

fn validate_ips<'a>(errors: &mut Errors, path: &Path<'_>, ips: impl Iterator<Item = &'a String>) {
    let mut families = HashSet::new();
    for (index, ip) in ips.enumerate() {
        match names::ip(ip) {
            Ok(parsed) if families.insert(parsed.is_ipv4()) => {}
            Ok(_) => errors.invalid(
                path,
                ip.as_str(),
                "may specify no more than one IP for each IP family",
            ),
            Err(detail) => errors.invalid(&path.index(index).child("ip"), ip.as_str(), detail),
        }
    }
}

/// The node authorizer lets a node read the claims that these entries name.
fn validate_claims(errors: &mut Errors, path: &Path<'_>, status: &PodStatus, spec: &PodSpec) {
    let claims = status
        .resource_claim_statuses
        .as_deref()
        .unwrap_or_default();
    let declared: HashSet<_> = spec
        .resource_claims
        .iter()
        .flatten()
        .map(|claim| &claim.name)
        .collect();
    let repeated = repeats(claims, |claim| &claim.name);
    for (index, claim) in claims.iter().enumerate() {
        let at = path.index(index);
        let name = claim.name.as_str();
        if !declared.contains(&claim.name) {
            errors.invalid(
                &at.child("name"),
                name,
                "must match the name of an entry in `spec.resourceClaims`",
            );
        }
        if repeated.contains(&index) {
            errors.duplicate(&at.child("name"), name);
        }
        if let Some(name) = &claim.resource_claim_name {
            errors.invalid_each(
                &at.child("resourceClaimName"),
                name,
                names::dns1123_subdomain(name),
            );
        }
    }
}

fn validate_extended_claim(
    errors: &mut Errors,
    path: &Path<'_>,
    claim: &PodExtendedResourceClaimStatus,
    spec: &PodSpec,
) {
    errors.required_name(
        &path.child("resourceClaimName"),
        &claim.resource_claim_name,
        names::dns1123_subdomain,
    );
    let path = path.child("requestMappings");
    let mappings = &claim.request_mappings;
    if mappings.is_empty() {
        errors.required(&path, "at least one request mapping is required");
    }
    let containers = spec
        .init_containers
        .iter()
        .flatten()
        .chain(&spec.containers);
    let resources: HashMap<_, _> = containers
        .map(|container| (&container.name, &container.resources))
        .collect();
    let repeated = repeats(mappings, |entry| {
        (
            &entry.container_name,
            &entry.resource_name,
            &entry.request_name,
        )
    });
    for (index, entry) in mappings.iter().enumerate() {
        let at = path.index(index);
        let request = entry.request_name.as_str();
        if let Some(resources) = resources.get(&entry.container_name) {
            let requests = resources
                .as_ref()
                .and_then(|resources| resources.requests.as_ref());
            if !requests.is_some_and(|requests| requests.contains_key(&entry.resource_name)) {
                let detail = "must match a resource that the container requests";
                errors.invalid(
                    &at.child("resourceName"),
                    entry.resource_name.as_str(),
                    detail,
                );
            }
        } else {
            let detail = "must match the name of an entry in spec.initContainers.name or spec.containers.name";
            errors.invalid(
                &at.child("containerName"),
                entry.container_name.as_str(),
                detail,
            );
        }
        errors.invalid_each(
            &at.child("requestName"),
            request,
            names::dns1123_label(request),
        );
        if repeated.contains(&index) {
            errors.duplicate(&at.child("requestName"), request);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// The fields of the errors in an update to this status.
    fn refused(mut status: Value) -> Vec<String> {
        let container = json!({"name": "c", "resources": {"requests": {"example.com/gpu": "1"}}});
        let spec = json!({"containers": [container], "resourceClaims": [{"name": "a"}]});
        let pod = |status| skep_codec::from_value(json!({"spec": spec, "status": status})).unwrap();
        status
            .as_object_mut()
            .unwrap()
            .entry("qosClass")
            .or_insert("BestEffort".into());
        let errors = Errors::of(|errors| {
            validate(
                errors,
                &pod(status),
                &pod(json!({"qosClass": "BestEffort"})),
            );
        });
        errors.into_iter().map(|error| error.field).collect()
    }

    #[test]
    fn a_pod_and_its_node_have_one_address_per_family() {
        let ips = |second| json!([{"ip": "192.0.2.1"}, {"ip": second}]);
        let status =
            |host, second| json!({"hostIP": host, "hostIPs": ips(second), "podIPs": ips(second)});
        assert!(refused(status("192.0.2.1", "2001:db8::1")).is_empty());
        assert_eq!(
            refused(status("192.0.2.1", "192.0.2.2")),
            ["status.podIPs", "status.hostIPs"]
        );
        assert_eq!(
            refused(status("192.0.2.2", "2001:db8::1")),
            ["status.hostIPs[0].ip"]
        );
    }

    #[test]
    fn the_qos_class_is_immutable() {
        assert_eq!(
            refused(json!({"qosClass": "Guaranteed"})),
            ["status.qosClass"]
        );
    }

    #[test]
    fn claims_must_match_the_spec() {
        let claim =
            |name| json!({"resourceClaimStatuses": [{"name": name, "resourceClaimName": "x"}]});
        assert!(refused(claim("a")).is_empty());
        assert_eq!(
            refused(claim("b")),
            ["status.resourceClaimStatuses[0].name"]
        );
        let extended = |container, resource| {
            let entry =
                json!({"containerName": container, "resourceName": resource, "requestName": "r"});
            refused(json!({
                "extendedResourceClaimStatus": {
                    "resourceClaimName": "x",
                    "requestMappings": [entry],
                },
            }))
        };
        let field = |name| {
            [format!(
                "status.extendedResourceClaimStatus.requestMappings[0].{name}"
            )]
        };
        assert!(extended("c", "example.com/gpu").is_empty());
        assert_eq!(extended("d", "example.com/gpu"), field("containerName"));
        assert_eq!(extended("c", "example.com/fpga"), field("resourceName"));
    }
}
