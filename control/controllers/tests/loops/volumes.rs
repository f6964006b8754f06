//! PersistentVolumes and PersistentVolumeClaims.

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use kube::Api;
use kube::api::{
    ApiResource, DeleteParams, DynamicObject, ListParams, Patch, PatchParams, PostParams,
};
use serde_json::{Value, json};
use skep_codec::from_value;

use crate::cluster::{Cluster, eventually};

/// `[sig-storage] PersistentVolumes CSI Conformance should run through the lifecycle of a PV and a
/// PVC`, `[sig-storage] PersistentVolumes CSI Conformance should apply changes to a pv/pvc status`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn volume_and_claim_lifecycle() {
    let cluster = Cluster::start().await;
    let client = cluster.client();
    let shared = json!({"accessModes": ["ReadWriteOnce"], "storageClassName": "none"});
    let mut volume = shared.clone();
    volume["capacity"] = json!({"storage": "1Gi"});
    volume["csi"] = json!({"driver": "example.com", "volumeHandle": "a"});
    let mut claim = shared;
    claim["resources"] = json!({"requests": {"storage": "1Gi"}});
    let kinds = [
        (
            Api::all_with(client.clone(), &ApiResource::erase::<PersistentVolume>(&())),
            volume,
        ),
        (
            Api::default_namespaced_with(
                client.clone(),
                &ApiResource::erase::<PersistentVolumeClaim>(&()),
            ),
            claim,
        ),
    ];
    for (api, spec) in &kinds {
        goes_through_its_life(api, spec).await;
    }
    cluster.stop().await;
}

async fn goes_through_its_life(api: &Api<DynamicObject>, spec: &Value) {
    let create = async |name: &str| {
        let object = from_value(
            json!({"metadata": {"name": name, "labels": {"test": "yes"}}, "spec": spec}),
        );
        api.create(&PostParams::default(), &object.unwrap())
            .await
            .unwrap()
    };
    create("a").await;
    // A volume is written once more when the controller has seen it.
    eventually("it is known", async || {
        spec["csi"].is_null() || api.get("a").await.unwrap().data["status"]["phase"] == "Available"
    })
    .await;
    let patch = Patch::Merge(json!({"metadata": {"labels": {"patched": "yes"}}}));
    let mut patched = api
        .patch("a", &PatchParams::default(), &patch)
        .await
        .unwrap();
    patched
        .metadata
        .labels
        .as_mut()
        .unwrap()
        .insert("updated".to_owned(), "yes".to_owned());
    api.replace("a", &PostParams::default(), &patched)
        .await
        .unwrap();

    let condition = json!([{
        "type": "Seen",
        "status": "True",
        "reason": "E2E",
        "message": "set by a test",
        "lastProbeTime": null,
        "lastTransitionTime": null,
    }]);
    let status = if spec["csi"].is_null() {
        json!({"conditions": condition})
    } else {
        json!({"message": "set"})
    };
    let patch = Patch::Merge(json!({"status": status}));
    let mut read = api
        .patch_status("a", &PatchParams::default(), &patch)
        .await
        .unwrap();
    for (field, value) in status.as_object().unwrap() {
        assert_eq!(&read.data["status"][field], value);
        read.data["status"][field] = Value::Null;
    }
    let replaced = api
        .replace_status("a", &PostParams::default(), &read)
        .await
        .unwrap();
    assert!(
        status
            .as_object()
            .unwrap()
            .keys()
            .all(|field| replaced.data["status"][field].is_null())
    );

    create("b").await;
    let mine = ListParams::default().labels("test=yes");
    assert_eq!(api.list(&mine).await.unwrap().items.len(), 2);
    api.delete("a", &DeleteParams::default()).await.unwrap();
    eventually("one is gone", async || {
        api.list(&mine).await.unwrap().items.len() == 1
    })
    .await;
    api.delete_collection(&DeleteParams::default(), &mine)
        .await
        .unwrap();
    eventually("all are gone", async || {
        api.list(&mine).await.unwrap().items.is_empty()
    })
    .await;
}
