//! Changes to a bound claim, with the statuses of upstream's external-resizer: expansion and the
//! recovery from its failure (KEP-1790), and VolumeAttributesClasses (KEP-3751). Pure.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    ModifyVolumeStatus, PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimCondition,
    PersistentVolumeClaimStatus,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use skep_registry::request;

const STORAGE: &str = "storage";
const IN_PROGRESS: &str = "ControllerResizeInProgress";
const INFEASIBLE: &str = "ControllerResizeInfeasible";
/// Conditions of claims.
const RESIZING: &str = "Resizing";
const RESIZE_ERROR: &str = "ControllerResizeError";
const MODIFY_ERROR: &str = "ModifyVolumeError";

/// Why a claim cannot have a VolumeAttributesClass.
pub(super) const NO_ATTRIBUTES: &str = "CSI driver does not support VolumeAttributesClass";

/// The next step for a bound claim.
#[derive(Debug, PartialEq)]
pub(super) enum Step {
    /// The claim records the size, so that quotas count it even if the request is lowered.
    Begin(Quantity),
    /// The node grows the volume. Only then do the volume and the claim get the capacity.
    Expand(Quantity),
    /// The claim reports that it cannot get this VolumeAttributesClass, or has withdrawn it.
    Modify(Option<ModifyVolumeStatus>),
}

