//! Request bodies: size limit, parsing, decoding, and checks for unknown fields.
//!
//! Clients other than client-go rely on what Go's decoders happen to accept, such as `3.0` for an
//! integer. These forms are made canonical while decoding, so no later step sees them. Broken text
//! is repaired only after parsing has failed, so the usual request is parsed once.

#![deny(clippy::indexing_slicing, clippy::string_slice)]

pub(crate) mod json;
pub(crate) mod yaml;

use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use http::HeaderMap;
use http_body_util::{BodyExt, Collected, LengthLimitError, Limited};
use serde::de::DeserializeOwned;
use serde_json::Value;
use skep_registry::{DecodeError, Decoded, Object, Resource, StrictErrors, decode_json};

use super::negotiate::{self, Encoding};
use super::query::FieldValidation;
use crate::object;
use crate::response::status::ApiError;
use crate::response::{Body, BoxError};

/// The size of a request body. A larger one is refused with status 413.
#[doc(alias = "limit")]
pub(crate) const BODY_BYTES_MAX: usize = 3 * 1024 * 1024;

/// The timeout for receiving a request body. Then the request gets 504.
#[doc(alias = "limit")]
const BODY_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum number of field errors in a response.
const FIELD_ERRORS_MAX: usize = 20;

/// A parsed body, and messages about its duplicate fields. The last duplicate wins.
pub(crate) struct Parsed {
    pub value: Value,
    pub duplicates: Vec<String>,
}

pub(crate) async fn read(body: Body) -> Result<Bytes, ApiError> {
    match collect(body).await {
        Ok(collected) => Ok(collected.to_bytes()),
        Err(error) if error.is::<LengthLimitError>() => Err(ApiError::too_large(BODY_BYTES_MAX)),
        Err(error) => Err(ApiError::bad_request(format!(
            "failed to read request body: {error}"
        ))),
    }
}

/// Like [`read`], for a body that comes from the network.
pub(crate) async fn read_in_time(body: Body) -> Result<Bytes, ApiError> {
    let late = |_| ApiError::timeout("timed out reading request body");
    tokio::time::timeout(BODY_TIMEOUT, read(body))
        .await
        .map_err(late)?
}

/// Boxed because rustc cannot prove that the future of a limited body is `Send` inside another
/// future.
fn collect(body: Body) -> Pin<Box<dyn Future<Output = Result<Collected<Bytes>, BoxError>> + Send>> {
    Box::pin(Limited::new(body, BODY_BYTES_MAX).collect())
}

pub(crate) fn parse(headers: &HeaderMap, body: &[u8]) -> Result<Parsed, ApiError> {
    let parsed = match negotiate::input(headers)? {
        Encoding::Json => from_json(body),
        Encoding::Yaml => from_yaml(body),
        Encoding::Protobuf => {
            let value = skep_protobuf::decode(body)
                .map_err(|error| ApiError::bad_request(error.to_string()))?;
            return Ok(Parsed {
                value,
                duplicates: Vec::new(),
            });
        }
    };
    parsed.map_err(|why| {
        ApiError::bad_request(format!(
            "couldn't get version/kind; json parse error: {why}"
        ))
    })
}

fn from_json(body: &[u8]) -> Result<Parsed, String> {
    let decoded = decode_json(body).or_else(|_| decode_json(&json::well_formed(body)));
    let (value, StrictErrors { duplicates, .. }) = decoded.map_err(|error| error.message)?;
    Ok(Parsed {
        value,
        duplicates: duplicates.iter().map(duplicate_field).collect(),
    })
}

fn duplicate_field(path: &String) -> String {
    format!("duplicate field \"{path}\"")
}

/// Names the first duplicate field only: the parser stops there.
fn from_yaml(body: &[u8]) -> Result<Parsed, String> {
    let (mut value, twice) = yaml::parse(body)?;
    json::use_integers(&mut value);
    Ok(Parsed {
        value,
        duplicates: Vec::from_iter(twice),
    })
}

/// Parses an apply configuration. YAML includes JSON, and its parser reports the lines of duplicate
/// fields.
pub(crate) fn parse_configuration(body: &[u8]) -> Result<Parsed, ApiError> {
    let json = from_json(body)
        .ok()
        .filter(|parsed| parsed.duplicates.is_empty());
    let parsed = json.map_or_else(|| from_yaml(body), Ok);
    let mut parsed =
        parsed.map_err(|why| ApiError::bad_request(format!("error decoding YAML: {why}")))?;
    json::use_integers(&mut parsed.value);
    if !parsed.value.is_object() && !parsed.value.is_null() {
        let found = go_name(&parsed.value);
        return Err(ApiError::bad_request(format!(
            "error decoding YAML: error unmarshaling JSON: while decoding JSON: json: cannot unmarshal {found} into Go \
             value of type map[string]interface {{}}"
        )));
    }
    Ok(parsed)
}

