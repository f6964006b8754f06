//! Garbage collection by owner references.

use k8s_openapi::api::core::v1::{ConfigMap, Event, Namespace};
use k8s_openapi::api::rbac::v1::ClusterRole;
use kube::api::{DeleteParams, ListParams, Patch, PatchParams, PostParams};
use kube::{Api, Client, Resource as _};
use serde_json::json;
use skep_codec::from_value;

use crate::cluster::{Cluster, eventually};

/// Creates an object with these owners. It blocks their foreground deletion.
async fn owned(maps: &Api<ConfigMap>, name: &str, owners: &[&ConfigMap]) -> ConfigMap {
    let owners: Vec<_> = owners
        .iter()
        .map(|owner| owner.owner_ref(&()).unwrap())
        .collect();
    let mut object: ConfigMap =
        from_value(json!({"metadata": {"name": name, "ownerReferences": owners}})).unwrap();
    for owner in object.metadata.owner_references.iter_mut().flatten() {
        owner.block_owner_deletion = Some(true);
    }
    maps.create(&PostParams::default(), &object).await.unwrap()
}

/// `[sig-api-machinery] Garbage collector should not be blocked by dependency circle`,
/// `[sig-api-machinery] Garbage collector should not delete dependents that have both valid owner
/// and owner that's waiting for dependents to be deleted`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ownership_cycles_are_deleted_and_other_owners_block() {
    let cluster = Cluster::start().await;
    let maps: Api<ConfigMap> = Api::namespaced(cluster.client(), "default");
    let a = owned(&maps, "a", &[]).await;
    let b = owned(&maps, "b", &[&a]).await;
    let c = owned(&maps, "c", &[&b]).await;
    let owner = json!([{
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "name": "c",
        "uid": c.metadata.uid,
        "blockOwnerDeletion": true,
    }]);
    let circle = Patch::Merge(json!({"metadata": {"ownerReferences": owner}}));
    maps.patch("a", &PatchParams::default(), &circle)
        .await
        .unwrap();
    maps.delete("a", &DeleteParams::foreground()).await.unwrap();
    eventually("the circle is gone", async || {
        let left = maps.list(&ListParams::default()).await.unwrap().items;
        !left
            .iter()
            .any(|map| matches!(map.metadata.name.as_deref(), Some("a" | "b" | "c")))
    })
    .await;

    let [going, staying] = [
        owned(&maps, "going", &[]).await,
        owned(&maps, "staying", &[]).await,
    ];
    owned(&maps, "ones", &[&going]).await;
    owned(&maps, "boths", &[&going, &staying]).await;
    maps.delete("going", &DeleteParams::foreground())
        .await
        .unwrap();
    eventually("the owner is gone", async || {
        maps.get_opt("going").await.unwrap().is_none()
    })
    .await;
    assert!(maps.get_opt("ones").await.unwrap().is_none());
    let owners = maps
        .get("boths")
        .await
        .unwrap()
        .metadata
        .owner_references
        .unwrap_or_default();
    assert_eq!(
        owners
            .iter()
            .map(|owner| owner.name.as_str())
            .collect::<Vec<_>>(),
        ["staying"]
    );

    // The preferred version is autoscaling/v2.
    let owner = json!([{
        "apiVersion": "autoscaling/v1",
        "kind": "HorizontalPodAutoscaler",
        "name": "gone",
        "uid": "1",
    }]);
    let object =
        from_value(json!({"metadata": {"name": "of-old-version", "ownerReferences": owner}}))
            .unwrap();
    maps.create(&PostParams::default(), &object).await.unwrap();
    eventually("an owner in another version is looked up", async || {
        maps.get_opt("of-old-version").await.unwrap().is_none()
    })
    .await;
    cluster.stop().await;
}

/// The messages of an object's `OwnerRefInvalidNamespace` events.
async fn invalid_namespaces(
    client: &Client,
    namespace: &str,
    kind: &str,
    name: &str,
) -> Vec<String> {
    let events: Api<Event> = Api::namespaced(client.clone(), namespace);
    let fields = format!(
        "reason=OwnerRefInvalidNamespace,involvedObject.kind={kind},involvedObject.name={name}"
    );
    let events = events
        .list(&ListParams::default().fields(&fields))
        .await
        .unwrap()
        .items;
    events
        .into_iter()
        .filter_map(|event| event.message)
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_owner_in_another_namespace_is_reported() {
    let cluster = Cluster::start().await;
    let client = cluster.client();
    let namespace: Namespace = from_value(json!({"metadata": {"name": "other"}})).unwrap();
    Api::all(client.clone())
        .create(&PostParams::default(), &namespace)
        .await
        .unwrap();
    let owner = owned(&Api::namespaced(client.clone(), "other"), "owner", &[]).await;
    let message = |namespace: &str, name: &str, uid: &str| {
        format!(
            "ownerRef [v1/ConfigMap, namespace: {namespace}, name: {name}, uid: {uid}] does not exist in namespace \
             {namespace:?}"
        )
    };

    let maps: Api<ConfigMap> = Api::namespaced(client.clone(), "default");
    owned(&maps, "elsewhere", &[&owner]).await;
    eventually(
        "it is gone, as its owner is not in its namespace",
        async || maps.get_opt("elsewhere").await.unwrap().is_none(),
    )
    .await;
    let uid = owner.metadata.uid.as_deref().unwrap();
    let told = [message("default", "owner", uid)];
    eventually("an event says why", async || {
        invalid_namespaces(&client, "default", "ConfigMap", "elsewhere").await == told
    })
    .await;

    let roles: Api<ClusterRole> = Api::all(client.clone());
    for (role, name, uid) in [
        ("of-one-that-is-there", "owner", uid),
        ("of-one-that-is-not", "gone", "1-2-3"),
    ] {
        let owner = json!([{
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "name": name,
            "uid": uid,
            "blockOwnerDeletion": true,
        }]);
        let object =
            from_value(json!({"metadata": {"name": role, "ownerReferences": owner}, "rules": []}))
                .unwrap();
        roles.create(&PostParams::default(), &object).await.unwrap();
        let told = [message("", name, uid)];
        eventually("an event says that its owner cannot be found", async || {
            invalid_namespaces(&client, "default", "ClusterRole", role).await == told
        })
        .await;
    }
    let owners: Api<ConfigMap> = Api::namespaced(client.clone(), "other");
    owners
        .delete("owner", &DeleteParams::foreground())
        .await
        .unwrap();
    eventually("nothing holds the owner", async || {
        owners.get_opt("owner").await.unwrap().is_none()
    })
    .await;
    for role in ["of-one-that-is-there", "of-one-that-is-not"] {
        assert!(roles.get_opt(role).await.unwrap().is_some(), "{role}");
    }
    cluster.stop().await;
}
