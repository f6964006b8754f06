//! PersistentVolume.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeSpec, PersistentVolumeStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde_json::{Map, Value};

use crate::field::{self, Errors, Path};
use crate::kind::Kind;
use crate::names;
use crate::pod_spec::{validate_host_path, validate_nfs, validate_node_selector};
use crate::strategy::{Cell, Column, Subresource};
use crate::table;
use crate::volume_claim;
use crate::warning;

/// Spec fields that are not volume sources.
const NOT_SOURCES: [&str; 9] = [
    "accessModes",
    "capacity",
    "claimRef",
    "mountOptions",
    "nodeAffinity",
    "persistentVolumeReclaimPolicy",
    "storageClassName",
    "volumeAttributesClassName",
    "volumeMode",
];

pub(crate) struct PersistentVolumes;

impl Kind for PersistentVolumes {
    type Object = PersistentVolume;

    const RETURNS_DELETED: bool = true;
    const SHORT_NAMES: &'static [&'static str] = &["pv"];
    const SUBRESOURCES: &'static [Subresource] = &[Subresource::Status];
    const COLUMNS: &'static [Column] = &[
        table::NAME,
        table::text("Capacity", "Capacity of the volume."),
        table::text("Access Modes", "Access modes of the volume."),
        table::text("Reclaim Policy", "Reclaim policy of the volume."),
        table::text("Status", "Phase of the volume."),
        table::text("Claim", "Claim that the volume is bound to."),
        table::text("StorageClass", "StorageClass of the volume."),
        table::text(
            "VolumeAttributesClass",
            "VolumeAttributesClass of the volume.",
        ),
        table::text("Reason", "Short reason for the current phase."),
        table::AGE,
        table::wide("VolumeMode", "Filesystem or Block."),
    ];

    fn default(object: &mut PersistentVolume) {
        field::default_text(&mut object.status.get_or_insert_default().phase, "Pending");
        let spec = object.spec.get_or_insert_default();
        field::default_text(&mut spec.persistent_volume_reclaim_policy, "Retain");
        field::default_text(&mut spec.volume_mode, "Filesystem");
        if let Some(source) = &mut spec.host_path {
            source.type_.get_or_insert_default();
        }
        if let Some(source) = &mut spec.iscsi {
            field::default_text(&mut source.iscsi_interface, "default");
        }
    }

    fn set_status(object: &mut PersistentVolume, from: Option<&PersistentVolume>) {
        object.status = from.and_then(|from| from.status.clone());
    }

    fn prepare_for_create(object: &mut PersistentVolume) {
        let phase = Some("Pending".to_owned());
        object.status = Some(PersistentVolumeStatus {
            phase,
            ..Default::default()
        });
    }

    fn record_times(new: &mut PersistentVolume, old: Option<&PersistentVolume>, now: Timestamp) {
        let Some(status) = &mut new.status else {
            return;
        };
        let was = old.and_then(|old| old.status.clone()).unwrap_or_default();
        let since = &mut status.last_phase_transition_time;
        if status.phase == was.phase {
            *since = since.take().or(was.last_phase_transition_time);
        } else if since.is_none() || *since == was.last_phase_transition_time {
            *since = Some(Time(now));
        }
    }

    fn validate(errors: &mut Errors, object: &PersistentVolume) {
        validate_spec(
            errors,
            &Path::root("spec"),
            &object.spec.clone().unwrap_or_default(),
        );
    }

    fn validate_update(errors: &mut Errors, new: &PersistentVolume, old: &PersistentVolume) {
        Self::validate(errors, new);
        let spec = new.spec.clone().unwrap_or_default();
        let mut was = old.spec.clone().unwrap_or_default();
        // A volume that was created before its class allowed expansion may get the secret for it.
        if let (Some(csi), Some(old)) = (&spec.csi, &mut was.csi)
            && old.controller_expand_secret_ref.is_none()
        {
            old.controller_expand_secret_ref
                .clone_from(&csi.controller_expand_secret_ref);
        }
        if was.volume_attributes_class_name.is_some() && spec.volume_attributes_class_name.is_none()
        {
            let path = Path::root("spec.volumeAttributesClassName");
            errors.forbidden(&path, "update from non-nil value to nil is forbidden");
        }
        if sources(&spec) != sources(&was) {
            let path = Path::root("spec.persistentvolumesource");
            errors.forbidden(
                &path,
                "spec.persistentvolumesource is immutable after creation",
            );
        }
        errors.immutable(
            &Path::root("volumeMode"),
            &spec.volume_mode,
            &was.volume_mode,
        );
        if was.node_affinity.is_some() {
            errors.immutable(
                &Path::root("nodeAffinity"),
                &spec.node_affinity,
                &was.node_affinity,
            );
        }
    }

    fn warnings(new: &PersistentVolume, old: Option<&PersistentVolume>) -> Vec<String> {
        warning::volume(new, old)
    }

    fn row(object: &PersistentVolume, now: Timestamp) -> Vec<Cell> {
        let spec = object.spec.clone().unwrap_or_default();
        let status = object.status.clone().unwrap_or_default();
        let phase = match object.metadata.deletion_timestamp {
            Some(_) => "Terminating".to_owned(),
            None => status.phase.unwrap_or_default(),
        };
        let claim = spec.claim_ref.map_or_else(String::new, |claim| {
            format!(
                "{}/{}",
                claim.namespace.unwrap_or_default(),
                claim.name.unwrap_or_default()
            )
        });
        vec![
            table::name(&object.metadata),
            Cell::from(
                volume_claim::storage(spec.capacity.as_ref()).map_or("", |size| size.0.as_str()),
            ),
            Cell::from(volume_claim::short_modes(spec.access_modes.as_deref())),
            Cell::from(spec.persistent_volume_reclaim_policy.unwrap_or_default()),
            Cell::from(phase),
            Cell::from(claim),
            Cell::from(spec.storage_class_name.unwrap_or_default()),
            table::or_unset(spec.volume_attributes_class_name.as_deref()),
            Cell::from(status.reason.unwrap_or_default()),
            table::age(&object.metadata, now),
            table::or_unset(spec.volume_mode.as_deref()),
        ]
    }
}

