//! PATCH with server-side apply.

use std::sync::Arc;

use http::{Response, StatusCode};
use jiff::Timestamp;
use serde_json::{Map, Value};
use skep_apply::{Managers, Refusal, ValidationError, conflicts_text, errors_text};
use skep_registry::{DecodeError, MetadataField, Object, Subresource};

use super::Context;
use super::encoder::ResponseEncoder;
use crate::object::{self, Cached};
use crate::request::Call;
use crate::request::input::{self, Parsed};
use crate::request::query::FieldValidation;
use crate::response::status::ApiError;
use crate::response::{self, Body};
use crate::storage::Target;
use crate::write::{self, FieldManager, Part, WriteOptions, Writer};

/// Maximum attempts, alternating between update and create.
const ATTEMPTS_MAX: usize = 8;

/// An apply configuration and its field manager.
pub(super) struct ApplyRequest {
    config: Value,
    manager: String,
    force: bool,
    /// Options for the write. The merge computes the managed fields itself.
    options: WriteOptions,
}

impl ApplyRequest {
    /// Reads the configuration from a request, which may be for a subresource.
    pub(super) async fn read(subresource: &'static str, call: &mut Call) -> Result<Self, ApiError> {
        let validation = call.query.field_validation()?;
        let mut options = call.write_options(subresource, call.query.dry_run()?);
        let manager = match std::mem::replace(&mut options.field_manager, FieldManager::Applied) {
            FieldManager::Named(name) => name,
            FieldManager::Applied | FieldManager::Untracked => String::new(),
        };
        let body = std::mem::replace(&mut call.body, response::full(""));
        let Parsed { value, duplicates } = input::parse_configuration(&input::read(body).await?)?;
        match validation {
            FieldValidation::Strict if !duplicates.is_empty() => {
                let why = format!("error strict decoding YAML: {}", duplicates.join(", "));
                return Err(ApiError::bad_request(why));
            }
            FieldValidation::Warn => options.request.warnings.extend(duplicates),
            FieldValidation::Strict | FieldValidation::Ignore => {}
        }
        let force = call.query.flag("force");
        Ok(Self {
            config: value,
            manager,
            force,
            options,
        })
    }

    /// Converts the configuration to one for another object: a scale is a part of the object that
    /// it scales.
    pub(super) fn map(
        mut self,
        with: impl FnOnce(&Value) -> Result<Value, ApiError>,
    ) -> Result<Self, ApiError> {
        self.config = with(&self.config)?;
        Ok(self)
    }

    /// Refuses a configuration whose version or kind does not match the target's resource.
    fn check(&self, target: &Target) -> Result<(), ApiError> {
        let served = &target.served;
        let text = |key| {
            self.config
                .get(key)
                .and_then(Value::as_str)
                .unwrap_or_default()
        };
        let api_version = text("apiVersion");
        let kind = text("kind");
        if api_version != object::api_version(served) || kind != served.kind {
            let what = group_version_kind(api_version, kind);
            return Err(ApiError::bad_request(format!(
                "invalid object type: {what}"
            )));
        }
        if self
            .config
            .pointer("/metadata/managedFields")
            .is_some_and(|fields| !fields.is_null())
        {
            return Err(ApiError::bad_request("metadata.managedFields must be nil"));
        }
        let errors = skep_apply::check(&served.strategy.shape(), &self.config);
        if !errors.is_empty() {
            return Err(self.invalid_patch(&errors));
        }
        // The shape does not describe fields inside atomic values. Decoding finds unknown ones
        // there.
        let decoded = served
            .strategy
            .decode(self.config.clone())
            .map_err(|error| self.invalid_patch(&[wrong_type(&error)]))?;
        let unknown = |path: &String| ValidationError {
            path: format!(".{path}"),
            message: "field not declared in schema".into(),
        };
        let errors: Vec<ValidationError> =
            decoded.strict_errors.unknown.iter().map(unknown).collect();
        if errors.is_empty() {
            Ok(())
        } else {
            Err(self.invalid_patch(&errors))
        }
    }

