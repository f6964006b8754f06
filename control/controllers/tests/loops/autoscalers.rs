//! HorizontalPodAutoscalers.

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use k8s_openapi::api::core::v1::Event;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::api::{ApiResource, DynamicObject, ListParams, Patch, PatchParams, PostParams};
use kube::{Api, Client};
use serde_json::{Value, json};
use skep_codec::from_value;

use crate::cluster::{Cluster, eventually};
use crate::deployment;

/// Serves the external metric `jobs`: a list of custom resources has the shape of the API's
/// response.
async fn serve_metric(client: &Client, value: &str) {
    let names = json!({"plural": "jobs", "singular": "job", "kind": "ExternalMetricValue"});
    let schema = json!({
        "openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true},
    });
    let version = json!({
        "name": "v1beta1",
        "served": true,
        "storage": true,
        "schema": schema,
    });
    let definition: CustomResourceDefinition = from_value(json!({
        "metadata": {
            "name": "jobs.external.metrics.k8s.io",
            "annotations": {"api-approved.kubernetes.io": "unapproved, for a test"},
        },
        "spec": {
            "group": "external.metrics.k8s.io",
            "scope": "Namespaced",
            "names": names,
            "versions": [version],
        },
    }))
    .unwrap();
    Api::all(client.clone())
        .create(&PostParams::default(), &definition)
        .await
        .unwrap();
    let resource = ApiResource {
        group: "external.metrics.k8s.io".to_owned(),
        version: "v1beta1".to_owned(),
        api_version: "external.metrics.k8s.io/v1beta1".to_owned(),
        kind: "ExternalMetricValue".to_owned(),
        plural: "jobs".to_owned(),
    };
    let values: Api<DynamicObject> = Api::default_namespaced_with(client.clone(), &resource);
    let metric =
        json!({"metadata": {"name": "a"}, "timestamp": "2026-01-01T00:00:00Z", "value": value});
    let metric: DynamicObject = from_value(metric).unwrap();
    eventually("the metric is served", async || {
        values.create(&PostParams::default(), &metric).await.is_ok()
    })
    .await;
}

/// Status and reason of a condition.
fn condition(autoscaler: &HorizontalPodAutoscaler, kind: &str) -> Option<(String, String)> {
    let conditions = autoscaler.status.as_ref()?.conditions.iter().flatten();
    let current = conditions
        .into_iter()
        .find(|condition| condition.type_ == kind)?;
    Some((current.status.clone(), current.reason.clone()?))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_follow_a_metric_within_their_bounds() {
    let cluster = Cluster::start().await;
    let client = cluster.client();
    serve_metric(&client, "55").await;
    let deployments: Api<Deployment> = Api::default_namespaced(client.clone());
    deployments
        .create(&PostParams::default(), &deployment("i"))
        .await
        .unwrap();
    let replicas = async |count: i32| {
        let has = async || deployments.get("web").await.unwrap().spec.replicas == Some(count);
        eventually(&format!("{count} replicas"), has).await;
    };
    let autoscalers: Api<HorizontalPodAutoscaler> = Api::default_namespaced(client.clone());
    let target = json!({"type": "AverageValue", "averageValue": "10"});
    let metric =
        json!({"type": "External", "external": {"metric": {"name": "jobs"}, "target": target}});
    let autoscaler = |metric: Value| -> HorizontalPodAutoscaler {
        let scaled = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"});
        let spec = json!({
            "scaleTargetRef": scaled,
            "minReplicas": 2,
            "maxReplicas": 9,
            "metrics": [metric],
        });
        from_value(json!({"metadata": {"name": "web"}, "spec": spec})).unwrap()
    };
    autoscalers
        .create(&PostParams::default(), &autoscaler(metric))
        .await
        .unwrap();
    replicas(6).await;
    let has_status = async || {
        let status = autoscalers
            .get("web")
            .await
            .unwrap()
            .status
            .unwrap_or_default();
        (status.current_replicas, status.desired_replicas) == (Some(3), 6)
            && status.last_scale_time.is_some()
    };
    eventually("the status says it", has_status).await;
    let events: Api<Event> = Api::default_namespaced(client.clone());
    let told = async || {
        let all = events.list(&ListParams::default()).await.unwrap().items;
        let message = "New size: 6; reason: external metric jobs above target";
        all.iter()
            .any(|event| event.message.as_deref() == Some(message))
    };
    eventually("an event says why", told).await;

    let patch = Patch::Merge(json!({"spec": {"maxReplicas": 4}}));
    autoscalers
        .patch("web", &PatchParams::default(), &patch)
        .await
        .unwrap();
    replicas(4).await;
    let nothing = json!({"type": "Resource", "resource": {
        "name": "cpu", "target": {"type": "Utilization", "averageUtilization": 50}}});
    let patch = Patch::Merge(json!({"spec": {"metrics": [nothing]}}));
    autoscalers
        .patch("web", &PatchParams::default(), &patch)
        .await
        .unwrap();
    let refuses = async || {
        let autoscaler = autoscalers.get("web").await.unwrap();
        condition(&autoscaler, "ScalingActive")
            == Some(("False".to_owned(), "FailedGetResourceMetric".to_owned()))
            && condition(&autoscaler, "AbleToScale").is_some_and(|(status, _)| status == "True")
    };
    eventually("pods stay where nothing is known", refuses).await;
    replicas(4).await;
    cluster.stop().await;
}
