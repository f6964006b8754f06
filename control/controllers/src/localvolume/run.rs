//! The controller. Its keys are claims and volumes.

use std::collections::BTreeMap;
use std::sync::Arc;

use http::{Method, Request};
use k8s_openapi::api::core::v1::{Node, ObjectReference, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kube::Client;
use kube::api::DeleteParams;
use serde_json::{Value, json};
use skep_informer::{Recorder, reference};
use skep_reconcile::Reconciler;
use skep_registry::{SELECTED_NODE, claim_class, volume_name};

use super::LOCAL_VOLUME_DRIVER;
use super::plan::{self, Created, FINALIZER, Observed, Plan, new_volume, node_of, volume_name_for};
use super::resize::{self, NO_ATTRIBUTES, Step};
use crate::context::{Context, normal, now, warning};
use crate::error::Error;
use crate::objects::{ObjectKey, Objects, name};
use crate::persistentvolume::Key;

pub(crate) async fn run(context: Context) {
    let controller = Controller {
        client: context.client.clone(),
        claims: Objects::namespaced(&context.informers),
        volumes: Objects::cluster(&context.informers),
        classes: Objects::cluster(&context.informers),
        nodes: Objects::cluster(&context.informers),
        recorder: context.recorder("local-volume-controller"),
    };
    let queue = context.queue::<Controller>("localvolume");
    let keys = queue.clone();
    controller.claims.informer().on_change(move |change| {
        if let Some(claim) = &change.new {
            keys.add(
                Key::Claim(ObjectKey::of(claim.as_ref())),
                "PersistentVolumeClaim",
            );
        }
    });
    let keys = queue.clone();
    controller.volumes.informer().on_change(move |change| {
        if let Some(volume) = &change.new {
            keys.add(
                Key::Volume(name(volume.as_ref()).to_owned()),
                "PersistentVolume",
            );
        }
    });
    // The deletion of a volume waits for its node to answer, or to be deleted.
    let by_node = controller
        .volumes
        .informer()
        .index("local-node", |volume| Vec::from_iter(node_of(volume)));
    let keys = queue.clone();
    controller.nodes.informer().on_change(move |change| {
        let (Some(node), None) = (&change.old, &change.new) else {
            return;
        };
        for volume in by_node.get(name(node.as_ref())) {
            keys.add(Key::Volume(name(volume.as_ref()).to_owned()), "Node");
        }
    });
    context.run(controller, queue).await;
}

struct Controller {
    client: Client,
    claims: Objects<PersistentVolumeClaim>,
    volumes: Objects<PersistentVolume>,
    classes: Objects<StorageClass>,
    nodes: Objects<Node>,
    recorder: Recorder,
}

impl Controller {
    /// Sends a request to a node's kubelet. The error contains the driver's response.
    async fn ask(
        &self,
        node: &str,
        method: Method,
        volume: &str,
        body: Option<&Value>,
    ) -> Result<String, Error> {
        let uri = format!("/api/v1/nodes/{node}/proxy/volumes/{LOCAL_VOLUME_DRIVER}/{volume}");
        let body = body
            .map(|body| body.to_string().into_bytes())
            .unwrap_or_default();
        let request = Request::builder()
            .method(method)
            .uri(uri)
            .header("content-type", "application/json")
            .body(body);
        let answer = match request {
            Ok(request) => self.client.request_text(request).await,
            Err(error) => Err(kube::Error::HttpError(error)),
        };
        let object = format!("volume {volume} on node {node}");
        answer.map_err(|source| Error::api("provision", object, source))
    }

    async fn create(
        &self,
        observed: &Observed,
        nodes: &[String],
        wanted: &Value,
    ) -> Result<(), Error> {
        let Observed::Claim {
            claim,
            class: Some(class),
            ..
        } = observed
        else {
            return Ok(());
        };
        let volume = volume_name_for(claim);
        let error = match self.create_on(nodes, &volume, wanted).await {
            Ok(created) => {
                self.volumes
                    .create(&new_volume(claim, class, created))
                    .await?;
                let message = format!("Successfully provisioned volume {volume}");
                normal(
                    &self.recorder,
                    reference(claim.as_ref()),
                    "ProvisioningSucceeded",
                    message,
                );
                return Ok(());
            }
            Err(error) => error,
        };
        let class = name(class.as_ref());
        let message = format!(
            "failed to provision volume with StorageClass {class:?}: {}",
            error.answer()
        );
        warning(
            &self.recorder,
            reference(claim.as_ref()),
            "ProvisioningFailed",
            message,
        );
        let mut released = claim.as_ref().clone();
        match released
            .metadata
            .annotations
            .get_or_insert_default()
            .remove(SELECTED_NODE)
        {
            // The scheduler chooses a node again.
            Some(_) => self.claims.replace(&released).await.map(drop),
            None => Err(error),
        }
    }

    /// Creates a volume on the first node that has room for it.
    async fn create_on(
        &self,
        nodes: &[String],
        volume: &str,
        wanted: &Value,
    ) -> Result<Created, Error> {
        let unusable = |object: String, message: String| Error::Unusable { object, message };
        let mut last = unusable(
            format!("volume {volume}"),
            "no node with the driver is eligible for the volume".to_owned(),
        );
        for node in nodes {
            match self.ask(node, Method::PUT, volume, Some(wanted)).await {
                Err(error) if error.is_out_of_storage() => last = error,
                answer => {
                    let created: Created = serde_json::from_str(&answer?).map_err(|error| {
                        unusable(format!("node {node}"), format!("invalid response: {error}"))
                    })?;
                    return Ok(created.confined(volume, node));
                }
            }
        }
        Err(last)
    }

    /// All nodes, those with the fewest volumes first.
    fn nodes(&self) -> Vec<Arc<Node>> {
        let mut counts: BTreeMap<String, usize> = BTreeMap::new();
        for node in self
            .volumes
            .all()
            .iter()
            .filter_map(|volume| node_of(volume))
        {
            *counts.entry(node).or_default() += 1;
        }
        let mut nodes = self.nodes.all();
        nodes.sort_by_key(|node| counts.get(name(node.as_ref())).copied().unwrap_or(0));
        nodes
    }

    async fn resize(
        &self,
        claim: &PersistentVolumeClaim,
        volume: &PersistentVolume,
        step: &Step,
    ) -> Result<(), Error> {
        match step {
            Step::Begin(size) => {
                self.claims
                    .update_status(claim, |claim| resize::mark_in_progress(claim, size, now()))
                    .await?;
                normal(
                    &self.recorder,
                    reference(claim),
                    "Resizing",
                    format!("Resizing volume {}", name(volume)),
                );
                Ok(())
            }
            Step::Expand(size) => self.expand(claim, volume, size).await,
            Step::Modify(new) => {
                self.claims
                    .update_status(claim, |claim| {
                        resize::mark_modification(claim, new.as_ref(), now());
                    })
                    .await?;
                if new.is_some() {
                    warning(
                        &self.recorder,
                        reference(claim),
                        "VolumeModifyFailed",
                        NO_ATTRIBUTES.to_owned(),
                    );
                }
                Ok(())
            }
        }
    }

    async fn expand(
        &self,
        claim: &PersistentVolumeClaim,
        volume: &PersistentVolume,
        size: &Quantity,
    ) -> Result<(), Error> {
        let size_bytes = json!(
            skep_kubernetes::Quantity::try_from(size)
                .unwrap_or_default()
                .value()
        );
        let node = node_of(volume).unwrap_or_default();
        let path = format!("{}/size", name(volume));
        if let Err(error) = self.ask(&node, Method::PUT, &path, Some(&size_bytes)).await {
            let why = error.answer();
            let message = format!("resize volume {:?} failed: {why}", name(volume));
            warning(
                &self.recorder,
                reference(claim),
                "VolumeResizeFailed",
                message,
            );
            if error.is_out_of_storage() {
                self.claims
                    .update_status(claim, |claim| resize::mark_infeasible(claim, &why, now()))
                    .await?;
            }
            return Err(error);
        }
        self.volumes
            .merge(volume, &json!({"spec": {"capacity": {"storage": size}}}))
            .await?;
        self.claims
            .update_status(claim, |claim| resize::mark_finished(claim, size))
            .await?;
        normal(
            &self.recorder,
            reference(claim),
            "VolumeResizeSuccessful",
            "Resize volume succeeded".to_owned(),
        );
        Ok(())
    }

    async fn delete(&self, volume: &PersistentVolume, node: Option<&str>) -> Result<(), Error> {
        if let Some(node) = node {
            let csi = volume.spec.as_ref().and_then(|spec| spec.csi.as_ref());
            let handle = csi
                .map(|csi| csi.volume_handle.as_str())
                .unwrap_or_default();
            if let Err(error) = self.ask(node, Method::DELETE, handle, None).await {
                warning(
                    &self.recorder,
                    reference(volume),
                    "VolumeFailedDelete",
                    error.answer(),
                );
                return Err(error);
            }
        }
        self.volumes.delete(volume, DeleteParams::default()).await?;
        let Some(current) = self.volumes.get(&ObjectKey::of(volume)) else {
            return Ok(());
        };
        let mut freed = current.as_ref().clone();
        freed
            .metadata
            .finalizers
            .get_or_insert_default()
            .retain(|finalizer| finalizer != FINALIZER);
        self.volumes.replace(&freed).await.map(drop)
    }
}

impl Reconciler for Controller {
    type Key = Key;
    type Observed = Observed;
    type Plan = Plan;
    type Applied = ();
    type Error = Error;

    fn keys(&self) -> Vec<Key> {
        let claims = self.claims.keys().into_iter().map(Key::Claim);
        claims
            .chain(
                self.volumes
                    .keys()
                    .into_iter()
                    .map(|volume| Key::Volume(volume.name)),
            )
            .collect()
    }

    fn regarding(&self, key: &Key) -> Option<ObjectReference> {
        match key {
            Key::Claim(claim) => self.claims.regarding(claim),
            Key::Volume(name) => self.volumes.regarding(&ObjectKey::new("", name)),
        }
    }

    async fn observe(&self, key: &Key) -> Result<Option<Observed>, Error> {
        Ok(match key {
            Key::Claim(key) => self.claims.get(key).map(|claim| {
                let class = claim_class(&claim)
                    .and_then(|class| self.classes.get(&ObjectKey::new("", class)));
                let volume = self
                    .volumes
                    .get(&ObjectKey::new("", &volume_name_for(&claim)));
                let is_new = volume.is_none() && volume_name(&claim).is_none();
                Observed::Claim {
                    claim,
                    class,
                    volume,
                    nodes: if is_new { self.nodes() } else { Vec::new() },
                }
            }),
            Key::Volume(volume) => self.volumes.get(&ObjectKey::new("", volume)).map(|volume| {
                let node =
                    node_of(&volume).and_then(|node| self.nodes.get(&ObjectKey::new("", &node)));
                Observed::Volume {
                    has_node: node.is_some(),
                    volume,
                }
            }),
        })
    }

    fn plan(observed: &Observed) -> Plan {
        plan::plan(observed)
    }

    async fn apply(&self, _: &Key, observed: &Observed, plan: &Plan) -> Result<(), Error> {
        match (plan, observed) {
            (Plan::Create { nodes, wanted }, _) => self.create(observed, nodes, wanted).await,
            (Plan::Refuse { why }, Observed::Claim { claim, .. }) => {
                let class = claim_class(claim).unwrap_or_default();
                let message =
                    format!("failed to provision volume with StorageClass {class:?}: {why}");
                warning(
                    &self.recorder,
                    reference(claim.as_ref()),
                    "ProvisioningFailed",
                    message,
                );
                Ok(())
            }
            (Plan::LeaveToPopulator, Observed::Claim { claim, .. }) => {
                let message = "Assuming an external populator will provision the volume".to_owned();
                normal(
                    &self.recorder,
                    reference(claim.as_ref()),
                    "Provisioning",
                    message,
                );
                Ok(())
            }
            (
                Plan::Resize(step),
                Observed::Claim {
                    claim,
                    volume: Some(volume),
                    ..
                },
            ) => self.resize(claim, volume, step).await,
            (Plan::Delete { node }, Observed::Volume { volume, .. }) => {
                self.delete(volume, node.as_deref()).await
            }
            _ => Ok(()),
        }
    }
}
