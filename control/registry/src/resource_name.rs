//! Validation of resource names in quotas and limits.

use crate::field::{Errors, Path};
use crate::names;

/// Compute resources, which have no domain.
const COMPUTE: [&str; 11] = [
    "cpu",
    "memory",
    "ephemeral-storage",
    "requests.cpu",
    "requests.memory",
    "requests.ephemeral-storage",
    "limits.cpu",
    "limits.memory",
    "limits.ephemeral-storage",
    "storage",
    "requests.storage",
];

/// Resources that are counted in whole numbers and have no domain.
const COUNTED: [&str; 9] = [
    "pods",
    "resourcequotas",
    "services",
    "replicationcontrollers",
    "secrets",
    "configmaps",
    "persistentvolumeclaims",
    "services.nodeports",
    "services.loadbalancers",
];

/// Whether the domain is `kubernetes.io` or a subdomain of it.
pub(crate) fn is_native(name: &str) -> bool {
    !name.contains('/') || name.contains("kubernetes.io/")
}

/// Whether the name is an extended resource, which devices provide.
pub(crate) fn is_extended(name: &str) -> bool {
    !is_native(name)
        && !name.starts_with("requests.")
        && names::qualified_name(&format!("requests.{name}")).is_empty()
}

/// Whether amounts must be whole numbers.
pub(crate) fn is_counted(name: &str) -> bool {
    COUNTED.contains(&name) || is_extended(name)
}

fn is_standard(name: &str) -> bool {
    COMPUTE.contains(&name) || COUNTED.contains(&name)
}

/// Whether the limit may exceed the request.
pub(crate) fn may_overcommit(name: &str) -> bool {
    is_native(name) && !name.starts_with("hugepages-")
}

fn is_huge_pages(name: &str) -> bool {
    name.starts_with("hugepages-") || name.starts_with("requests.hugepages-")
}

/// Whether quotas accept the name without a domain.
pub(crate) fn is_standard_in_quota(name: &str) -> bool {
    (name != "storage" && is_standard(name)) || is_huge_pages(name)
}

/// Validates any resource name at the path of its key.
pub(crate) fn validate(errors: &mut Errors, path: &Path<'_>, name: &str) {
    let problems = names::qualified_name(name);
    if !problems.is_empty() {
        errors.invalid_each(path, name, problems);
    } else if !name.contains('/') && !is_standard(name) && !is_huge_pages(name) {
        errors.invalid(
            path,
            name,
            "must be a standard resource type or fully qualified",
        );
    }
}

/// Validates a resource name in a container.
pub(crate) fn validate_in_container(errors: &mut Errors, path: &Path<'_>, name: &str) {
    let before = errors.len();
    validate(errors, path, name);
    if errors.len() > before {
        return;
    }
    if !name.contains('/') {
        if !matches!(name, "cpu" | "memory" | "ephemeral-storage")
            && !name.starts_with("hugepages-")
        {
            errors.invalid(path, name, "must be a standard resource for containers");
        }
    } else if !is_native(name) && !is_extended(name) {
        errors.invalid(path, name, "doesn't follow extended resource name standard");
    }
}

/// Validates a resource name in a quota.
pub(crate) fn validate_in_quota(errors: &mut Errors, path: &Path<'_>, name: &str) {
    validate(errors, path, name);
    if !name.contains('/') && !is_standard_in_quota(name) {
        errors.invalid(path, name, "must be a standard resource for quota");
    }
}
