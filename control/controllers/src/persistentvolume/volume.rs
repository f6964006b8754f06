//! Plans one volume.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use skep_informer::EventType;
use skep_registry::{BOUND_BY_CONTROLLER, annotation, claim_ref, volume_name};

use super::plan::{Change, Event, Plan, Subject};
use crate::objects::name;

/// The volume annotation that names the provisioner.
const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";

/// A volume, and the claim that it names.
pub(super) struct VolumeState {
    pub(super) volume: Arc<PersistentVolume>,
    pub(super) claim: Option<Arc<PersistentVolumeClaim>>,
}

pub(super) fn plan(state: &VolumeState) -> Plan {
    let volume = &state.volume;
    let uid = claim_ref(volume)
        .and_then(|reference| reference.uid.as_deref())
        .unwrap_or_default();
    if uid.is_empty() {
        return enter(volume, "Available");
    }
    let Some(claim) = state
        .claim
        .as_ref()
        .filter(|claim| claim.metadata.uid.as_deref() == Some(uid))
    else {
        return release(volume);
    };
    match volume_name(claim) {
        // The claim's own reconcile completes the binding.
        None => Plan {
            events: mismatch(volume, claim),
            ..Plan::default()
        },
        Some(wanted) if wanted == name(volume.as_ref()) => enter(volume, "Bound"),
        Some(_) if provisioner(volume).is_some() && reclaim_policy(volume) == "Delete" => {
            release(volume)
        }
        Some(_) => Plan {
            volume: Change::of(volume, unbound(volume)),
            ..Plan::default()
        },
    }
}

/// Sets a phase, and clears the message of the former one.
pub(super) fn set_phase(volume: &mut PersistentVolume, phase: &str, message: Option<String>) {
    let status = volume.status.get_or_insert_default();
    if status.phase.as_deref() != Some(phase) {
        status.phase = Some(phase.to_owned());
        status.message = message;
    }
}

fn enter(volume: &Arc<PersistentVolume>, phase: &str) -> Plan {
    let mut new = volume.as_ref().clone();
    set_phase(&mut new, phase, None);
    Plan {
        volume: Change::of(volume, new),
        ..Plan::default()
    }
}

/// The claim is gone: marks the volume as released, and then follows its reclaim policy.
fn release(volume: &Arc<PersistentVolume>) -> Plan {
    match volume
        .status
        .as_ref()
        .and_then(|status| status.phase.as_deref())
    {
        Some("Released") => reclaim(volume),
        Some("Failed") => Plan::default(),
        _ => enter(volume, "Released"),
    }
}

/// Only the provisioner that created a volume can delete it.
fn reclaim(volume: &Arc<PersistentVolume>) -> Plan {
    let has_deleter = provisioner(volume)
        .is_some_and(|provisioner| !provisioner.starts_with("kubernetes.io/"))
        || volume.spec.as_ref().is_some_and(|spec| spec.csi.is_some());
    let (reason, message) = match reclaim_policy(volume) {
        "Delete" if !has_deleter => {
            let name = name(volume.as_ref());
            let why = "no deletable volume plugin matched";
            (
                "VolumeFailedDelete",
                format!("error getting deleter volume plugin for volume {name:?}: {why}"),
            )
        }
        "Recycle" => (
            "VolumeFailedRecycle",
            "No recycler plugin found for the volume!".to_owned(),
        ),
        _ => return Plan::default(),
    };
    let mut new = volume.as_ref().clone();
    set_phase(&mut new, "Failed", Some(message.clone()));
    let events = vec![event(volume, reason, message)];
    Plan {
        volume: Change::of(volume, new),
        events,
        ..Plan::default()
    }
}

/// The volume without its reference to a claim that is bound to another one. A reservation by a
/// user stays.
fn unbound(volume: &PersistentVolume) -> PersistentVolume {
    let mut new = volume.clone();
    let spec = new.spec.get_or_insert_default();
    let annotations = new.metadata.annotations.get_or_insert_default();
    if annotations.remove(BOUND_BY_CONTROLLER).is_some() {
        spec.claim_ref = None;
    } else if let Some(reference) = &mut spec.claim_ref {
        reference.uid = None;
    }
    if annotations.is_empty() {
        new.metadata.annotations = None;
    }
    set_phase(&mut new, "Available", None);
    new
}

/// A claim never gets a volume of the other mode, even if that is reserved for it.
fn mismatch(volume: &Arc<PersistentVolume>, claim: &Arc<PersistentVolumeClaim>) -> Vec<Event> {
    let mode = |mode: Option<&String>| mode.map_or("Filesystem", String::as_str).to_owned();
    if mode(
        volume
            .spec
            .as_ref()
            .and_then(|spec| spec.volume_mode.as_ref()),
    ) == mode(
        claim
            .spec
            .as_ref()
            .and_then(|spec| spec.volume_mode.as_ref()),
    ) {
        return Vec::new();
    }
    let reason = "VolumeMismatch";
    let kind = EventType::Warning;
    let why = "due to incompatible volumeMode.";
    let of_volume = format!(
        "Cannot bind PersistentVolume to requested PersistentVolumeClaim {:?} {why}",
        name(claim.as_ref())
    );
    let of_claim = format!(
        "Cannot bind PersistentVolume {:?} to requested PersistentVolumeClaim {why}",
        name(volume.as_ref())
    );
    let subject = Subject::Claim(Arc::clone(claim));
    vec![
        event(volume, reason, of_volume),
        Event {
            subject,
            kind,
            reason,
            message: of_claim,
        },
    ]
}

fn event(volume: &Arc<PersistentVolume>, reason: &'static str, message: String) -> Event {
    Event {
        subject: Subject::Volume(Arc::clone(volume)),
        kind: EventType::Warning,
        reason,
        message,
    }
}

fn provisioner(volume: &PersistentVolume) -> Option<&str> {
    annotation(volume.metadata.annotations.as_ref(), PROVISIONED_BY)
        .filter(|provisioner| !provisioner.is_empty())
}

fn reclaim_policy(volume: &PersistentVolume) -> &str {
    let policy = volume
        .spec
        .as_ref()
        .and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref());
    policy.unwrap_or("Retain")
}
