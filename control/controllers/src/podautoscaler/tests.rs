//! Tests each metric source, from the API request to the replica count.

use std::convert::Infallible;
use std::sync::Arc;

use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use kube::Client;
use kube::client::Body;
use serde_json::{Value, json};
use skep_codec::from_value;
use skep_registry::LabelSelector;

use super::metrics::Metrics;
use super::plan::{Measured, Observed, Reading, needs_metrics, plan};
use crate::scale::Resources;

const NOW: &str = "2026-01-01T01:00:00Z";

/// The APIs' responses for the pods `a` and `b` in the namespace `n`.
fn answer(path: &str) -> Value {
    let value = |name: &str, value: &str| {
        json!({
            "describedObject": {"name": name},
            "timestamp": NOW,
            "value": value,
        })
    };
    let usage = |name: &str| {
        let containers = json!([
            {"name": "app", "usage": {"cpu": "200m"}},
            {"name": "side", "usage": {"cpu": "100m"}},
        ]);
        json!({
            "metadata": {"name": name},
            "timestamp": NOW,
            "window": "15s",
            "containers": containers,
        })
    };
    let resource = |name: &str, kind: &str| {
        json!({
            "name": name,
            "singularName": "",
            "kind": kind,
            "namespaced": true,
            "verbs": [],
        })
    };
    let items = match path
        .trim_start_matches("/apis/")
        .replace("custom.metrics.k8s.io/v1beta2", "custom")
        .as_str()
    {
        "/api/v1" => {
            return json!({
                "groupVersion": "v1",
                "resources": [
                    resource("services", "Service"),
                    resource("namespaces", "Namespace"),
                ],
            });
        }
        "custom.metrics.k8s.io" => {
            return json!({"name": "", "versions": [{"groupVersion": "", "version": "v1beta2"}]});
        }
        "metrics.k8s.io/v1beta1/namespaces/n/pods" => json!([usage("a"), usage("b")]),
        "custom/namespaces/n/pods/*/hits" => json!([value("a", "10"), value("b", "11")]),
        "custom/namespaces/n/services/web/hits" => json!([value("web", "20")]),
        "custom/namespaces/n/metrics/hits" => json!([value("n", "30")]),
        "external.metrics.k8s.io/v1beta1/namespaces/n/queue%7Cjobs%20left" => {
            json!([value("", "15"), value("", "25")])
        }
        other => panic!("no such path: {other}"),
    };
    json!({"items": items})
}

/// The number of replicas that an autoscaler wants instead of two.
async fn replicas(source: &str, metric: Value, behavior: Value) -> i32 {
    let api = tower::service_fn(async |request: http::Request<Body>| {
        Ok::<_, Infallible>(http::Response::new(Body::from(
            answer(request.uri().path()).to_string().into_bytes(),
        )))
    });
    let client = Client::new(api, "n");
    let spec = json!({
        "scaleTargetRef": {"kind": "Deployment", "name": "web"},
        "maxReplicas": 9,
        "behavior": behavior,
        "metrics": [{"type": source[..1].to_uppercase() + &source[1..], source: metric}],
    });
    let autoscaler: HorizontalPodAutoscaler = from_value(json!({"spec": spec})).unwrap();
    let metrics = Metrics {
        client: client.clone(),
    };
    let resources = Resources::new(client);
    let reading = metrics
        .read(
            "n",
            &LabelSelector::default(),
            &autoscaler.spec.metrics.as_ref().unwrap()[0],
            &resources,
        )
        .await;
    assert_eq!(reading.as_ref().err(), None);
    let pod = |name: &str| {
        let containers = ["app", "side"]
            .map(|name| json!({"name": name, "resources": {"requests": {"cpu": "100m"}}}));
        let since = "2026-01-01T00:00:00Z";
        let conditions = json!([{"type": "Ready", "status": "True", "lastTransitionTime": since}]);
        let status = json!({"phase": "Running", "startTime": since, "conditions": conditions});
        Arc::new(
            from_value(json!({
                "metadata": {"name": name},
                "spec": {"containers": containers},
                "status": status,
            }))
            .unwrap(),
        )
    };
    let observed = Observed {
        autoscaler: Arc::new(autoscaler),
        scale: Ok(from_value(json!({"spec": {"replicas": 2}, "status": {"replicas": 2}})).unwrap()),
        measured: Some(Ok(Measured {
            pods: vec![pod("a"), pod("b")],
            metrics: vec![reading],
        })),
        history: Default::default(),
        now: NOW.parse().unwrap(),
    };
    plan(&observed).status.desired_replicas
}

