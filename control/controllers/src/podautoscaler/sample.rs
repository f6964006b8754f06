//! Responses of the metrics APIs.

use std::collections::BTreeMap;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as ApiQuantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::Deserialize;
use skep_kubernetes::Quantity;

/// A pod's resource usage or custom metric value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Sample {
    /// In thousandths.
    pub(super) value: i64,
    pub(super) at: Timestamp,
    /// The time before `at` that the value covers.
    pub(super) window: SignedDuration,
}

/// Samples by pod name.
pub(super) type Samples = BTreeMap<String, Sample>;

/// A list of the APIs `metrics.k8s.io`, `custom.metrics.k8s.io` or `external.metrics.k8s.io`.
#[derive(Deserialize)]
pub(super) struct List<T> {
    #[serde(default = "Vec::new")]
    pub(super) items: Vec<T>,
}

/// `PodMetrics` of `metrics.k8s.io/v1beta1`.
#[derive(Deserialize)]
pub(super) struct PodMetrics {
    metadata: ObjectMeta,
    timestamp: Timestamp,
    #[serde(default)]
    window: String,
    #[serde(default)]
    containers: Vec<ContainerMetrics>,
}

#[derive(Deserialize)]
struct ContainerMetrics {
    name: String,
    #[serde(default)]
    usage: BTreeMap<String, ApiQuantity>,
}

/// `MetricValue` of `custom.metrics.k8s.io`, and `ExternalMetricValue`.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct MetricValue {
    #[serde(default)]
    described_object: DescribedObject,
    timestamp: Timestamp,
    window_seconds: Option<i64>,
    value: ApiQuantity,
}

#[derive(Default, Deserialize)]
struct DescribedObject {
    #[serde(default)]
    name: String,
}

/// The pods' usage of a resource, over all containers or one. Pods that lack a value for any of
/// these containers are left out.
pub(super) fn of_resource(
    pods: Vec<PodMetrics>,
    resource: &str,
    container: Option<&str>,
) -> Samples {
    let sample = |pod: PodMetrics| {
        let wanted = pod
            .containers
            .iter()
            .filter(|it| container.is_none_or(|name| it.name == name));
        let values: Option<Vec<i64>> = wanted.map(|it| millis(it.usage.get(resource)?)).collect();
        let value = values.filter(|values| !values.is_empty())?.iter().sum();
        let window = pod.window.parse().unwrap_or(SignedDuration::ZERO);
        Some((
            pod.metadata.name?,
            Sample {
                value,
                at: pod.timestamp,
                window,
            },
        ))
    };
    pods.into_iter().filter_map(sample).collect()
}

/// Values of a custom metric by the name of the object.
pub(super) fn of_metric(values: Vec<MetricValue>) -> Samples {
    let sample = |it: MetricValue| {
        let window = SignedDuration::from_secs(it.window_seconds.unwrap_or(60));
        Some((
            it.described_object.name,
            Sample {
                value: millis(&it.value)?,
                at: it.timestamp,
                window,
            },
        ))
    };
    values.into_iter().filter_map(sample).collect()
}

/// The sum of an external metric's values, in thousandths.
pub(super) fn sum(values: &[MetricValue]) -> i64 {
    values
        .iter()
        .filter_map(|it| millis(&it.value))
        .fold(0, i64::saturating_add)
}

/// A quantity in thousandths.
pub(super) fn millis(quantity: &ApiQuantity) -> Option<i64> {
    Quantity::try_from(quantity).ok().map(Quantity::millis)
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use skep_codec::from_value;

    use super::*;

    #[test]
    fn a_pod_with_incomplete_metrics_is_left_out() {
        let container =
            |name: &str, usage: serde_json::Value| json!({"name": name, "usage": usage});
        let pod = |name: &str, containers: Vec<serde_json::Value>| {
            json!({
                "metadata": {"name": name},
                "timestamp": "2026-01-01T00:00:00Z",
                "window": "15.5s",
                "containers": containers,
            })
        };
        let list = || -> List<PodMetrics> {
            let whole = vec![
                container("a", json!({"cpu": "100m"})),
                container("b", json!({"cpu": "1"})),
            ];
            let part = vec![
                container("a", json!({"cpu": "7m"})),
                container("b", json!({"memory": "1Mi"})),
            ];
            from_value(json!({"items": [pod("x", whole), pod("y", part), pod("z", vec![])]}))
                .unwrap()
        };
        let all = of_resource(list().items, "cpu", None);
        assert_eq!(all.keys().collect::<Vec<_>>(), ["x"]);
        assert_eq!(
            (all["x"].value, all["x"].window),
            (1100, SignedDuration::from_millis(15_500))
        );
        let of_a: Vec<i64> = of_resource(list().items, "cpu", Some("a"))
            .values()
            .map(|it| it.value)
            .collect();
        assert_eq!(of_a, [100, 7]);
    }
}
