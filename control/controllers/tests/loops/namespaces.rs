//! Deletion of namespaces.

use k8s_openapi::api::core::v1::{ConfigMap, Namespace, Pod};
use kube::Api;
use kube::api::{DeleteParams, Patch, PatchParams, PostParams};
use serde_json::json;
use skep_codec::from_value;

use crate::cluster::{Cluster, eventually};

/// `[sig-api-machinery] OrderedNamespaceDeletion namespace deletion should delete pod first`
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pods_go_first_and_the_conditions_say_what_remains() {
    let cluster = Cluster::start().await;
    let client = cluster.client();
    let namespaces: Api<Namespace> = Api::all(client.clone());
    let params = PostParams::default();
    namespaces
        .create(
            &params,
            &from_value(json!({"metadata": {"name": "ends"}})).unwrap(),
        )
        .await
        .unwrap();
    let maps: Api<ConfigMap> = Api::namespaced(client.clone(), "ends");
    maps.create(
        &params,
        &from_value(json!({"metadata": {"name": "waits"}})).unwrap(),
    )
    .await
    .unwrap();
    let pods: Api<Pod> = Api::namespaced(client, "ends");
    let pod = json!({"metadata": {"name": "held", "finalizers": ["example.com/hold"]},
        "spec": {"containers": [{"name": "c", "image": "i"}]}});
    eventually("the service account is there", async || {
        pods.create(&params, &from_value(pod.clone()).unwrap())
            .await
            .is_ok()
    })
    .await;
    namespaces
        .delete("ends", &DeleteParams::default())
        .await
        .unwrap();

    let conditions = async || {
        let status = namespaces
            .get("ends")
            .await
            .unwrap()
            .status
            .unwrap_or_default();
        status.conditions.unwrap_or_default()
    };
    eventually("the namespace has conditions", async || {
        !conditions().await.is_empty()
    })
    .await;
    let told: Vec<_> = conditions()
        .await
        .into_iter()
        .map(|told| (told.type_, told.status))
        .collect();
    let told: Vec<_> = told
        .iter()
        .map(|(type_, status)| (type_.as_str(), status.as_str()))
        .collect();
    assert_eq!(
        told,
        [
            ("NamespaceDeletionDiscoveryFailure", "False"),
            ("NamespaceDeletionGroupVersionParsingFailure", "False"),
            ("NamespaceDeletionContentFailure", "False"),
            ("NamespaceContentRemaining", "True"),
            ("NamespaceFinalizersRemaining", "True"),
        ]
    );
    let remaining = conditions().await[3].message.clone().unwrap();
    assert!(
        remaining.contains("pods. has 1 resource instances"),
        "{remaining}"
    );
    assert!(
        pods.get("held")
            .await
            .unwrap()
            .metadata
            .deletion_timestamp
            .is_some()
    );
    assert!(
        maps.get("waits")
            .await
            .unwrap()
            .metadata
            .deletion_timestamp
            .is_none()
    );

    let free = Patch::Merge(json!({"metadata": {"finalizers": null}}));
    pods.patch("held", &PatchParams::default(), &free)
        .await
        .unwrap();
    eventually("the namespace is gone", async || {
        namespaces.get_opt("ends").await.unwrap().is_none()
    })
    .await;
    cluster.stop().await;
}
