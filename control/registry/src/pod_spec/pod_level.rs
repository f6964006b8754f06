//! Pod-level requests and limits, which the pod's containers share (KEP-2837).

use k8s_openapi::api::core::v1::{Container, PodSpec};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as ApiQuantity;
use skep_kubernetes::{Quantity, aggregate_containers};

/// Whether a resource is supported at pod level.
pub(super) fn is_supported(name: &str) -> bool {
    matches!(name, "cpu" | "memory") || name.starts_with("hugepages-")
}

/// Pod-level requests default to the containers' requests, or else to the pod's limits.
pub(crate) fn default_pod_level(spec: &mut PodSpec) {
    let Some(mut own) = spec.resources.take() else { return };
    if let Some(limits) = own.limits.as_ref().filter(|limits| !limits.is_empty()) {
        let sums = ["cpu", "memory"].into_iter().filter_map(|name| {
            let sum = requested(spec, name)?;
            let text = if name == "cpu" { sum.to_string() } else { sum.in_binary() };
            Some((name.to_owned(), ApiQuantity(text)))
        });
        let requests = own.requests.get_or_insert_default();
        for (name, amount) in sums.chain(limits.clone()).filter(|(name, _)| is_supported(name)) {
            requests.entry(name).or_insert(amount);
        }
    }
    spec.resources = Some(own);
}

/// The containers' peak aggregate request. `None` if no container names the resource.
pub(super) fn requested(spec: &PodSpec, name: &str) -> Option<Quantity> {
    let of =
        |container: &Container| Quantity::try_from(container.resources.as_ref()?.requests.as_ref()?.get(name)?).ok();
    spec.init_containers.iter().flatten().chain(&spec.containers).find_map(of)?;
    Some(aggregate_containers(spec, |container| of(container).unwrap_or_default()))
}
