//! YAML bodies.

use serde_json::Value;
use serde_saphyr::Error;
use serde_saphyr::options::DuplicateKeyPolicy;
use skep_json::Bounded;

/// Parses a document, within the limits of JSON however its aliases expand. Also describes the
/// first duplicate key, if there is one. The last value of such a key wins.
pub(crate) fn parse(body: &[u8]) -> Result<(Value, Option<String>), String> {
    let error = match serde_saphyr::from_slice(body) {
        Ok(Bounded(value)) => return Ok((value, None)),
        Err(error) => error,
    };
    let Error::DuplicateMappingKey { key: Some(key), location } = error.without_snippet() else {
        return Err(error.without_snippet().to_string());
    };
    let twice = format!("line {}: key \"{key}\" already set in map", location.line());
    let options = serde_saphyr::options! { duplicate_keys: DuplicateKeyPolicy::LastWins };
    let value = serde_saphyr::from_slice_with_options(body, options);
    value.map(|Bounded(value)| (value, Some(twice))).map_err(|error| error.without_snippet().to_string())
}
