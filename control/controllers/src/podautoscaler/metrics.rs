//! Clients of the metrics APIs.

use http::Request;
use k8s_openapi::api::autoscaling::v2::{MetricIdentifier, MetricSpec, ObjectMetricSource};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::APIGroup;
use kube::Client;
use serde::de::DeserializeOwned;
use skep_registry::LabelSelector;

use super::plan::Reading;
use super::sample::{List, MetricValue, PodMetrics, Samples, millis, of_metric, of_resource, sum};
use crate::scale::Resources;

const CUSTOM: &str = "custom.metrics.k8s.io";

/// Reads metrics. Errors are messages for conditions and events.
pub(super) struct Metrics {
    pub(super) client: Client,
}

impl Metrics {
    /// The current value of a metric from any source.
    pub(super) async fn read(
        &self,
        namespace: &str,
        selector: &LabelSelector,
        spec: &MetricSpec,
        resources: &Resources,
    ) -> Result<Reading, String> {
        if let Some(source) = &spec.resource {
            self.resource(namespace, selector, &source.name, None)
                .await
                .map(Reading::Pods)
        } else if let Some(source) = &spec.container_resource {
            self.resource(namespace, selector, &source.name, Some(&source.container))
                .await
                .map(Reading::Pods)
        } else if let Some(source) = &spec.pods {
            self.pods(namespace, selector, &source.metric)
                .await
                .map(Reading::Pods)
        } else if let Some(source) = &spec.object {
            self.object(namespace, source, resources)
                .await
                .map(Reading::Value)
        } else if let Some(source) = &spec.external {
            self.external(namespace, &source.metric)
                .await
                .map(Reading::Value)
        } else {
            Err(format!("unknown metric source type {:?}", spec.type_))
        }
    }

    /// The selected pods' usage of a resource.
    async fn resource(
        &self,
        namespace: &str,
        selector: &LabelSelector,
        resource: &str,
        container: Option<&str>,
    ) -> Result<Samples, String> {
        let path = format!("/apis/metrics.k8s.io/v1beta1/namespaces/{namespace}/pods");
        let query = [("labelSelector", selector.to_string())];
        let read: Result<List<PodMetrics>, String> = self.get(&path, &query).await;
        let list = read.map_err(|why| {
            format!(
                "unable to get metrics for resource {resource}: unable to fetch metrics from \
                 resource metrics API: {why}"
            )
        })?;
        if list.items.is_empty() {
            let why = "no metrics returned from resource metrics API";
            return Err(format!(
                "unable to get metrics for resource {resource}: {why}"
            ));
        }
        Ok(of_resource(list.items, resource, container))
    }

    /// A custom metric of the selected pods.
    async fn pods(
        &self,
        namespace: &str,
        selector: &LabelSelector,
        metric: &MetricIdentifier,
    ) -> Result<Samples, String> {
        let query = [
            ("labelSelector", selector.to_string()),
            ("metricLabelSelector", selector_of(metric)?),
        ];
        let path = self
            .custom(&format!(
                "namespaces/{namespace}/pods/*/{}",
                segment(&metric.name)
            ))
            .await;
        let values = self.values(path, &query).await;
        values
            .map(of_metric)
            .map_err(|why| format!("unable to get metric {}: {why}", metric.name))
    }

    /// A custom metric of one object, in thousandths.
    async fn object(
        &self,
        namespace: &str,
        source: &ObjectMetricSource,
        resources: &Resources,
    ) -> Result<i64, String> {
        let described = &source.described_object;
        let metric = &source.metric;
        let failed = |why: String| {
            let kind = &described.kind;
            let name = &described.name;
            format!(
                "unable to get metric {}: {kind} on {namespace} {name}/{why}",
                metric.name
            )
        };
        let query = [("metricLabelSelector", selector_of(metric)?)];
        let version = described.api_version.as_deref().unwrap_or_default();
        let resource = resources
            .find(version, &described.kind)
            .await
            .map_err(|error| failed(error.to_string()))?;
        let plural = match resource.group.as_str() {
            "" => resource.plural,
            group => format!("{}.{group}", resource.plural),
        };
        // A Namespace is itself a metric scope. An autoscaler may query only its own.
        let below = match plural.as_str() {
            "namespaces" => format!("namespaces/{namespace}/metrics/{}", segment(&metric.name)),
            _ => format!(
                "namespaces/{namespace}/{plural}/{}/{}",
                segment(&described.name),
                segment(&metric.name)
            ),
        };
        let path = self.custom(&below).await;
        let values = self.values(path, &query).await.map_err(failed)?;
        let first = of_metric(values).into_values().next();
        first
            .map(|sample| sample.value)
            .ok_or_else(|| failed("no value".to_owned()))
    }

