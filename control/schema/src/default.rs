//! Applies the defaults of a schema to objects, both on writes and on reads.

use serde_json::{Map, Value};

use crate::structural::Structural;

/// The size to which defaults can grow a custom resource, without its metadata. An object that
/// would grow beyond it is refused. If it is already stored, it is served without defaults.
#[doc(alias = "limit")]
pub const DEFAULTED_BYTES_MAX: usize = 3 << 19;

/// Defaults of this size are set whatever the size of the object.
const SMALL_BYTES: usize = 16 << 10;

/// Removes nulls that are neither allowed nor replaced by a default, then sets the defaults if they
/// fit ([`defaults_fit`]).
pub fn set_defaults(object: &mut Map<String, Value>, schema: &Structural) {
    prune_nulls(object, schema);
    if defaults_fit(object, schema) {
        fill(object, schema);
    }
}

/// Whether the object is within its limit once it has all its defaults.
#[must_use]
pub fn defaults_fit(object: &Map<String, Value>, schema: &Structural) -> bool {
    let mut added = 0;
    count_fields(object, schema, &mut added);
    added <= SMALL_BYTES || added + object.values().map(size).sum::<usize>() <= DEFAULTED_BYTES_MAX
}

/// The size of a schema's default, including nested defaults. Inexact above the limit.
pub(crate) fn default_bytes(schema: &Structural) -> usize {
    let Some(default) = &schema.default else {
        return 0;
    };
    let mut bytes = size(default);
    count_one(default, schema, &mut bytes);
    bytes
}

fn size(value: &Value) -> usize {
    skep_json::measure(value, 0).unwrap_or(DEFAULTED_BYTES_MAX)
}

/// Sums the bytes that [`fill`] would add, stopping at the limit.
fn count_fields(fields: &Map<String, Value>, schema: &Structural, added: &mut usize) {
    let missing = defaulted(schema).filter(|(key, _)| !fields.contains_key(*key));
    *added += missing
        .map(|(key, property)| key.len() + 4 + property.default_bytes)
        .sum::<usize>();
    for (key, value) in fields {
        if let Some(child) = schema.child(key).0 {
            count_one(value, child, added);
        }
    }
}

fn count_one(value: &Value, schema: &Structural, added: &mut usize) {
    match (value, schema.items.as_deref()) {
        _ if *added > DEFAULTED_BYTES_MAX => {}
        (Value::Null, _) if !schema.nullable => *added += schema.default_bytes,
        (Value::Object(fields), _) => count_fields(fields, schema, added),
        (Value::Array(items), Some(schema)) => {
            items.iter().for_each(|item| count_one(item, schema, added));
        }
        _ => {}
    }
}

fn defaulted(schema: &Structural) -> impl Iterator<Item = (&String, &Structural)> {
    schema
        .defaulted
        .iter()
        .filter_map(|key| schema.properties.get_key_value(key))
}

fn is_refused_null(value: &Value, schema: &Structural) -> bool {
    value.is_null() && !schema.nullable
}

fn fill(fields: &mut Map<String, Value>, schema: &Structural) {
    for (key, property) in defaulted(schema) {
        let Some(default) = &property.default else {
            continue;
        };
        if fields
            .get(key)
            .is_none_or(|value| is_refused_null(value, property))
        {
            fields.insert(key.clone(), default.clone());
        }
    }
    for (key, value) in fields.iter_mut() {
        if let Some(child) = schema.child(key).0 {
            fill_one(value, child);
        }
    }
}

fn fill_one(value: &mut Value, schema: &Structural) {
    if is_refused_null(value, schema)
        && let Some(default) = &schema.default
    {
        *value = default.clone();
    }
    match value {
        Value::Object(fields) => fill(fields, schema),
        Value::Array(items) => {
            if let Some(schema) = schema.items.as_deref() {
                items.iter_mut().for_each(|item| fill_one(item, schema));
            }
        }
        _ => {}
    }
}

/// Removes nulls that are neither allowed nor replaced by a default.
fn prune_nulls(fields: &mut Map<String, Value>, schema: &Structural) {
    fields.retain(|key, value| {
        let Some(child) = schema.child(key).0 else {
            return true;
        };
        prune_nulls_in(value, child);
        !is_refused_null(value, child) || child.default.is_some()
    });
}

fn prune_nulls_in(value: &mut Value, schema: &Structural) {
    match value {
        Value::Object(fields) => prune_nulls(fields, schema),
        Value::Array(items) => {
            if let Some(schema) = schema.items.as_deref() {
                items
                    .iter_mut()
                    .for_each(|item| prune_nulls_in(item, schema));
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn defaults_replace_missing_values_and_nulls() {
        let schema = Structural::read(&json!({
            "type": "object",
            "properties": {
                "spec": {
                    "type": "object",
                    "default": {},
                    "properties": {
                        "a": {"type": "string", "default": "A"},
                        "b": {"type": "string", "nullable": true, "default": "B"},
                        "c": {"type": "string"},
                        "list": {
                            "type": "array",
                            "items": {
                                "type": "object",
                                "properties": {"x": {"type": "integer", "default": 7}},
                            },
                        },
                    },
                },
            },
        }));
        let filled = |value: Value| {
            let Value::Object(mut fields) = value else {
                panic!("no object")
            };
            set_defaults(&mut fields, &schema);
            Value::Object(fields)
        };
        assert_eq!(filled(json!({})), json!({"spec": {"a": "A", "b": "B"}}));
        assert_eq!(
            filled(json!({"spec": {"a": null, "b": null, "c": null, "list": [{}, {"x": 1}]}})),
            json!({"spec": {"a": "A", "b": null, "list": [{"x": 7}, {"x": 1}]}})
        );
    }
}
