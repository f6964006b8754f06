//! Controllers and a scheduler that are killed after each write, and resume from the stored state.

use std::collections::BTreeSet;

use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use kube::api::{DeleteParams, ListParams, Patch, PatchParams, PostParams};
use kube::{Api, Client, Resource};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use skep_codec::from_value;

use crate::cluster::{Cluster, SUCCEEDS, eventually};

/// Creates a workload whose pods have its name as the label `app`.
async fn create<K>(client: &Client, name: &str, image: &str, mut spec: Value) -> Api<K>
where
    K: Resource<DynamicType = (), Scope = kube::core::NamespaceResourceScope>,
    K: Clone + std::fmt::Debug + DeserializeOwned + Serialize,
{
    let labels = json!({"app": name});
    spec["template"]["metadata"]["labels"] = labels.clone();
    spec["template"]["spec"]["containers"] = json!([{"name": "c", "image": image}]);
    if K::kind(&()) != "Job" {
        spec["selector"] = json!({"matchLabels": labels});
    }
    let api: Api<K> = Api::default_namespaced(client.clone());
    let object: K = from_value(json!({"metadata": {"name": name}, "spec": spec})).unwrap();
    api.create(&PostParams::default(), &object).await.unwrap();
    api
}

fn image(image: &str) -> Patch<Value> {
    Patch::Strategic(
        json!({"spec": {"template": {"spec": {"containers": [{"name": "c", "image": image}]}}}}),
    )
}

