//! Plans one claim.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use skep_informer::EventType;
use skep_registry::{
    BIND_COMPLETED, BOUND_BY_CONTROLLER, SELECTED_NODE, annotation, available_volumes, bound_to,
    check_volume, claim_class, claim_ref, is_bound_to, reserved_volume, volume_name,
};

use super::plan::{Change, Event, Plan, Subject};
use super::volume::set_phase;
use crate::objects::name;

/// The annotations that tell a provisioner which claims it has to serve.
const PROVISIONER: [&str; 2] = [
    "volume.beta.kubernetes.io/storage-provisioner",
    "volume.kubernetes.io/storage-provisioner",
];

/// A claim, and everything that its binding depends on.
pub(super) struct ClaimState {
    pub(super) claim: Arc<PersistentVolumeClaim>,
    /// The volume that the claim names.
    pub(super) named: Option<Arc<PersistentVolume>>,
    /// Volumes that name the claim, and those of its class that name none.
    pub(super) volumes: Vec<Arc<PersistentVolume>>,
    /// The claim's class.
    pub(super) class: Option<Arc<StorageClass>>,
    /// The default class.
    pub(super) default_class: Option<String>,
    /// Names of the pods that use the claim and have no node yet.
    pub(super) pods: Vec<String>,
}

/// Whether the class delays binding until a pod that uses the claim is scheduled.
pub(super) fn is_delayed(class: Option<&StorageClass>) -> bool {
    class.is_some_and(|class| class.volume_binding_mode.as_deref() == Some("WaitForFirstConsumer"))
}

pub(super) fn plan(state: &ClaimState) -> Plan {
    if annotation(state.claim.metadata.annotations.as_ref(), BIND_COMPLETED).is_some() {
        return plan_bound(state);
    }
    let claim = &state.claim;
    if claim.metadata.deletion_timestamp.is_some() {
        return Plan::default();
    }
    let Some(wanted) = volume_name(claim) else {
        return choose(state);
    };
    let Some(volume) = &state.named else {
        return wait(
            claim,
            EventType::Warning,
            "FailedBinding",
            format!("volume {wanted:?} not found"),
        );
    };
    if is_bound_to(volume, claim) {
        return bind(claim, volume);
    }
    if claim_ref(volume).is_some() {
        let message = format!("volume {wanted:?} already bound to a different claim.");
        return wait(claim, EventType::Warning, "FailedBinding", message);
    }
    bind_requested(claim, volume)
}

/// Binds the free volume that a claim names, if it fits.
fn bind_requested(claim: &Arc<PersistentVolumeClaim>, volume: &Arc<PersistentVolume>) -> Plan {
    match check_volume(volume, claim) {
        Ok(()) => bind(claim, volume),
        Err(reason) => {
            let message = format!(
                "Cannot bind to requested volume {:?}: {reason}",
                name(volume.as_ref())
            );
            wait(claim, EventType::Warning, "VolumeMismatch", message)
        }
    }
}

/// The claim was bound before.
fn plan_bound(state: &ClaimState) -> Plan {
    let claim = &state.claim;
    // The claim's author can set the annotation, but not the phase.
    let is_bound = claim
        .status
        .as_ref()
        .is_some_and(|status| status.phase.as_deref() == Some("Bound"));
    if let Some(volume) = state
        .named
        .as_ref()
        .filter(|volume| !is_bound && claim_ref(volume).is_none())
    {
        return bind_requested(claim, volume);
    }
    let (reason, message) = match (volume_name(claim), &state.named) {
        (Some(_), Some(volume)) if claim_ref(volume).is_none() || is_bound_to(volume, claim) => {
            return bind(claim, volume);
        }
        (Some(_), Some(_)) => (
            "ClaimMisbound",
            "Two claims are bound to the same volume, this one is bound incorrectly",
        ),
        (Some(_), None) => (
            "ClaimLost",
            "Bound claim has lost its PersistentVolume. Data on the volume is lost!",
        ),
        (None, _) => (
            "ClaimLost",
            "Bound claim has lost reference to PersistentVolume. Data on the volume is lost!",
        ),
    };
    let change = Change::of(claim, without_volume(claim, "Lost"));
    let events = change
        .iter()
        .map(|_| event(claim, EventType::Warning, reason, message.to_owned()))
        .collect();
    Plan {
        claim: change,
        events,
        ..Plan::default()
    }
}

