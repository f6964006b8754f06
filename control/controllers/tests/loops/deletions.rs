//! A controller that waits for another object is woken when that one is deleted.

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{
    Endpoints, Event, Namespace, PersistentVolumeClaim, Pod, ResourceQuota, Service,
};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use kube::api::{DeleteParams, ListParams, Patch, PostParams};
use kube::{Api, Client, ResourceExt as _};
use serde_json::{Value, json};
use skep_codec::from_value;
use skep_informer::Watchable;

use crate::cluster::{BROKEN, Cluster, FAILS, eventually};

async fn create<K: Watchable + serde::Serialize>(api: &Api<K>, name: &str, mut object: Value) {
    object["metadata"]["name"] = name.into();
    let object: K = from_value(object).unwrap();
    eventually(&format!("{name} is accepted"), async || {
        api.create(&PostParams::default(), &object).await.is_ok()
    })
    .await;
}

/// A Job whose first failed pod waits for a successor, which a quota would refuse.
async fn job_that_holds_a_pod(client: &Client, namespace: &str) -> (Api<Job>, Api<Pod>) {
    create(&Api::<Namespace>::all(client.clone()), namespace, json!({})).await;
    let jobs = Api::namespaced(client.clone(), namespace);
    let pods = Api::<Pod>::namespaced(client.clone(), namespace);
    let quotas = Api::<ResourceQuota>::namespaced(client.clone(), namespace);
    create(
        &quotas,
        "one",
        json!({"spec": {"hard": {"count/pods": "1"}}}),
    )
    .await;
    let template =
        json!({"spec": {"restartPolicy": "Never", "containers": [{"name": "c", "image": FAILS}]}});
    let spec = json!({
        "completionMode": "Indexed",
        "completions": 1,
        "backoffLimitPerIndex": 3,
        "template": template,
    });
    create(&jobs, "work", json!({"spec": spec})).await;
    eventually("a pod has failed", async || {
        pods.list(&ListParams::default().fields("status.phase=Failed"))
            .await
            .unwrap()
            .items
            .len()
            == 1
    })
    .await;
    pods.delete_collection(&DeleteParams::default(), &ListParams::default())
        .await
        .unwrap();
    (jobs, pods)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pod_with_a_finalizer_goes_with_its_job_or_its_namespace() {
    let cluster = Cluster::start().await;
    let client = cluster.client();
    let (jobs, pods) = job_that_holds_a_pod(&client, "stays").await;
    job_that_holds_a_pod(&client, "ends").await;
    jobs.delete("work", &DeleteParams::background())
        .await
        .unwrap();
    eventually("the pod is gone", async || {
        pods.list(&ListParams::default())
            .await
            .unwrap()
            .items
            .is_empty()
    })
    .await;
    let namespaces: Api<Namespace> = Api::all(client);
    namespaces
        .delete("ends", &DeleteParams::default())
        .await
        .unwrap();
    eventually("the namespace is gone", async || {
        namespaces.get_opt("ends").await.unwrap().is_none()
    })
    .await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_ephemeral_claim_is_created_when_its_name_is_free() {
    let cluster = Cluster::start().await;
    let claims: Api<PersistentVolumeClaim> = Api::default_namespaced(cluster.client());
    let claim = json!({
        "spec": {
            "accessModes": ["ReadWriteOnce"],
            "resources": {"requests": {"storage": "1Gi"}},
        },
    });
    create(&claims, "p-data", claim.clone()).await;
    let volumes = json!([{"name": "data", "ephemeral": {"volumeClaimTemplate": claim}}]);
    let pod = json!({"spec": {"containers": [{"name": "c", "image": "i"}], "volumes": volumes}});
    create(&Api::<Pod>::default_namespaced(cluster.client()), "p", pod).await;
    let events = Api::<Event>::default_namespaced(cluster.client());
    eventually("the name is taken", async || {
        let refused = events
            .list(&ListParams::default().fields("involvedObject.name=p,reason=FailedBinding"))
            .await;
        !refused.unwrap().items.is_empty()
    })
    .await;
    claims
        .delete("p-data", &DeleteParams::default())
        .await
        .unwrap();
    eventually("the pod has its own claim", async || {
        claims
            .get_opt("p-data")
            .await
            .unwrap()
            .is_some_and(|claim| !claim.owner_references().is_empty())
    })
    .await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_endpoints_of_a_user_go_with_their_service() {
    let cluster = Cluster::start().await;
    let services: Api<Service> = Api::default_namespaced(cluster.client());
    let endpoints: Api<Endpoints> = Api::default_namespaced(cluster.client());
    let subsets =
        json!({"subsets": [{"addresses": [{"ip": "192.0.2.7"}], "ports": [{"port": 80}]}]});
    for name in ["alone", "db"] {
        create(&endpoints, name, subsets.clone()).await;
    }
    create(&services, "db", json!({"spec": {"ports": [{"port": 80}]}})).await;
    let slices = Api::<EndpointSlice>::default_namespaced(cluster.client());
    let mirrored = ListParams::default().labels("kubernetes.io/service-name=db");
    eventually("they are mirrored", async || {
        !slices.list(&mirrored).await.unwrap().items.is_empty()
    })
    .await;
    services
        .delete("db", &DeleteParams::default())
        .await
        .unwrap();
    eventually("they are gone", async || {
        endpoints.get_opt("db").await.unwrap().is_none()
    })
    .await;
    endpoints.get("alone").await.unwrap();
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_budget_follows_a_workload_whose_pods_do_not_change() {
    let cluster = Cluster::start().await;
    let sets: Api<StatefulSet> = Api::default_namespaced(cluster.client());
    let budgets: Api<PodDisruptionBudget> = Api::default_namespaced(cluster.client());
    // The first pod never becomes ready, so there is no second one.
    let spec = json!({"containers": [{"name": "c", "image": BROKEN}]});
    let template = json!({"metadata": {"labels": {"app": "db"}}, "spec": spec});
    create(
        &sets,
        "db",
        json!({
            "spec": {
                "replicas": 2,
                "selector": {"matchLabels": {"app": "db"}},
                "template": template,
            },
        }),
    )
    .await;
    create(
        &budgets,
        "all",
        json!({"spec": {"maxUnavailable": 1, "selector": {}}}),
    )
    .await;
    for replicas in [2, 5, 3] {
        let patch = Patch::Merge(json!({"spec": {"replicas": replicas}}));
        sets.patch("db", &Default::default(), &patch).await.unwrap();
        eventually(&format!("{replicas} pods are expected"), async || {
            budgets
                .get("all")
                .await
                .unwrap()
                .status
                .and_then(|status| status.expected_pods)
                == Some(replicas)
        })
        .await;
    }
    cluster.stop().await;
}