/// Reads an object from a request. Returns the warnings that the request asked for.
pub(crate) async fn object(
    resource: &Resource,
    headers: &HeaderMap,
    body: Body,
    validation: FieldValidation,
) -> Result<(Box<dyn Object>, Vec<String>), ApiError> {
    // Custom resources have no protobuf encoding.
    let input = negotiate::input(headers)?;
    if input == Encoding::Protobuf && resource.definition.is_some() {
        return Err(ApiError::unsupported_media_type(negotiate::CUSTOM));
    }
    let body = read(body).await?;
    // Built-in types refuse a different version or kind. Parse the body again for a precise error.
    if input == Encoding::Json
        && resource.definition.is_none()
        && let Ok(decoded) = resource.strategy.decode_json(&body)
    {
        return check_surplus(resource, decoded, Vec::new(), validation);
    }
    decode(resource, parse(headers, &body)?, validation)
}

/// Decodes an object from a body. Returns the warnings that the request asked for.
pub(crate) fn decode(
    resource: &Resource,
    parsed: Parsed,
    validation: FieldValidation,
) -> Result<(Box<dyn Object>, Vec<String>), ApiError> {
    let Parsed {
        mut value,
        duplicates,
    } = parsed;
    let kind = check_type_meta(&object::api_version(resource), &resource.kind, &mut value)?;
    if kind != resource.kind {
        return Err(decode_error(
            resource,
            &kind,
            &format!("the kind is not {}", resource.kind),
        ));
    }
    if resource.definition.is_some() {
        json::use_integers(&mut value);
    }
    let refused = |error| decode_error(resource, &kind, &wrong_type(&resource.kind, &error));
    let decoded = resource.strategy.decode(value).map_err(refused)?;
    check_surplus(resource, decoded, duplicates, validation)
}

/// Decodes the body of a subresource that has a kind of its own, such as an Eviction. Returns the
/// warnings that the request asked for.
pub(crate) fn typed<T: k8s_openapi::Resource + DeserializeOwned>(
    parsed: Parsed,
    validation: FieldValidation,
) -> Result<(T, Vec<String>), ApiError> {
    let Parsed {
        mut value,
        duplicates,
    } = parsed;
    let kind = check_type_meta(T::API_VERSION, T::KIND, &mut value)?;
    let refused = |why: String| {
        let version = T::VERSION;
        let wanted = T::KIND;
        ApiError::bad_request(format!(
            "{kind} in version \"{version}\" cannot be handled as a {wanted}: {why}"
        ))
    };
    let (object, unknown) =
        skep_registry::decode(value).map_err(|error| refused(wrong_type(T::KIND, &error)))?;
    let strict_errors = StrictErrors {
        unknown,
        duplicates: Vec::new(),
    };
    Ok((
        object,
        surplus_warnings(&strict_errors, duplicates, validation).map_err(refused)?,
    ))
}

fn decode_error(resource: &Resource, kind: &str, why: &str) -> ApiError {
    let version = &resource.version;
    let wanted = &resource.kind;
    ApiError::bad_request(format!(
        "{kind} in version \"{version}\" cannot be handled as a {wanted}: {why}"
    ))
}

fn check_surplus(
    resource: &Resource,
    decoded: Decoded,
    parsed: Vec<String>,
    validation: FieldValidation,
) -> Result<(Box<dyn Object>, Vec<String>), ApiError> {
    let warnings = surplus_warnings(&decoded.strict_errors, parsed, validation);
    Ok((
        decoded.object,
        warnings.map_err(|why| decode_error(resource, &resource.kind, &why))?,
    ))
}

/// Handles unknown and duplicate fields as the request asks: refuses the object, warns, or ignores
/// them. `parsed` names duplicates that were found before the body was decoded.
fn surplus_warnings(
    strict_errors: &StrictErrors,
    parsed: Vec<String>,
    validation: FieldValidation,
) -> Result<Vec<String>, String> {
    let StrictErrors {
        unknown,
        duplicates,
    } = strict_errors;
    let mut errors: Vec<String> = unknown
        .iter()
        .map(|f| format!("unknown field \"{f}\""))
        .collect();
    errors.extend(duplicates.iter().map(duplicate_field));
    errors.extend(parsed);
    errors.truncate(FIELD_ERRORS_MAX);
    match validation {
        FieldValidation::Strict if !errors.is_empty() => {
            Err(format!("strict decoding error: {}", errors.join(", ")))
        }
        FieldValidation::Warn => Ok(errors),
        FieldValidation::Strict | FieldValidation::Ignore => Ok(Vec::new()),
    }
}

