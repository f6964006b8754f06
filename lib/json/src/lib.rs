//! Limits for JSON from clients, and a parser that enforces them.
//!
//! [`parse`] and [`Bounded`] build a [`Value`] from untrusted input. [`measure`] checks a value
//! that was built otherwise, and [`check_encoded`] checks the text that is about to be stored.
//!
//! Invariant: `serde_json` can parse whatever these accept, also inside a list, a watch event, a
//! table, a review or an audit event.

#![forbid(unsafe_code)]
#![deny(clippy::indexing_slicing, clippy::string_slice)]

mod encoded;
mod parse;
mod stored;

use serde_json::Value;

pub use encoded::check_encoded;
pub use parse::{Bounded, parse};
pub use stored::{leading_metadata, null_managed_fields};

/// The nesting depth of objects and arrays in an API object. The object itself is the first level.
/// A deeper request, or a patch with a deeper result, is rejected.
#[doc(alias = "limit")]
pub const OBJECT_DEPTH_MAX: usize = 100;

/// The size as JSON to which a request expands through YAML aliases or a patch. A request that
/// expands to more is rejected.
#[doc(alias = "limit")]
pub const EXPANDED_BYTES_MAX: usize = 8 << 20;

/// The length of a field path in errors and warnings about custom resources and applied
/// configurations. Longer paths are truncated.
#[doc(alias = "limit")]
const PATH_BYTES_MAX: usize = 1 << 10;

/// `serde_json` treats this key specially, so an object with it does not round-trip.
pub const RESERVED_KEY: &str = "$serde_json::private::RawValue";

/// The limit that a value exceeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Excess {
    /// See [`OBJECT_DEPTH_MAX`].
    #[error("objects and arrays may not be nested more than {OBJECT_DEPTH_MAX} levels deep")]
    Depth,
    /// See [`EXPANDED_BYTES_MAX`].
    #[error("the value may not expand to more than {EXPANDED_BYTES_MAX} bytes")]
    Size,
    /// See [`RESERVED_KEY`].
    #[error("the key {RESERVED_KEY:?} is reserved")]
    Key,
}

/// The approximate size of a value as JSON, in bytes: escapes and all but one digit of a number are
/// not counted. `above` is the number of objects and arrays around the value.
///
/// # Errors
/// [`Excess`] if the value is nested too deeply at that position, or has the reserved key.
pub fn measure(value: &Value, above: usize) -> Result<usize, Excess> {
    match value {
        Value::Array(_) | Value::Object(_) if above >= OBJECT_DEPTH_MAX => Err(Excess::Depth),
        Value::Array(items) => items
            .iter()
            .try_fold(2, |sum, item| Ok(sum + 1 + measure(item, above + 1)?)),
        Value::Object(fields) => {
            fields
                .iter()
                .try_fold(2, |sum, (key, value)| match key.as_str() {
                    RESERVED_KEY => Err(Excess::Key),
                    _ => Ok(sum + key.len() + 4 + measure(value, above + 1)?),
                })
        }
        Value::String(text) => Ok(text.len() + 2),
        Value::Null | Value::Bool(_) | Value::Number(_) => Ok(1),
    }
}

/// Truncates a field path, so that it is cheap to copy. A walk copies the path for each value below
/// it, and a key can have any length.
#[must_use]
pub fn cut_path(mut path: String) -> String {
    path.truncate(path.floor_char_boundary(PATH_BYTES_MAX));
    path
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn verdicts(value: &Value) -> [bool; 3] {
        let text = value.to_string();
        [
            measure(value, 0).is_ok(),
            parse(text.as_bytes()).is_ok(),
            check_encoded(text.as_bytes()).is_ok(),
        ]
    }

    #[test]
    fn all_checks_agree_on_the_depth() {
        for wrap in [
            |inner| json!([inner]),
            |inner| json!({"]}\"\\": "]}", "a": inner}),
        ] {
            let deepest = (0..OBJECT_DEPTH_MAX).fold(json!("[{"), |inner, _| wrap(inner));
            assert_eq!(verdicts(&deepest), [true; 3]);
            assert_eq!(parse(deepest.to_string().as_bytes()).unwrap(), deepest);
            assert_eq!(measure(&deepest, 1), Err(Excess::Depth));
            assert_eq!(verdicts(&wrap(deepest)), [false; 3]);
        }
    }

    #[test]
    fn the_reserved_key_is_refused_only_as_a_key() {
        assert_eq!(verdicts(&json!({"a": {RESERVED_KEY: 1}})), [false; 3]);
        assert_eq!(verdicts(&json!({"a": [RESERVED_KEY]})), [true; 3]);
    }

    #[test]
    fn the_size_is_limited() {
        let text = |len: usize| format!("\"{}\"", "a".repeat(len));
        assert!(parse(text(EXPANDED_BYTES_MAX - 2).as_bytes()).is_ok());
        let error = parse(text(EXPANDED_BYTES_MAX - 1).as_bytes())
            .unwrap_err()
            .to_string();
        assert!(error.contains("may not expand to more than"), "{error}");
    }
}
