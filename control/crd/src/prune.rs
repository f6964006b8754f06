//! Pruning: removes fields that the schema does not specify.

use std::collections::HashSet;

use serde_json::{Map, Value};
use skep_registry::FIELD_ERRORS_MAX;
use skep_schema::{Additional, Structural};

/// The schema does not specify these fields of an object.
const META: [&str; 3] = ["apiVersion", "kind", "metadata"];

/// Prunes an object. Returns the paths of the removed fields, sorted.
pub(crate) fn prune(object: &mut Map<String, Value>, schema: &Structural) -> Vec<String> {
    let mut walk = Walk {
        path: Vec::new(),
        dropped: Vec::new(),
    };
    walk.fields(object, Some(schema), true, schema.preserve);
    walk.dropped.sort();
    walk.dropped
}

/// Prunes a value inside an object.
pub(crate) fn prune_value(value: &mut Value, schema: &Structural) {
    Walk {
        path: Vec::new(),
        dropped: Vec::new(),
    }
    .value(value, Some(schema), false);
}

struct Walk {
    path: Vec<String>,
    dropped: Vec<String>,
}

impl Walk {
    /// `preserving` is true if the surrounding schema keeps unknown fields.
    fn value(&mut self, value: &mut Value, schema: Option<&Structural>, preserving: bool) {
        let preserving = preserving || schema.is_some_and(|s| s.preserve);
        match value {
            Value::Object(fields) => {
                self.fields(
                    fields,
                    schema,
                    schema.is_some_and(|s| s.embedded),
                    preserving,
                );
            }
            Value::Array(items) => {
                let item_schema = schema.and_then(|s| s.items.as_deref());
                if item_schema.is_none() && preserving {
                    return;
                }
                for (i, item) in items.iter_mut().enumerate() {
                    self.path.push(format!("[{i}]"));
                    self.value(item, item_schema, preserving);
                    self.path.pop();
                }
            }
            _ => {}
        }
    }

    fn fields(
        &mut self,
        fields: &mut Map<String, Value>,
        schema: Option<&Structural>,
        root: bool,
        preserving: bool,
    ) {
        let none = Structural::default();
        let schema = schema.unwrap_or(&none);
        let mut gone = HashSet::new();
        for (key, value) in fields.iter_mut() {
            if root && META.contains(&key.as_str()) {
                continue;
            }
            self.path.push(skep_json::cut_path(key.clone()));
            match (schema.properties.get(key), &schema.additional) {
                (Some(child), _) => self.value(value, Some(child), false),
                (None, Some(Additional::Fit(child))) => self.value(value, Some(child), false),
                (None, _) if preserving => {}
                (None, Some(Additional::Any(_))) => self.value(value, None, false),
                (None, None) => {
                    if self.dropped.len() < FIELD_ERRORS_MAX {
                        self.dropped.push(self.text());
                    }
                    gone.insert(key.clone());
                }
            }
            self.path.pop();
        }
        if !gone.is_empty() {
            fields.retain(|key, _| !gone.contains(key));
        }
    }

    fn text(&self) -> String {
        let mut text = String::new();
        for part in &self.path {
            if !text.is_empty() && !part.starts_with('[') {
                text.push('.');
            }
            text.push_str(part);
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pruned(schema: Value, object: Value) -> (Value, Vec<String>) {
        let Value::Object(mut fields) = object else {
            panic!("no object")
        };
        let dropped = prune(&mut fields, &Structural::read(&schema));
        (Value::Object(fields), dropped)
    }

    #[test]
    fn unspecified_fields_are_pruned() {
        let schema = json!({
            "type": "object",
            "properties": {
                "spec": {
                    "type": "object",
                    "properties": {
                        "a": {"type": "string"},
                        "list": {
                            "type": "array",
                            "items": {
                                "type": "object",
                                "properties": {"x": {"type": "integer"}},
                            },
                        },
                        "map": {
                            "type": "object",
                            "additionalProperties": {"type": "object", "properties": {"y": {}}},
                        },
                        "free": {
                            "type": "object",
                            "x-kubernetes-preserve-unknown-fields": true,
                            "properties": {"known": {"type": "object"}},
                        },
                    },
                },
            },
        });
        let object = json!({
            "apiVersion": "v1",
            "kind": "K",
            "metadata": {"odd": 1},
            "other": 1,
            "spec": {
                "a": "b",
                "b": 1,
                "list": [{"x": 1, "z": 2}],
                "map": {"k": {"y": 1, "z": 2}},
                "free": {"any": {"thing": 1}, "known": {"gone": 1}},
            },
        });
        let (object, dropped) = pruned(schema, object);
        assert_eq!(
            object,
            json!({
                "apiVersion": "v1",
                "kind": "K",
                "metadata": {"odd": 1},
                "spec": {
                    "a": "b",
                    "list": [{"x": 1}],
                    "map": {"k": {"y": 1}},
                    "free": {"any": {"thing": 1}, "known": {}},
                },
            })
        );
        assert_eq!(
            dropped,
            [
                "other",
                "spec.b",
                "spec.free.known.gone",
                "spec.list[0].z",
                "spec.map.k.z"
            ]
        );
    }

    #[test]
    fn root_can_preserve_unknown_fields() {
        let schema = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
        let object = json!({"a": {"b": [{"c": 1}]}});
        assert_eq!(pruned(schema, object.clone()), (object, Vec::new()));
    }
}