    fn invalid_patch(&self, errors: &[ValidationError]) -> ApiError {
        let text = |pointer| {
            self.config
                .pointer(pointer)
                .and_then(Value::as_str)
                .unwrap_or_default()
        };
        let what = group_version_kind(text("/apiVersion"), text("/kind"));
        let message = format!(
            "failed to create typed patch object ({}/{}; {what}): {}",
            text("/metadata/namespace"),
            text("/metadata/name"),
            errors_text(errors)
        );
        ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, "", message)
    }

    /// Merges the configuration into the existing object.
    fn merged(
        &self,
        target: &Target,
        part: Part,
        old: Option<&dyn Object>,
    ) -> Result<Box<dyn Object>, ApiError> {
        let failed = |why: String| ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, "", why);
        let stored = old
            .and_then(|old| old.meta().managed_fields.as_deref())
            .unwrap_or_default();
        let mut managers = Managers::decode(stored)
            .map_err(|error| failed(format!("failed to decode managed fields: {error}")))?;
        let live = old.map_or_else(|| Value::Object(Map::new()), write::without_managed_fields);
        let config = part_of(target, part, &self.config);
        let writer = skep_apply::Writer {
            name: &self.manager,
            subresource: self.options.request.subresource,
            now: Timestamp::now(),
        };
        let merged = write::with_kind(target, part, |kind| {
            managers.apply_configuration(kind, &writer, &live, &config, self.force)
        });
        let value = merged.map_err(|refusal| match refusal {
            Refusal::Invalid(errors) => self.invalid_patch(&errors),
            Refusal::Conflicts(conflicts) => {
                let causes = conflicts
                    .iter()
                    .map(|c| (format!("conflict with {}", c.manager), c.field()));
                ApiError::apply_conflict(conflicts_text(&conflicts), causes)
            }
        })?;
        let decoded = target
            .served
            .strategy
            .decode(value)
            .map_err(|error| self.invalid_patch(&[wrong_type(&error)]))?;
        let mut object = decoded.object;
        object.meta_mut().managed_fields = write::encode_managers(&managers);
        Ok(object)
    }

    /// Applies the configuration to an existing object.
    pub(super) async fn update(
        &self,
        writer: &Writer,
        target: &Target,
        part: Part,
    ) -> Result<Arc<Cached>, ApiError> {
        self.check(target)?;
        let mut change = |_: &Cached, old: &dyn Object| self.merged(target, part, Some(old));
        write::update(writer, &self.options, target, part, &mut change).await
    }

    async fn create(&self, writer: &Writer, target: &Target) -> Result<Arc<Cached>, ApiError> {
        let mut object = self.merged(target, Part::Main, None)?;
        let name = object.meta().name.clone().unwrap_or_default();
        if name != target.name {
            let wanted = &target.name;
            return Err(ApiError::bad_request(if name.is_empty() {
                format!(
                    "the name of the object ({wanted} based on URL) was undeterminable: name must be provided"
                )
            } else {
                format!(
                    "the name of the object ({name}) does not match the name on the URL ({wanted})"
                )
            }));
        }
        if let Some(uid) = object.meta().uid.as_deref().filter(|uid| !uid.is_empty()) {
            let why = format!(
                "uid mismatch: the provided object specified uid {uid}, and no existing object was found"
            );
            return Err(ApiError::conflict(&target.served, &target.name, &why));
        }
        target
            .served
            .strategy
            .set_requester(&mut *object, &self.options.request.user.requester());
        let namespace = target.namespace.as_deref();
        write::create(writer, &self.options, &target.served, namespace, object).await
    }
}

/// Applies the configuration to an object, which is created if it is missing, or to a part of an
/// existing one.
pub(super) async fn apply(
    context: &Context<'_>,
    encoder: &ResponseEncoder,
    target: &Target,
    part: Part,
    mut call: Call,
) -> Result<Response<Body>, ApiError> {
    let request = ApplyRequest::read(part.subresource(), &mut call).await?;
    let create_refusal = call.create_refusal;
    for _ in 0..ATTEMPTS_MAX {
        match request.update(context.writer, target, part).await {
            Err(error) if error.is_not_found(&target.served.plural) && part == Part::Main => {}
            updated => return updated.map(|updated| encoder.object(StatusCode::OK, &updated)),
        }
        if let Some(refusal) = &create_refusal {
            return Err(refusal.clone());
        }
        match request.create(context.writer, target).await {
            // Another write created the object first.
            Err(error) if error.is("AlreadyExists") => {}
            created => return created.map(|created| encoder.object(StatusCode::CREATED, &created)),
        }
    }
    Err(target.modified())
}

