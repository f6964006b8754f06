//! Whether a resized pod can ever fit on its node.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::PodSpec;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as ApiQuantity;
use skep_kubernetes::Quantity;

use crate::amounts::Amounts;
use crate::resources::{RequestsOrLimits, of_pod};

/// The resources for which the pod exceeds the node's allocatable, even without other pods.
#[must_use]
pub fn shortage(spec: &PodSpec, allocatable: &BTreeMap<String, ApiQuantity>) -> Option<String> {
    let requests = of_pod(spec, RequestsOrLimits::Requests);
    let allocatable = Amounts::from_api(Some(allocatable));
    let units: [(&str, fn(Quantity) -> i64); 2] =
        [("cpu", Quantity::millis), ("memory", Quantity::value)];
    let lacks = units.into_iter().filter_map(|(name, unit)| {
        let [requested, allocatable] =
            [&requests, &allocatable].map(|list| list.get(name).unwrap_or_default().quantity);
        let text = || {
            format!(
                "{name}, requested: {}, allocatable: {}",
                unit(requested),
                unit(allocatable)
            )
        };
        (requested > allocatable).then(text)
    });
    let lacks: Vec<String> = lacks.collect();
    (!lacks.is_empty()).then(|| {
        format!(
            "node didn't have enough allocatable resources: {}",
            lacks.join("; ")
        )
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use skep_codec::from_value;

    use super::*;

    #[test]
    fn a_pod_may_request_what_its_node_has() {
        let spec = |cpu: &str| -> PodSpec {
            from_value(
                json!({"containers": [{"name": "c", "resources": {"requests": {"cpu": cpu}}}]}),
            )
            .unwrap()
        };
        let node = from_value(json!({"cpu": "2", "memory": "1Gi"})).unwrap();
        assert_eq!(shortage(&spec("2"), &node), None);
        assert_eq!(
            shortage(&spec("2001m"), &node).as_deref(),
            Some(
                "node didn't have enough allocatable resources: cpu, requested: 2001, allocatable: 2000"
            )
        );
    }
}
