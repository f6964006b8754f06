//! Pod-level requests and limits, which the pod's containers share (KEP-2837).

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::{Container, PodSpec, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as ApiQuantity;
use skep_kubernetes::{Quantity, aggregate_containers};

type List = Option<BTreeMap<String, ApiQuantity>>;

/// Hugepage sizes that get a pod-level limit by default. Each costs a pass over the containers.
const PAGE_SIZES_MAX: usize = 16;

/// Whether a resource is supported at pod level.
pub(super) fn is_supported(name: &str) -> bool {
    matches!(name, "cpu" | "memory") || name.starts_with("hugepages-")
}

/// Whether these pod-level resources have any request or limit.
pub(super) fn is_set(resources: &ResourceRequirements) -> bool {
    resources
        .requests
        .iter()
        .chain(&resources.limits)
        .any(|list| !list.is_empty())
}

/// Completes the pod-level resources of a new pod, after admission has completed its containers'.
/// A request defaults to the containers' requests, or else to the pod's limit. A limit defaults to
/// the containers' limits if each has one. Upstream: `DefaultPodLevelResources` in `pkg/api/pod`.
pub(crate) fn default_pod_level(spec: &mut PodSpec) {
    let Some(own) = spec.resources.clone().filter(is_set) else {
        return;
    };
    let mut requests = own.requests.unwrap_or_default();
    let mut limits = own.limits.unwrap_or_default();
    let limited = |name: &str| aggregate(spec, name, |resources| &resources.limits);
    let names = containers(spec)
        .filter_map(|it| it.resources.as_ref()?.limits.as_ref())
        .flat_map(BTreeMap::keys);
    let pages: BTreeSet<&String> = names
        .filter(|name| name.starts_with("hugepages-"))
        .collect();
    for name in pages
        .into_iter()
        .take(PAGE_SIZES_MAX)
        .filter(|name| !requests.contains_key(*name))
    {
        limits
            .entry(name.clone())
            .or_insert_with(|| written(name, limited(name).unwrap_or_default()));
    }
    for name in ["cpu", "memory"] {
        if let Some(sum) = requested(spec, name) {
            requests
                .entry(name.to_owned())
                .or_insert_with(|| written(name, sum));
        }
    }
    for (name, limit) in limits.iter().filter(|(name, _)| is_supported(name)) {
        requests
            .entry(name.clone())
            .or_insert_with(|| limit.clone());
    }
    for (name, request) in requests.iter().filter(|(name, _)| is_supported(name)) {
        if containers(spec)
            .all(|container| amount(container, name, |resources| &resources.limits).is_some())
        {
            let limit = limited(name)
                .max(Quantity::try_from(request).ok())
                .unwrap_or_default();
            limits
                .entry(name.clone())
                .or_insert_with(|| written(name, limit));
        }
    }
    let [requests, limits] = [requests, limits].map(|list| (!list.is_empty()).then_some(list));
    spec.resources = Some(ResourceRequirements {
        requests,
        limits,
        claims: own.claims,
    });
}

/// The containers' peak aggregate request. `None` if no container names the resource.
pub(super) fn requested(spec: &PodSpec, name: &str) -> Option<Quantity> {
    aggregate(spec, name, |resources| &resources.requests)
}

fn aggregate(
    spec: &PodSpec,
    name: &str,
    list: fn(&ResourceRequirements) -> &List,
) -> Option<Quantity> {
    containers(spec).find_map(|container| amount(container, name, list))?;
    Some(aggregate_containers(spec, |container| {
        amount(container, name, list).unwrap_or_default()
    }))
}

fn amount(
    container: &Container,
    name: &str,
    list: fn(&ResourceRequirements) -> &List,
) -> Option<Quantity> {
    Quantity::try_from(list(container.resources.as_ref()?).as_ref()?.get(name)?).ok()
}

fn containers(spec: &PodSpec) -> impl Iterator<Item = &Container> {
    spec.init_containers
        .iter()
        .flatten()
        .chain(&spec.containers)
}

fn written(name: &str, amount: Quantity) -> ApiQuantity {
    ApiQuantity(if name == "cpu" {
        amount.to_string()
    } else {
        amount.in_binary()
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use skep_codec::from_value;

    use super::*;

    #[test]
    fn defaults_come_from_the_containers() {
        let defaulted = |own: Value| {
            let first = json!({
                "requests": {"cpu": "1", "memory": "1Gi"},
                "limits": {"cpu": "2", "memory": "1Gi"},
            });
            let second = json!({"requests": {"cpu": "1"}, "limits": {"cpu": "1"}});
            let containers =
                [first, second].map(|resources| json!({"name": "c", "resources": resources}));
            let mut spec: PodSpec =
                from_value(json!({"containers": containers, "resources": own})).unwrap();
            default_pod_level(&mut spec);
            json!(spec.resources)
        };
        assert_eq!(defaulted(json!({})), json!({}));
        assert_eq!(
            defaulted(json!({"limits": {"memory": "2Gi"}})),
            json!({
                "requests": {"cpu": "2", "memory": "1Gi"},
                "limits": {"cpu": "3", "memory": "2Gi"},
            })
        );
        assert_eq!(
            defaulted(json!({"requests": {"cpu": "4"}})),
            json!({"requests": {"cpu": "4", "memory": "1Gi"}, "limits": {"cpu": "4"}})
        );
    }
}