/// The fields of a configuration that apply to a part of an object.
fn part_of(target: &Target, part: Part, config: &Value) -> Value {
    let (resets, has_status) = match part {
        Part::Main | Part::Server => return config.clone(),
        Part::Status => (target.served.strategy.status_resets(), true),
        Part::Other(Subresource::Approval) => (&[][..], true),
        Part::Other(_) => (MetadataField::ALL, false),
    };
    let mut kept = Map::new();
    for (key, value) in config.as_object().into_iter().flatten() {
        let value = match (key.as_str(), value) {
            ("apiVersion" | "kind", _) => value.clone(),
            ("status", _) if has_status => value.clone(),
            ("metadata", Value::Object(metadata)) => {
                let fields = metadata
                    .iter()
                    .filter(|(key, _)| resets.iter().all(|reset| reset.name() != *key));
                fields
                    .map(|(key, value)| (key.clone(), value.clone()))
                    .collect()
            }
            ("spec", Value::Object(spec)) => match part {
                Part::Other(part @ (Subresource::EphemeralContainers | Subresource::Resize)) => {
                    spec_of(part, spec)
                }
                _ => continue,
            },
            _ => continue,
        };
        kept.insert(key.clone(), value);
    }
    Value::Object(kept)
}

/// The fields of a pod's spec that a subresource may change.
fn spec_of(part: Subresource, spec: &Map<String, Value>) -> Value {
    let container = |container: &Value| -> Value {
        let fields = ["name", "resources", "resizePolicy"].into_iter();
        fields
            .filter_map(|key| Some((key.to_owned(), container.get(key)?.clone())))
            .collect()
    };
    let containers = |list: &Value| -> Value {
        list.as_array()
            .into_iter()
            .flatten()
            .map(container)
            .collect()
    };
    let kept = spec
        .iter()
        .filter_map(|(key, value)| match (part, key.as_str()) {
            (Subresource::EphemeralContainers, "ephemeralContainers") => {
                Some((key.clone(), value.clone()))
            }
            (Subresource::Resize, "containers" | "initContainers") => {
                Some((key.clone(), containers(value)))
            }
            _ => None,
        });
    kept.collect()
}

/// In Go's format: `apps/v1, Kind=Deployment`, and `/v1, Kind=Pod` for the core group.
pub(super) fn group_version_kind(api_version: &str, kind: &str) -> String {
    let slash = if api_version.contains('/') { "" } else { "/" };
    format!("{slash}{api_version}, Kind={kind}")
}

/// A type error in the wording of `sigs.k8s.io/structured-merge-diff`.
fn wrong_type(error: &DecodeError) -> ValidationError {
    let path = if error.path.is_empty() {
        String::new()
    } else {
        format!(".{}", error.path)
    };
    let parts = error
        .message
        .strip_prefix("invalid type: ")
        .and_then(|rest| rest.rsplit_once(", expected "));
    let message = parts.and_then(|(found, expected)| {
        let (sort, value) = found.split_once(' ').unwrap_or((found, ""));
        let value = value.trim_matches(['`', '"']);
        match expected {
            "i32" | "i64" | "u16" | "f64" => {
                let sort = match sort {
                    "boolean" => "bool",
                    "map" => "map[string]interface {}",
                    "sequence" => "[]interface {}",
                    other => other,
                };
                Some(format!("expected numeric (int or float), got {sort}"))
            }
            "a string" => Some(format!(
                "expected string, got &value.valueUnstructured{{Value:{value}}}"
            )),
            "a boolean" => Some(format!("expected boolean, got &{{{value}}}")),
            _ => None,
        }
    });
    ValidationError {
        path,
        message: message.unwrap_or_else(|| error.message.clone()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn type_errors_have_upstreams_words() {
        let error = |message: &str| DecodeError {
            path: "spec.replicas".to_owned(),
            message: message.to_owned(),
        };
        assert_eq!(
            wrong_type(&error("invalid type: string \"3\", expected i32")).to_string(),
            ".spec.replicas: expected numeric (int or float), got string"
        );
        assert_eq!(
            wrong_type(&error("invalid type: integer `5`, expected a string")).to_string(),
            ".spec.replicas: expected string, got &value.valueUnstructured{Value:5}"
        );
        assert_eq!(
            wrong_type(&error("too odd")).to_string(),
            ".spec.replicas: too odd"
        );
    }

    #[test]
    fn kinds_are_formatted_as_in_go() {
        assert_eq!(
            group_version_kind("apps/v1", "Deployment"),
            "apps/v1, Kind=Deployment"
        );
        assert_eq!(group_version_kind("v1", "Pod"), "/v1, Kind=Pod");
        assert_eq!(group_version_kind("", ""), "/, Kind=");
    }
}
