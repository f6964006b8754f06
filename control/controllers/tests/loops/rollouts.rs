//! Rollouts of Deployments.

use std::collections::BTreeSet;

use futures::TryStreamExt;
use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use k8s_openapi::api::core::v1::Pod;
use kube::api::{
    DeleteParams, ListParams, Patch, PatchParams, PostParams, WatchEvent, WatchParams,
};
use kube::{Api, Client};
use serde_json::{Value, json};
use skep_codec::from_value;

use crate::cluster::{BROKEN, Cluster, eventually};

fn deployments(client: &Client) -> Api<Deployment> {
    Api::default_namespaced(client.clone())
}

fn template(name: &str, image: &str) -> Value {
    json!({
        "metadata": {"labels": {"app": name}},
        "spec": {"containers": [{"name": "c", "image": image}]},
    })
}

async fn create(client: &Client, name: &str, image: &str, more: Value) {
    let mut object = json!({
        "metadata": {"name": name, "labels": {"app": name}},
        "spec": {"selector": {"matchLabels": {"app": name}}, "template": template(name, image)},
    });
    for (key, value) in more.as_object().unwrap() {
        object["spec"][key] = value.clone();
    }
    deployments(client)
        .create(&PostParams::default(), &from_value(object).unwrap())
        .await
        .unwrap();
}

async fn patch(client: &Client, name: &str, patch: Value) {
    deployments(client)
        .patch(name, &PatchParams::default(), &Patch::Strategic(patch))
        .await
        .unwrap();
}

async fn set_image(client: &Client, name: &str, image: &str) {
    let containers = json!([{"name": "c", "image": image}]);
    patch(
        client,
        name,
        json!({"spec": {"template": {"spec": {"containers": containers}}}}),
    )
    .await;
}

async fn rolled_out(client: &Client, name: &str, replicas: i32) {
    eventually(
        &format!("{name} has {replicas} new pods and no others"),
        async || {
            let deployment = deployments(client).get(name).await.unwrap();
            let status = deployment.status.unwrap_or_default();
            let counts = [
                status.replicas,
                status.updated_replicas,
                status.available_replicas,
            ];
            status.observed_generation == deployment.metadata.generation
                && counts.map(Option::unwrap_or_default) == [replicas; 3]
        },
    )
    .await;
}

/// `spec.replicas` of its ReplicaSets, by image.
async fn sizes(client: &Client, name: &str) -> Vec<(String, i32)> {
    let sets: Api<ReplicaSet> = Api::default_namespaced(client.clone());
    let sets = sets
        .list(&ListParams::default().labels(&format!("app={name}")))
        .await
        .unwrap()
        .items;
    let mut sizes: Vec<_> = sets
        .into_iter()
        .map(|set| {
            let spec = set.spec.template.unwrap().spec.unwrap();
            (
                spec.containers[0].image.clone().unwrap(),
                set.spec.replicas.unwrap(),
            )
        })
        .collect();
    sizes.sort();
    sizes
}

async fn has_sizes(client: &Client, name: &str, expected: &[(&str, i32)]) {
    let expected: Vec<_> = expected
        .iter()
        .map(|(image, size)| ((*image).to_owned(), *size))
        .collect();
    eventually(&format!("{name} has {expected:?}"), async || {
        sizes(client, name).await == expected
    })
    .await;
}

/// `[sig-apps] Deployment should run the lifecycle of a Deployment`,
/// `[sig-apps] Deployment should validate Deployment Status endpoints`,
/// `[sig-apps] Deployment Deployment should have a working scale subresource`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deployment_is_patched_scaled_replaced_and_deleted_with_others() {
    let cluster = Cluster::start().await;
    let client = cluster.client();
    let api = deployments(&client);
    create(&client, "lives", "one", json!({"replicas": 1})).await;
    rolled_out(&client, "lives", 1).await;
    let mut scale = api.get_scale("lives").await.unwrap();
    scale.spec.get_or_insert_default().replicas = Some(2);
    scale.metadata.resource_version = None;
    api.replace_scale("lives", &PostParams::default(), &scale)
        .await
        .unwrap();
    rolled_out(&client, "lives", 2).await;
    let three = Patch::Merge(json!({"spec": {"replicas": 3}}));
    api.patch_scale("lives", &PatchParams::default(), &three)
        .await
        .unwrap();
    rolled_out(&client, "lives", 3).await;

    let condition = json!({
        "type": "StatusPatched",
        "status": "True",
        "reason": "E2E",
        "message": "set by a test",
    });
    let status = Patch::Strategic(json!({"status": {"conditions": [condition]}}));
    api.patch_status("lives", &PatchParams::default(), &status)
        .await
        .unwrap();
    patch(
        &client,
        "lives",
        json!({"metadata": {"labels": {"seen": "yes"}}}),
    )
    .await;
    set_image(&client, "lives", "two").await;
    rolled_out(&client, "lives", 3).await;
    let conditions = api
        .get_status("lives")
        .await
        .unwrap()
        .status
        .and_then(|status| status.conditions);
    let kinds: BTreeSet<String> = conditions
        .into_iter()
        .flatten()
        .filter_map(|condition| condition.type_)
        .collect();
    assert_eq!(
        kinds,
        ["Available", "Progressing", "StatusPatched"]
            .map(str::to_owned)
            .into()
    );

    eventually("it is replaced", async || {
        let mut object = api.get("lives").await.unwrap();
        object.spec.replicas = Some(1);
        api.replace("lives", &PostParams::default(), &object)
            .await
            .is_ok()
    })
    .await;
    rolled_out(&client, "lives", 1).await;
    let everywhere: Api<Deployment> = Api::all(client.clone());
    let seen = ListParams::default().labels("seen=yes");
    assert_eq!(everywhere.list(&seen).await.unwrap().items.len(), 1);
    api.delete_collection(&DeleteParams::background(), &seen)
        .await
        .unwrap();
    has_sizes(&client, "lives", &[]).await;
    cluster.stop().await;
}

