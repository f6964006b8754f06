//! ReplicaSets and ReplicationControllers. Each test runs for both.

use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::core::v1::{Event, Pod, ReplicationController, ResourceQuota};
use kube::api::{
    ApiResource, DeleteParams, DynamicObject, ListParams, Patch, PatchParams, PostParams,
};
use kube::{Api, Client};
use serde_json::{Value, json};
use skep_codec::from_value;

use crate::cluster::{Cluster, eventually};

/// The objects of one of the two kinds.
struct Sets {
    api: Api<DynamicObject>,
    kind: String,
}

impl Sets {
    fn both(client: &Client) -> [Self; 2] {
        [
            ApiResource::erase::<ReplicaSet>(&()),
            ApiResource::erase::<ReplicationController>(&()),
        ]
        .map(|kind| Self {
            api: Api::default_namespaced_with(client.clone(), &kind),
            kind: kind.kind,
        })
    }

    /// A set of `replicas` pods whose label `app` is the set's name.
    async fn create(&self, name: &str, replicas: i32, finalizers: &[&str]) -> DynamicObject {
        let labels = json!({"app": name});
        let selector = if self.kind == "ReplicaSet" {
            json!({"matchLabels": labels})
        } else {
            labels.clone()
        };
        let template = json!({
            "metadata": {"labels": labels, "finalizers": finalizers},
            "spec": {"containers": [{"name": "c", "image": "one"}]},
        });
        let object = from_value(json!({
            "metadata": {"name": name, "labels": labels},
            "spec": {"replicas": replicas, "selector": selector, "template": template},
        }));
        self.api
            .create(&PostParams::default(), &object.unwrap())
            .await
            .unwrap()
    }

    async fn patch(&self, name: &str, patch: Value) {
        self.api
            .patch(name, &PatchParams::default(), &Patch::Merge(patch))
            .await
            .unwrap();
    }

    async fn status(&self, name: &str) -> Value {
        self.api.get(name).await.unwrap().data["status"].clone()
    }

    async fn ready(&self, name: &str, replicas: i32) {
        eventually(
            &format!("{} {name} has {replicas} pods", self.kind),
            async || {
                let status = self.status(name).await;
                let count = |key: &str| status[key].as_i64().unwrap_or(0);
                [
                    count("replicas"),
                    count("readyReplicas"),
                    count("availableReplicas"),
                ] == [i64::from(replicas); 3]
            },
        )
        .await;
    }
}

fn pods(client: &Client) -> Api<Pod> {
    Api::default_namespaced(client.clone())
}

async fn of_app(client: &Client, app: &str) -> Vec<Pod> {
    pods(client)
        .list(&ListParams::default().labels(&format!("app={app}")))
        .await
        .unwrap()
        .items
}

/// The kind of a pod's controller.
fn controller(pod: &Pod) -> Option<&str> {
    let owners = pod.metadata.owner_references.iter().flatten();
    owners
        .filter(|owner| owner.controller == Some(true))
        .map(|owner| owner.kind.as_str())
        .next()
}

/// `[sig-apps] ReplicaSet should adopt matching pods on creation and release no longer matching
/// pods`, `[sig-apps] ReplicationController should adopt matching pods on creation`, `[sig-apps]
/// ReplicationController should release no longer matching pods`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pods_are_adopted_and_released() {
    let cluster = Cluster::start().await;
    let client = cluster.client();
    for sets in Sets::both(&client) {
        let pod = json!({
            "metadata": {"name": "found", "labels": {"app": "adopts"}},
            "spec": {"containers": [{"name": "c", "image": "one"}]},
        });
        pods(&client)
            .create(&PostParams::default(), &from_value(pod).unwrap())
            .await
            .unwrap();
        sets.create("adopts", 1, &[]).await;
        sets.ready("adopts", 1).await;
        let all = of_app(&client, "adopts").await;
        assert_eq!(
            all.iter().map(controller).collect::<Vec<_>>(),
            [Some(sets.kind.as_str())]
        );
        assert_eq!(all[0].metadata.name.as_deref(), Some("found"));

        let strays = Patch::Merge(json!({"metadata": {"labels": {"app": "strayed"}}}));
        pods(&client)
            .patch("found", &PatchParams::default(), &strays)
            .await
            .unwrap();
        eventually("the pod has no controller", async || {
            controller(&pods(&client).get("found").await.unwrap()).is_none()
        })
        .await;
        eventually("another takes its place", async || {
            of_app(&client, "adopts").await.len() == 1
        })
        .await;
        sets.api
            .delete("adopts", &DeleteParams::background())
            .await
            .unwrap();
        pods(&client)
            .delete("found", &DeleteParams::default())
            .await
            .unwrap();
        eventually("all is gone", async || {
            pods(&client)
                .list(&ListParams::default())
                .await
                .unwrap()
                .items
                .is_empty()
        })
        .await;
    }
    cluster.stop().await;
}

