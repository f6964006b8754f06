//! ServiceCIDRs.

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::networking::v1::ServiceCIDR;
use kube::Api;
use kube::api::{DeleteParams, PostParams};
use serde_json::json;
use skep_codec::from_value;

use crate::cluster::{Cluster, eventually};

fn ready(range: &ServiceCIDR) -> Option<&str> {
    let conditions = range.status.as_ref()?.conditions.as_ref()?;
    conditions
        .iter()
        .find(|condition| condition.type_ == "Ready")
        .map(|condition| condition.status.as_str())
}

/// `[sig-network] ServiceCIDR and IPAddress API should support ServiceCIDR API operations`
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_range_becomes_ready_and_stays_while_a_service_uses_it() {
    let cluster = Cluster::start().await;
    let ranges: Api<ServiceCIDR> = Api::all(cluster.client());
    let services: Api<Service> = Api::default_namespaced(cluster.client());
    let range = json!({"metadata": {"name": "more"}, "spec": {"cidrs": ["203.0.113.0/24"]}});
    ranges
        .create(&PostParams::default(), &from_value(range).unwrap())
        .await
        .unwrap();
    for name in ["kubernetes", "more"] {
        eventually("the range is ready", async || {
            ready(&ranges.get(name).await.unwrap()) == Some("True")
        })
        .await;
    }
    let service = json!({
        "metadata": {"name": "s"},
        "spec": {"clusterIP": "203.0.113.10", "ports": [{"port": 80}]},
    });
    services
        .create(&PostParams::default(), &from_value(service).unwrap())
        .await
        .unwrap();
    ranges
        .delete("more", &DeleteParams::default())
        .await
        .unwrap();
    eventually("the range is held", async || {
        ready(&ranges.get("more").await.unwrap()) == Some("False")
    })
    .await;
    services
        .delete("s", &DeleteParams::default())
        .await
        .unwrap();
    eventually("the range is gone", async || {
        ranges.get_opt("more").await.unwrap().is_none()
    })
    .await;
    cluster.stop().await;
}
