//! PATCH: JSON patch (RFC 6902), JSON merge patch (RFC 7386) and strategic merge patch. `apply`
//! handles server-side apply.

#![deny(clippy::indexing_slicing, clippy::string_slice)]

use http::{HeaderMap, Response, StatusCode};
use serde_json::Value;
use skep_registry::{FieldError, FieldErrorKind, JsonPatchError};
use skep_schema::ObjectShape;

use super::encoder::ResponseEncoder;
use super::{Context, apply};
use crate::object::Cached;
use crate::request::input::{self, Parsed};
use crate::request::query::FieldValidation;
use crate::request::{Call, negotiate};
use crate::response::Body;
use crate::response::status::ApiError;
use crate::storage::Target;
use crate::write::{self, Part};

/// The number of operations in a JSON patch. A patch with more is refused with status 413.
#[doc(alias = "limit")]
const OPERATIONS_MAX: usize = 10_000;

const TYPES: &str = "application/json-patch+json, application/merge-patch+json, \
                     application/strategic-merge-patch+json, application/apply-patch+yaml";

/// Patch types of resources without merge keys.
const CUSTOM_TYPES: &str =
    "application/json-patch+json, application/merge-patch+json, application/apply-patch+yaml";

pub(super) enum Patch {
    Json(json_patch::Patch),
    Merge(Value),
    Strategic(Value),
}

impl Patch {
    pub(super) async fn read(headers: &HeaderMap, body: Body) -> Result<Self, ApiError> {
        let media_type = negotiate::media_type(headers);
        if !TYPES.split(", ").any(|known| known == media_type) {
            return Err(ApiError::unsupported_media_type(TYPES));
        }
        let body = input::read(body).await?;
        let bad = |error: serde_json::Error| {
            ApiError::bad_request(format!("error decoding patch: {error}"))
        };
        let value =
            skep_json::parse(&body).or_else(|_| skep_json::parse(&input::json::well_formed(&body)));
        let mut value = value.map_err(bad)?;
        input::json::use_integers(&mut value);
        if media_type == "application/json-patch+json" {
            let patch = skep_registry::decode_json_patch(value).map_err(bad)?;
            if patch.0.len() > OPERATIONS_MAX {
                let message = format!(
                    "The allowed maximum operations in a JSON patch is {OPERATIONS_MAX}, got {}",
                    patch.0.len()
                );
                return Err(ApiError::new(
                    StatusCode::PAYLOAD_TOO_LARGE,
                    "RequestEntityTooLarge",
                    message,
                ));
            }
            return Ok(Self::Json(patch));
        }
        if value.is_null() && media_type != "application/merge-patch+json" {
            value = Value::Object(serde_json::Map::new());
        }
        let Some(fields) = value.as_object_mut() else {
            return Err(ApiError::bad_request(
                "error decoding patch: the patch must be a JSON object",
            ));
        };
        if media_type == "application/merge-patch+json" {
            return Ok(Self::Merge(value));
        }
        // Upstream takes the type of a strategic merge patch from the path. Ansible's `k8s_scale`
        // names the parent's kind.
        fields.retain(|key, value| {
            !(value.is_string() && matches!(key.as_str(), "apiVersion" | "kind"))
        });
        Ok(Self::Strategic(value))
    }

    /// The object to patch. It lacks managed fields that the patch cannot change: an update without
    /// them keeps the stored ones.
    fn base(&self, current: &Cached) -> Value {
        let (Self::Merge(patch) | Self::Strategic(patch)) = self else {
            return current.value();
        };
        let metadata = patch.get("metadata").and_then(Value::as_object);
        if metadata.is_some_and(|fields| fields.keys().any(|key| key.ends_with("managedFields"))) {
            return current.value();
        }
        serde_json::from_slice(&skep_json::null_managed_fields(current.bytes())).unwrap_or_default()
    }

    /// The object's shape says how lists are merged. Without a shape, strategic merge is not
    /// supported.
    pub(super) fn apply(
        &self,
        mut value: Value,
        shape: Option<&ObjectShape>,
    ) -> Result<Value, ApiError> {
        match (self, shape) {
            (Self::Json(patch), _) => {
                skep_registry::apply_json_patch(&mut value, patch).map_err(
                    |error| match error {
                        JsonPatchError::Operation(_) => ApiError::unprocessable_patch(),
                        limit => ApiError::new(
                            StatusCode::UNPROCESSABLE_ENTITY,
                            "Invalid",
                            limit.to_string(),
                        ),
                    },
                )?;
                Ok(value)
            }
            (Self::Merge(patch), _) => {
                json_patch::merge(&mut value, patch);
                Ok(value)
            }
            (Self::Strategic(patch), Some(shape)) => {
                skep_registry::strategic_merge(value, patch, shape).map_err(|error| {
                    ApiError::bad_request(format!("invalid strategic merge patch: {error}"))
                })
            }
            (Self::Strategic(_), None) => Err(ApiError::unsupported_media_type(CUSTOM_TYPES)),
        }
    }
}

