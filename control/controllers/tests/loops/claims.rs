//! Claims get volumes, and pods get nodes where their volumes are.

use k8s_openapi::api::core::v1::{Event, Node, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::{
    CSINode, StorageClass, VolumeAttachment, VolumeAttributesClass,
};
use kube::api::{DeleteParams, ListParams, Patch, PatchParams, PostParams};
use kube::{Api, Client};
use serde_json::{Value, json};
use skep_codec::from_value;

use crate::cluster::{Cluster, eventually};

struct Storage {
    claims: Api<PersistentVolumeClaim>,
    volumes: Api<PersistentVolume>,
    pods: Api<Pod>,
    client: Client,
}

impl Storage {
    fn new(client: Client) -> Self {
        Self {
            claims: Api::default_namespaced(client.clone()),
            volumes: Api::all(client.clone()),
            pods: Api::default_namespaced(client.clone()),
            client,
        }
    }

    async fn add_class(&self, name: &str, provisioner: &str) {
        let class = json!({
            "metadata": {"name": name},
            "provisioner": provisioner,
            "volumeBindingMode": "WaitForFirstConsumer",
        });
        let classes: Api<StorageClass> = Api::all(self.client.clone());
        classes
            .create(&PostParams::default(), &from_value(class).unwrap())
            .await
            .unwrap();
    }

    async fn add_claim(&self, name: &str, class: &str, mode: &str) {
        let spec = json!({
            "accessModes": [mode],
            "storageClassName": class,
            "resources": {"requests": {"storage": "1Gi"}},
        });
        let claim = from_value(json!({"metadata": {"name": name}, "spec": spec})).unwrap();
        self.claims
            .create(&PostParams::default(), &claim)
            .await
            .unwrap();
    }

    /// A `local` volume of a node.
    async fn add_volume(&self, name: &str, class: &str, mode: &str, node: &str, more: Value) {
        let fields = json!([{"key": "role", "operator": "In", "values": [node]}]);
        let mut spec = json!({
            "accessModes": [mode], "storageClassName": class, "capacity": {"storage": "2Gi"},
            "local": {"path": "/data"},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": fields}]}},
        });
        more.as_object()
            .into_iter()
            .flatten()
            .for_each(|(key, value)| spec[key] = value.clone());
        let volume = from_value(json!({"metadata": {"name": name}, "spec": spec})).unwrap();
        self.volumes
            .create(&PostParams::default(), &volume)
            .await
            .unwrap();
    }

    async fn add_pod(&self, name: &str, volume: Value) {
        let mut volume = volume;
        volume["name"] = json!("data");
        let spec = json!({"containers": [{"name": "c", "image": "i"}], "volumes": [volume]});
        let pod = from_value(json!({"metadata": {"name": name}, "spec": spec})).unwrap();
        self.pods
            .create(&PostParams::default(), &pod)
            .await
            .unwrap();
    }

    async fn label(&self, node: &str) {
        let nodes: Api<Node> = Api::all(self.client.clone());
        let patch = Patch::Merge(json!({"metadata": {"labels": {"role": node}}}));
        nodes
            .patch(node, &PatchParams::default(), &patch)
            .await
            .unwrap();
    }

    async fn claim_is(&self, name: &str, phase: &str) {
        eventually(&format!("claim {name} is {phase}"), async || {
            let claim = self.claims.get_opt(name).await.unwrap();
            claim.and_then(|claim| claim.status?.phase).as_deref() == Some(phase)
        })
        .await;
    }

    async fn volume_is(&self, name: &str, phase: &str) {
        eventually(&format!("volume {name} is {phase}"), async || {
            let volume = self.volumes.get_opt(name).await.unwrap();
            volume.and_then(|volume| volume.status?.phase).as_deref() == Some(phase)
        })
        .await;
    }

    async fn runs_on(&self, pod: &str, node: &str) {
        eventually(&format!("pod {pod} is on {node}"), async || {
            self.pods
                .get(pod)
                .await
                .unwrap()
                .spec
                .and_then(|spec| spec.node_name)
                .as_deref()
                == Some(node)
        })
        .await;
    }

    async fn waits(&self, pod: &str, why: &str) {
        eventually(&format!("pod {pod} waits: {why}"), async || {
            let status = self.pods.get(pod).await.unwrap().status.unwrap_or_default();
            let mut messages = status
                .conditions
                .iter()
                .flatten()
                .filter_map(|condition| condition.message.as_deref());
            messages.any(|message| message.starts_with(why))
        })
        .await;
    }

    async fn told(&self, object: &str, reason: &str) {
        let events: Api<Event> = Api::default_namespaced(self.client.clone());
        let about =
            ListParams::default().fields(&format!("involvedObject.name={object},reason={reason}"));
        eventually(&format!("an event about {object}: {reason}"), async || {
            !events.list(&about).await.unwrap().items.is_empty()
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_claim_gets_a_volume_and_gives_it_back() {
    let cluster = Cluster::start().await;
    let storage = Storage::new(cluster.client());
    storage.add_claim("data", "manual", "ReadWriteOnce").await;
    storage.told("data", "ProvisioningFailed").await;
    storage
        .add_volume("disk", "manual", "ReadWriteOnce", "any", json!({}))
        .await;
    storage.claim_is("data", "Bound").await;
    storage.volume_is("disk", "Bound").await;
    let bound = storage.claims.get("data").await.unwrap();
    assert_eq!(bound.spec.unwrap().volume_name.as_deref(), Some("disk"));
    assert_eq!(bound.status.unwrap().capacity.unwrap()["storage"].0, "2Gi");
    storage
        .claims
        .delete("data", &DeleteParams::default())
        .await
        .unwrap();
    storage.volume_is("disk", "Released").await;
    // To reuse the data, a user removes the reference to the former claim.
    let patch = Patch::Merge(json!({"spec": {"claimRef": null}}));
    storage
        .volumes
        .patch("disk", &PatchParams::default(), &patch)
        .await
        .unwrap();
    storage.volume_is("disk", "Available").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pod_goes_where_its_volume_is() {
    let cluster = Cluster::start().await;
    cluster.add_node("other", "8").await;
    let storage = Storage::new(cluster.client());
    storage.label("small").await;
    storage.label("other").await;
    storage
        .add_class("local", "kubernetes.io/no-provisioner")
        .await;
    let once = "ReadWriteOncePod";
    storage.add_claim("data", "local", once).await;
    storage.told("data", "WaitForFirstConsumer").await;
    storage
        .add_pod(
            "first",
            json!({"persistentVolumeClaim": {"claimName": "data"}}),
        )
        .await;
    storage
        .waits(
            "first",
            "0/2 nodes are available: 2 node(s) didn't find available persistent volumes to bind.",
        )
        .await;
    storage
        .add_volume("disk", "local", once, "other", json!({}))
        .await;
    storage.runs_on("first", "other").await;
    storage.claim_is("data", "Bound").await;

    storage
        .add_pod(
            "second",
            json!({"persistentVolumeClaim": {"claimName": "data"}}),
        )
        .await;
    let why = "0/2 nodes are available: 2 node(s) unavailable due to PersistentVolumeClaim with ReadWriteOncePod \
               access mode already in-use by another pod.";
    storage.waits("second", why).await;
    storage
        .pods
        .delete("first", &DeleteParams::default())
        .await
        .unwrap();
    storage.runs_on("second", "other").await;
    cluster.stop().await;
}

/// The test acts as the provisioner.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_volume_is_made_for_the_pods_node() {
    let cluster = Cluster::start().await;
    let storage = Storage::new(cluster.client());
    storage.label("small").await;
    storage.add_class("made", "example.com/maker").await;
    let template = json!({
        "spec": {
            "accessModes": ["ReadWriteOnce"],
            "storageClassName": "made",
            "resources": {"requests": {"storage": "1Gi"}},
        },
    });
    storage
        .add_pod(
            "web",
            json!({"ephemeral": {"volumeClaimTemplate": template}}),
        )
        .await;
    storage.told("web-data", "ExternalProvisioning").await;
    let claim = storage.claims.get("web-data").await.unwrap();
    let annotations = claim.metadata.annotations.clone().unwrap();
    assert_eq!(annotations["volume.kubernetes.io/selected-node"], "small");
    assert_eq!(
        annotations["volume.kubernetes.io/storage-provisioner"],
        "example.com/maker"
    );
    assert_eq!(
        storage
            .pods
            .get("web")
            .await
            .unwrap()
            .spec
            .unwrap()
            .node_name,
        None
    );

    let reference = json!({
        "kind": "PersistentVolumeClaim",
        "apiVersion": "v1",
        "namespace": "default",
        "name": "web-data",
        "uid": claim.metadata.uid,
    });
    let more = json!({"claimRef": reference, "persistentVolumeReclaimPolicy": "Delete"});
    storage
        .add_volume("made-1", "made", "ReadWriteOnce", "small", more)
        .await;
    storage.runs_on("web", "small").await;
    storage.claim_is("web-data", "Bound").await;
    storage
        .pods
        .delete("web", &DeleteParams::default())
        .await
        .unwrap();
    eventually("the claim is gone", async || {
        storage.claims.get_opt("web-data").await.unwrap().is_none()
    })
    .await;
    // No provisioner runs that could delete it.
    storage.volume_is("made-1", "Failed").await;
    cluster.stop().await;
}

/// The test acts as the node that mounts the volume.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_volume_is_attached_until_no_node_has_mounted_it() {
    let cluster = Cluster::start().await;
    let storage = Storage::new(cluster.client());
    storage.label("small").await;
    let csi = json!({"local": null, "csi": {"driver": "example.com", "volumeHandle": "h"}});
    storage
        .add_volume("remote", "manual", "ReadWriteOnce", "small", csi)
        .await;
    storage.add_claim("data", "manual", "ReadWriteOnce").await;
    storage.claim_is("data", "Bound").await;
    storage
        .add_pod(
            "web",
            json!({"persistentVolumeClaim": {"claimName": "data"}}),
        )
        .await;
    let attachments: Api<VolumeAttachment> = Api::all(cluster.client());
    let list = async || {
        attachments
            .list(&ListParams::default())
            .await
            .unwrap()
            .items
    };
    eventually("the volume is attached", async || !list().await.is_empty()).await;
    let spec = list().await.remove(0).spec;
    assert_eq!(
        (spec.attacher.as_str(), spec.node_name.as_str()),
        ("example.com", "small")
    );

    let driver = json!({"name": "example.com", "nodeID": "small", "allocatable": {"count": 1}});
    let csi_node =
        from_value(json!({"metadata": {"name": "small"}, "spec": {"drivers": [driver]}})).unwrap();
    Api::<CSINode>::all(cluster.client())
        .create(&PostParams::default(), &csi_node)
        .await
        .unwrap();
    let csi = json!({"local": null, "csi": {"driver": "example.com", "volumeHandle": "more"}});
    storage
        .add_volume("more", "manual", "ReadWriteOnce", "small", csi)
        .await;
    storage.add_claim("more", "manual", "ReadWriteOnce").await;
    storage.claim_is("more", "Bound").await;
    storage
        .add_pod(
            "late",
            json!({"persistentVolumeClaim": {"claimName": "more"}}),
        )
        .await;
    storage
        .waits(
            "late",
            "0/1 nodes are available: 1 node(s) exceed max volume count.",
        )
        .await;
    storage
        .pods
        .delete("late", &DeleteParams::default())
        .await
        .unwrap();

    let nodes: Api<Node> = Api::all(cluster.client());
    let report = async |volumes: Value| {
        let patch = Patch::Merge(json!({"status": {"volumesInUse": volumes}}));
        nodes
            .patch_status("small", &PatchParams::default(), &patch)
            .await
            .unwrap();
    };
    report(json!(["kubernetes.io/csi/example.com^h"])).await;
    storage
        .pods
        .delete("web", &DeleteParams::default())
        .await
        .unwrap();
    eventually("the pod is gone", async || {
        storage.pods.get_opt("web").await.unwrap().is_none()
    })
    .await;
    assert_eq!(list().await.len(), 1);
    report(Value::Null).await;
    eventually("the volume is detached", async || list().await.is_empty()).await;
    cluster.stop().await;
}

/// The test acts as the driver's external-resizer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_attributes_class_is_kept_while_it_is_in_use() {
    let cluster = Cluster::start().await;
    let storage = Storage::new(cluster.client());
    let classes: Api<VolumeAttributesClass> = Api::all(cluster.client());
    for name in ["slow", "fast"] {
        let class = json!({
            "metadata": {"name": name},
            "driverName": "example.com",
            "parameters": {"iops": name},
        });
        classes
            .create(&PostParams::default(), &from_value(class).unwrap())
            .await
            .unwrap();
    }
    let csi = json!({"local": null, "csi": {"driver": "example.com", "volumeHandle": "h"}});
    storage
        .add_volume("disk", "manual", "ReadWriteOnce", "small", csi)
        .await;
    storage.add_claim("data", "manual", "ReadWriteOnce").await;
    storage.claim_is("data", "Bound").await;
    let params = PatchParams::default();
    let modify = async |class: &str| {
        let spec = Patch::Merge(json!({"spec": {"volumeAttributesClassName": class}}));
        storage.claims.patch("data", &params, &spec).await.unwrap();
        storage.volumes.patch("disk", &params, &spec).await.unwrap();
        let status = Patch::Merge(json!({"status": {"currentVolumeAttributesClassName": class}}));
        storage
            .claims
            .patch_status("data", &params, &status)
            .await
            .unwrap();
    };
    let is_gone = async |name: &str| classes.get_opt(name).await.unwrap().is_none();
    modify("slow").await;
    modify("fast").await;
    classes
        .delete("slow", &DeleteParams::default())
        .await
        .unwrap();
    eventually("the unused class is gone", async || is_gone("slow").await).await;

    storage
        .claims
        .delete("data", &DeleteParams::default())
        .await
        .unwrap();
    storage.volume_is("disk", "Released").await;
    let kept = classes
        .delete("fast", &DeleteParams::default())
        .await
        .unwrap()
        .left()
        .unwrap();
    assert_eq!(
        kept.metadata.finalizers.unwrap(),
        ["kubernetes.io/vac-protection"]
    );
    storage
        .volumes
        .patch(
            "disk",
            &params,
            &Patch::Merge(json!({"metadata": {"labels": {"a": "b"}}})),
        )
        .await
        .unwrap();
    assert!(!is_gone("fast").await);
    storage
        .volumes
        .delete("disk", &DeleteParams::default())
        .await
        .unwrap();
    eventually("the volume's class is gone", async || is_gone("fast").await).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiting_pod_is_nominated_and_its_claim_says_when_it_is_unused() {
    let cluster = Cluster::start().await;
    let storage = Storage::new(cluster.client());
    storage.label("small").await;
    storage.add_class("slow", "example.com/slow").await;
    storage.add_claim("data", "slow", "ReadWriteOnce").await;
    storage
        .add_pod("p", json!({"persistentVolumeClaim": {"claimName": "data"}}))
        .await;
    eventually("the pod is nominated", async || {
        json!(storage.pods.get("p").await.unwrap().status)["nominatedNodeName"] == "small"
    })
    .await;
    let reserved = json!({"claimRef": {"namespace": "default", "name": "data"}});
    storage
        .add_volume("v", "slow", "ReadWriteOnce", "small", reserved)
        .await;
    storage.runs_on("p", "small").await;
    let is_unused = async |status: &str| {
        let condition = &json!(storage.claims.get("data").await.unwrap().status)["conditions"][0];
        condition["type"] == "Unused" && condition["status"] == status
    };
    eventually("the claim is used", async || is_unused("False").await).await;
    storage
        .pods
        .delete("p", &DeleteParams::default())
        .await
        .unwrap();
    eventually("the claim is unused", async || is_unused("True").await).await;
    cluster.stop().await;
}