/// The volume sources. There must be exactly one.
fn sources(spec: &PersistentVolumeSpec) -> Map<String, Value> {
    let Ok(Value::Object(mut fields)) = serde_json::to_value(spec) else {
        return Map::new();
    };
    fields.retain(|field, _| !NOT_SOURCES.contains(&field.as_str()));
    fields
}

fn validate_spec(errors: &mut Errors, path: &Path<'_>, spec: &PersistentVolumeSpec) {
    let modes = spec.access_modes.as_deref().unwrap_or_default();
    let at = path.child("accessModes");
    if modes.is_empty() {
        errors.required(&at, "");
    }
    volume_claim::validate_modes(errors, &at, modes);
    let at = path.child("capacity");
    let capacity = spec.capacity.clone().unwrap_or_default();
    if capacity.is_empty() {
        errors.required(&at, "");
    } else if capacity.len() > 1 || !capacity.contains_key("storage") {
        errors.not_supported(
            &at,
            serde_json::to_value(&capacity).unwrap_or_default(),
            &["storage"],
        );
    }
    for (name, quantity) in &capacity {
        volume_claim::validate_positive(errors, &at.key(name), quantity);
    }
    let reclaim = spec
        .persistent_volume_reclaim_policy
        .as_deref()
        .unwrap_or_default();
    let at = path.child("persistentVolumeReclaimPolicy");
    if !matches!(reclaim, "" | "Delete" | "Recycle" | "Retain") {
        errors.not_supported(&at, reclaim, &["Delete", "Recycle", "Retain"]);
    }
    if reclaim == "Recycle"
        && spec
            .host_path
            .as_ref()
            .is_some_and(|source| source.path == "/")
    {
        errors.forbidden(&at, "may not be 'recycle' for a hostPath mount of '/'");
    }
    validate_sources(errors, path, spec);
    volume_claim::validate_class(
        errors,
        &path.child("storageClassName"),
        spec.storage_class_name.as_deref(),
    );
    volume_claim::validate_mode(
        errors,
        &path.child("volumeMode"),
        spec.volume_mode.as_deref(),
    );
    let class = spec.volume_attributes_class_name.as_deref();
    volume_claim::validate_class(errors, &path.child("volumeAttributesClassName"), class);
    if class == Some("") {
        errors.required(
            &path.child("volumeAttributesClassName"),
            "an empty string is disallowed",
        );
    }
    if class.is_some() && spec.csi.is_none() {
        errors.required(
            &path.child("csi"),
            "has to be specified when using volumeAttributesClassName",
        );
    }
    match spec
        .node_affinity
        .as_ref()
        .map(|affinity| affinity.required.as_ref())
    {
        Some(Some(required)) => {
            validate_node_selector(errors, &path.child("nodeAffinity.required"), required);
        }
        Some(None) => {
            errors.required(
                &path.child("nodeAffinity.required"),
                "must specify required node constraints",
            );
        }
        None if spec.local.is_some() => {
            errors.required(
                &path.child("nodeAffinity"),
                "Local volume requires node affinity",
            );
        }
        None => {}
    }
}

