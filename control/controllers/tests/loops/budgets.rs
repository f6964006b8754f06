//! PodDisruptionBudgets and evictions.

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use kube::Api;
use kube::api::{DeleteParams, EvictParams, ListParams, Patch, PatchParams, PostParams};
use serde_json::json;
use skep_codec::from_value;

use crate::cluster::{Cluster, eventually};

/// `[sig-apps] DisruptionController should create a PodDisruptionBudget`,
/// `[sig-apps] DisruptionController should observe PodDisruptionBudget status updated`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_budget_follows_its_pods() {
    let cluster = Cluster::start().await;
    let client = cluster.client();
    let template = json!({
        "metadata": {"labels": {"app": "web"}},
        "spec": {"containers": [{"name": "c", "image": "i"}]},
    });
    let deployment: Deployment = from_value(json!({
        "metadata": {"name": "web"},
        "spec": {"replicas": 3, "selector": {"matchLabels": {"app": "web"}}, "template": template},
    }))
    .unwrap();
    let deployments: Api<Deployment> = Api::default_namespaced(client.clone());
    deployments
        .create(&PostParams::default(), &deployment)
        .await
        .unwrap();

    let budgets: Api<PodDisruptionBudget> = Api::default_namespaced(client.clone());
    let allows = async |pods: i32| {
        eventually(&format!("{pods} may go"), async || {
            let budget = budgets.get("web").await.unwrap();
            let status = budget.status.unwrap_or_default();
            status.observed_generation == budget.metadata.generation
                && status.current_healthy == Some(3)
                && status.disruptions_allowed == Some(pods)
        })
        .await;
    };
    let spec = json!({"minAvailable": 2, "selector": {"matchLabels": {"app": "web"}}});
    let budget = from_value(json!({"metadata": {"name": "web"}, "spec": spec})).unwrap();
    budgets
        .create(&PostParams::default(), &budget)
        .await
        .unwrap();
    allows(1).await;
    let patch = Patch::Merge(json!({"spec": {"minAvailable": null, "maxUnavailable": "67%"}}));
    budgets
        .patch("web", &PatchParams::default(), &patch)
        .await
        .unwrap();
    allows(3).await;
    let patch = Patch::Merge(json!({"spec": {"maxUnavailable": 0}}));
    budgets
        .patch("web", &PatchParams::default(), &patch)
        .await
        .unwrap();
    allows(0).await;

    let pods: Api<Pod> = Api::default_namespaced(client.clone());
    let pod = pods.list(&ListParams::default()).await.unwrap().items[0]
        .metadata
        .name
        .clone()
        .unwrap();
    let refused = pods.evict(&pod, &EvictParams::default()).await.unwrap_err();
    assert!(
        matches!(&refused, kube::Error::Api(status) if status.code == 429),
        "{refused:?}"
    );
    let patch = Patch::Merge(json!({"spec": {"maxUnavailable": 1}}));
    budgets
        .patch("web", &PatchParams::default(), &patch)
        .await
        .unwrap();
    allows(1).await;
    pods.evict(&pod, &EvictParams::default()).await.unwrap();
    eventually("the pod is gone", async || {
        pods.get_opt(&pod).await.unwrap().is_none()
    })
    .await;
    // Another pod has replaced it.
    allows(1).await;
    budgets
        .delete("web", &DeleteParams::default())
        .await
        .unwrap();
    cluster.stop().await;
}
