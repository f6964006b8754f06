//! The JSON codecs of Kubernetes' types, compiled once (ADR 326).
//!
//! serde compiles a type again for each kind of input, and in each crate. This crate holds one
//! decoder per kind, for `&str`, which is what kube's typed calls use. [`from_slice`] and
//! [`from_value`] convert their input, and call it too. Use them instead of serde_json's for any
//! type that contains one of `k8s-openapi`.
//!
//! rustc links every crate that depends on this one, also indirectly, to these instances. At
//! optimization levels 2 and 3, it does so only for functions that are `#[inline(never)]`:
//! [`from_str`] and [`to_value`]. There, kube's typed calls compile decoders of their own.

#![forbid(unsafe_code)]

mod kinds;

use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Serialize};
use serde_json::{Error, Result, Value};

pub use kinds::instantiate;

/// Like [`serde_json::from_str`].
///
/// # Errors
/// The text is not the JSON of a `T`.
#[inline(never)]
pub fn from_str<'a, T: Deserialize<'a>>(json: &'a str) -> Result<T> {
    serde_json::from_str(json)
}

/// Like [`serde_json::from_slice`].
///
/// # Errors
/// The bytes are not UTF-8, or not the JSON of a `T`.
pub fn from_slice<'a, T: Deserialize<'a>>(json: &'a [u8]) -> Result<T> {
    from_str(str::from_utf8(json).map_err(Error::custom)?)
}

/// Like [`serde_json::from_value`]. A float may change in its last bit, as in any JSON text.
///
/// # Errors
/// The value is not a `T`, or is nested 128 levels deep or more.
pub fn from_value<T: DeserializeOwned>(value: Value) -> Result<T> {
    from_str(&serde_json::to_string(&value)?).map_err(without_position)
}

/// Like [`serde_json::to_value`].
///
/// # Errors
/// The object has no JSON form.
#[inline(never)]
pub fn to_value<T: Serialize>(object: &T) -> Result<Value> {
    serde_json::to_value(object)
}

/// Removes the position in a text that the caller has never seen.
fn without_position(error: Error) -> Error {
    let position = format!(" at line {} column {}", error.line(), error.column());
    error
        .to_string()
        .strip_suffix(&position)
        .map_or(error, Error::custom)
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Pod;
    use serde_json::json;

    use super::*;

    #[test]
    fn all_inputs_give_the_same_object() {
        let value = json!({"metadata": {"name": "a\"\u{e4}"}});
        let pod: Pod = from_slice(value.to_string().as_bytes()).unwrap();
        assert_eq!(pod.metadata.name.as_deref(), Some("a\"\u{e4}"));
        assert!(from_value::<Pod>(value).unwrap() == pod);
    }

    #[test]
    fn errors_have_positions_only_in_the_callers_text() {
        let message = |result: Result<Pod>| result.map(drop).unwrap_err().to_string();
        let wrong_type = "invalid type: integer `1`, expected PodSpec";
        assert_eq!(message(from_value(json!({"spec": 1}))), wrong_type);
        assert_eq!(
            message(from_slice(br#"{"spec":1}"#)),
            format!("{wrong_type} at line 1 column 9")
        );
        assert!(message(from_slice(b"\xff")).contains("invalid utf-8"));
    }
}
