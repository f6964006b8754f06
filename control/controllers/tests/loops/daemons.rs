//! DaemonSets and their ControllerRevisions.

use std::collections::BTreeMap;

use k8s_openapi::api::apps::v1::{ControllerRevision, DaemonSet};
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::api::{DeleteParams, ListParams, Patch, PatchParams, PostParams};
use kube::{Api, Client};
use serde_json::{Value, json};
use skep_codec::from_value;

use crate::cluster::{Cluster, eventually};

fn daemon_sets(client: &Client) -> Api<DaemonSet> {
    Api::default_namespaced(client.clone())
}

async fn create(client: &Client, name: &str, strategy: Value) {
    let labels = json!({"app": name});
    let object = json!({
        "metadata": {"name": name},
        "spec": {
            "selector": {"matchLabels": labels},
            "updateStrategy": strategy,
            "template": {
                "metadata": {"labels": labels},
                "spec": {"containers": [{"name": "c", "image": "one"}]},
            },
        },
    });
    daemon_sets(client)
        .create(&PostParams::default(), &from_value(object).unwrap())
        .await
        .unwrap();
}

async fn set_image(client: &Client, name: &str, image: &str) {
    let template = json!({"spec": {"containers": [{"name": "c", "image": image}]}});
    let patch = Patch::Strategic(json!({"spec": {"template": template}}));
    daemon_sets(client)
        .patch(name, &PatchParams::default(), &patch)
        .await
        .unwrap();
}

async fn pods(client: &Client, name: &str) -> Vec<Pod> {
    let api: Api<Pod> = Api::default_namespaced(client.clone());
    api.list(&ListParams::default().labels(&format!("app={name}")))
        .await
        .unwrap()
        .items
}

/// Waits until each of these nodes has one available pod with the image, and the status says so.
async fn runs_on(client: &Client, name: &str, image: &str, nodes: &[&str]) {
    eventually(&format!("{name} runs {image} on {nodes:?}"), async || {
        let set = daemon_sets(client).get(name).await.unwrap();
        let status = set.status.unwrap_or_default();
        let pods = pods(client, name).await;
        let image_of = |pod: &Pod| {
            let spec = pod.spec.clone().unwrap();
            (
                spec.node_name.unwrap_or_default(),
                spec.containers[0].image.clone().unwrap(),
            )
        };
        let images: BTreeMap<_, _> = pods.iter().map(image_of).collect();
        let expected: BTreeMap<_, _> = nodes
            .iter()
            .map(|node| ((*node).to_owned(), image.to_owned()))
            .collect();
        let count = i32::try_from(nodes.len()).unwrap();
        status.observed_generation == set.metadata.generation
            && [status.desired_number_scheduled, status.number_ready] == [count; 2]
            && [status.updated_number_scheduled, status.number_available]
                == [Some(count).filter(|count| *count != 0); 2]
            && pods.len() == nodes.len()
            && images == expected
    })
    .await;
}