fn validate_sources(errors: &mut Errors, path: &Path<'_>, spec: &PersistentVolumeSpec) {
    let sources = sources(spec);
    if sources.is_empty() {
        errors.required(path, "must specify a volume type");
    }
    for field in sources.keys().skip(1) {
        errors.forbidden(
            &path.child(field),
            "may not specify more than 1 volume type",
        );
    }
    if let Some(source) = &spec.host_path {
        validate_host_path(errors, &path.child("hostPath"), source);
    }
    if let Some(source) = &spec.local {
        let at = path.child("local.path");
        if source.path.is_empty() {
            errors.required(&at, "");
        } else if source.path.split('/').any(|part| part == "..") {
            errors.invalid(&at, source.path.as_str(), "must not contain '..'");
        }
    }
    if let Some(source) = &spec.nfs {
        validate_nfs(errors, &path.child("nfs"), source);
    }
    if let Some(source) = &spec.csi {
        let at = path.child("csi");
        names::validate_csi_driver(errors, &at.child("driver"), &source.driver);
        errors.not_empty(&at.child("volumeHandle"), &source.volume_handle);
        for (field, secret) in [
            (
                "controllerPublishSecretRef",
                &source.controller_publish_secret_ref,
            ),
            (
                "controllerExpandSecretRef",
                &source.controller_expand_secret_ref,
            ),
            ("nodePublishSecretRef", &source.node_publish_secret_ref),
            ("nodeExpandSecretRef", &source.node_expand_secret_ref),
        ] {
            let Some(secret) = secret else { continue };
            let at = at.child(field);
            for (field, value) in [("name", &secret.name), ("namespace", &secret.namespace)] {
                errors.not_empty(&at.child(field), value.as_deref().unwrap_or_default());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn volume(spec: &Value) -> PersistentVolume {
        PersistentVolumes::defaulted(json!({"metadata": {"name": "v"}, "spec": spec}))
    }

    fn problems(spec: &Value) -> Vec<String> {
        PersistentVolumes::create_errors(&volume(spec))
            .iter()
            .map(ToString::to_string)
            .collect()
    }

    #[test]
    fn errors_match_upstream() {
        let good = json!({
            "accessModes": ["ReadWriteOnce"],
            "capacity": {"storage": "1Gi"},
            "hostPath": {"path": "/a"},
        });
        assert_eq!(problems(&good), Vec::<String>::new());
        assert_eq!(
            problems(&json!({"accessModes": [], "capacity": {}})),
            [
                "spec.accessModes: Required value",
                "spec.capacity: Required value",
                "spec: Required value: must specify a volume type",
            ]
        );
        let mut two = good;
        two["nfs"] = json!({"server": "s", "path": "p"});
        assert_eq!(
            problems(&two),
            [
                "spec.nfs: Forbidden: may not specify more than 1 volume type",
                "spec.nfs.path: Invalid value: \"p\": must be an absolute path",
            ]
        );
        let local = json!({
            "accessModes": ["ReadWriteOnce"],
            "capacity": {"storage": "0"},
            "local": {"path": "/a"},
        });
        assert_eq!(
            problems(&local),
            [
                "spec.capacity[storage]: Invalid value: \"0\": must be greater than zero",
                "spec.nodeAffinity: Required value: Local volume requires node affinity",
            ]
        );
    }

    #[test]
    fn server_records_when_the_phase_changes() {
        let time = |second| Timestamp::from_second(second).unwrap();
        let since =
            |volume: &PersistentVolume| volume.status.as_ref()?.last_phase_transition_time.clone();
        let mut old = volume(&json!({}));
        PersistentVolumes::record_times(&mut old, None, time(1));
        assert_eq!(since(&old), Some(Time(time(1))));
        let mut new = volume(&json!({}));
        PersistentVolumes::record_times(&mut new, Some(&old), time(2));
        assert_eq!(since(&new), Some(Time(time(1))));
        new.status.as_mut().unwrap().phase = Some("Bound".to_owned());
        PersistentVolumes::record_times(&mut new, Some(&old), time(3));
        assert_eq!(since(&new), Some(Time(time(3))));
    }

    #[test]
    fn source_is_immutable_and_table_row_matches_kubectl() {
        let spec = |path: &str| {
            json!({
                "accessModes": ["ReadWriteOnce", "ReadOnlyMany"],
                "capacity": {"storage": "1Gi"},
                "hostPath": {"path": path},
                "claimRef": {"namespace": "n", "name": "c"},
            })
        };
        let errors = PersistentVolumes::update_errors(&volume(&spec("/b")), &volume(&spec("/a")));
        assert_eq!(errors[0].field, "spec.persistentvolumesource");
        let row = PersistentVolumes::row(&volume(&spec("/a")), Timestamp::UNIX_EPOCH);
        let expected = json!([
            "v",
            "1Gi",
            "RWO,ROX",
            "Retain",
            "Pending",
            "n/c",
            "",
            "<unset>",
            "",
            "<unknown>",
            "Filesystem"
        ]);
        assert_eq!(Value::from(row), expected);
    }
}
