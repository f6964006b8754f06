//! StatefulSets and their claims.

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use kube::api::{DeleteParams, ListParams, Patch, PatchParams, PostParams};
use kube::{Api, Client};
use serde_json::{Value, json};
use skep_codec::from_value;

use crate::cluster::{BROKEN, Cluster, eventually};

fn sets(client: &Client) -> Api<StatefulSet> {
    Api::default_namespaced(client.clone())
}

async fn create(client: &Client, spec: Value) {
    let labels = json!({"app": "db"});
    let mut object = json!({
        "metadata": {"name": "db"},
        "spec": {
            "replicas": 3,
            "serviceName": "db",
            "selector": {"matchLabels": labels},
            "template": {
                "metadata": {"labels": labels},
                "spec": {"containers": [{"name": "c", "image": "one"}]},
            },
        },
    });
    for (field, value) in spec.as_object().unwrap() {
        object["spec"][field] = value.clone();
    }
    sets(client)
        .create(&PostParams::default(), &from_value(object).unwrap())
        .await
        .unwrap();
}

async fn patch(client: &Client, spec: Value) {
    let patch = Patch::Strategic(json!({"spec": spec}));
    sets(client)
        .patch("db", &PatchParams::default(), &patch)
        .await
        .unwrap();
}

fn image(image: &str) -> Value {
    json!({"template": {"spec": {"containers": [{"name": "c", "image": image}]}}})
}

/// The names and images of its pods.
async fn pods(client: &Client) -> Vec<(String, String)> {
    let api: Api<Pod> = Api::default_namespaced(client.clone());
    let pods = api
        .list(&ListParams::default().labels("app=db"))
        .await
        .unwrap()
        .items;
    let image = |pod: Pod| {
        (
            pod.metadata.name.unwrap(),
            pod.spec.unwrap().containers[0].image.clone().unwrap(),
        )
    };
    pods.into_iter().map(image).collect()
}

/// Waits until it has these pods, with these images, and no others.
async fn has(client: &Client, expected: &[(&str, &str)]) {
    let expected: Vec<_> = expected
        .iter()
        .map(|(name, image)| ((*name).to_owned(), (*image).to_owned()))
        .collect();
    eventually(&format!("its pods are {expected:?}"), async || {
        pods(client).await == expected
    })
    .await;
}

async fn is_complete(client: &Client) {
    eventually("the update is complete", async || {
        let set = sets(client).get("db").await.unwrap();
        let status = set.status.unwrap_or_default();
        status.observed_generation == set.metadata.generation
            && status.available_replicas == set.spec.replicas
            && status.updated_replicas == set.spec.replicas
            && status.current_revision == status.update_revision
    })
    .await;
}