/// Fills in a missing `apiVersion` and `kind`, and refuses a different version. Returns the kind.
fn check_type_meta(
    expected: &str,
    default_kind: &str,
    value: &mut Value,
) -> Result<String, ApiError> {
    let Some(fields) = value.as_object_mut() else {
        return Err(ApiError::bad_request(format!(
            "couldn't get version/kind; json parse error: json: cannot unmarshal {} into Go value of type struct",
            go_name(value)
        )));
    };
    let mut text = |key: &str, default: &str| match fields.get(key) {
        None | Some(Value::Null) => {
            fields.insert(key.to_owned(), default.into());
            Ok(default.to_owned())
        }
        Some(Value::String(text)) if text.is_empty() => {
            fields.insert(key.to_owned(), default.into());
            Ok(default.to_owned())
        }
        Some(Value::String(text)) => Ok(text.clone()),
        Some(other) => Err(ApiError::bad_request(format!(
            "couldn't get version/kind; json parse error: json: cannot unmarshal {} into Go struct field .{key} of \
             type string",
            go_name(other)
        ))),
    };
    let version = text("apiVersion", expected)?;
    let kind = text("kind", default_kind)?;
    // Clients that join group and version write `/v1` for the core group.
    if !expected.contains('/') && version.strip_prefix('/') == Some(expected) {
        fields.insert("apiVersion".to_owned(), expected.into());
    } else if version != expected {
        return Err(ApiError::bad_request(format!(
            "the API version in the data ({version}) does not match the expected API version ({expected})"
        )));
    }
    Ok(kind)
}

fn go_name(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "bool",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}

/// A decoding error in the wording of Go's decoder, which users and tools search for.
pub(crate) fn wrong_type(kind: &str, error: &DecodeError) -> String {
    let place = if error.path.is_empty() {
        kind.to_owned()
    } else {
        format!("{kind}.{}", error.path)
    };
    let Some((found, expected)) = error
        .message
        .strip_prefix("invalid type: ")
        .and_then(|rest| rest.rsplit_once(", expected "))
    else {
        return format!("{place}: {}", error.message);
    };
    let found = match found.split([' ', '`']).next().unwrap_or_default() {
        "integer" | "floating" => "number",
        "boolean" => "bool",
        "map" => "object",
        "sequence" => "array",
        other => other,
    };
    let expected = match expected.trim() {
        "i32" => "int32",
        "i64" => "int64",
        "u16" => "uint16",
        "f64" => "float64",
        "a string" => "string",
        "a boolean" => "bool",
        "a map" => "map[string]string",
        "a sequence" => "slice",
        other => other.strip_prefix("struct ").unwrap_or(other),
    };
    format!("json: cannot unmarshal {found} into Go struct field {place} of type {expected}")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    proptest! {
        #[test]
        fn any_yaml_is_handled(bytes in proptest::collection::vec(any::<u8>(), 0..64), text in "[ -~\\n]{0,80}") {
            let _ = (from_yaml(&bytes).is_ok(), from_yaml(text.as_bytes()).is_ok());
        }
    }

    #[test]
    fn yaml_aliases_expand_within_the_limit() {
        let text = "a".repeat(skep_json::EXPANDED_BYTES_MAX / 8 - 8);
        let yaml = |aliases: usize| format!("- &a {text}\n{}", "- *a\n".repeat(aliases));
        assert!(from_yaml(yaml(7).as_bytes()).is_ok());
        assert!(from_yaml(yaml(8).as_bytes()).is_err_and(|why| why.contains("may not expand")));
    }

    #[test]
    fn yaml_parses_like_json() {
        let parsed = from_yaml(b"a: 1\nb: [true, ~, \"1\"]\n").unwrap();
        assert_eq!(parsed.value, json!({"a": 1, "b": [true, null, "1"]}));
    }

    #[test]
    fn yaml_has_octal_numbers_and_one_document() {
        let parsed = from_yaml(b"a: [0644, 089, '089', 0x1f, 3.0, yes]\n---\nb: 1\n").unwrap();
        assert_eq!(parsed.value, json!({"a": [420, 89, "089", 31, 3, true]}));
        let error = from_yaml(b"a: 1\n b: 2\n").map(drop).unwrap_err();
        assert!(error.contains("mapping values are not allowed"), "{error}");
    }

    #[test]
    fn type_errors_have_gos_words() {
        let error = |message: &str| DecodeError {
            path: "spec.replicas".to_owned(),
            message: message.to_owned(),
        };
        assert_eq!(
            wrong_type(
                "Deployment",
                &error("invalid type: string \"3\", expected i32")
            ),
            "json: cannot unmarshal string into Go struct field Deployment.spec.replicas of type int32"
        );
        assert_eq!(
            wrong_type(
                "Deployment",
                &error("invalid type: floating point `1.5`, expected i32")
            ),
            "json: cannot unmarshal number into Go struct field Deployment.spec.replicas of type int32"
        );
        assert_eq!(
            wrong_type("Deployment", &error("too odd")),
            "Deployment.spec.replicas: too odd"
        );
    }
}
