//! StorageVersionMigration (KEP-4192).

use jiff::Timestamp;
use k8s_openapi::api::storagemigration::v1::StorageVersionMigration;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;

use crate::condition::validate_conditions;
use crate::field::{Errors, Path};
use crate::kind::{Kind, with_status};
use crate::metadata::MetadataField;
use crate::strategy::{Cell, Column, Subresource};
use crate::{names, table};

pub(crate) struct StorageVersionMigrations;

impl Kind for StorageVersionMigrations {
    type Object = StorageVersionMigration;

    const NEEDS_VERSION: bool = true;
    const SUBRESOURCES: &'static [Subresource] = &[Subresource::Status];
    const STATUS_RESETS: &'static [MetadataField] = MetadataField::ALL;
    const COLUMNS: &'static [Column] = &[
        table::NAME,
        table::text("Resource", "Resource and group to migrate."),
        table::text("Status", "Running, Succeeded, Failed or Unknown."),
    ];

    with_status!(StorageVersionMigration);

    fn validate(errors: &mut Errors, object: &StorageVersionMigration) {
        let path = Path::root("spec.resource");
        let (resource, group) = resource(object);
        match resource {
            "" => errors.required(&path.child("resource"), "resource is required to be set"),
            name => errors.invalid_each(&path.child("resource"), name, names::dns1035_label(name)),
        }
        errors.optional_name(&path.child("group"), Some(group), names::dns1123_subdomain);
    }

    fn validate_update(
        errors: &mut Errors,
        new: &StorageVersionMigration,
        old: &StorageVersionMigration,
    ) {
        Self::validate(errors, new);
        errors.immutable(&Path::root("spec"), &new.spec, &old.spec);
    }

    fn validate_status_update(
        errors: &mut Errors,
        new: &StorageVersionMigration,
        old: &StorageVersionMigration,
    ) {
        let path = Path::root("status.resourceVersion");
        let version = checkpoint(new);
        if version.starts_with('0') || !version.bytes().all(|byte| byte.is_ascii_digit()) {
            errors.invalid(
                &path,
                version,
                &format!("resource version is not well formed: {version}"),
            );
        }
        if !checkpoint(old).is_empty() {
            errors.immutable(&path, &version, &checkpoint(old));
        }
        let path = Path::root("status.conditions");
        validate_conditions(errors, &path, conditions(new));
        if is_true(new, "Succeeded") && is_true(new, "Failed") {
            errors.inconsistent(
                &path,
                "Both success and failed conditions cannot be true at the same time",
            );
        }
        for (type_, name) in [("Succeeded", "Success"), ("Failed", "Failed")] {
            if is_true(old, type_) && !is_true(new, type_) {
                errors.inconsistent(
                    &path,
                    &format!("{name} condition cannot be set to false once it is true"),
                );
            }
        }
    }

    fn row(object: &StorageVersionMigration, _: Timestamp) -> Vec<Cell> {
        let resource = match resource(object) {
            (resource, "") => resource.to_owned(),
            (resource, group) => format!("{resource}.{group}"),
        };
        let state = ["Succeeded", "Failed", "Running"]
            .into_iter()
            .find(|type_| is_true(object, type_));
        vec![
            table::name(&object.metadata),
            Cell::from(resource),
            Cell::from(state.unwrap_or("Unknown")),
        ]
    }
}

/// The resource and its group.
fn resource(migration: &StorageVersionMigration) -> (&str, &str) {
    migration.spec.as_ref().map_or(("", ""), |spec| {
        (
            spec.resource.resource.as_str(),
            spec.resource.group.as_str(),
        )
    })
}

fn checkpoint(migration: &StorageVersionMigration) -> &str {
    migration
        .status
        .as_ref()
        .and_then(|status| status.resource_version.as_deref())
        .unwrap_or_default()
}

fn conditions(migration: &StorageVersionMigration) -> &[Condition] {
    migration
        .status
        .as_ref()
        .and_then(|status| status.conditions.as_deref())
        .unwrap_or_default()
}

fn is_true(migration: &StorageVersionMigration, type_: &str) -> bool {
    conditions(migration)
        .iter()
        .any(|condition| condition.type_ == type_ && condition.status == "True")
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::field::texts;

    #[test]
    fn the_checkpoint_and_the_outcome_are_final() {
        let with = |version: &str, types: &[&str]| {
            let condition = |type_| {
                json!({
                    "type": type_,
                    "status": "True",
                    "reason": "R",
                    "lastTransitionTime": "2026-01-01T00:00:00Z",
                })
            };
            let conditions: Value = types.iter().map(condition).collect();
            StorageVersionMigrations::defaulted(
                json!({"status": {"resourceVersion": version, "conditions": conditions}}),
            )
        };
        let errors = |new, old| {
            texts(&StorageVersionMigrations::status_update_errors(&new, &old)).join("\n")
        };
        assert_eq!(
            errors(with("7", &["Running", "Succeeded"]), with("", &["Running"])),
            ""
        );
        assert!(errors(with("07", &[]), with("", &[])).contains("not well formed"));
        assert!(errors(with("8", &[]), with("7", &[])).contains("field is immutable"));
        assert!(
            errors(with("7", &["Succeeded", "Failed"]), with("7", &[]))
                .contains("at the same time")
        );
        assert!(
            errors(with("7", &[]), with("7", &["Failed"]))
                .contains("Failed condition cannot be set to false")
        );
    }
}
