//! Namespace.

use std::collections::BTreeMap;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Namespace, NamespaceStatus};

use crate::field::{Errors, Path, default_text};
use crate::kind::Kind;
use crate::metadata;
use crate::names;
use crate::strategy::{Cell, Column, Subresource};
use crate::table;

const FINALIZER: &str = "kubernetes";
const NAME_LABEL: &str = "kubernetes.io/metadata.name";

/// Finalizers in the spec keep a namespace until its content is deleted.
pub(crate) struct Namespaces;

impl Kind for Namespaces {
    type Object = Namespace;

    const RETURNS_DELETED: bool = true;
    const SHORT_NAMES: &'static [&'static str] = &["ns"];
    const SUBRESOURCES: &'static [Subresource] = &[Subresource::Status, Subresource::Finalize];
    const VERBS: &'static [&'static str] = &[
        "create", "delete", "get", "list", "patch", "update", "watch",
    ];
    const COLUMNS: &'static [Column] = &[
        table::NAME,
        table::text("Status", "Active or Terminating."),
        table::AGE,
    ];
    const FIELDS: &'static [&'static str] = &[
        "metadata.name",
        "metadata.namespace",
        "name",
        "status.phase",
    ];

    fn default(object: &mut Namespace) {
        if let Some(name) = object.metadata.name.clone().filter(|name| !name.is_empty()) {
            object
                .metadata
                .labels
                .get_or_insert_with(BTreeMap::new)
                .insert(NAME_LABEL.to_owned(), name);
        }
        object.spec.get_or_insert_default();
        default_text(&mut object.status.get_or_insert_default().phase, "Active");
    }

    fn set_status(object: &mut Namespace, from: Option<&Namespace>) {
        object.status = from.and_then(|from| from.status.clone());
    }

    fn prepare_for_create(object: &mut Namespace) {
        object.status = Some(NamespaceStatus {
            phase: Some("Active".to_owned()),
            ..Default::default()
        });
        let finalizers = object
            .spec
            .get_or_insert_default()
            .finalizers
            .get_or_insert_default();
        if !finalizers.iter().any(|f| f == FINALIZER) {
            finalizers.push(FINALIZER.to_owned());
        }
    }

    fn prepare_for_update(new: &mut Namespace, old: &Namespace) {
        new.status.clone_from(&old.status);
        new.spec.clone_from(&old.spec);
    }

    /// `finalize` writes the metadata too.
    fn prepare_for_part_update(_part: Subresource, new: &mut Namespace, old: &Namespace) {
        new.status.clone_from(&old.status);
    }

    fn validate_part_update(
        errors: &mut Errors,
        _part: Subresource,
        new: &Namespace,
        _old: &Namespace,
    ) {
        let path = Path::root("spec.finalizers");
        for (index, name) in Self::spec_finalizers(new).iter().enumerate() {
            validate_finalizer(errors, &path.index(index), name);
        }
    }

    fn validate(errors: &mut Errors, object: &Namespace) {
        let path = Path::root("spec.finalizers");
        for name in Self::spec_finalizers(object) {
            validate_finalizer(errors, &path, &name);
        }
    }

    fn validate_status_update(errors: &mut Errors, new: &Namespace, _old: &Namespace) {
        let phase = new
            .status
            .as_ref()
            .and_then(|s| s.phase.as_deref())
            .unwrap_or_default();
        let path = Path::root("status.phase");
        match (new.metadata.deletion_timestamp.is_some(), phase) {
            (true, "Terminating") | (false, "Active") => {}
            (true, _) => errors.invalid(
                &path,
                phase,
                "may only be 'Terminating' if `deletionTimestamp` is not empty",
            ),
            (false, _) => errors.invalid(
                &path,
                phase,
                "may only be 'Active' if `deletionTimestamp` is empty",
            ),
        }
    }

    fn validate_name(name: &str, prefix: bool) -> Vec<String> {
        names::dns1123_label(names::without_suffix_dash(name, prefix))
    }

    fn spec_finalizers(object: &Namespace) -> Vec<String> {
        object
            .spec
            .as_ref()
            .and_then(|spec| spec.finalizers.clone())
            .unwrap_or_default()
    }

    fn begin_deletion(object: &mut Namespace) {
        object.status.get_or_insert_default().phase = Some("Terminating".to_owned());
    }

    fn row(object: &Namespace, now: Timestamp) -> Vec<Cell> {
        let phase = object
            .status
            .as_ref()
            .and_then(|s| s.phase.as_deref())
            .unwrap_or_default();
        vec![
            table::name(&object.metadata),
            Cell::from(phase),
            table::age(&object.metadata, now),
        ]
    }

    fn fields(object: &Namespace) -> Vec<(&'static str, String)> {
        let phase = object
            .status
            .as_ref()
            .and_then(|s| s.phase.clone())
            .unwrap_or_default();
        vec![
            ("status.phase", phase),
            ("name", object.metadata.name.clone().unwrap_or_default()),
        ]
    }
}

fn validate_finalizer(errors: &mut Errors, path: &Path<'_>, name: &str) {
    errors.invalid_each(path, name, names::qualified_name(name));
    metadata::validate_finalizer_name(errors, path, name);
}
