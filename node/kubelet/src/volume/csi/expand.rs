//! Volume expansion (KEP-284). The driver's external-resizer has already updated the
//! PersistentVolume's capacity. The node expands the file system, and then writes the capacity to
//! the claim. If that cannot succeed, the claim reports it, and the user can request less
//! (KEP-1790).

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, PersistentVolumeClaimCondition};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::Api;
use kube::api::PostParams;
use skep_csi::v1;

use super::request::{self, Volume};
use crate::csi::Registered;
use crate::quantity::whole;
use crate::volume::claim::Source;
use crate::volume::plugin::MountRequest;

const STORAGE: &str = "storage";
/// The claim conditions that are removed after an expansion.
const CONDITIONS: [&str; 4] = [
    "Resizing",
    "FileSystemResizePending",
    "ControllerResizeError",
    FAILED,
];
const FAILED: &str = "NodeResizeError";
const IN_PROGRESS: &str = "NodeResizeInProgress";
const INFEASIBLE: &str = "NodeResizeInfeasible";

/// A failed file system expansion.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Failure {
    message: String,
    /// The driver has given up this attempt.
    is_final: bool,
    /// A retry would fail again.
    is_infeasible: bool,
}

/// Expands the file system of a mounted volume if the claim's capacity is below the volume's. The
/// pod can run meanwhile, so an error is only reported.
pub(super) async fn ensure(
    request: &MountRequest<'_>,
    volume: &Volume,
    driver: &Registered,
    staging: String,
    target: String,
) {
    let Some((claim, capacity)) = pending(request.source) else {
        return;
    };
    let mut started = claim.clone();
    let statuses = started
        .status
        .get_or_insert_default()
        .allocated_resource_statuses
        .get_or_insert_default();
    statuses.insert(STORAGE.to_owned(), IN_PROGRESS.to_owned());
    let claim = write(request, claim, started).await;
    let grown = expand(request, volume, driver, &capacity, (staging, target)).await;
    let recorder = &request.context.recorder;
    let name = request.source.name();
    match &grown {
        Ok(()) => {
            let text = format!("MountVolume.NodeExpandVolume succeeded for volume {name:?}");
            recorder.normal(request.pod, None, "FileSystemResizeSuccessful", text);
        }
        Err(Failure { message, .. }) => {
            let text =
                format!("MountVolume.NodeExpandVolume failed for volume {name:?} : {message}");
            recorder.warning(request.pod, None, "FileSystemResizeFailed", text);
        }
    }
    let ended = with_result(&claim, capacity, grown, Timestamp::now());
    write(request, &claim, ended).await;
}

/// Writes the status of a claim, if it has changed. Returns the claim as it is then.
async fn write(
    request: &MountRequest<'_>,
    old: &PersistentVolumeClaim,
    new: PersistentVolumeClaim,
) -> PersistentVolumeClaim {
    if new == *old {
        return new;
    }
    let namespace = old.metadata.namespace.as_deref().unwrap_or_default();
    let api = Api::<PersistentVolumeClaim>::namespaced(request.context.client.clone(), namespace);
    let name = old.metadata.name.as_deref().unwrap_or_default();
    api.replace_status(name, &PostParams::default(), &new)
        .await
        .unwrap_or_else(|error| {
            // The next update of the pod's volumes retries.
            tracing::warn!(%error, namespace, claim = name, "failed to update claim status");
            old.clone()
        })
}

async fn expand(
    request: &MountRequest<'_>,
    volume: &Volume,
    driver: &Registered,
    capacity: &Quantity,
    (staging_target_path, volume_path): (String, String),
) -> Result<(), Failure> {
    if volume.is_read_only {
        let message = "requested read-only file system".to_owned();
        return Err(Failure {
            message,
            is_final: true,
            is_infeasible: false,
        });
    }
    let secrets = request::secret(request.context, volume.expand_secret.as_ref()).await;
    let request = v1::NodeExpandVolumeRequest {
        volume_id: volume.handle.clone(),
        volume_path,
        capacity_range: Some(v1::CapacityRange {
            required_bytes: whole(capacity).unwrap_or(0),
            limit_bytes: 0,
        }),
        staging_target_path,
        volume_capability: Some(volume.capability(driver, request.fs_group())),
        secrets: secrets.map_err(|message| Failure {
            message,
            is_final: true,
            is_infeasible: false,
        })?,
    };
    driver
        .driver
        .expand(request)
        .await
        .map_err(|error| Failure {
            message: error.to_string(),
            is_final: error.is_refusal(),
            is_infeasible: error.is_infeasible(),
        })
}

/// The claim, and the capacity of its volume, if the claim has less.
fn pending<'a>(source: &'a Source<'_>) -> Option<(&'a PersistentVolumeClaim, Quantity)> {
    let claim = source.claim.as_ref()?;
    let status = claim.status.as_ref()?;
    let resize = status
        .allocated_resource_statuses
        .as_ref()
        .and_then(|statuses| statuses.get(STORAGE));
    if resize.is_some_and(|resize| !["NodeResizePending", IN_PROGRESS].contains(&resize.as_str())) {
        return None;
    }
    let current = status.capacity.as_ref()?.get(STORAGE)?;
    let capacity = source
        .persistent
        .as_ref()?
        .capacity
        .as_ref()?
        .get(STORAGE)?;
    (whole(current)? < whole(capacity)?).then(|| (claim, capacity.clone()))
}

