//! Checks that the items of sets and keyed lists are unique.

use std::collections::HashMap;

use serde_json::{Map, Value};
use skep_registry::{Errors, FieldError, FieldErrorKind};
use skep_schema::Structural;

use crate::validate::join;

/// Finds duplicate items in sets and keyed lists.
pub(crate) fn validate(object: &Map<String, Value>, schema: &Structural) -> Vec<FieldError> {
    let mut found = Errors::new();
    fields(&mut found, object, schema, "");
    found.into_vec()
}

fn fields(found: &mut Errors, fields: &Map<String, Value>, schema: &Structural, path: &str) {
    for (key, value) in fields {
        let place = match schema.properties.contains_key(key) {
            true => join(path, key),
            false => skep_json::cut_path(format!("{path}[{key}]")),
        };
        if let Some(child) = schema.child(key).0 {
            one(found, value, child, &place);
        }
    }
}

fn one(found: &mut Errors, value: &Value, schema: &Structural, path: &str) {
    match value {
        Value::Object(children) => fields(found, children, schema, path),
        Value::Array(items) => {
            match schema.list_type.as_deref() {
                Some("set") => duplicates(found, items.iter().cloned(), path),
                Some("map") => keyed(found, items, schema, path),
                _ => {}
            }
            if let Some(schema) = schema.items.as_deref() {
                for (i, item) in items.iter().enumerate() {
                    one(found, item, schema, &format!("{path}[{i}]"));
                }
            }
        }
        _ => {}
    }
}

fn keyed(found: &mut Errors, items: &[Value], schema: &Structural, path: &str) {
    if let Some((i, item)) = items
        .iter()
        .enumerate()
        .find(|(_, item)| !item.is_null() && !item.is_object())
    {
        let message =
            format!("Invalid value: {item}: must be an object for an array of list-type map");
        found.add(FieldError {
            kind: FieldErrorKind::Invalid,
            field: format!("{path}[{i}]"),
            message,
        });
        return;
    }
    let key = |item: &Value| -> Value {
        let keys = schema
            .list_keys
            .iter()
            .filter_map(|key| Some((key.clone(), item.get(key)?.clone())));
        Value::Object(keys.collect())
    };
    duplicates(found, items.iter().map(key), path);
}

/// Reports each duplicate once, at its second item.
fn duplicates(found: &mut Errors, items: impl Iterator<Item = Value>, path: &str) {
    let mut seen: HashMap<String, usize> = HashMap::new();
    for (i, item) in items.enumerate() {
        let text = sorted(&item).to_string();
        let times = seen.entry(text).or_default();
        *times += 1;
        if *times == 2 {
            let message = format!("Duplicate value: {}", sorted(&item));
            found.add(FieldError {
                kind: FieldErrorKind::Duplicate,
                field: format!("{path}[{i}]"),
                message,
            });
        }
    }
}

/// The value with sorted keys, as upstream prints it.
pub(crate) fn sorted(value: &Value) -> Value {
    match value {
        Value::Object(fields) => {
            let mut pairs: Vec<(&String, &Value)> = fields.iter().collect();
            pairs.sort_by_key(|(key, _)| *key);
            Value::Object(
                pairs
                    .into_iter()
                    .map(|(key, value)| (key.clone(), sorted(value)))
                    .collect(),
            )
        }
        Value::Array(items) => Value::Array(items.iter().map(sorted).collect()),
        other => other.clone(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn duplicates_are_reported_at_the_second_item() {
        let schema = Structural::read(&json!({
            "type": "object",
            "properties": {
                "set": {
                    "type": "array",
                    "x-kubernetes-list-type": "set",
                    "items": {"type": "string"},
                },
                "map": {
                    "type": "array",
                    "x-kubernetes-list-type": "map",
                    "x-kubernetes-list-map-keys": ["k", "l"],
                    "items": {
                        "type": "object",
                        "properties": {"k": {"type": "string"}, "l": {"type": "string"}},
                    },
                },
            },
        }));
        let object = json!({
            "set": ["a", "b", "a", "a"],
            "map": [{"l": "m", "k": "x"}, {"k": "x"}, {"k": "x", "l": "m", "v": 1}],
        });
        let errors = validate(object.as_object().unwrap(), &schema);
        let texts: Vec<String> = errors.iter().map(ToString::to_string).collect();
        assert_eq!(
            texts,
            [
                "set[2]: Duplicate value: \"a\"",
                "map[2]: Duplicate value: {\"k\":\"x\",\"l\":\"m\"}"
            ]
        );
    }
}