/// The images of the pods of a workload.
async fn images(client: &Client, name: &str) -> Vec<String> {
    let pods: Api<Pod> = Api::default_namespaced(client.clone());
    let pods = pods
        .list(&ListParams::default().labels(&format!("app={name}")))
        .await
        .unwrap();
    pods.items
        .into_iter()
        .map(|pod| pod.spec.unwrap().containers[0].image.clone().unwrap())
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rollout_ends_though_its_controllers_are_killed_after_each_write() {
    let mut cluster = Cluster::start().await;
    let client = cluster.client();
    let web: Api<Deployment> = create(&client, "web", "one", json!({"replicas": 3})).await;
    for image_of_pods in ["one", "two"] {
        web.patch("web", &PatchParams::default(), &image(image_of_pods))
            .await
            .unwrap();
        let rolled_out = async || {
            let pods = images(&client, "web").await;
            assert!(
                pods.len() <= 4 + 1,
                "one more than the surge, while an old one ends: {pods:?}"
            );
            let deployment = web.get("web").await.unwrap();
            let status = deployment.status.unwrap_or_default();
            status.observed_generation == deployment.metadata.generation
                && [
                    status.replicas,
                    status.updated_replicas,
                    status.available_replicas,
                ] == [Some(3); 3]
        };
        cluster
            .eventually_despite_crashes("the rollout is complete", rolled_out)
            .await;
        assert_eq!(images(&client, "web").await, [image_of_pods; 3]);
    }
    web.delete("web", &DeleteParams::foreground())
        .await
        .unwrap();
    let gone = async || web.get_opt("web").await.unwrap().is_none();
    cluster
        .eventually_despite_crashes("the Deployment is gone", gone)
        .await;
    assert_eq!(images(&client, "web").await, [""; 0]);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn orphans_stay_though_the_controllers_are_killed_after_each_write() {
    let mut cluster = Cluster::start().await;
    let client = cluster.client();
    let web: Api<Deployment> = create(&client, "web", "one", json!({"replicas": 3})).await;
    eventually("it has its pods", async || {
        images(&client, "web").await.len() == 3
    })
    .await;
    web.delete("web", &DeleteParams::orphan()).await.unwrap();
    let gone = async || web.get_opt("web").await.unwrap().is_none();
    cluster
        .eventually_despite_crashes("the Deployment is gone", gone)
        .await;
    let sets: Api<ReplicaSet> = Api::default_namespaced(client.clone());
    let sets = sets.list(&ListParams::default()).await.unwrap().items;
    assert_eq!(
        sets.iter()
            .map(|set| &set.metadata.owner_references)
            .collect::<Vec<_>>(),
        [&None]
    );
    assert_eq!(images(&client, "web").await.len(), 3);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stateful_set_gets_its_claims_though_its_controllers_are_killed_after_each_write() {
    let mut cluster = Cluster::start().await;
    let client = cluster.client();
    let volumes: Api<PersistentVolume> = Api::all(client.clone());
    let modes = json!(["ReadWriteOnce"]);
    let size = json!({"storage": "1Gi"});
    for name in ["first", "second"] {
        let spec = json!({"accessModes": modes, "capacity": size, "hostPath": {"path": "/data"}});
        let volume = from_value(json!({"metadata": {"name": name}, "spec": spec})).unwrap();
        volumes
            .create(&PostParams::default(), &volume)
            .await
            .unwrap();
    }
    let claim =
        json!({"accessModes": modes, "resources": {"requests": size}, "storageClassName": ""});
    let spec = json!({
        "replicas": 2,
        "serviceName": "db",
        "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": claim}],
        "persistentVolumeClaimRetentionPolicy": {"whenDeleted": "Delete"},
    });
    let db: Api<StatefulSet> = create(&client, "db", "one", spec).await;
    let available = async || {
        let status = db.get("db").await.unwrap().status.unwrap_or_default();
        status.available_replicas == Some(2)
    };
    cluster
        .eventually_despite_crashes("both pods have a volume", available)
        .await;
    let claims: Api<PersistentVolumeClaim> = Api::default_namespaced(client.clone());
    let listed = claims.list(&ListParams::default()).await.unwrap().items;
    let listed: BTreeSet<_> = listed
        .into_iter()
        .map(|claim| claim.spec.unwrap().volume_name.unwrap())
        .collect();
    assert_eq!(listed, ["first", "second"].map(str::to_owned).into());
    db.delete("db", &DeleteParams::background()).await.unwrap();
    let gone = async || {
        let claims = claims.list(&ListParams::default()).await.unwrap().items;
        claims.is_empty() && images(&client, "db").await.is_empty()
    };
    cluster
        .eventually_despite_crashes("its pods and claims are gone", gone)
        .await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_pod_of_a_job_is_counted_once_though_its_controllers_are_killed_after_each_write() {
    let mut cluster = Cluster::start().await;
    let client = cluster.client();
    let spec = json!({
        "completions": 5,
        "parallelism": 2,
        "template": {"spec": {"restartPolicy": "Never"}},
    });
    let jobs: Api<Job> = create(&client, "sum", SUCCEEDS, spec).await;
    let complete = async || {
        let pods = images(&client, "sum").await;
        assert!(pods.len() <= 5, "{pods:?}");
        jobs.get("sum")
            .await
            .unwrap()
            .status
            .is_some_and(|status| status.completion_time.is_some())
    };
    cluster
        .eventually_despite_crashes("the Job is complete", complete)
        .await;
    assert_eq!(
        jobs.get("sum").await.unwrap().status.unwrap().succeeded,
        Some(5)
    );
    assert_eq!(images(&client, "sum").await.len(), 5);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_node_has_one_daemon_though_its_controllers_are_killed_after_each_write() {
    let mut cluster = Cluster::start().await;
    cluster.add_node("second", "8").await;
    let client = cluster.client();
    let sets: Api<DaemonSet> = create(&client, "agent", "one", json!({})).await;
    for image_of_pods in ["one", "two"] {
        sets.patch("agent", &PatchParams::default(), &image(image_of_pods))
            .await
            .unwrap();
        let updated = async || {
            let set = sets.get("agent").await.unwrap();
            let status = set.status.unwrap_or_default();
            status.observed_generation == set.metadata.generation
                && [status.updated_number_scheduled, status.number_available] == [Some(2); 2]
        };
        cluster
            .eventually_despite_crashes("all nodes have the new pod", updated)
            .await;
        assert_eq!(images(&client, "agent").await, [image_of_pods; 2]);
    }
    cluster.stop().await;
}