/// `[sig-apps] ReplicationController should surface a failure condition on a common issue like
/// exceeded quota`
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_set_says_why_it_has_too_few_pods() {
    let cluster = Cluster::start().await;
    let client = cluster.client();
    let quota: ResourceQuota =
        from_value(json!({"metadata": {"name": "two"}, "spec": {"hard": {"pods": "2"}}})).unwrap();
    let quotas: Api<ResourceQuota> = Api::default_namespaced(client.clone());
    quotas.create(&PostParams::default(), &quota).await.unwrap();
    for sets in Sets::both(&client) {
        // As upstream, a set notices released quota only after its backoff, which can take minutes.
        let is_unused =
            async || json!(quotas.get("two").await.unwrap())["status"]["used"]["pods"] == "0";
        eventually("the quota is unused", is_unused).await;
        sets.create("many", 3, &[]).await;
        eventually("the set says that it fails", async || {
            let status = sets.status("many").await;
            let condition = &status["conditions"][0];
            let message = condition["message"].as_str().unwrap_or_default();
            condition["type"] == "ReplicaFailure"
                && condition["reason"] == "FailedCreate"
                && message.contains("exceeded quota: two")
        })
        .await;
        sets.patch("many", json!({"spec": {"replicas": 2}})).await;
        sets.ready("many", 2).await;
        eventually("the failure is over", async || {
            sets.status("many").await["conditions"].is_null()
        })
        .await;
        sets.api
            .delete("many", &DeleteParams::background())
            .await
            .unwrap();
        eventually("its pods are gone", async || {
            of_app(&client, "many").await.is_empty()
        })
        .await;
    }
    cluster.stop().await;
}

/// `[sig-api-machinery] Garbage collector should delete pods created by rc when not orphaning`,
/// `[sig-api-machinery] Garbage collector should orphan pods created by rc if delete options say
/// so`, `[sig-api-machinery] Garbage collector should keep the rc around until all its pods are
/// deleted if the deleteOptions says so`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deleted_set_takes_its_pods_leaves_them_or_waits_for_them() {
    let cluster = Cluster::start().await;
    let client = cluster.client();
    for sets in Sets::both(&client) {
        let gone = async |name: &str| {
            eventually(&format!("{name} is gone"), async || {
                sets.api.get_opt(name).await.unwrap().is_none()
            })
            .await;
        };
        sets.create("takes", 2, &[]).await;
        sets.create("leaves", 2, &[]).await;
        sets.create("waits", 2, &["example.com/held"]).await;
        for name in ["takes", "leaves", "waits"] {
            sets.ready(name, 2).await;
        }
        sets.api
            .delete("takes", &DeleteParams::background())
            .await
            .unwrap();
        sets.api
            .delete("leaves", &DeleteParams::orphan())
            .await
            .unwrap();
        sets.api
            .delete("waits", &DeleteParams::foreground())
            .await
            .unwrap();
        gone("takes").await;
        eventually("its pods are gone", async || {
            of_app(&client, "takes").await.is_empty()
        })
        .await;
        gone("leaves").await;
        let left = of_app(&client, "leaves").await;
        assert_eq!(left.len(), 2);
        assert!(
            left.iter()
                .all(|pod| pod.metadata.owner_references.is_none()),
            "{left:?}"
        );

        eventually("its pods are going", async || {
            of_app(&client, "waits")
                .await
                .iter()
                .all(|pod| pod.metadata.deletion_timestamp.is_some())
        })
        .await;
        let waits = sets.api.get("waits").await.unwrap();
        assert_eq!(
            waits.metadata.finalizers.unwrap_or_default(),
            ["foregroundDeletion"]
        );
        for pod in of_app(&client, "waits").await {
            let release = Patch::Merge(json!({"metadata": {"finalizers": null}}));
            pods(&client)
                .patch(
                    &pod.metadata.name.unwrap(),
                    &PatchParams::default(),
                    &release,
                )
                .await
                .unwrap();
        }
        gone("waits").await;
        assert!(of_app(&client, "waits").await.is_empty());
        pods(&client)
            .delete_collection(&DeleteParams::default(), &ListParams::default())
            .await
            .unwrap();
        eventually("the orphans are gone", async || {
            of_app(&client, "leaves").await.is_empty()
        })
        .await;
    }
    cluster.stop().await;
}