#[tokio::test]
async fn requests_for_each_source_match_upstream() {
    let utilization = json!({"type": "Utilization", "averageUtilization": 100});
    let average = json!({"type": "AverageValue", "averageValue": "10"});
    let value = json!({"type": "Value", "value": "10"});
    let object = |kind: &str, name: &str, target: &Value| {
        json!({
            "describedObject": {"apiVersion": "v1", "kind": kind, "name": name},
            "metric": {"name": "hits"},
            "target": target,
        })
    };
    let of_pods = json!({"metric": {"name": "hits"}, "target": average});
    for (source, metric, expected) in [
        ("resource", json!({"name": "cpu", "target": utilization}), 3),
        (
            "containerResource",
            json!({"name": "cpu", "container": "app", "target": utilization}),
            4,
        ),
        // Five percent above the target.
        ("pods", of_pods.clone(), 2),
        ("object", object("Service", "web", &value), 4),
        // An autoscaler sees only its own namespace.
        ("object", object("Namespace", "other", &average), 3),
        (
            "external",
            json!({"metric": {"name": "queue|jobs left"}, "target": average}),
            4,
        ),
    ] {
        assert_eq!(
            replicas(source, metric, Value::Null).await,
            expected,
            "{source}"
        );
    }
    let policies = json!([{"type": "Pods", "value": 4, "periodSeconds": 15}]);
    let keen =
        json!({"scaleUp": {"tolerance": "0.01", "selectPolicy": "Max", "policies": policies}});
    assert_eq!(replicas("pods", of_pods, keen).await, 3);
}

#[test]
fn only_the_autoscaler_that_scaled_to_zero_scales_from_it() {
    let metric = json!({
        "metric": {"name": "queue"},
        "target": {"type": "AverageValue", "averageValue": "1"},
    });
    let all = json!({"type": "Percent", "value": 100, "periodSeconds": 15});
    let spec = json!({
        "scaleTargetRef": {"kind": "Deployment", "name": "web"}, "minReplicas": 0, "maxReplicas": 9,
        "metrics": [{"type": "External", "external": metric}],
        "behavior": {"scaleDown": {"stabilizationWindowSeconds": 0, "policies": [all]}},
    });
    let mut autoscaler: HorizontalPodAutoscaler =
        from_value(json!({"metadata": {"generation": 7}, "spec": spec})).unwrap();
    for (least, current, queued, expected, why) in [
        (0, 0, 3, 0, "paused by a user"),
        (0, 2, 0, 0, "idle"),
        (0, 0, 0, 0, "still idle"),
        (0, 0, 3, 3, "work arrives"),
        (0, 0, 3, 0, "paused again"),
        (0, 1, 0, 0, "idle again"),
        (2, 0, 0, 2, "the minimum was raised"),
    ] {
        autoscaler.spec.min_replicas = Some(least);
        let measured = Measured {
            pods: Vec::new(),
            metrics: vec![Ok(Reading::Value(queued * 1000))],
        };
        let observed = Observed {
            autoscaler: Arc::new(autoscaler.clone()),
            scale: Ok(from_value(
                json!({"spec": {"replicas": current}, "status": {"replicas": current}}),
            )
            .unwrap()),
            measured: needs_metrics(&autoscaler, current).then_some(Ok(measured)),
            history: Default::default(),
            now: NOW.parse().unwrap(),
        };
        let status = plan(&observed).concluded(Ok(()), observed.now).status;
        assert_eq!(status.desired_replicas, expected, "{why}");
        assert!(
            status
                .conditions
                .iter()
                .flatten()
                .all(|condition| condition.observed_generation == Some(7))
        );
        autoscaler.status = Some(status);
    }
}
