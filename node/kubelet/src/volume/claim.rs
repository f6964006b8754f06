//! A volume's source: the pod's spec, or the PersistentVolume of a claim.

use k8s_openapi::api::core::v1::{
    HostPathVolumeSource, NFSVolumeSource, Node, PersistentVolume, PersistentVolumeClaim,
    PersistentVolumeSpec, Pod, Volume,
};
use kube::Api;
use skep_kubernetes::nodeaffinity::selector_matches;

use super::Error;
use crate::context::SharedContext;

/// A volume of a pod.
pub(super) struct Source<'a> {
    /// The volume in the pod's spec.
    pub(super) volume: &'a Volume,
    /// Its claim.
    pub(super) claim: Option<PersistentVolumeClaim>,
    /// The volume of its claim.
    pub(super) persistent: Option<PersistentVolumeSpec>,
}

impl Source<'_> {
    pub(super) fn host_path(&self) -> Option<&HostPathVolumeSource> {
        self.volume
            .host_path
            .as_ref()
            .or_else(|| self.persistent.as_ref()?.host_path.as_ref())
    }

    pub(super) fn nfs(&self) -> Option<&NFSVolumeSource> {
        self.volume
            .nfs
            .as_ref()
            .or_else(|| self.persistent.as_ref()?.nfs.as_ref())
    }

    /// The name of the claim's PersistentVolume, or of the volume in the pod's spec.
    pub(super) fn name(&self) -> &str {
        let claimed = self
            .claim
            .as_ref()
            .and_then(|claim| claim.spec.as_ref()?.volume_name.as_deref());
        claimed.unwrap_or(&self.volume.name)
    }

    /// Whether containers get a device instead of a directory.
    pub(super) fn is_block(&self) -> bool {
        self.persistent
            .as_ref()
            .is_some_and(|spec| spec.volume_mode.as_deref() == Some("Block"))
    }

    /// Whether the pod must not write to the volume.
    pub(super) fn is_read_only(&self) -> bool {
        is_read_only(self.volume)
            || self
                .nfs()
                .is_some_and(|source| source.read_only == Some(true))
    }

    pub(super) fn mount_options(&self) -> Vec<String> {
        self.persistent
            .as_ref()
            .and_then(|spec| spec.mount_options.clone())
            .unwrap_or_default()
    }
}

/// Whether the pod uses the volume's claim read-only.
pub(super) fn is_read_only(volume: &Volume) -> bool {
    volume
        .persistent_volume_claim
        .as_ref()
        .is_some_and(|source| source.read_only == Some(true))
}

/// The claim that a volume of a pod uses.
pub(super) fn claim_name(pod: &Pod, volume: &Volume) -> Option<String> {
    match (&volume.persistent_volume_claim, &volume.ephemeral) {
        (Some(source), _) => Some(source.claim_name.clone()),
        (None, Some(_)) => Some(format!(
            "{}-{}",
            pod.metadata.name.as_deref().unwrap_or_default(),
            volume.name
        )),
        (None, None) => None,
    }
}

/// Finds the source of a volume.
pub(super) async fn resolve<'a>(
    context: &SharedContext,
    pod: &Pod,
    volume: &'a Volume,
) -> Result<Source<'a>, Error> {
    let Some(claim) = claim_name(pod, volume) else {
        return Ok(Source {
            volume,
            claim: None,
            persistent: None,
        });
    };
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let failed = |reason: String| {
        Error::set_up(
            &volume.name,
            format!("error processing PVC {namespace}/{claim}: {reason}"),
        )
    };
    let (claim, persistent) =
        volume_of(context, pod, namespace, &claim, volume.ephemeral.is_some())
            .await
            .map_err(failed)?;
    let source = Source {
        volume,
        claim: Some(claim),
        persistent: persistent.spec,
    };
    check_mode(pod, &source).map_err(|reason| Error::set_up(&volume.name, reason))?;
    Ok(source)
}

/// Checks that the node can reach a volume. The scheduler respects this too, but not every pod gets
/// its node from the scheduler.
pub(super) async fn check_node(context: &SharedContext, source: &Source<'_>) -> Result<(), Error> {
    let affinity = source
        .persistent
        .as_ref()
        .and_then(|spec| spec.node_affinity.as_ref());
    let Some(required) = affinity.and_then(|affinity| affinity.required.as_ref()) else {
        return Ok(());
    };
    let failed = |reason: String| Error::NodeAffinity {
        volume: source.name().to_owned(),
        reason,
    };
    let node = Api::<Node>::all(context.client.clone())
        .get(&context.options.node_name)
        .await;
    let node =
        node.map_err(|error| failed(format!("error retrieving node: {}", crate::chain(error))))?;
    if selector_matches(required, &node) {
        Ok(())
    } else {
        Err(failed("no matching NodeSelectorTerms".to_owned()))
    }
}

async fn volume_of(
    context: &SharedContext,
    pod: &Pod,
    namespace: &str,
    claim: &str,
    is_ephemeral: bool,
) -> Result<(PersistentVolumeClaim, PersistentVolume), String> {
    let claims = Api::<PersistentVolumeClaim>::namespaced(context.client.clone(), namespace);
    let claim = claims.get(claim).await.map_err(|error| {
        format!(
            "failed to fetch PVC from API server: {}",
            crate::chain(error)
        )
    })?;
    let mut owners = claim.metadata.owner_references.iter().flatten();
    if is_ephemeral && !owners.any(|owner| Some(&owner.uid) == pod.metadata.uid.as_ref()) {
        return Err("PVC was not created for the pod (pod is not owner)".to_owned());
    }
    // The finalizer keeps a deleted claim for the pods that use it.
    let is_protected = claim
        .metadata
        .finalizers
        .iter()
        .flatten()
        .any(|name| name == "kubernetes.io/pvc-protection");
    if claim.metadata.deletion_timestamp.is_some() && !is_protected {
        return Err("PVC is being deleted".to_owned());
    }
    let phase = claim
        .status
        .as_ref()
        .and_then(|status| status.phase.as_deref());
    let volume = claim
        .spec
        .as_ref()
        .and_then(|spec| spec.volume_name.clone())
        .filter(|_| phase == Some("Bound"));
    let name = volume.ok_or("PVC is not bound")?;
    let volumes = Api::<PersistentVolume>::all(context.client.clone());
    let volume = volumes
        .get(&name)
        .await
        .map_err(|error| format!("failed to get PV {name:?}: {}", crate::chain(error)))?;
    let reference = volume
        .spec
        .as_ref()
        .and_then(|spec| spec.claim_ref.as_ref());
    if reference.is_none_or(|reference| reference.uid != claim.metadata.uid) {
        return Err(format!("PV {name:?} is bound to another claim"));
    }
    Ok((claim, volume))
}

/// Checks that containers use a device as a device, and a file system as a file system.
fn check_mode(pod: &Pod, source: &Source<'_>) -> Result<(), String> {
    let name = &source.volume.name;
    let is_mounted = crate::pod::containers(pod).any(|container| {
        container
            .volume_mounts
            .iter()
            .flatten()
            .any(|mount| mount.name == *name)
    });
    let is_device = crate::pod::containers(pod).any(|container| {
        container
            .volume_devices
            .iter()
            .flatten()
            .any(|device| device.name == *name)
    });
    match source.is_block() {
        true if is_mounted => Err(format!(
            "volume {name} has volumeMode Block, but is specified in volumeMounts"
        )),
        false if is_device => Err(format!(
            "volume {name} has volumeMode Filesystem, but is specified in volumeDevices"
        )),
        _ => Ok(()),
    }
}
