//! Estimates the size and cardinality of a schema's values, as upstream does. The request size
//! limits both.

use skep_schema::{Additional, Structural};

/// The maximum size of a request body.
const REQUEST_BYTES_MAX: u64 = 3 * 1024 * 1024;
/// The same without the quotes or brackets around a value.
const WITHIN_REQUEST_MAX: u64 = REQUEST_BYTES_MAX - 2;

// The minimum and maximum JSON sizes of formatted strings, in bytes.
const DURATION_BYTES: (u64, u64) = (3, 32);
const DATE_BYTES: u64 = 12;
const TIME_BYTES: (u64, u64) = (21, 32);

fn count(said: i64) -> u64 {
    u64::try_from(said).unwrap_or(0)
}

/// How many values of the schema fit into one request.
#[must_use]
pub fn occurrences_max(schema: &Structural) -> u64 {
    REQUEST_BYTES_MAX / (bytes_min(schema) + 1)
}

/// How many elements each value can have; `None` without a limit.
#[must_use]
pub fn multiplies_by(schema: &Structural) -> Option<u64> {
    match schema.kind.as_str() {
        "array" => schema.checks.max_items.map(count),
        "object" if schema.additional.is_some() => schema.checks.max_properties.map(count),
        _ => Some(1),
    }
}

/// The maximum number of elements or characters of a value. 0 for types without a size.
pub(super) fn size_max(schema: &Structural) -> u64 {
    let checks = &schema.checks;
    if schema.int_or_string {
        return checks
            .max_length
            .map_or(WITHIN_REQUEST_MAX, |max| count(max).saturating_mul(4));
    }
    match (schema.kind.as_str(), &schema.items, &schema.additional) {
        ("array", Some(items), _) => checks
            .max_items
            .map_or_else(|| WITHIN_REQUEST_MAX / (bytes_min(items) + 1), count),
        ("object", _, Some(Additional::Fit(values))) => checks
            .max_properties
            .map_or_else(|| WITHIN_REQUEST_MAX / (bytes_min(values) + 6), count),
        ("string", ..) => match checks.format.as_str() {
            "duration" => DURATION_BYTES.1,
            "date" => DATE_BYTES,
            "date-time" => TIME_BYTES.1,
            "byte" => checks.max_length.map_or(WITHIN_REQUEST_MAX, count),
            // A character has up to four bytes.
            _ if checks.max_length.is_some() => {
                checks.max_length.map_or(0, count).saturating_mul(4)
            }
            _ => {
                let lens = checks
                    .options
                    .iter()
                    .filter_map(|option| option.as_str())
                    .map(|text| text.len() as u64);
                if checks.options.is_empty() {
                    WITHIN_REQUEST_MAX
                } else {
                    lens.max().unwrap_or(0)
                }
            }
        },
        _ => 0,
    }
}

/// The length of the shortest value in JSON.
fn bytes_min(schema: &Structural) -> u64 {
    match schema.kind.as_str() {
        "string" => match schema.checks.format.as_str() {
            "duration" => DURATION_BYTES.0,
            "date" => DATE_BYTES,
            "date-time" => TIME_BYTES.0,
            _ => 2,
        },
        "boolean" => 4,
        "array" => 2,
        "object" if schema.additional.is_none() => {
            let required = schema.checks.required.iter().filter_map(|key| {
                // Fields with a default can be left out.
                let child = schema
                    .properties
                    .get(key)
                    .filter(|child| child.default.is_none())?;
                Some(key.len() as u64 + 4 + bytes_min(child))
            });
            2 + required.sum::<u64>()
        }
        "object" => 2,
        _ => 1,
    }
}