/// Looks for a volume, for a claim that names none.
fn choose(state: &ClaimState) -> Plan {
    let claim = &state.claim;
    let is_delayed = is_delayed(state.class.as_deref());
    let available = || {
        if is_delayed {
            None
        } else {
            available_volumes(claim, &state.volumes).first().copied()
        }
    };
    if let Some(volume) = reserved_volume(claim, &state.volumes).or_else(available) {
        return bind(claim, volume);
    }
    let class = match (claim_class(claim), &state.default_class) {
        (None, Some(class)) => {
            let mut new = claim.as_ref().clone();
            new.spec.get_or_insert_default().storage_class_name = Some(class.clone());
            return Plan {
                claim: Change::of(claim, new),
                ..Plan::default()
            };
        }
        (class, _) => class.unwrap_or_default(),
    };
    if class.is_empty() {
        let message = "no persistent volumes available for this claim and no storage class is set";
        return wait(
            claim,
            EventType::Normal,
            "FailedBinding",
            message.to_owned(),
        );
    }
    if is_delayed && annotation(claim.metadata.annotations.as_ref(), SELECTED_NODE).is_none() {
        let pods = state.pods.join(",");
        return match state.pods.len() {
            0 => {
                let message = "waiting for first consumer to be created before binding";
                wait(
                    claim,
                    EventType::Normal,
                    "WaitForFirstConsumer",
                    message.to_owned(),
                )
            }
            1 => wait(
                claim,
                EventType::Normal,
                "WaitForPodScheduled",
                format!("waiting for pod {pods} to be scheduled"),
            ),
            _ => wait(
                claim,
                EventType::Normal,
                "WaitForPodScheduled",
                format!("waiting for pods {pods} to be scheduled"),
            ),
        };
    }
    provision(state, class)
}

/// Asks the class's provisioner to create a volume. Provisioners are always external.
fn provision(state: &ClaimState, class: &str) -> Plan {
    let claim = &state.claim;
    let provisioner = match &state.class {
        None => Err(format!("storageclass.storage.k8s.io {class:?} not found")),
        Some(class) if class.provisioner.starts_with("kubernetes.io/") => Err(format!(
            "no volume plugin matched name: {}",
            class.provisioner
        )),
        Some(class) => Ok(&class.provisioner),
    };
    let provisioner = match provisioner {
        Ok(provisioner) => provisioner,
        Err(message) => return wait(claim, EventType::Warning, "ProvisioningFailed", message),
    };
    let message = format!(
        "Waiting for a volume to be created either by the external provisioner '{provisioner}' or manually by the \
         system administrator. If volume creation is delayed, please verify that the provisioner is running and \
         correctly registered."
    );
    let mut new = without_volume(claim, "Pending");
    let annotations = new.metadata.annotations.get_or_insert_default();
    for key in PROVISIONER {
        annotations.insert(key.to_owned(), provisioner.clone());
    }
    let events = vec![event(
        claim,
        EventType::Normal,
        "ExternalProvisioning",
        message,
    )];
    Plan {
        claim: Change::of(claim, new),
        events,
        waits: true,
        ..Plan::default()
    }
}

/// The claim stays pending. The event says why.
fn wait(
    claim: &Arc<PersistentVolumeClaim>,
    kind: EventType,
    reason: &'static str,
    message: String,
) -> Plan {
    Plan {
        claim: Change::of(claim, without_volume(claim, "Pending")),
        events: vec![event(claim, kind, reason, message)],
        waits: true,
        ..Plan::default()
    }
}

fn event(
    claim: &Arc<PersistentVolumeClaim>,
    kind: EventType,
    reason: &'static str,
    message: String,
) -> Event {
    Event {
        subject: Subject::Claim(Arc::clone(claim)),
        kind,
        reason,
        message,
    }
}

/// The claim in a phase in which it has no volume.
fn without_volume(claim: &PersistentVolumeClaim, phase: &str) -> PersistentVolumeClaim {
    let mut new = claim.clone();
    let status = new.status.get_or_insert_default();
    status.phase = Some(phase.to_owned());
    status.access_modes = None;
    status.capacity = None;
    status.current_volume_attributes_class_name = None;
    new
}

/// Binds the claim and the volume, or completes their binding.
fn bind(claim: &Arc<PersistentVolumeClaim>, volume: &Arc<PersistentVolume>) -> Plan {
    let mut new_volume = bound_to(volume, claim);
    set_phase(&mut new_volume, "Bound", None);
    let mut new_claim = claim.as_ref().clone();
    let annotations = new_claim.metadata.annotations.get_or_insert_default();
    annotations.insert(BIND_COMPLETED.to_owned(), "yes".to_owned());
    if volume_name(claim).is_none() {
        annotations.insert(BOUND_BY_CONTROLLER.to_owned(), "yes".to_owned());
        new_claim.spec.get_or_insert_default().volume_name = Some(name(volume.as_ref()).to_owned());
    }
    let spec = volume.spec.clone().unwrap_or_default();
    let status = new_claim.status.get_or_insert_default();
    status.access_modes = spec.access_modes;
    // A bound claim's capacity may differ from its volume's while the file system is resized.
    if status.phase.as_deref() != Some("Bound") {
        status.phase = Some("Bound".to_owned());
        status.capacity = spec.capacity;
        status.current_volume_attributes_class_name = spec.volume_attributes_class_name;
    }
    Plan {
        volume: Change::of(volume, new_volume),
        claim: Change::of(claim, new_claim),
        ..Plan::default()
    }
}
