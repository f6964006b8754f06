//! The requests and limits of pods.

use k8s_openapi::api::core::v1::{PodSpec, ResourceRequirements};
use skep_kubernetes::aggregate_containers;

use crate::amounts::Amounts;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum RequestsOrLimits {
    Requests,
    Limits,
}

impl RequestsOrLimits {
    pub(crate) fn of(self, resources: Option<&ResourceRequirements>) -> Amounts {
        let list = resources.and_then(|resources| match self {
            Self::Requests => resources.requests.as_ref(),
            Self::Limits => resources.limits.as_ref(),
        });
        Amounts::from_api(list)
    }
}

/// The sum for a pod. Requests and limits of the pod itself replace those of its containers, and
/// the overhead is added.
pub(crate) fn of_pod(spec: &PodSpec, side: RequestsOrLimits) -> Amounts {
    let mut total = aggregate_containers(spec, |container| side.of(container.resources.as_ref()));
    for (name, amount) in side.of(spec.resources.as_ref()).iter() {
        total.set(name, amount);
    }
    let overhead = Amounts::from_api(spec.overhead.as_ref());
    match side {
        RequestsOrLimits::Requests => total.add(&overhead),
        // An overhead does not limit a resource that has no limit.
        RequestsOrLimits::Limits => {
            total.add(
                &overhead.filter(|name, _| total.get(name).is_some_and(|a| !a.quantity.is_zero())),
            );
        }
    }
    total
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn init_containers_and_sidecars_are_added_as_they_run() {
        let of = |cpu: &str| {
            json!({
                "requests": {"cpu": cpu},
                "limits": {"cpu": cpu},
            })
        };
        let spec: PodSpec = skep_codec::from_value(json!({
            "overhead": {"cpu": "10m", "memory": "1Mi"},
            "initContainers": [
                {"name": "a", "resources": of("900m")},
                {"name": "s", "restartPolicy": "Always", "resources": of("200m")},
                {"name": "b", "resources": of("800m")},
            ],
            "containers": [
                {"name": "c", "resources": of("100m")},
                {"name": "d", "resources": of("300m")},
            ],
        }))
        .unwrap();
        assert_eq!(
            of_pod(&spec, RequestsOrLimits::Requests).to_string(),
            "cpu=1010m,memory=1Mi"
        );
        assert_eq!(
            of_pod(&spec, RequestsOrLimits::Limits).to_string(),
            "cpu=1010m"
        );
    }
}