/// `[sig-apps] Deployment RollingUpdateDeployment should delete old pods and create new ones`,
/// `[sig-apps] Deployment deployment should delete old replica sets`,
/// `[sig-apps] Deployment deployment should support rollover`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rollout_takes_over_what_was_there_before() {
    let cluster = Cluster::start().await;
    let client = cluster.client();
    let revision = |number: i64| json!({"deployment.kubernetes.io/revision": number.to_string()});
    let set = json!({
        "metadata": {
            "name": "found",
            "labels": {"app": "takes"},
            "annotations": revision(3_546_343_826_724_305_832),
        },
        "spec": {
            "replicas": 1,
            "selector": {"matchLabels": {"app": "takes"}},
            "template": template("takes", "one"),
        },
    });
    let sets: Api<ReplicaSet> = Api::default_namespaced(client.clone());
    sets.create(&PostParams::default(), &from_value(set).unwrap())
        .await
        .unwrap();
    create(&client, "takes", "two", json!({"replicas": 1})).await;
    rolled_out(&client, "takes", 1).await;
    has_sizes(&client, "takes", &[("one", 0), ("two", 1)]).await;
    let annotations = deployments(&client)
        .get("takes")
        .await
        .unwrap()
        .metadata
        .annotations;
    assert_eq!(json!(annotations), revision(3_546_343_826_724_305_833));

    // A template whose pods never become ready is replaced by the next one at once.
    set_image(&client, "takes", BROKEN).await;
    has_sizes(&client, "takes", &[(BROKEN, 1), ("one", 0), ("two", 1)]).await;
    set_image(&client, "takes", "three").await;
    rolled_out(&client, "takes", 1).await;
    has_sizes(
        &client,
        "takes",
        &[(BROKEN, 0), ("one", 0), ("three", 1), ("two", 0)],
    )
    .await;

    patch(
        &client,
        "takes",
        json!({"spec": {"revisionHistoryLimit": 0}}),
    )
    .await;
    has_sizes(&client, "takes", &[("three", 1)]).await;
    cluster.stop().await;
}

/// `[sig-apps] Deployment deployment should support proportional scaling`
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rollout_that_is_stuck_grows_in_proportion() {
    let cluster = Cluster::start().await;
    let client = cluster.client();
    let strategy =
        json!({"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 3, "maxUnavailable": 2}});
    create(
        &client,
        "grows",
        "one",
        json!({"replicas": 10, "strategy": strategy}),
    )
    .await;
    rolled_out(&client, "grows", 10).await;
    set_image(&client, "grows", BROKEN).await;
    has_sizes(&client, "grows", &[(BROKEN, 5), ("one", 8)]).await;
    patch(&client, "grows", json!({"spec": {"replicas": 30}})).await;
    has_sizes(&client, "grows", &[(BROKEN, 13), ("one", 20)]).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rollout_whose_template_size_and_strategy_change_at_once_ends() {
    let cluster = Cluster::start().await;
    let client = cluster.client();
    create(&client, "changes", "one", json!({"replicas": 3})).await;
    rolled_out(&client, "changes", 3).await;
    set_image(&client, "changes", BROKEN).await;
    has_sizes(&client, "changes", &[(BROKEN, 1), ("one", 3)]).await;
    let template = json!({"spec": {"containers": [{"name": "c", "image": "two"}]}});
    let strategy = json!({"type": "Recreate", "rollingUpdate": null});
    patch(
        &client,
        "changes",
        json!({"spec": {"replicas": 5, "strategy": strategy, "template": template}}),
    )
    .await;
    rolled_out(&client, "changes", 5).await;
    has_sizes(&client, "changes", &[(BROKEN, 0), ("one", 0), ("two", 5)]).await;
    cluster.stop().await;
}

/// `[sig-apps] Deployment RecreateDeployment should delete old pods and create new ones`
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deployment_that_recreates_has_no_old_pod_beside_a_new_one() {
    let cluster = Cluster::start().await;
    let client = cluster.client();
    create(
        &client,
        "anew",
        "one",
        json!({"replicas": 3, "strategy": {"type": "Recreate"}}),
    )
    .await;
    rolled_out(&client, "anew", 3).await;
    let pods: Api<Pod> = Api::default_namespaced(client.clone());
    let listed = pods.list(&ListParams::default()).await.unwrap();
    let name = |pod: &Pod| pod.metadata.name.clone().unwrap();
    let mut old: BTreeSet<String> = listed.items.iter().map(name).collect();
    assert_eq!(old.len(), 3);
    set_image(&client, "anew", "two").await;
    rolled_out(&client, "anew", 3).await;

    // The order of watch events shows which pods existed at the same time.
    let events = pods
        .watch(
            &WatchParams::default(),
            &listed.metadata.resource_version.unwrap(),
        )
        .await
        .unwrap();
    let mut events = std::pin::pin!(events);
    let mut added = 0;
    while added < 3 {
        match events.try_next().await.unwrap().unwrap() {
            WatchEvent::Deleted(pod) => assert!(old.remove(&name(&pod))),
            WatchEvent::Added(_) => {
                assert!(old.is_empty(), "still there: {old:?}");
                added += 1;
            }
            _ => {}
        }
    }
    cluster.stop().await;
}
