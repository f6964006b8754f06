//! `metrics.k8s.io`, from the metrics of the test's own node.

use std::time::SystemTime;

use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::APIService;
use kube::api::{Api, DeleteParams, PostParams};
use serde_json::{Value, json};

use crate::harness::SOON;
use crate::streams::Cluster;

const ROOT: &str = "/apis/metrics.k8s.io/v1beta1";

/// The node's metrics: since the epoch, it has used 1.5 cores, and each container 0.5.
pub(crate) fn exposition() -> String {
    let now = SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap();
    let now_s = now.as_millis() as f64 / 1e3;
    let now_ms = now.as_millis();
    let mut text = format!(
        "# TYPE node_cpu_usage_seconds_total counter\n\
         node_cpu_usage_seconds_total {} {now_ms}\nnode_memory_working_set_bytes 1.048576e+06 {now_ms}\n",
        now_s * 1.5
    );
    for (pod, container) in [
        ("web", "main"),
        ("two", "a"),
        ("two", "b"),
        ("gone", "main"),
    ] {
        let labels = format!("{{container=\"{container}\",namespace=\"default\",pod=\"{pod}\"}}");
        text.push_str(&format!(
            "container_cpu_usage_seconds_total{labels} {} {now_ms}\n",
            now_s / 2.0
        ));
        text.push_str(&format!(
            "container_memory_working_set_bytes{labels} 2048 {now_ms}\n"
        ));
    }
    text
}

/// A CPU quantity in millicores.
fn millicores(amount: &Value) -> i64 {
    amount
        .as_str()
        .unwrap()
        .parse::<skep_kubernetes::Quantity>()
        .unwrap()
        .millis()
}

#[tokio::test]
async fn nodes_and_pods_are_scraped_on_demand() {
    let cluster = Cluster::start().await;
    let (code, _, node) = cluster.get("GET", &format!("{ROOT}/nodes/one")).await;
    assert_eq!(
        (code, &node["kind"], &node["usage"]["memory"]),
        (200, &json!("NodeMetrics"), &json!("1Mi")),
        "{node}"
    );
    assert!(
        (1_450..1_550).contains(&millicores(&node["usage"]["cpu"])),
        "{node}"
    );
    let window = node["window"]
        .as_str()
        .unwrap()
        .trim_end_matches('s')
        .parse::<f64>()
        .unwrap();
    assert!(window >= 1.0, "{node}");

    let (_, _, pods) = cluster.get("GET", &format!("{ROOT}/pods")).await;
    let all = pods["items"].as_array().unwrap();
    let names: Vec<_> = all
        .iter()
        .map(|pod| pod["metadata"]["name"].as_str().unwrap())
        .collect();
    assert_eq!(
        (&pods["kind"], names),
        (&json!("PodMetricsList"), vec!["two", "web"]),
        "{pods}"
    );
    assert_eq!(all[0]["containers"][1]["name"], "b");
    assert!(
        (450..550).contains(&millicores(&all[0]["containers"][1]["usage"]["cpu"])),
        "{pods}"
    );
    for (path, found) in [
        (
            "namespaces/default/pods?fieldSelector=metadata.name%3Dweb",
            1,
        ),
        ("namespaces/default/pods?labelSelector=app", 0),
        ("namespaces/other/pods", 0),
        ("nodes?labelSelector=%21app", 1),
    ] {
        let (_, _, list) = cluster.get("GET", &format!("{ROOT}/{path}")).await;
        assert_eq!(
            list["items"].as_array().unwrap().len(),
            found,
            "{path}: {list}"
        );
    }
    let (code, _, missing) = cluster
        .get("GET", &format!("{ROOT}/namespaces/default/pods/new"))
        .await;
    assert_eq!(
        (code, &missing["message"]),
        (
            404,
            &json!("podmetrics.metrics.k8s.io \"default/new\" not found")
        )
    );
    assert_eq!(
        cluster.get("DELETE", &format!("{ROOT}/nodes/one")).await.0,
        405
    );
}

#[tokio::test]
async fn an_installed_metrics_server_answers_instead() {
    let cluster = Cluster::start().await;
    let services: Api<APIService> =
        Api::all(cluster.api.client("system:kube-test", &["system:masters"]));
    // Helm creates it and fails if it exists.
    let name = "v1beta1.metrics.k8s.io";
    let spec = json!({"group": "metrics.k8s.io", "version": "v1beta1", "groupPriorityMinimum": 100,
        "versionPriority": 100, "insecureSkipTLSVerify": true,
        "service": {"name": "metrics-server", "namespace": "kube-system"}});
    let object = skep_codec::from_value(json!({"metadata": {"name": name}, "spec": spec})).unwrap();
    services
        .create(&PostParams::default(), &object)
        .await
        .unwrap();
    answers(&cluster, 503).await;
    services
        .delete(name, &DeleteParams::default())
        .await
        .unwrap();
    answers(&cluster, 200).await;
}

async fn answers(cluster: &Cluster, wanted: u16) {
    let all = async { while cluster.get("GET", &format!("{ROOT}/nodes")).await.0 != wanted {} };
    assert!(
        tokio::time::timeout(SOON, all).await.is_ok(),
        "the list of nodes does not answer {wanted}"
    );
}
