//! Replaces references by the types of the schemas that they refer to.

use serde_json::{Map, Value, json};

use crate::read::reference;

/// The maximum nesting depth of schemas. Deeper values have any type.
const DEPTH_MAX: usize = 30;

/// Keywords that say which type a value has.
const KEPT: [&str; 5] = [
    "format",
    "type",
    "x-kubernetes-embedded-resource",
    "x-kubernetes-int-or-string",
    "x-kubernetes-preserve-unknown-fields",
];

/// A schema without references, descriptions and restrictions. `definitions` has the schemas that
/// it refers to.
#[must_use]
pub fn inline(definitions: &Map<String, Value>, schema: &Value) -> Value {
    value(definitions, schema, &mut Vec::new())
}

/// `within` has the names of the enclosing definitions.
fn value<'a>(
    definitions: &'a Map<String, Value>,
    schema: &'a Value,
    within: &mut Vec<&'a str>,
) -> Value {
    if let Some(name) = reference(schema) {
        return match definitions.get(name) {
            // Recursive types, such as JSON schemas, have any type at the point of recursion.
            Some(schema) if !within.contains(&name) && within.len() < DEPTH_MAX => {
                within.push(name);
                let found = value(definitions, schema, within);
                within.pop();
                found
            }
            _ => json!({"x-kubernetes-int-or-string": true}),
        };
    }
    match (
        schema.get("format").and_then(Value::as_str),
        schema.get("oneOf"),
    ) {
        (Some("int-or-string"), _) => return json!({"x-kubernetes-int-or-string": true}),
        // Quantities are strings, but can be written as numbers.
        (_, Some(_)) if schema.get("type").is_none() => return json!({"type": "string"}),
        _ => {}
    }
    let kept = KEPT
        .iter()
        .filter_map(|key| Some(((*key).to_owned(), schema.get(*key)?.clone())));
    let mut fields: Map<String, Value> = kept.collect();
    for key in ["items", "additionalProperties"] {
        if let Some(inner) = schema.get(key) {
            let inner = if inner.is_object() {
                value(definitions, inner, within)
            } else {
                inner.clone()
            };
            fields.insert(key.to_owned(), inner);
        }
    }
    if let Some(properties) = schema.get("properties").and_then(Value::as_object) {
        let inner =
            |(key, schema): (&String, &'a Value)| (key.clone(), value(definitions, schema, within));
        fields.insert(
            "properties".to_owned(),
            Value::Object(properties.iter().map(inner).collect()),
        );
    }
    Value::Object(fields)
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::apps::v1::Deployment;
    use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;

    use super::*;
    use crate::Definitions;

    #[test]
    fn types_have_no_references() {
        let mut definitions = Definitions::new();
        let names = [
            definitions.add::<Deployment>(),
            definitions.add::<CustomResourceDefinition>(),
        ];
        let schemas = definitions.schemas();
        let [deployment, definition] = names.map(|name| inline(&schemas, &json!({"$ref": name})));
        let at = |path: &str| deployment.pointer(&path.replace('.', "/properties/"));
        assert_eq!(
            at(".spec.replicas"),
            Some(&json!({"format": "int32", "type": "integer"}))
        );
        assert_eq!(
            at(".metadata.labels/additionalProperties"),
            Some(&json!({"type": "string"}))
        );
        let limits = ".spec.template.spec.containers/items.resources.limits/additionalProperties";
        assert_eq!(at(limits), Some(&json!({"type": "string"})));
        let port = ".spec.template.spec.containers/items.livenessProbe.httpGet.port";
        assert_eq!(at(port), Some(&json!({"x-kubernetes-int-or-string": true})));
        assert!(
            [deployment, definition]
                .iter()
                .all(|schema| !schema.to_string().contains("#/components"))
        );
    }
}
