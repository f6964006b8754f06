//! The effective requests and limits of a pod during a resize.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap};

use k8s_openapi::api::core::v1::{Container, ContainerStatus, Pod, PodSpec};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as ApiQuantity;
use skep_kubernetes::Quantity;

type List = Option<BTreeMap<String, ApiQuantity>>;

/// The pod's spec. During a resize, each container has the maximum of its desired, allocated and
/// actual requests and limits.
#[must_use]
pub fn effective_spec(pod: &Pod) -> Cow<'_, PodSpec> {
    let Some(spec) = &pod.spec else {
        return Cow::Owned(PodSpec::default());
    };
    let Some(status) = &pod.status else {
        return Cow::Borrowed(spec);
    };
    let infeasible = status.conditions.iter().flatten().any(|condition| {
        condition.type_ == "PodResizePending" && condition.reason.as_deref() == Some("Infeasible")
    });
    let statuses = status.container_statuses.iter();
    let statuses = statuses.chain(&status.init_container_statuses).flatten();
    let statuses = statuses.filter(|status| status.resources.is_some());
    // In reverse, so that the first status with a name counts.
    let statuses: HashMap<_, _> = statuses.rev().map(|it| (&it.name, it)).collect();
    let resized =
        |container: &Container| largest(container, statuses.get(&container.name)?, infeasible);

    let is_sidecar = |it: &Container| it.restart_policy.as_deref() == Some("Always");
    let init = spec.init_containers.iter().flatten();
    let init = init.map(|it| resized(it).filter(|_| is_sidecar(it)));
    let changes = Vec::from_iter(spec.containers.iter().map(resized).chain(init));

    let mut effective = Cow::Borrowed(spec);
    if changes.iter().any(Option::is_some) {
        let own = effective.to_mut();
        let all = own.containers.iter_mut();
        let all = all.chain(own.init_containers.iter_mut().flatten());
        for (container, changed) in all.zip(changes) {
            if let Some(changed) = changed {
                *container = changed;
            }
        }
    }
    if let Some((wanted, current)) = spec
        .resources
        .as_ref()
        .zip(status.resources.as_ref())
        .filter(|(a, b)| a != b)
    {
        let mut largest = wanted.clone();
        raise(&mut largest.requests, &current.requests);
        raise(&mut largest.limits, &current.limits);
        // Upstream's kubelet also reports resources that only the containers name.
        for (list, named) in [
            (&mut largest.requests, &wanted.requests),
            (&mut largest.limits, &wanted.limits),
        ] {
            list.iter_mut().for_each(|list| {
                list.retain(|name, _| named.iter().any(|named| named.contains_key(name)));
            });
        }
        effective.to_mut().resources = Some(largest);
    }
    effective
}

/// The container with its largest requests and limits. `None` if they are those of its spec.
fn largest(container: &Container, status: &ContainerStatus, infeasible: bool) -> Option<Container> {
    let wanted = container.resources.clone().unwrap_or_default();
    let current = status.resources.clone().unwrap_or_default();
    if current.limits == wanted.limits
        && current.requests == wanted.requests
        && status.allocated_resources == wanted.requests
    {
        return None;
    }
    let mut largest = wanted;
    if infeasible {
        (largest.requests, largest.limits) = (None, None);
    }
    raise(&mut largest.requests, &current.requests);
    raise(&mut largest.requests, &status.allocated_resources);
    raise(&mut largest.limits, &current.limits);
    Some(Container {
        resources: Some(largest),
        ..container.clone()
    })
}

fn raise(list: &mut List, other: &List) {
    let amount = |quantity: &ApiQuantity| Quantity::try_from(quantity).unwrap_or_default();
    for (name, quantity) in other.iter().flatten() {
        let own = list
            .get_or_insert_default()
            .entry(name.clone())
            .or_insert_with(|| quantity.clone());
        if amount(quantity) > amount(own) {
            own.clone_from(quantity);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use skep_codec::from_value;

    use super::*;

    fn requests(wanted: &str, given: &str, reason: &str) -> Value {
        let of = |cpu: &str| json!({"requests": {"cpu": cpu}});
        let pod: Pod = from_value(json!({
            "spec": {"containers": [{"name": "c", "resources": of(wanted)}]},
            "status": {
                "conditions": [{
                    "type": "PodResizePending",
                    "status": "True",
                    "reason": reason,
                }],
                "containerStatuses": [{
                    "name": "c",
                    "image": "",
                    "imageID": "",
                    "ready": true,
                    "restartCount": 0,
                    "resources": of("300m"),
                    "allocatedResources": {"cpu": given},
                }],
            },
        }))
        .unwrap();
        let spec = effective_spec(&pod);
        serde_json::to_value(
            spec.containers[0]
                .resources
                .as_ref()
                .unwrap()
                .requests
                .as_ref()
                .unwrap(),
        )
        .unwrap()
    }

    #[test]
    fn the_largest_request_counts() {
        assert_eq!(requests("1", "300m", "Deferred"), json!({"cpu": "1"}));
        assert_eq!(requests("100m", "200m", "Deferred"), json!({"cpu": "300m"}));
        assert_eq!(requests("100m", "400m", "Deferred"), json!({"cpu": "400m"}));
        assert_eq!(
            requests("1", "300m", "Infeasible"),
            json!({"cpu": "300m"}),
            "the node will never give it"
        );
    }
}