/// The claim after the expansion, or after a failure.
fn with_result(
    claim: &PersistentVolumeClaim,
    capacity: Quantity,
    result: Result<(), Failure>,
    now: Timestamp,
) -> PersistentVolumeClaim {
    let mut new = claim.clone();
    let resources = claim.spec.as_ref().and_then(|spec| spec.resources.as_ref());
    let wanted = resources.and_then(|resources| resources.requests.as_ref()?.get(STORAGE));
    let wants_other = wanted.is_some_and(|wanted| whole(wanted) != whole(&capacity));
    let status = new.status.get_or_insert_default();
    let conditions = status.conditions.get_or_insert_default();
    match result {
        Ok(()) => {
            conditions.retain(|condition| !CONDITIONS.contains(&condition.type_.as_str()));
            status
                .capacity
                .get_or_insert_default()
                .insert(STORAGE.to_owned(), capacity);
            status
                .allocated_resource_statuses
                .get_or_insert_default()
                .remove(STORAGE);
        }
        Err(Failure {
            message,
            is_final,
            is_infeasible,
        }) => {
            // The user has requested another size since the failure.
            let is_taken_back = is_final
                && wants_other
                && conditions.iter().any(|condition| condition.type_ == FAILED);
            if is_infeasible || is_taken_back {
                let statuses = status.allocated_resource_statuses.get_or_insert_default();
                statuses.insert(STORAGE.to_owned(), INFEASIBLE.to_owned());
            }
            let is_same = |it: &PersistentVolumeClaimCondition| {
                it.type_ == FAILED && it.message.as_ref() == Some(&message)
            };
            if !conditions.iter().any(is_same) {
                conditions.retain(|condition| condition.type_ != FAILED);
                conditions.push(PersistentVolumeClaimCondition {
                    type_: FAILED.to_owned(),
                    status: "True".to_owned(),
                    last_transition_time: Some(Time(now)),
                    message: Some(message),
                    ..PersistentVolumeClaimCondition::default()
                });
            }
        }
    }
    new
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Volume;
    use serde_json::json;
    use skep_codec::from_value;

    use super::*;

    #[test]
    fn a_claim_gets_the_capacity_when_its_file_system_has_it() {
        let conditions = json!([
            {"type": "FileSystemResizePending", "status": "True"},
            {"type": "Other", "status": "True"},
        ]);
        let statuses = json!({"storage": "NodeResizePending"});
        let status = json!({
            "capacity": {"storage": "1Gi"},
            "conditions": conditions,
            "allocatedResourceStatuses": statuses,
        });
        let claim: PersistentVolumeClaim = from_value(json!({"status": status})).unwrap();
        let volume = Volume::default();
        let persistent = from_value(json!({"capacity": {"storage": "2Gi"}})).unwrap();
        let mut source = Source {
            volume: &volume,
            claim: Some(claim),
            persistent,
        };
        let (claim, capacity) = pending(&source).unwrap();

        let full = Failure {
            message: "full".to_owned(),
            is_final: true,
            is_infeasible: false,
        };
        let failed = with_result(
            claim,
            capacity.clone(),
            Err(full.clone()),
            Timestamp::UNIX_EPOCH,
        );
        assert_eq!(
            failed
                .status
                .as_ref()
                .unwrap()
                .conditions
                .as_ref()
                .unwrap()
                .len(),
            3
        );
        assert_eq!(
            with_result(
                &failed,
                capacity.clone(),
                Err(full.clone()),
                Timestamp::now()
            ),
            failed
        );

        let resize = |claim: &PersistentVolumeClaim| {
            claim
                .status
                .as_ref()
                .unwrap()
                .allocated_resource_statuses
                .as_ref()
                .unwrap()[STORAGE]
                .clone()
        };
        let never = Failure {
            is_infeasible: true,
            ..full.clone()
        };
        assert_eq!(
            resize(&with_result(
                claim,
                capacity.clone(),
                Err(never),
                Timestamp::now()
            )),
            INFEASIBLE
        );
        let mut other = failed.clone();
        other.spec = from_value(json!({"resources": {"requests": {"storage": "1500Mi"}}})).unwrap();
        let taken_back = with_result(&other, capacity.clone(), Err(full), Timestamp::now());
        assert_eq!(resize(&taken_back), INFEASIBLE);
        source.claim = Some(taken_back);
        assert!(pending(&source).is_none());

        let grown = with_result(&failed, capacity.clone(), Ok(()), Timestamp::now());
        let status = grown.status.as_ref().unwrap();
        assert_eq!(status.capacity.as_ref().unwrap()[STORAGE], capacity);
        assert_eq!(status.conditions.as_ref().unwrap().len(), 1);
        assert!(
            status
                .allocated_resource_statuses
                .as_ref()
                .unwrap()
                .is_empty()
        );
        source.claim = Some(grown);
        assert!(pending(&source).is_none());
    }
}