async fn claims(client: &Client) -> Vec<String> {
    let api: Api<PersistentVolumeClaim> = Api::default_namespaced(client.clone());
    let claims = api
        .list(&ListParams::default().labels("app=db"))
        .await
        .unwrap()
        .items;
    claims
        .into_iter()
        .map(|claim| claim.metadata.name.unwrap())
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pods_are_updated_in_reverse_order_and_a_broken_update_can_be_undone() {
    let cluster = Cluster::start().await;
    let client = cluster.client();
    create(
        &client,
        json!({"updateStrategy": {"rollingUpdate": {"partition": 1}}}),
    )
    .await;
    is_complete(&client).await;
    patch(&client, image("two")).await;
    has(
        &client,
        &[("db-0", "one"), ("db-1", "two"), ("db-2", "two")],
    )
    .await;
    patch(
        &client,
        json!({"updateStrategy": {"rollingUpdate": {"partition": 0}}}),
    )
    .await;
    has(
        &client,
        &[("db-0", "two"), ("db-1", "two"), ("db-2", "two")],
    )
    .await;
    is_complete(&client).await;

    patch(&client, image(BROKEN)).await;
    has(
        &client,
        &[("db-0", "two"), ("db-1", "two"), ("db-2", BROKEN)],
    )
    .await;
    patch(&client, image("two")).await;
    has(
        &client,
        &[("db-0", "two"), ("db-1", "two"), ("db-2", "two")],
    )
    .await;
    is_complete(&client).await;

    let failed = Patch::Merge(json!({"status": {"phase": "Failed"}}));
    let api: Api<Pod> = Api::default_namespaced(client.clone());
    let before = api
        .patch_status("db-1", &PatchParams::default(), &failed)
        .await
        .unwrap()
        .metadata
        .uid;
    eventually("the failed pod is replaced", async || {
        api.get_opt("db-1")
            .await
            .unwrap()
            .is_some_and(|pod| pod.metadata.uid != before)
    })
    .await;
    is_complete(&client).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn claims_outlive_pods_unless_the_policy_says_otherwise() {
    let cluster = Cluster::start().await;
    let client = cluster.client();
    let volumes: Api<PersistentVolume> = Api::all(client.clone());
    for number in 0..6 {
        let spec = json!({
            "accessModes": ["ReadWriteOnce"],
            "capacity": {"storage": "1Gi"},
            "hostPath": {"path": "/v"},
        });
        let volume =
            from_value(json!({"metadata": {"name": format!("v{number}")}, "spec": spec})).unwrap();
        volumes
            .create(&PostParams::default(), &volume)
            .await
            .unwrap();
    }
    let storage = json!({
        "accessModes": ["ReadWriteOnce"],
        "storageClassName": "",
        "resources": {"requests": {"storage": "1Gi"}},
    });
    let templates = json!([{"metadata": {"name": "data"}, "spec": storage}]);
    create(
        &client,
        json!({"podManagementPolicy": "Parallel", "volumeClaimTemplates": templates}),
    )
    .await;
    is_complete(&client).await;
    assert_eq!(
        claims(&client).await,
        ["data-db-0", "data-db-1", "data-db-2"]
    );
    patch(&client, json!({"replicas": 1})).await;
    has(&client, &[("db-0", "one")]).await;
    is_complete(&client).await;
    assert_eq!(claims(&client).await.len(), 3);

    patch(&client, json!({"replicas": 3})).await;
    is_complete(&client).await;
    let policy = json!({"whenScaled": "Delete", "whenDeleted": "Delete"});
    patch(
        &client,
        json!({"replicas": 1, "persistentVolumeClaimRetentionPolicy": policy}),
    )
    .await;
    eventually("the claims of two pods are gone", async || {
        claims(&client).await == ["data-db-0"]
    })
    .await;
    patch(&client, json!({"replicas": 2})).await;
    is_complete(&client).await;
    assert_eq!(claims(&client).await, ["data-db-0", "data-db-1"]);
    sets(&client)
        .delete("db", &DeleteParams::background())
        .await
        .unwrap();
    eventually("all is gone", async || {
        claims(&client).await.is_empty() && pods(&client).await.is_empty()
    })
    .await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pod_with_the_right_name_is_adopted_and_labelled() {
    let cluster = Cluster::start().await;
    let client = cluster.client();
    let api: Api<Pod> = Api::default_namespaced(client.clone());
    for name in ["db-0", "db-x"] {
        let pod = json!({
            "metadata": {"name": name, "labels": {"app": "db"}},
            "spec": {"containers": [{"name": "c", "image": "found"}]},
        });
        api.create(&PostParams::default(), &from_value(pod).unwrap())
            .await
            .unwrap();
    }
    create(
        &client,
        json!({"replicas": 1, "updateStrategy": {"type": "OnDelete"}}),
    )
    .await;
    eventually("the pod belongs to the set", async || {
        let labels = api
            .get("db-0")
            .await
            .unwrap()
            .metadata
            .labels
            .unwrap_or_default();
        labels
            .get("statefulset.kubernetes.io/pod-name")
            .map(String::as_str)
            == Some("db-0")
    })
    .await;
    has(&client, &[("db-0", "found"), ("db-x", "found")]).await;
    let owners = async |name: &str| {
        api.get(name)
            .await
            .unwrap()
            .metadata
            .owner_references
            .unwrap_or_default()
            .len()
    };
    assert_eq!((owners("db-0").await, owners("db-x").await), (1, 0));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_update_on_delete_completes() {
    let cluster = Cluster::start().await;
    let client = cluster.client();
    create(
        &client,
        json!({"replicas": 1, "updateStrategy": {"type": "OnDelete"}}),
    )
    .await;
    is_complete(&client).await;
    patch(&client, image("two")).await;
    eventually("the update has begun", async || {
        let status = sets(&client)
            .get("db")
            .await
            .unwrap()
            .status
            .unwrap_or_default();
        status.current_revision != status.update_revision
    })
    .await;
    Api::<Pod>::default_namespaced(client.clone())
        .delete("db-0", &DeleteParams::default())
        .await
        .unwrap();
    is_complete(&client).await;
    cluster.stop().await;
}
