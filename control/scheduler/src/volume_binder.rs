//! Reads the volumes of pending pods, and binds those that wait for the pod's node.
//!
//! A decision takes effect when the pod's node is chosen, before it is written, so two pods never
//! get the same volume.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::api::PostParams;
use kube::{Api, Client};
use parking_lot::Mutex;
use skep_clock::InstantExt as _;
use skep_informer::Informer;
use skep_registry::{
    PodClaim, available_volumes, check_owner, claim_class, is_fully_bound, pod_claims, request,
    reserved_volume, volume_name,
};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::csi::CsiDrivers;
use crate::handle::Handle;
use crate::pod_info::{PodInfo, claim_key};
use crate::volume_index::VolumeIndex;
use crate::volumes::{Binding, DelayedClaim, PodVolumes, is_decided, is_reachable};

/// The interval at which a waiting pod polls its volumes, in addition to claim events.
const POLL: Duration = Duration::from_secs(1);

pub(crate) struct VolumeBinder {
    nodes: Informer<Node>,
    csi: CsiDrivers,
    classes: Informer<StorageClass>,
    claims: Informer<PersistentVolumeClaim>,
    volumes: Informer<PersistentVolume>,
    volume_index: VolumeIndex,
    assumed: Mutex<Assumed>,
    claim_changes: watch::Sender<()>,
}

/// Decisions that are not in the API yet.
#[derive(Default)]
struct Assumed {
    /// By the UID of the pod.
    bindings: HashMap<String, Vec<Binding>>,
    /// By name.
    volumes: HashMap<String, Arc<PersistentVolume>>,
    /// By `NAMESPACE/NAME`.
    claims: HashMap<String, Arc<PersistentVolumeClaim>>,
}

impl VolumeBinder {
    pub(crate) fn new(handle: &Handle) -> Self {
        let volumes = handle.watch();
        let claims: Informer<PersistentVolumeClaim> = handle.watch();
        let (claim_changes, _) = watch::channel(());
        let changes = claim_changes.clone();
        claims.on_change(move |_| {
            changes.send_replace(());
        });
        Self {
            nodes: handle.informer(),
            csi: CsiDrivers::new(handle),
            classes: handle.watch(),
            volume_index: VolumeIndex::new(&volumes),
            claims,
            volumes,
            assumed: Mutex::default(),
            claim_changes,
        }
    }

    /// The current state of a pod's volumes.
    pub(crate) fn observe(&self, pod: &Pod) -> PodVolumes {
        let mut volumes = PodVolumes::default();
        for claim in pod_claims(pod) {
            if let Err(reason) = self.add_claim(&mut volumes, pod, &claim) {
                return PodVolumes {
                    refusal: Some(reason),
                    ..PodVolumes::default()
                };
            }
        }
        volumes
            .delayed
            .sort_by_key(|delayed| request(&delayed.claim));
        volumes.csi_volumes = self.csi.volumes_of(pod);
        volumes.csi = Some(self.csi.clone());
        volumes
    }

    /// Adds one claim of the pod. The error says why the pod cannot run anywhere yet.
    fn add_claim(
        &self,
        volumes: &mut PodVolumes,
        pod: &Pod,
        wanted: &PodClaim,
    ) -> Result<(), String> {
        let key = claim_key(pod, &wanted.name);
        let name = &wanted.name;
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        let assumed = self.assumed.lock().claims.get(&key).cloned();
        let Some(claim) = assumed.or_else(|| self.claims.get(namespace, name)) else {
            return Err(if wanted.is_ephemeral {
                format!(
                    "waiting for ephemeral volume controller to create the persistentvolumeclaim {name:?}"
                )
            } else {
                format!("persistentvolumeclaim {name:?} not found")
            });
        };
        if claim
            .status
            .as_ref()
            .and_then(|status| status.phase.as_deref())
            == Some("Lost")
        {
            let volume = volume_name(&claim).unwrap_or_default();
            return Err(format!(
                "persistentvolumeclaim {name:?} bound to non-existent persistentvolume {volume:?}"
            ));
        }
        if claim.metadata.deletion_timestamp.is_some() {
            return Err(format!("persistentvolumeclaim {name:?} is being deleted"));
        }
        if wanted.is_ephemeral {
            check_owner(pod, &claim)?;
        }
        let modes = claim
            .spec
            .as_ref()
            .and_then(|spec| spec.access_modes.as_deref())
            .unwrap_or_default();
        if modes.iter().any(|mode| mode == "ReadWriteOncePod") {
            volumes.exclusive.push(key);
        }
        if is_fully_bound(&claim) {
            match self
                .volumes
                .get("", volume_name(&claim).unwrap_or_default())
            {
                Some(volume) => volumes.bound.push(volume),
                None => volumes.is_volume_gone = true,
            }
            return Ok(());
        }
        let class = claim_class(&claim).and_then(|class| self.classes.get("", class));
        let is_delayed = |class: &Arc<StorageClass>| {
            class.volume_binding_mode.as_deref() == Some("WaitForFirstConsumer")
                && volume_name(&claim).is_none()
        };
        let Some(class) = class.filter(is_delayed) else {
            return Err("pod has unbound immediate PersistentVolumeClaims".to_owned());
        };
        let candidates = self.candidates(&claim);
        volumes.delayed.push(DelayedClaim {
            class,
            reserved: reserved_volume(&claim, &candidates).cloned(),
            available: available_volumes(&claim, &candidates)
                .into_iter()
                .cloned()
                .collect(),
            claim,
        });
        Ok(())
    }

