//! Converts the schemas of types to the form of Kubernetes' OpenAPI v3 documents.

use serde_json::{Map, Value, json};

use crate::facts;

/// The path of schemas in a document.
pub(crate) const PREFIX: &str = "#/components/schemas/";

/// Types with a custom JSON encoding. Their schemas are upstream's.
fn special(name: &str) -> Option<Value> {
    let last = name
        .strip_prefix("io.k8s.")
        .and_then(|name| name.rsplit('.').next())?;
    match last {
        "Quantity" => Some(json!({"oneOf": [{"type": "string"}, {"type": "number"}]})),
        "IntOrString" => Some(
            json!({"format": "int-or-string", "oneOf": [{"type": "integer"}, {"type": "string"}]}),
        ),
        "JSON"
        | "JSONSchemaPropsOrArray"
        | "JSONSchemaPropsOrBool"
        | "JSONSchemaPropsOrStringArray" => Some(json!({})),
        _ => None,
    }
}

/// Converts the schema that `schemars` generates for a type.
pub(crate) fn normalize(name: &str, schema: &mut Value) {
    let Value::Object(fields) = schema else {
        return;
    };
    if let Some(mut special) = special(name) {
        if let (Some(description), Some(special)) =
            (fields.remove("description"), special.as_object_mut())
        {
            special.shift_insert(0, "description".to_owned(), description);
        }
        *schema = special;
        return;
    }
    fields.shift_remove("title");
    // The server sets the metadata if an object has none.
    let properties = fields.get("properties").and_then(Value::as_object);
    let object = properties.is_some_and(|p| {
        ["apiVersion", "kind", "metadata"]
            .iter()
            .all(|name| p.contains_key(*name))
    });
    if object && let Some(Value::Array(required)) = fields.get_mut("required") {
        required.retain(|name| name != "metadata");
        if required.is_empty() {
            fields.shift_remove("required");
        }
    }
    facts::add(name, fields);
    if let Some(Value::Object(properties)) = fields.get_mut("properties") {
        for schema in properties.values_mut() {
            part(schema);
        }
    }
    if let Some(rest) = fields.get_mut("additionalProperties") {
        part(rest);
    }
}

/// Other keywords beside a `$ref` are ignored, so the reference moves into an `allOf`.
fn part(schema: &mut Value) {
    let Value::Object(fields) = schema else {
        return;
    };
    if fields.len() > 1
        && let Some(path) = fields.shift_remove("$ref")
    {
        fields.insert("allOf".to_owned(), json!([{"$ref": path}]));
    }
    for inner in ["items", "additionalProperties"] {
        if let Some(schema) = fields.get_mut(inner) {
            part(schema);
        }
    }
}

/// The schema of a list.
pub(crate) fn list(kind: &str, item: &str, meta: &str) -> Map<String, Value> {
    let text = |description: &str| json!({"description": description, "type": "string"});
    let schema = json!({
        "description": format!("{kind}List is a list of {kind} objects."),
        "type": "object",
        "required": ["items"],
        "properties": {
            "apiVersion": text("APIVersion defines the versioned schema of this list."),
            "items": {
                "description": format!("The list of {kind} objects."),
                "type": "array",
                "items": {"$ref": format!("{PREFIX}{item}")},
            },
            "kind": text("The kind of this list."),
            "metadata": {
                "description": "Standard list metadata.",
                "allOf": [{"$ref": format!("{PREFIX}{meta}")}],
            },
        },
    });
    match schema {
        Value::Object(fields) => fields,
        _ => Map::new(),
    }
}

#[cfg(test)]
/// Collects the names that a schema refers to.
pub(crate) fn references<'a>(schema: &'a Value, found: &mut Vec<&'a str>) {
    match schema {
        Value::Object(fields) => {
            // The value of a property named `$ref` is an object.
            if fields.get("$ref").is_some_and(Value::is_string) {
                found.extend(crate::read::reference(schema));
            }
            fields.values().for_each(|value| references(value, found));
        }
        Value::Array(items) => items.iter().for_each(|value| references(value, found)),
        _ => {}
    }
}