async fn revisions(client: &Client) -> Vec<ControllerRevision> {
    let api: Api<ControllerRevision> = Api::default_namespaced(client.clone());
    let mut revisions = api.list(&ListParams::default()).await.unwrap().items;
    revisions.sort_by_key(|revision| revision.revision);
    revisions
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_daemon_set_follows_the_nodes_and_its_template() {
    let cluster = Cluster::start().await;
    let client = cluster.client();
    create(
        &client,
        "logs",
        json!({"rollingUpdate": {"maxUnavailable": 1}}),
    )
    .await;
    runs_on(&client, "logs", "one", &["small"]).await;
    cluster.add_node("second", "8").await;
    runs_on(&client, "logs", "one", &["second", "small"]).await;
    // A cordoned node keeps its pod.
    let nodes: Api<Node> = Api::all(client.clone());
    nodes.cordon("second").await.unwrap();
    set_image(&client, "logs", "two").await;
    runs_on(&client, "logs", "two", &["second", "small"]).await;
    let selector = json!({"spec": {"template": {"spec": {"nodeSelector": {"disk": "large"}}}}});
    daemon_sets(&client)
        .patch("logs", &PatchParams::default(), &Patch::Merge(selector))
        .await
        .unwrap();
    runs_on(&client, "logs", "two", &[]).await;
    let label = Patch::Merge(json!({"metadata": {"labels": {"disk": "large"}}}));
    nodes
        .patch("second", &PatchParams::default(), &label)
        .await
        .unwrap();
    runs_on(&client, "logs", "two", &["second"]).await;

    let failed = pods(&client, "logs").await[0]
        .metadata
        .name
        .clone()
        .unwrap();
    let api: Api<Pod> = Api::default_namespaced(client.clone());
    let patch = Patch::Merge(json!({"status": {"phase": "Failed"}}));
    api.patch_status(&failed, &PatchParams::default(), &patch)
        .await
        .unwrap();
    eventually("the failed pod is replaced", async || {
        api.get_opt(&failed).await.unwrap().is_none()
    })
    .await;
    runs_on(&client, "logs", "two", &["second"]).await;
    daemon_sets(&client)
        .delete("logs", &DeleteParams::foreground())
        .await
        .unwrap();
    eventually("all is gone", async || {
        pods(&client, "logs").await.is_empty() && revisions(&client).await.is_empty()
    })
    .await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_surge_starts_the_new_pod_first_and_a_rollback_reuses_the_revision() {
    let cluster = Cluster::start().await;
    let client = cluster.client();
    create(
        &client,
        "proxy",
        json!({"rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}}),
    )
    .await;
    runs_on(&client, "proxy", "one", &["small"]).await;
    let first = revisions(&client).await.remove(0);
    set_image(&client, "proxy", crate::cluster::BROKEN).await;
    eventually("there are two pods", async || {
        pods(&client, "proxy").await.len() == 2
    })
    .await;
    set_image(&client, "proxy", "one").await;
    runs_on(&client, "proxy", "one", &["small"]).await;
    let known = revisions(&client).await;
    assert_eq!(
        known
            .iter()
            .map(|revision| revision.revision)
            .collect::<Vec<_>>(),
        [Some(2), Some(3)]
    );
    assert_eq!(known[1].metadata.uid, first.metadata.uid);

    // Another object takes the name of a revision.
    let api: Api<ControllerRevision> = Api::default_namespaced(client.clone());
    let taken = known[0].metadata.name.clone().unwrap();
    api.delete(&taken, &DeleteParams::default()).await.unwrap();
    let other = json!({"metadata": {"name": taken}, "data": {"some": "thing"}, "revision": 1});
    api.create(&PostParams::default(), &from_value(other).unwrap())
        .await
        .unwrap();
    set_image(&client, "proxy", crate::cluster::BROKEN).await;
    eventually("the revision has another name", async || {
        let status = daemon_sets(&client)
            .get("proxy")
            .await
            .unwrap()
            .status
            .unwrap_or_default();
        status.collision_count == Some(1)
            && revisions(&client)
                .await
                .iter()
                .any(|revision| revision.revision == Some(4))
    })
    .await;
    assert_eq!(
        api.get(&taken).await.unwrap().data.0,
        json!({"some": "thing"})
    );
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn orphans_are_adopted_with_their_history() {
    let cluster = Cluster::start().await;
    let client = cluster.client();
    create(&client, "keeps", json!({"type": "OnDelete"})).await;
    runs_on(&client, "keeps", "one", &["small"]).await;
    let uid = |pods: Vec<Pod>| pods[0].metadata.uid.clone();
    let before = uid(pods(&client, "keeps").await);
    daemon_sets(&client)
        .delete("keeps", &DeleteParams::orphan())
        .await
        .unwrap();
    eventually("it is gone", async || {
        daemon_sets(&client)
            .get_opt("keeps")
            .await
            .unwrap()
            .is_none()
    })
    .await;
    create(&client, "keeps", json!({"type": "OnDelete"})).await;
    runs_on(&client, "keeps", "one", &["small"]).await;
    assert_eq!(uid(pods(&client, "keeps").await), before);
    assert_eq!(revisions(&client).await.len(), 1);
    cluster.stop().await;
}
