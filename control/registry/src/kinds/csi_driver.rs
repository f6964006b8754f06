//! CSIDriver.

use std::collections::BTreeSet;

use jiff::Timestamp;
use k8s_openapi::api::storage::v1::{CSIDriver, TokenRequest};

use crate::field::{self, Errors, Path};
use crate::kind::{Kind, with_generations};
use crate::names;
use crate::strategy::{Cell, Column};
use crate::table;
use crate::warning;

pub(crate) struct CsiDrivers;

impl Kind for CsiDrivers {
    type Object = CSIDriver;

    const RETURNS_DELETED: bool = true;
    const NEEDS_VERSION: bool = true;
    const COLUMNS: &'static [Column] = &[
        table::NAME,
        table::boolean(
            "AttachRequired",
            "Whether volumes are attached to nodes before they are mounted.",
        ),
        table::boolean(
            "PodInfoOnMount",
            "Whether the driver gets pod information on mount.",
        ),
        table::boolean(
            "StorageCapacity",
            "Whether the driver reports storage capacity.",
        ),
        table::text(
            "TokenRequests",
            "Audiences of the tokens that the driver gets.",
        ),
        table::boolean(
            "RequiresRepublish",
            "Whether volumes are republished periodically.",
        ),
        table::text("Modes", "Supported volume lifecycle modes."),
        table::AGE,
    ];

    with_generations!(CSIDriver);

    fn default(object: &mut CSIDriver) {
        let spec = &mut object.spec;
        spec.attach_required.get_or_insert(true);
        for flag in [
            &mut spec.pod_info_on_mount,
            &mut spec.storage_capacity,
            &mut spec.requires_republish,
            &mut spec.se_linux_mount,
        ] {
            flag.get_or_insert(false);
        }
        field::default_text(&mut spec.fs_group_policy, "ReadWriteOnceWithFSType");
        let modes = spec.volume_lifecycle_modes.get_or_insert_default();
        if modes.is_empty() {
            modes.push("Persistent".to_owned());
        }
    }

    fn validate(errors: &mut Errors, object: &CSIDriver) {
        let path = Path::root("spec");
        let spec = &object.spec;
        for (field, flag) in [
            ("attachedRequired", spec.attach_required),
            ("podInfoOnMount", spec.pod_info_on_mount),
            ("storageCapacity", spec.storage_capacity),
        ] {
            if flag.is_none() {
                errors.required(&path.child(field), "");
            }
        }
        let policies = ["File", "None", "ReadWriteOnceWithFSType"];
        match spec.fs_group_policy.as_deref() {
            None => errors.required(&path.child("fsGroupPolicy"), ""),
            Some(policy) if policies.contains(&policy) => {}
            Some(other) => errors.not_supported(&path.child("fsGroupPolicy"), other, &policies),
        }
        validate_tokens(
            errors,
            &path.child("tokenRequests"),
            spec.token_requests.as_deref().unwrap_or_default(),
        );
        for mode in spec.volume_lifecycle_modes.iter().flatten() {
            errors.one_of(
                &path.child("volumeLifecycleModes"),
                mode.as_str(),
                &["Ephemeral", "Persistent"],
            );
        }
        if let Some(seconds) = spec
            .node_allocatable_update_period_seconds
            .filter(|seconds| *seconds < 10)
        {
            let path = path.child("nodeAllocatableUpdatePeriodSeconds");
            errors.invalid(
                &path,
                seconds,
                "must be greater than or equal to 10 seconds",
            );
        }
    }

    fn validate_update(errors: &mut Errors, new: &CSIDriver, old: &CSIDriver) {
        Self::validate(errors, new);
        let path = Path::root("spec");
        let spec = &new.spec;
        let was = &old.spec;
        errors.immutable(
            &path.child("attachedRequired"),
            &spec.attach_required,
            &was.attach_required,
        );
        let modes = path.child("volumeLifecycleModes");
        errors.immutable(
            &modes,
            &spec.volume_lifecycle_modes,
            &was.volume_lifecycle_modes,
        );
    }

    fn validate_name(name: &str, prefix: bool) -> Vec<String> {
        names::dns1123_subdomain(&names::without_suffix_dash(name, prefix).to_lowercase())
    }

    fn warnings(new: &CSIDriver, old: Option<&CSIDriver>) -> Vec<String> {
        warning::csi_driver(new, old)
    }

    fn row(object: &CSIDriver, now: Timestamp) -> Vec<Cell> {
        let spec = &object.spec;
        let audiences = spec.token_requests.as_ref().map(|requests| {
            let audiences: Vec<&str> = requests
                .iter()
                .map(|request| request.audience.as_str())
                .collect();
            audiences.join(",")
        });
        let modes = spec
            .volume_lifecycle_modes
            .clone()
            .unwrap_or_default()
            .join(",");
        vec![
            table::name(&object.metadata),
            Cell::from(spec.attach_required.unwrap_or(true)),
            Cell::from(spec.pod_info_on_mount.unwrap_or(false)),
            Cell::from(spec.storage_capacity.unwrap_or(false)),
            table::or_unset(audiences.as_deref()),
            Cell::from(spec.requires_republish.unwrap_or(false)),
            table::or_none(Some(&modes)),
            table::age(&object.metadata, now),
        ]
    }
}

fn validate_tokens(errors: &mut Errors, path: &Path<'_>, requests: &[TokenRequest]) {
    let mut seen = BTreeSet::new();
    for (i, request) in requests.iter().enumerate() {
        let path = path.index(i);
        if !seen.insert(request.audience.as_str()) {
            errors.duplicate(&path.child("audience"), request.audience.as_str());
        }
        let at = path.child("expirationSeconds");
        match request.expiration_seconds {
            Some(seconds) if seconds < 600 => {
                errors.invalid(
                    &at,
                    seconds,
                    "may not specify a duration less than 10 minutes",
                );
            }
            Some(seconds) if seconds > 1 << 32 => {
                errors.invalid(
                    &at,
                    seconds,
                    "may not specify a duration larger than 2^32 seconds",
                );
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn driver(spec: &Value) -> CSIDriver {
        CsiDrivers::defaulted(json!({"metadata": {"name": "d"}, "spec": spec}))
    }

    #[test]
    fn errors_match_upstream_and_table_row_matches_kubectl() {
        assert!(CsiDrivers::create_errors(&driver(&json!({}))).is_empty());
        let bad = driver(
            &json!({"tokenRequests": [{"audience": "a", "expirationSeconds": 1}, {"audience": "a"}],
            "volumeLifecycleModes": ["x"]}),
        );
        let text: Vec<String> = CsiDrivers::create_errors(&bad)
            .iter()
            .map(ToString::to_string)
            .collect();
        assert_eq!(
            text,
            [
                "spec.tokenRequests[0].expirationSeconds: Invalid value: 1: may not specify a duration less than 10 minutes",
                "spec.tokenRequests[1].audience: Duplicate value: \"a\"",
                "spec.volumeLifecycleModes: Unsupported value: \"x\": supported values: \"Ephemeral\", \"Persistent\"",
            ]
        );
        let row = CsiDrivers::row(&driver(&json!({})), Timestamp::UNIX_EPOCH);
        assert_eq!(
            Value::from(row),
            json!([
                "d",
                true,
                false,
                false,
                "<unset>",
                false,
                "Persistent",
                "<unknown>"
            ])
        );
    }
}
