//! The kind CustomResourceDefinition.

use jiff::Timestamp;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1 as api;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde_json::Value;
use skep_registry::{Cell, Column, ColumnType, Errors, Kind, Subresource, column, text_column};

mod names;
mod schema;
mod structure;
mod validate;
mod warnings;

pub(crate) use names::status;

/// Keeps a definition until all its objects are deleted.
pub(crate) const FINALIZER: &str = "customresourcecleanup.apiextensions.k8s.io";

/// The default port of a conversion webhook's Service.
const HTTPS_PORT: i32 = 443;

/// CustomResourceDefinitions.
pub(crate) struct Definitions;

impl Kind for Definitions {
    type Object = api::CustomResourceDefinition;

    const NEEDS_VERSION: bool = true;
    const SHORT_NAMES: &'static [&'static str] = &["crd", "crds"];
    const CATEGORIES: &'static [&'static str] = &["api-extensions"];
    const SUBRESOURCES: &'static [Subresource] = &[Subresource::Status];
    const GENERATIONS: bool = true;
    const COLUMNS: &'static [Column] = &[
        skep_registry::NAME_COLUMN,
        text_column("Scope", "Cluster or Namespaced."),
        text_column("Versions", "The served versions."),
        text_column("Created At", "Creation time of the object."),
        column("Group", ColumnType::String, "The API group.", 1),
        column(
            "Kind",
            ColumnType::String,
            "The kind of the custom resources.",
            1,
        ),
        column("ShortNames", ColumnType::String, "The short names.", 1),
        column(
            "Established",
            ColumnType::Boolean,
            "Whether the resources are served.",
            1,
        ),
    ];

    fn default(object: &mut Self::Object) {
        let names = &mut object.spec.names;
        if names.singular.as_deref().unwrap_or_default().is_empty() {
            names.singular = Some(names.kind.to_lowercase());
        }
        if names.list_kind.as_deref().unwrap_or_default().is_empty() && !names.kind.is_empty() {
            names.list_kind = Some(format!("{}List", names.kind));
        }
        let conversion = object.spec.conversion.get_or_insert_default();
        if conversion.strategy.is_empty() {
            conversion.strategy = "None".to_owned();
        }
        let client = conversion
            .webhook
            .as_mut()
            .and_then(|webhook| webhook.client_config.as_mut());
        if let Some(service) = client.and_then(|client| client.service.as_mut()) {
            service.port.get_or_insert(HTTPS_PORT);
        }
    }

    fn set_status(object: &mut Self::Object, from: Option<&Self::Object>) {
        object.status = from.and_then(|from| from.status.clone());
    }

    fn prepare_for_create(object: &mut Self::Object) {
        object.status = None;
        note_stored_version(object);
        object
            .status
            .get_or_insert_default()
            .accepted_names
            .get_or_insert_default();
    }

    fn prepare_for_update(new: &mut Self::Object, old: &Self::Object) {
        new.status.clone_from(&old.status);
        note_stored_version(new);
    }

    fn prepare_for_status_update(new: &mut Self::Object, old: &Self::Object) {
        let mut kept = old.clone();
        kept.status = new.status.take();
        kept.metadata = std::mem::take(&mut new.metadata);
        note_stored_version(&mut kept);
        *new = kept;
    }

    fn validate(errors: &mut Errors, object: &Self::Object) {
        validate::validate(errors, object, None);
    }

    fn validate_update(errors: &mut Errors, new: &Self::Object, old: &Self::Object) {
        validate::validate(errors, new, Some(old));
    }

    fn validate_status_update(errors: &mut Errors, new: &Self::Object, _: &Self::Object) {
        validate::validate_status(errors, new);
    }

    fn warnings(new: &Self::Object, old: Option<&Self::Object>) -> Vec<String> {
        let mut warnings = warnings::of_definition(new);
        let known = old.map(warnings::of_definition).unwrap_or_default();
        warnings.retain(|warning| !known.contains(warning));
        warnings
    }

    fn spec_changed(new: &Self::Object, old: &Self::Object) -> bool {
        new.spec != old.spec
    }

    /// The finalizer is added when the deletion begins. Until then this keeps the object.
    fn spec_finalizers(object: &Self::Object) -> Vec<String> {
        if object.metadata.deletion_timestamp.is_some() {
            return Vec::new();
        }
        vec![FINALIZER.to_owned()]
    }

    fn begin_deletion(object: &mut Self::Object) {
        let finalizers = object.metadata.finalizers.get_or_insert_default();
        if !finalizers.iter().any(|finalizer| finalizer == FINALIZER) {
            finalizers.push(FINALIZER.to_owned());
        }
        let at = object.metadata.deletion_timestamp.clone();
        let status = object.status.get_or_insert_default();
        let pending = Condition {
            kind: "Terminating",
            status: "True",
            reason: "InstanceDeletionPending",
            message: "CustomResourceDefinition marked for deletion; CustomResource deletion will begin soon",
        };
        pending.set(status, at);
    }

    fn row(object: &Self::Object, _: Timestamp) -> Vec<Cell> {
        let name = object.metadata.name.as_deref().unwrap_or_default();
        let created = object
            .metadata
            .creation_timestamp
            .as_ref()
            .map(|time| time.0.strftime("%Y-%m-%dT%H:%M:%SZ"));
        let spec = &object.spec;
        let served = spec.versions.iter().filter(|version| version.served);
        let mut versions: Vec<_> = served
            .map(|it| format!("{}{}", it.name, if it.storage { "(storage)" } else { "" }))
            .collect();
        versions.sort();
        vec![
            Value::from(name),
            Value::from(spec.scope.as_str()),
            Value::from(versions.join(",")),
            Value::from(created.map(|time| time.to_string()).unwrap_or_default()),
            Value::from(spec.group.as_str()),
            Value::from(spec.names.kind.as_str()),
            Value::from(
                spec.names
                    .short_names
                    .as_deref()
                    .unwrap_or_default()
                    .join(","),
            ),
            Value::from(crate::is_established(object)),
        ]
    }
}