/// `[sig-apps] ReplicationController should test the lifecycle of a ReplicationController`,
/// `[sig-apps] ReplicaSet Replace and Patch tests`, `[sig-apps] ReplicaSet Replicaset should have a
/// working scale subresource`, `[sig-apps] ReplicaSet should list and delete a collection of
/// ReplicaSets`, `[sig-apps] ReplicaSet should validate Replicaset Status endpoints`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_set_is_replaced_patched_scaled_and_deleted_with_others() {
    let cluster = Cluster::start().await;
    let client = cluster.client();
    for sets in Sets::both(&client) {
        sets.create("lives", 1, &[]).await;
        sets.ready("lives", 1).await;
        let mut scale = sets.api.get_scale("lives").await.unwrap();
        assert_eq!(
            scale
                .status
                .as_ref()
                .and_then(|status| status.selector.as_deref()),
            Some("app=lives")
        );
        scale.spec.get_or_insert_default().replicas = Some(2);
        scale.metadata.resource_version = None;
        sets.api
            .replace_scale("lives", &PostParams::default(), &scale)
            .await
            .unwrap();
        sets.ready("lives", 2).await;
        let patch = Patch::Merge(json!({"spec": {"replicas": 3}}));
        sets.api
            .patch_scale("lives", &PatchParams::default(), &patch)
            .await
            .unwrap();
        sets.ready("lives", 3).await;

        let image = json!({
            "spec": {
                "replicas": 2,
                "template": {"spec": {"containers": [{"name": "c", "image": "two"}]}},
            },
        });
        sets.api
            .patch("lives", &PatchParams::default(), &Patch::Strategic(image))
            .await
            .unwrap();
        sets.ready("lives", 2).await;
        eventually("it is replaced", async || {
            // The status may change meanwhile: try again after a conflict, as clients do.
            let mut object = sets.api.get("lives").await.unwrap();
            assert_eq!(
                object.data["spec"]["template"]["spec"]["containers"][0]["image"],
                "two"
            );
            object.data["spec"]["replicas"] = json!(1);
            sets.api
                .replace("lives", &PostParams::default(), &object)
                .await
                .is_ok()
        })
        .await;
        sets.ready("lives", 1).await;

        // A condition that another client set stays.
        let condition = json!([{
            "type": "Watched",
            "lastTransitionTime": null,
            "status": "True",
            "reason": "E2E",
            "message": "set by a test",
        }]);
        let status = Patch::Merge(json!({"status": {"conditions": condition}}));
        let patched = sets
            .api
            .patch_status("lives", &PatchParams::default(), &status)
            .await
            .unwrap();
        assert_eq!(patched.data["status"]["conditions"], condition);
        sets.patch("lives", json!({"spec": {"replicas": 2}})).await;
        sets.ready("lives", 2).await;
        assert_eq!(sets.status("lives").await["conditions"], condition);

        sets.create("others", 0, &[]).await;
        let of_both = ListParams::default().labels("app in (lives, others)");
        assert_eq!(sets.api.list(&of_both).await.unwrap().items.len(), 2);
        sets.api
            .delete_collection(&DeleteParams::background(), &of_both)
            .await
            .unwrap();
        eventually("both are gone", async || {
            sets.api.list(&of_both).await.unwrap().items.is_empty()
        })
        .await;
        eventually("their pods are gone", async || {
            of_app(&client, "lives").await.is_empty()
        })
        .await;
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_largest_replica_count_leaves_a_bounded_number_of_pods_pending() {
    let cluster = Cluster::start().await;
    let client = cluster.client();
    let [sets, _] = Sets::both(&client);
    let volume = |index| {
        json!({
            "name": format!("v{index}"),
            "persistentVolumeClaim": {"claimName": "missing"},
        })
    };
    let pod = json!({
        "containers": [{"name": "c", "image": "one"}],
        "volumes": (0..250).map(volume).collect::<Value>(),
    });
    sets.create("many", 0, &[]).await;
    sets.patch(
        "many",
        json!({"spec": {"replicas": i32::MAX, "template": {"spec": pod}}}),
    )
    .await;
    let events = Api::<Event>::default_namespaced(client.clone());
    eventually("the controller stops at the limit", async || {
        let failed = events
            .list(&ListParams::default().fields("reason=FailedCreate"))
            .await
            .unwrap();
        failed.iter().any(|event| {
            event
                .message
                .as_ref()
                .unwrap()
                .ends_with("may have 40 pending pods of this size")
        })
    })
    .await;
    assert_eq!(
        pods(&client)
            .list_metadata(&ListParams::default())
            .await
            .unwrap()
            .items
            .len(),
        40
    );
    cluster.stop().await;
}