/// Patches an object or its status.
pub(super) async fn patch(
    context: &Context<'_>,
    encoder: &ResponseEncoder,
    target: &Target,
    part: Part,
    call: Call,
) -> Result<Response<Body>, ApiError> {
    if negotiate::is_apply(&call.headers) {
        return Box::pin(apply::apply(context, encoder, target, part, call)).await;
    }
    let dry_run = call.query.dry_run()?;
    let validation = call.query.field_validation()?;
    let options = call.write_options(part.subresource(), dry_run);
    let patch = Patch::read(&call.headers, call.body).await?;
    // Custom resources have no merge keys.
    let merged = target
        .served
        .definition
        .is_none()
        .then(|| target.served.strategy.shape());
    let mut change = |current: &Cached, _: &dyn skep_registry::Object| {
        let value = patch.apply(patch.base(current), merged.as_ref())?;
        // A patch that removes the whole metadata would remove the finalizers and owners too.
        if value
            .pointer("/metadata/name")
            .and_then(Value::as_str)
            .is_none_or(str::is_empty)
        {
            return Err(ApiError::bad_request(format!(
                "the name of the object ({} based on URL) was undeterminable: name must be provided",
                target.name
            )));
        }
        let parsed = Parsed {
            value,
            duplicates: Vec::new(),
        };
        let (object, unknown) =
            decode(target, parsed, validation).map_err(|error| invalid_result(&error))?;
        options.request.warnings.extend(unknown);
        Ok(object)
    };
    let updated = write::update(context.writer, &options, target, part, &mut change).await?;
    Ok(encoder.object(StatusCode::OK, &updated))
}

/// The patched object cannot be decoded. Upstream blames the patch, and names no kind.
fn invalid_result(error: &ApiError) -> ApiError {
    let message = format!("Invalid value: {error}");
    ApiError::invalid(
        "",
        "",
        "",
        &[FieldError {
            kind: FieldErrorKind::Invalid,
            field: "patch".to_owned(),
            message,
        }],
    )
}

fn decode(
    target: &Target,
    parsed: Parsed,
    validation: FieldValidation,
) -> Result<(Box<dyn skep_registry::Object>, Vec<String>), ApiError> {
    let given = parsed
        .value
        .get("kind")
        .and_then(Value::as_str)
        .unwrap_or(&target.served.kind);
    if !given.is_empty() && given != target.served.kind {
        return Err(ApiError::bad_request(format!(
            "the kind of the object ({given}) cannot be changed by a patch"
        )));
    }
    input::decode(&target.served, parsed, validation)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    fn json_patch(value: Value) -> Patch {
        Patch::Json(skep_codec::from_value(value).unwrap())
    }

    fn any_value() -> impl Strategy<Value = Value> {
        let leaf = prop_oneof![
            Just(Value::Null),
            any::<i64>().prop_map(Value::from),
            "[a-c]{0,2}".prop_map(Value::from)
        ];
        leaf.prop_recursive(4, 24, 4, |inner| {
            let fields = proptest::collection::vec(("[a-c]", inner.clone()), 0..4);
            prop_oneof![
                proptest::collection::vec(inner, 0..4).prop_map(Value::from),
                fields.prop_map(|fields| Value::Object(fields.into_iter().collect())),
            ]
        })
    }

    #[test]
    fn copied_bytes_are_limited() {
        let double = json!({"op": "copy", "from": "/a", "path": "/a/-"});
        let patch = json_patch(Value::Array(vec![double; 64]));
        let error = patch.apply(json!({"a": ["x"]}), None).unwrap_err();
        assert_eq!(error.code(), StatusCode::UNPROCESSABLE_ENTITY);
        let twice = json_patch(json!([
            {"op": "copy", "from": "/b", "path": "/a"},
            {"op": "test", "path": "/a", "value": 1},
        ]));
        assert_eq!(
            twice.apply(json!({"b": 1}), None).unwrap(),
            json!({"b": 1, "a": 1})
        );
    }

    proptest! {
        #[test]
        fn any_json_patch_is_handled(
            value in any_value(),
            operations in proptest::collection::vec(
                (prop_oneof![Just("add"), Just("remove"), Just("replace"), Just("move"), Just("copy"), Just("test")],
                    "(/([a-c]|[0-3-])){0,3}", "(/([a-c]|[0-3])){0,3}", any_value()), 0..6),
        ) {
            let operations = operations.into_iter().map(|(operation, path, from, value)| {
                json!({"op": operation, "path": path, "from": from, "value": value})
            });
            let _ = json_patch(operations.collect()).apply(value, None);
        }

        #[test]
        fn merge_patches_are_idempotent(value in any_value(), patch in any_value()) {
            let patch = Patch::Merge(patch);
            let once = patch.apply(value, None).unwrap();
            prop_assert_eq!(patch.apply(once.clone(), None).unwrap(), once);
        }
    }
}