    /// The sum of an external metric's values, in thousandths.
    async fn external(&self, namespace: &str, metric: &MetricIdentifier) -> Result<i64, String> {
        let query = [("labelSelector", selector_of(metric)?)];
        let path = format!(
            "/apis/external.metrics.k8s.io/v1beta1/namespaces/{namespace}/{}",
            segment(&metric.name)
        );
        let read = self.values(Ok(path), &query).await;
        let failed = |why| {
            format!(
                "unable to get external metric {namespace}/{}: unable to fetch metrics from external metrics API: {why}",
                metric.name
            )
        };
        match read.map_err(failed)? {
            values if values.is_empty() => Err(failed(
                "no metrics returned from external metrics API".to_owned(),
            )),
            values => Ok(sum(&values)),
        }
    }

    /// The path in the served API version: adapters serve v1beta1, v1beta2 or both.
    async fn custom(&self, below: &str) -> Result<String, String> {
        let group: APIGroup = self.get(&format!("/apis/{CUSTOM}"), &[]).await?;
        let has_second = group
            .versions
            .iter()
            .any(|version| version.version == "v1beta2");
        Ok(format!(
            "/apis/{CUSTOM}/{}/{below}",
            if has_second { "v1beta2" } else { "v1beta1" }
        ))
    }

    async fn values(
        &self,
        path: Result<String, String>,
        query: &[(&str, String)],
    ) -> Result<Vec<MetricValue>, String> {
        let list: List<MetricValue> = self.get(&path?, query).await?;
        Ok(list.items)
    }

    async fn get<T: DeserializeOwned>(
        &self,
        path: &str,
        query: &[(&str, String)],
    ) -> Result<T, String> {
        let query = query.iter().filter(|(_, value)| !value.is_empty());
        let pairs: Vec<String> = query
            .map(|(key, value)| format!("{key}={}", encoded(value)))
            .collect();
        let separator = if pairs.is_empty() { "" } else { "?" };
        let request =
            Request::get(format!("{path}{separator}{}", pairs.join("&"))).body(Vec::new());
        let answer = self
            .client
            .request(request.map_err(|error| error.to_string())?)
            .await;
        answer.map_err(|error| skep_informer::describe(&error))
    }
}

fn encoded(value: &str) -> impl std::fmt::Display + '_ {
    percent_encoding::utf8_percent_encode(value, percent_encoding::NON_ALPHANUMERIC)
}

/// A name as a path segment.
fn segment(name: &str) -> impl std::fmt::Display + '_ {
    const ESCAPED: &percent_encoding::AsciiSet = &percent_encoding::NON_ALPHANUMERIC
        .remove(b'-')
        .remove(b'_')
        .remove(b'.')
        .remove(b':');
    percent_encoding::utf8_percent_encode(name, ESCAPED)
}

fn selector_of(metric: &MetricIdentifier) -> Result<String, String> {
    let selector = metric
        .selector
        .as_ref()
        .map(LabelSelector::from_api)
        .transpose();
    selector
        .map(|it| it.unwrap_or_default().to_string())
        .map_err(|error| error.to_string())
}

/// A quantity of a target, in thousandths.
pub(super) fn target(
    quantity: Option<&k8s_openapi::apimachinery::pkg::api::resource::Quantity>,
) -> Option<i64> {
    quantity.and_then(millis).filter(|millis| *millis > 0)
}
