//! Converts the schemas of OpenAPI v3 to v2, which has fewer keywords.

use serde_json::{Map, Value, json};

use crate::read;

/// Keywords that v2 does not have or that upstream leaves out.
const DROPPED: [&str; 9] = [
    "anyOf",
    "default",
    "nullable",
    "not",
    "oneOf",
    "externalDocs",
    "example",
    "$schema",
    "id",
];

/// The extension that lists the kinds a schema describes.
const KIND: &str = "x-kubernetes-group-version-kind";

/// The schemas for a v2 document.
#[must_use]
pub fn definitions(schemas: &Map<String, Value>) -> Map<String, Value> {
    schemas
        .iter()
        .map(|(name, schema)| (name.clone(), definition(schema)))
        .collect()
}

fn definition(schema: &Value) -> Value {
    let Value::Object(fields) = schema else {
        return json!({});
    };
    let flag = |schema: &Value, name: &str| schema.get(name).is_some_and(|value| value == true);
    let preserves = flag(schema, "x-kubernetes-preserve-unknown-fields");
    if preserves && let Some(kind) = fields.get(KIND) {
        return json!({"type": "object", KIND: kind});
    }
    if fields
        .get("format")
        .is_some_and(|format| format == "int-or-string")
    {
        return described(fields, json!({"type": "string", "format": "int-or-string"}));
    }
    if fields.contains_key("oneOf")
        && !fields.contains_key("type")
        && !fields.contains_key("properties")
    {
        return described(fields, json!({"type": "string"}));
    }
    if let Some(name) = read::reference(schema) {
        let path = format!("#/definitions/{name}");
        return described(fields, json!({"$ref": path}));
    }
    let mut out = Map::new();
    for (name, value) in fields
        .iter()
        .filter(|(name, _)| !DROPPED.contains(&name.as_str()))
    {
        let value = match (name.as_str(), value) {
            ("properties", Value::Object(properties)) => Value::Object(definitions(properties)),
            ("items", Value::Object(_)) | ("additionalProperties", Value::Object(_)) => {
                definition(value)
            }
            ("allOf", Value::Array(all)) => all.iter().map(definition).collect(),
            _ => value.clone(),
        };
        out.insert(name.clone(), value);
    }
    if preserves || flag(schema, "nullable") {
        // kubectl rejects anything that a value's type, fields and items do not list.
        out.retain(|name, _| !matches!(name.as_str(), "type" | "properties" | "items"));
    }
    if out.get("type").is_some_and(|kind| kind == "array") && !out.contains_key("items") {
        out.remove("type");
    }
    if let Some(Value::Array(required)) = out.get_mut("required") {
        required.retain(|name| {
            !name
                .as_str()
                .is_some_and(|name| flag(&schema["properties"][name], "nullable"))
        });
    }
    Value::Object(out)
}

/// Adds the description and extensions of `fields` to a schema.
fn described(fields: &Map<String, Value>, mut schema: Value) -> Value {
    for (name, value) in fields {
        if name == "description" || name.starts_with("x-kubernetes-") {
            schema[name] = value.clone();
        }
    }
    schema
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keywords_without_a_v2_form_are_left_out() {
        let v3 = json!({
            "type": "object",
            "properties": {
                "a": {
                    "description": "x",
                    "allOf": [{"$ref": "#/components/schemas/B"}],
                    "default": {},
                },
                "b": {
                    "type": "array",
                    "items": {"$ref": "#/components/schemas/B"},
                    "x-kubernetes-list-type": "atomic",
                },
                "c": {
                    "format": "int-or-string",
                    "oneOf": [{"type": "integer"}, {"type": "string"}],
                },
                "default": {"type": "string", "default": "y"},
            },
        });
        let v2 = json!({
            "type": "object",
            "properties": {
                "a": {"$ref": "#/definitions/B", "description": "x"},
                "b": {
                    "type": "array",
                    "items": {"$ref": "#/definitions/B"},
                    "x-kubernetes-list-type": "atomic",
                },
                "c": {"type": "string", "format": "int-or-string"},
                "default": {"type": "string"},
            },
        });
        assert_eq!(definition(&v3), v2);
    }
    #[test]
    fn values_that_may_be_anything_have_no_type() {
        let any = json!({"x-kubernetes-preserve-unknown-fields": true});
        let mut schema = json!({"type": "object", "required": ["a", "b"], "properties": {
            "a": {"type": "object", "nullable": true, "properties": {"x": {"type": "string"}}},
            "b": {"type": "object", "x-kubernetes-preserve-unknown-fields": true, "properties": {}},
            "c": {"type": "array", "nullable": false},
        }});
        let expected = json!({
            "type": "object",
            "required": ["b"],
            "properties": {"a": {}, "b": any, "c": {}},
        });
        assert_eq!(definition(&schema), expected);
        schema[KIND] = json!([{"kind": "Widget"}]);
        schema["x-kubernetes-preserve-unknown-fields"] = json!(true);
        assert_eq!(
            definition(&schema),
            json!({"type": "object", KIND: [{"kind": "Widget"}]})
        );
    }
}
