//! YAML bodies. Upstream reads YAML 1.1, with `sigs.k8s.io/yaml`.

use serde::Deserialize;
use serde_json::Value;
use serde_saphyr::Error;
use serde_saphyr::options::DuplicateKeyPolicy;
use skep_json::Bounded;

/// Parses the first document, within the limits of JSON however its aliases expand. Also describes
/// the first duplicate key, if there is one. The last value of such a key wins.
pub(crate) fn parse(body: &[u8]) -> Result<(Value, Option<String>), String> {
    let error = match first_document(body, DuplicateKeyPolicy::Error) {
        Ok(value) => return Ok((value, None)),
        Err(error) => error,
    };
    let Error::DuplicateMappingKey {
        key: Some(key),
        location,
    } = error.without_snippet()
    else {
        return Err(error.without_snippet().to_string());
    };
    let twice = format!("line {}: key \"{key}\" already set in map", location.line());
    let value = first_document(body, DuplicateKeyPolicy::LastWins);
    value
        .map(|value| (value, Some(twice)))
        .map_err(|error| error.without_snippet().to_string())
}

fn first_document(body: &[u8], duplicates: DuplicateKeyPolicy) -> Result<Value, Error> {
    // File modes such as `0644` are octal.
    let mut value = decode(body, duplicates, true)?;
    // `089` is a decimal number upstream, and a string here. Only the parser sees its quotes.
    if has_invalid_octal(&value) {
        adopt_numbers(&mut value, &decode(body, duplicates, false)?);
    }
    Ok(value)
}

fn has_invalid_octal(value: &Value) -> bool {
    match value {
        Value::String(text) => {
            let digits = text.trim_start_matches(['+', '-']);
            digits.starts_with('0') && digits.contains(['8', '9']) && digits.parse::<u64>().is_ok()
        }
        Value::Array(items) => items.iter().any(has_invalid_octal),
        Value::Object(fields) => fields.values().any(has_invalid_octal),
        _ => false,
    }
}

/// Replaces the strings that are numbers in `decimal`, which is the same document without octals.
fn adopt_numbers(value: &mut Value, decimal: &Value) {
    match value {
        Value::String(_) if decimal.is_number() => value.clone_from(decimal),
        Value::Array(items) => {
            for (index, item) in items.iter_mut().enumerate() {
                adopt_numbers(item, &decimal[index]);
            }
        }
        Value::Object(fields) => {
            for (key, field) in fields {
                adopt_numbers(field, &decimal[key]);
            }
        }
        _ => {}
    }
}

fn decode(body: &[u8], duplicates: DuplicateKeyPolicy, has_octals: bool) -> Result<Value, Error> {
    let options =
        serde_saphyr::options! { duplicate_keys: duplicates, legacy_octal_numbers: has_octals };
    let mut first = Value::Null;
    let parsed =
        serde_saphyr::with_deserializer_from_slice_with_options(body, options, |document| {
            Bounded::deserialize(document).map(|Bounded(value)| first = value)
        });
    match parsed {
        Err(error) if !matches!(error.without_snippet(), Error::MultipleDocuments { .. }) => {
            Err(error)
        }
        _ => Ok(first),
    }
}
