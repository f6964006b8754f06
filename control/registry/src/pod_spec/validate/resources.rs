//! Validation of requests and limits.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{PodSpec, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as ApiQuantity;
use skep_kubernetes::Quantity;

use crate::field::{Errors, Path};
use crate::pod_spec::pod_level;
use crate::resource_name;

/// Validates a quantity, which may not be negative.
pub(crate) fn validate_quantity(errors: &mut Errors, path: &Path<'_>, quantity: &ApiQuantity) {
    match Quantity::try_from(quantity) {
        Err(error) => errors.invalid(path, quantity.0.as_str(), &error.to_string()),
        Ok(amount) if amount.is_negative() => {
            errors.invalid(
                path,
                quantity.0.as_str(),
                "must be greater than or equal to 0",
            );
        }
        Ok(_) => {}
    }
}

pub(super) fn validate(errors: &mut Errors, path: &Path<'_>, resources: &ResourceRequirements) {
    for (field, list) in [
        ("limits", &resources.limits),
        ("requests", &resources.requests),
    ] {
        let path = path.child(field);
        for (name, quantity) in list.iter().flatten() {
            resource_name::validate_in_container(errors, &path.key(name), name);
            validate_quantity(errors, &path.key(name), quantity);
            // Devices are counted in whole numbers. Amounts of memory may have a fraction.
            let amount = Quantity::try_from(quantity).unwrap_or_default();
            if resource_name::is_extended(name) && !amount.is_whole() {
                errors.invalid(&path.key(name), quantity.0.as_str(), "must be an integer");
            }
            if let Some(size) = name.strip_prefix("hugepages-")
                && !size
                    .parse::<Quantity>()
                    .is_ok_and(|size| size.value() > 0 && amount.value() % size.value() == 0)
            {
                let detail = format!("{} is not positive integer multiple of {name}", quantity.0);
                errors.invalid(&path.key(name), quantity.0.as_str(), &detail);
            }
        }
    }
    validate_huge_pages(errors, path, resources);
    for (name, request) in resources.requests.iter().flatten() {
        let Some(limit) = resources
            .limits
            .as_ref()
            .and_then(|limits| limits.get(name))
        else {
            if !resource_name::may_overcommit(name) {
                errors.required(
                    &path.child("limits"),
                    "Limit must be set for non overcommitable resources",
                );
            }
            continue;
        };
        let (Ok(wanted), Ok(most)) = (Quantity::try_from(request), Quantity::try_from(limit))
        else {
            continue;
        };
        let path = path.child("requests");
        if wanted > most {
            let detail = format!("must be less than or equal to {name} limit of {}", limit.0);
            errors.invalid(&path, request.0.as_str(), &detail);
        } else if !resource_name::may_overcommit(name) && wanted != most {
            let detail = format!("must be equal to {name} limit of {}", limit.0);
            errors.invalid(&path, request.0.as_str(), &detail);
        }
    }
}

/// Validates the overhead of a pod or a RuntimeClass, which has the rules of a container's limits.
pub(crate) fn validate_overhead(
    errors: &mut Errors,
    path: &Path<'_>,
    list: Option<&BTreeMap<String, ApiQuantity>>,
) {
    validate(
        errors,
        path,
        &ResourceRequirements {
            limits: list.cloned(),
            ..Default::default()
        },
    );
}

/// Validates the pod-level `resources` at `spec_path`, which must cover the containers'.
pub(super) fn validate_pod_level(errors: &mut Errors, spec_path: &Path<'_>, spec: &PodSpec) {
    let Some(own) = &spec.resources else { return };
    let path = spec_path.child("resources");
    if own.claims.as_ref().is_some_and(|claims| !claims.is_empty()) {
        errors.forbidden(
            &path.child("claims"),
            "claims may not be set for Resources at pod-level",
        );
    }
    validate(errors, &path, own);
    for (field, list) in [("limits", &own.limits), ("requests", &own.requests)] {
        for name in list
            .iter()
            .flat_map(|list| list.keys())
            .filter(|name| !pod_level::is_supported(name))
        {
            errors.not_supported(
                &path.child(field).key(name),
                name.as_str(),
                &["cpu", "hugepages-", "memory"],
            );
        }
    }
    let amount = |quantity: &ApiQuantity| Quantity::try_from(quantity).unwrap_or_default();
    for (name, request) in own.requests.iter().flatten() {
        if let Some(sum) = pod_level::requested(spec, name).filter(|sum| *sum > amount(request)) {
            let sum = if name == "cpu" {
                sum.to_string()
            } else {
                sum.in_binary()
            };
            let detail =
                format!("must be greater than or equal to aggregate container requests of {sum}");
            errors.invalid(
                &path.child("requests").key(name),
                request.0.as_str(),
                &detail,
            );
        }
    }
    for (i, container) in spec.containers.iter().enumerate() {
        for (name, limit) in container
            .resources
            .iter()
            .flat_map(|it| it.limits.iter().flatten())
        {
            let most = own.limits.as_ref().and_then(|limits| limits.get(name));
            if let Some(most) = most.filter(|most| amount(limit) > amount(most)) {
                let detail = format!("must be less than or equal to pod limits of {}", most.0);
                errors.invalid(
                    &path.child("containers").index(i).key(name).child("limits"),
                    limit.0.as_str(),
                    &detail,
                );
            }
        }
    }
}

/// Huge pages also require a CPU or memory request.
fn validate_huge_pages(errors: &mut Errors, path: &Path<'_>, resources: &ResourceRequirements) {
    let lists = [&resources.limits, &resources.requests];
    let names = || {
        lists
            .iter()
            .flat_map(|list| list.iter().flatten())
            .map(|(name, _)| name.as_str())
    };
    if names().any(|name| name.starts_with("hugepages-"))
        && !names().any(|name| matches!(name, "cpu" | "memory"))
    {
        errors.forbidden(path, "HugePages require cpu or memory");
    }
}
