//! StorageVersionMigrations, and the bundle of the API server's CAs.

use k8s_openapi::api::certificates::v1::ClusterTrustBundle;
use k8s_openapi::api::storagemigration::v1::StorageVersionMigration;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::api::{DeleteParams, DynamicObject, ListParams, Patch, PatchParams, PostParams};
use kube::core::{ApiResource, GroupVersionKind};
use kube::{Api, Client, ResourceExt as _};
use serde_json::{Value, json};
use skep_codec::from_value;

use crate::cluster::{CA, Cluster, eventually};

const DEFINITION: &str = "widgets.example.com";

/// `v2` is served once it is the storage version.
fn versions(storage: &str) -> Value {
    let schema = json!({"openAPIV3Schema": {"type": "object"}});
    let version = |name: &str| {
        json!({
            "name": name,
            "served": name <= storage,
            "storage": name == storage,
            "schema": schema,
        })
    };
    json!(["v1", "v2"].map(version))
}

/// Runs a migration, and returns the condition with which it ends.
async fn migrate(client: &Client, name: &str, group: &str, resource: &str) -> String {
    let migrations: Api<StorageVersionMigration> = Api::all(client.clone());
    let migration = json!({
        "metadata": {"name": name},
        "spec": {"resource": {"group": group, "resource": resource}},
    });
    migrations
        .create(&PostParams::default(), &from_value(migration).unwrap())
        .await
        .unwrap();
    let mut outcome = None;
    eventually("the migration ends", async || {
        let conditions = migrations
            .get(name)
            .await
            .unwrap()
            .status
            .unwrap_or_default()
            .conditions;
        outcome = conditions
            .into_iter()
            .flatten()
            .find(|condition| condition.status == "True" && condition.type_ != "Running");
        outcome.is_some()
    })
    .await;
    outcome.unwrap().type_
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_migration_rewrites_outdated_objects_and_shortens_the_stored_versions() {
    let cluster = Cluster::start().await;
    let client = cluster.client();
    let definitions: Api<CustomResourceDefinition> = Api::all(client.clone());
    let spec = json!({
        "group": "example.com",
        "scope": "Namespaced",
        "names": {"plural": "widgets", "kind": "Widget"},
        "versions": versions("v1"),
    });
    let definition = from_value(json!({"metadata": {"name": DEFINITION}, "spec": spec})).unwrap();
    definitions
        .create(&PostParams::default(), &definition)
        .await
        .unwrap();
    let resource =
        |version| ApiResource::from_gvk(&GroupVersionKind::gvk("example.com", version, "Widget"));
    let api =
        |version| Api::<DynamicObject>::default_namespaced_with(client.clone(), &resource(version));
    let widgets = api("v1");
    let create = async |version: &'static str, name: &str| {
        api(version)
            .create(
                &PostParams::default(),
                &DynamicObject::new(name, &resource(version)),
            )
            .await
    };
    eventually("v1 is served", async || create("v1", "old").await.is_ok()).await;
    let patch = Patch::Merge(json!({"spec": {"versions": versions("v2")}}));
    definitions
        .patch(DEFINITION, &PatchParams::default(), &patch)
        .await
        .unwrap();
    eventually("v2 is served", async || create("v2", "new").await.is_ok()).await;
    let revisions = async || -> Vec<Option<String>> {
        widgets
            .list(&ListParams::default())
            .await
            .unwrap()
            .iter()
            .map(|widget| widget.resource_version())
            .collect()
    };
    let stored = async || {
        definitions
            .get(DEFINITION)
            .await
            .unwrap()
            .status
            .unwrap()
            .stored_versions
            .unwrap()
    };
    let before = revisions().await;
    assert_eq!(stored().await, ["v1", "v2"]);

    assert_eq!(
        migrate(&client, "first", "example.com", "widgets").await,
        "Succeeded"
    );
    let after = revisions().await;
    assert_eq!(
        (before[0] == after[0], before[1] == after[1]),
        (true, false),
        "only the old one is written"
    );
    assert_eq!(stored().await, ["v2"]);
    assert_eq!(
        migrate(&client, "second", "example.com", "widgets").await,
        "Succeeded"
    );
    assert_eq!(revisions().await, after);
    assert_eq!(
        migrate(
            &client,
            "roles",
            "rbac.authorization.k8s.io",
            "clusterroles"
        )
        .await,
        "Succeeded"
    );
    assert_eq!(migrate(&client, "unstored", "", "bindings").await, "Failed");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_api_servers_signer_has_exactly_one_bundle() {
    let cluster = Cluster::start().await;
    let bundles: Api<ClusterTrustBundle> = Api::all(cluster.client());
    let only = async || {
        let mut all = Vec::new();
        eventually("there is one bundle", async || {
            all = bundles.list(&ListParams::default()).await.unwrap().items;
            all.len() == 1
        })
        .await;
        all.remove(0)
    };
    let first = only().await;
    assert_eq!(first.spec.trust_bundle, *CA);
    let name = "kubernetes.io:kube-apiserver-serving:old";
    let old = from_value(json!({"metadata": {"name": name}, "spec": first.spec})).unwrap();
    bundles.create(&PostParams::default(), &old).await.unwrap();
    assert_eq!(only().await.name_any(), first.name_any());
    bundles
        .delete(&first.name_any(), &DeleteParams::default())
        .await
        .unwrap();
    assert_eq!(only().await.name_any(), first.name_any());
    cluster.stop().await;
}