/// Admission has checked that the class allows expansion.
pub(super) fn plan(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> Option<Step> {
    let status = claim.status.as_ref()?;
    let capacity = amount(status.capacity.as_ref()?.get(STORAGE)?);
    let modification = modification(claim, status);
    if modification != status.modify_volume_status {
        return Some(Step::Modify(modification));
    }
    if request(claim) <= capacity {
        return None;
    }
    let grown = volume
        .spec
        .as_ref()
        .and_then(|spec| spec.capacity.as_ref()?.get(STORAGE));
    // A volume never shrinks.
    let wanted = grown
        .filter(|grown| amount(grown) > request(claim))
        .cloned()
        .unwrap_or_else(|| requested(claim));
    let state = status
        .allocated_resource_statuses
        .as_ref()
        .and_then(|states| states.get(STORAGE));
    let allocated = status
        .allocated_resources
        .as_ref()
        .and_then(|allocated| allocated.get(STORAGE));
    Some(match (state.map(String::as_str), allocated) {
        // The node may have grown the volume already, so this attempt ends before another begins.
        (Some(IN_PROGRESS), Some(size)) if amount(size) > capacity => Step::Expand(size.clone()),
        // The disk may have room by now.
        (Some(INFEASIBLE), Some(size)) if amount(size) == amount(&wanted) => Step::Expand(wanted),
        _ => Step::Begin(wanted),
    })
}

fn modification(
    claim: &PersistentVolumeClaim,
    status: &PersistentVolumeClaimStatus,
) -> Option<ModifyVolumeStatus> {
    let class = claim
        .spec
        .as_ref()?
        .volume_attributes_class_name
        .clone()
        .filter(|class| !class.is_empty());
    (class.is_some() && class != status.current_volume_attributes_class_name).then(|| {
        ModifyVolumeStatus {
            status: "Infeasible".to_owned(),
            target_volume_attributes_class_name: class,
        }
    })
}

fn amount(size: &Quantity) -> skep_kubernetes::Quantity {
    skep_kubernetes::Quantity::try_from(size).unwrap_or_default()
}

/// The requested size, as written in the claim.
pub(super) fn requested(claim: &PersistentVolumeClaim) -> Quantity {
    let resources = claim.spec.as_ref().and_then(|spec| spec.resources.as_ref());
    let requests = resources.and_then(|resources| resources.requests.as_ref());
    requests
        .and_then(|requests| requests.get(STORAGE).cloned())
        .unwrap_or_default()
}

pub(super) fn mark_in_progress(claim: &mut PersistentVolumeClaim, size: &Quantity, now: Timestamp) {
    let status = claim.status.get_or_insert_default();
    status
        .allocated_resources
        .get_or_insert_default()
        .insert(STORAGE.to_owned(), size.clone());
    status
        .allocated_resource_statuses
        .get_or_insert_default()
        .insert(STORAGE.to_owned(), IN_PROGRESS.to_owned());
    remove_conditions(status, &[RESIZE_ERROR]);
    ensure_condition(status, RESIZING, None, now);
}

/// The user can now lower the request.
pub(super) fn mark_infeasible(claim: &mut PersistentVolumeClaim, why: &str, now: Timestamp) {
    let status = claim.status.get_or_insert_default();
    status
        .allocated_resource_statuses
        .get_or_insert_default()
        .insert(STORAGE.to_owned(), INFEASIBLE.to_owned());
    ensure_condition(
        status,
        RESIZE_ERROR,
        Some(format!("failed to expand pvc with {why}")),
        now,
    );
}

pub(super) fn mark_finished(claim: &mut PersistentVolumeClaim, size: &Quantity) {
    let status = claim.status.get_or_insert_default();
    status
        .capacity
        .get_or_insert_default()
        .insert(STORAGE.to_owned(), size.clone());
    status.allocated_resource_statuses = None;
    remove_conditions(status, &[RESIZING, RESIZE_ERROR, "FileSystemResizePending"]);
}

pub(super) fn mark_modification(
    claim: &mut PersistentVolumeClaim,
    new: Option<&ModifyVolumeStatus>,
    now: Timestamp,
) {
    let status = claim.status.get_or_insert_default();
    status.modify_volume_status = new.cloned();
    match new {
        Some(_) => ensure_condition(status, MODIFY_ERROR, Some(NO_ATTRIBUTES.to_owned()), now),
        None => remove_conditions(status, &[MODIFY_ERROR]),
    }
}

/// An existing condition keeps its message: a write for each change of free space would wake
/// the controller again.
fn ensure_condition(
    status: &mut PersistentVolumeClaimStatus,
    kind: &str,
    message: Option<String>,
    now: Timestamp,
) {
    let conditions = status.conditions.get_or_insert_default();
    if conditions.iter().all(|condition| condition.type_ != kind) {
        conditions.push(PersistentVolumeClaimCondition {
            type_: kind.to_owned(),
            status: "True".to_owned(),
            last_transition_time: Some(Time(now)),
            message,
            ..PersistentVolumeClaimCondition::default()
        });
    }
}

fn remove_conditions(status: &mut PersistentVolumeClaimStatus, kinds: &[&str]) {
    let mut conditions = status.conditions.take().unwrap_or_default();
    conditions.retain(|condition| !kinds.contains(&condition.type_.as_str()));
    status.conditions = Some(conditions).filter(|conditions| !conditions.is_empty());
}

#[cfg(test)]
mod tests {
    use serde_json::{json, to_value};
    use skep_codec::from_value;

    use super::*;

    const NOW: Timestamp = Timestamp::UNIX_EPOCH;

    fn size(text: &str) -> Quantity {
        Quantity(text.to_owned())
    }

    fn volume(size: &str) -> PersistentVolume {
        from_value(json!({"spec": {"capacity": {"storage": size}}})).unwrap()
    }

    fn claim() -> PersistentVolumeClaim {
        let spec = json!({"resources": {"requests": {"storage": "10Mi"}}});
        from_value(json!({"spec": spec, "status": {"capacity": {"storage": "10Mi"}}})).unwrap()
    }

    fn ask(claim: &mut PersistentVolumeClaim, size: &str) {
        claim.spec.as_mut().unwrap().resources =
            from_value(json!({"requests": {"storage": size}})).unwrap();
    }

    #[test]
    fn a_request_that_the_node_refused_can_be_lowered() {
        let mut claim = claim();
        let small = volume("10Mi");
        assert_eq!(plan(&claim, &small), None);
        ask(&mut claim, "500Ti");
        assert_eq!(plan(&claim, &small), Some(Step::Begin(size("500Ti"))));
        mark_in_progress(&mut claim, &size("500Ti"), NOW);
        ask(&mut claim, "20Mi");
        assert_eq!(
            plan(&claim, &small),
            Some(Step::Expand(size("500Ti"))),
            "the outcome is not known yet"
        );

        mark_infeasible(&mut claim, "1 byte is free", NOW);
        let refused = claim.clone();
        mark_infeasible(&mut claim, "2 bytes are free", NOW);
        assert_eq!(claim, refused);
        assert_eq!(plan(&claim, &small), Some(Step::Begin(size("20Mi"))));
        assert_eq!(
            plan(&claim, &volume("500Ti")),
            Some(Step::Expand(size("500Ti"))),
            "a retry has succeeded"
        );

        mark_in_progress(&mut claim, &size("20Mi"), NOW);
        assert_eq!(plan(&claim, &small), Some(Step::Expand(size("20Mi"))));
        mark_finished(&mut claim, &size("20Mi"));
        assert_eq!(plan(&claim, &volume("20Mi")), None);
        let status =
            json!({"allocatedResources": {"storage": "20Mi"}, "capacity": {"storage": "20Mi"}});
        assert_eq!(to_value(&claim.status).unwrap(), status);
    }

    #[test]
    fn an_attributes_class_is_infeasible_until_it_is_withdrawn() {
        let mut claim = claim();
        let volume = volume("10Mi");
        let before = claim.clone();
        for class in [Some("fast"), None] {
            claim.spec.as_mut().unwrap().volume_attributes_class_name = class.map(str::to_owned);
            let Some(Step::Modify(new)) = plan(&claim, &volume) else {
                panic!("{class:?}")
            };
            assert_eq!(
                new.as_ref().map(|new| new.status.as_str()),
                class.map(|_| "Infeasible")
            );
            mark_modification(&mut claim, new.as_ref(), NOW);
            assert_eq!(plan(&claim, &volume), None);
        }
        assert_eq!(claim, before);
    }
}