/// Adds the storage version to `status.storedVersions`.
fn note_stored_version(object: &mut api::CustomResourceDefinition) {
    let Some(storage) = object
        .spec
        .versions
        .iter()
        .find(|version| version.storage)
        .map(|v| v.name.clone())
    else {
        return;
    };
    let stored = object
        .status
        .get_or_insert_default()
        .stored_versions
        .get_or_insert_default();
    if !stored.contains(&storage) {
        stored.push(storage);
    }
}

/// A condition for a definition's status.
pub(crate) struct Condition<'a> {
    pub kind: &'a str,
    pub status: &'a str,
    pub reason: &'a str,
    pub message: &'a str,
}

impl Condition<'_> {
    /// Sets the condition. The transition time changes only with the status.
    pub(crate) fn set(&self, status: &mut api::CustomResourceDefinitionStatus, now: Option<Time>) {
        let conditions = status.conditions.get_or_insert_default();
        if !conditions
            .iter()
            .any(|condition| condition.type_ == self.kind)
        {
            let type_ = self.kind.to_owned();
            conditions.push(api::CustomResourceDefinitionCondition {
                type_,
                ..Default::default()
            });
        }
        let Some(condition) = conditions
            .iter_mut()
            .find(|condition| condition.type_ == self.kind)
        else {
            return;
        };
        if condition.status != self.status || condition.last_transition_time.is_none() {
            condition.last_transition_time = now;
        }
        condition.status = self.status.to_owned();
        condition.reason = Some(self.reason.to_owned());
        condition.message = Some(self.message.to_owned());
    }
}

/// Whether a condition is true.
pub(crate) fn is_true(definition: &api::CustomResourceDefinition, kind: &str) -> bool {
    let conditions = definition
        .status
        .iter()
        .flat_map(|status| status.conditions.iter().flatten());
    conditions
        .into_iter()
        .any(|condition| condition.type_ == kind && condition.status == "True")
}
