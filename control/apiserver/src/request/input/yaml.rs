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
    let options = serde_saphyr::options! { duplicate_keys: duplicates, legacy_octal_numbers: true };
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