    /// The volumes that name the claim, and those of its class that name none.
    fn candidates(&self, claim: &PersistentVolumeClaim) -> Vec<Arc<PersistentVolume>> {
        let text = |text: &Option<String>| text.clone().unwrap_or_default();
        let mut found = self.volume_index.reserved(
            &text(&claim.metadata.namespace),
            &text(&claim.metadata.name),
        );
        found.extend(
            self.volume_index
                .free(claim_class(claim).unwrap_or_default()),
        );
        let assumed = self.assumed.lock();
        for volume in &mut found {
            if let Some(newer) = assumed.volumes.get(&text(&volume.metadata.name)) {
                *volume = Arc::clone(newer);
            }
        }
        found
    }

    /// Writes the decisions for a pod.
    async fn write(&self, client: &Client, binding: &Binding) -> Result<(), String> {
        match binding {
            Binding::Volume(_, volume) => {
                let name = volume.metadata.name.clone().unwrap_or_default();
                let api: Api<PersistentVolume> = Api::all(client.clone());
                let written = api.replace(&name, &PostParams::default(), volume).await;
                self.volumes
                    .record(written.map_err(|error| skep_informer::describe(&error))?);
                self.assumed.lock().volumes.remove(&name);
            }
            Binding::Provision(claim) => {
                let name = claim.metadata.name.clone().unwrap_or_default();
                let namespace = claim.metadata.namespace.clone().unwrap_or_default();
                let api: Api<PersistentVolumeClaim> = Api::namespaced(client.clone(), &namespace);
                let written = api.replace(&name, &PostParams::default(), claim).await;
                self.claims
                    .record(written.map_err(|error| skep_informer::describe(&error))?);
                self.assumed
                    .lock()
                    .claims
                    .remove(&format!("{namespace}/{name}"));
            }
            Binding::Decided(_) => {}
        }
        Ok(())
    }

    /// Whether a claim is bound. The error says why it will not be.
    fn is_bound(&self, claim: &PersistentVolumeClaim, node: &str) -> Result<bool, String> {
        let name = claim.metadata.name.as_deref().unwrap_or_default();
        let current = self.claims.get(
            claim.metadata.namespace.as_deref().unwrap_or_default(),
            name,
        );
        let current = current.filter(|current| current.metadata.uid == claim.metadata.uid);
        let current = current.ok_or_else(|| format!("persistentvolumeclaim {name:?} not found"))?;
        if !is_fully_bound(&current) {
            let is_decided = is_decided(&current, node, self.candidates(&current).iter())
                || self
                    .assumed
                    .lock()
                    .claims
                    .values()
                    .any(|assumed| assumed.metadata.uid == claim.metadata.uid);
            return if is_decided {
                Ok(false)
            } else {
                Err(format!("provisioning failed for PVC {name:?}"))
            };
        }
        let volume = volume_name(&current).unwrap_or_default();
        match (self.volumes.get("", volume), self.nodes.get("", node)) {
            (Some(current), Some(to)) if !is_reachable(&current, &to) => Err(format!(
                "pv {volume:?} node affinity doesn't match node {node:?}"
            )),
            (current, _) => Ok(current.is_some()),
        }
    }

    /// Decides which volumes the pod's claims get on a node.
    pub(crate) fn reserve(
        &self,
        pod: &PodInfo,
        volumes: &PodVolumes,
        node: &Node,
    ) -> Result<(), String> {
        let bindings = volumes
            .bindings(node)
            .map_err(|reasons| reasons.join(", "))?;
        if bindings.is_empty() {
            return Ok(());
        }
        let mut assumed = self.assumed.lock();
        for binding in &bindings {
            match binding {
                Binding::Volume(_, volume) => {
                    assumed.volumes.insert(
                        volume.metadata.name.clone().unwrap_or_default(),
                        Arc::clone(volume),
                    );
                }
                Binding::Provision(claim) => {
                    let key =
                        claim_key(&pod.pod, claim.metadata.name.as_deref().unwrap_or_default());
                    assumed.claims.insert(key, Arc::clone(claim));
                }
                Binding::Decided(_) => {}
            }
        }
        assumed.bindings.insert(pod.uid().to_owned(), bindings);
        Ok(())
    }

    /// Forgets the decisions for a pod. Written ones are not undone.
    pub(crate) fn release(&self, pod: &PodInfo) {
        let mut assumed = self.assumed.lock();
        for binding in assumed.bindings.remove(pod.uid()).unwrap_or_default() {
            match binding {
                Binding::Volume(_, volume) => {
                    assumed
                        .volumes
                        .remove(volume.metadata.name.as_deref().unwrap_or_default());
                }
                Binding::Provision(claim) => {
                    let key =
                        claim_key(&pod.pod, claim.metadata.name.as_deref().unwrap_or_default());
                    assumed.claims.remove(&key);
                }
                Binding::Decided(_) => {}
            }
        }
    }

    /// Writes the decisions for a pod, and waits until its claims are bound.
    pub(crate) async fn bind(
        &self,
        client: &Client,
        pod: &PodInfo,
        node: &str,
        within: Duration,
    ) -> Result<(), String> {
        let Some(bindings) = self.assumed.lock().bindings.get(pod.uid()).cloned() else {
            return Ok(());
        };
        for binding in &bindings {
            self.write(client, binding).await?;
        }
        let mut changes = self.claim_changes.subscribe();
        let deadline = Instant::now().plus(within);
        loop {
            let bound = bindings
                .iter()
                .map(|binding| self.is_bound(binding.claim(), node));
            if bound
                .collect::<Result<Vec<bool>, String>>()?
                .into_iter()
                .all(|bound| bound)
            {
                return Ok(());
            }
            if Instant::now() > deadline {
                return Err("timed out waiting for the condition".to_owned());
            }
            let _ = tokio::time::timeout(POLL, changes.changed()).await;
        }
    }
}
