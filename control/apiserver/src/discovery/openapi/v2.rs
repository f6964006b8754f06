//! OpenAPI v2: a single document.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};
use skep_registry::Registry;
use skep_schema::Definitions;

use super::operation::{self, Operation, PathItem};
use crate::aggregation::OpenApi;
use crate::discovery;
use crate::discovery::version::GIT_VERSION;

pub(super) fn document(registry: &Registry, remotes: &[OpenApi]) -> Value {
    let mut definitions = Definitions::new();
    let mut paths = Map::new();
    for (group, versions) in discovery::groups(registry, &[]) {
        for version in versions {
            let items = operation::paths(registry, group, version, &mut definitions);
            paths.extend(
                items
                    .into_iter()
                    .map(|item| (item.path.clone(), path_item(&item))),
            );
        }
    }
    let mut document = json!({
        "swagger": "2.0",
        "info": {"title": "Kubernetes", "version": GIT_VERSION},
        "paths": paths,
        "definitions": skep_schema::v2_definitions(&definitions.schemas()),
    });
    for remote in remotes {
        if let Some(other) = &remote.v2 {
            merge(&mut document, other, &format!("/{}/", remote.root));
        }
    }
    document
}

/// Adds the paths of a group version from another server's document, and the document's
/// definitions. A definition whose name has another meaning here gets a new name.
fn merge(document: &mut Value, other: &Value, root: &str) {
    let part = |field: &str| {
        other
            .get(field)
            .and_then(Value::as_object)
            .into_iter()
            .flatten()
    };
    let Some(Value::Object(known)) = document.get_mut("definitions") else {
        return;
    };
    let mut renamed = BTreeMap::new();
    for (name, schema) in part("definitions") {
        // All servers have these, with small differences.
        let shared = name.starts_with("io.k8s.apimachinery.");
        if known.get(name).is_some_and(|it| !shared && it != schema) {
            let free = (2..)
                .map(|number| format!("{name}_v{number}"))
                .find(|free| !known.contains_key(free));
            renamed.extend(free.map(|free| {
                (
                    format!("#/definitions/{name}"),
                    format!("#/definitions/{free}"),
                )
            }));
        }
    }
    for (name, schema) in part("definitions") {
        let new = renamed
            .get(&format!("#/definitions/{name}"))
            .and_then(|new| new.rsplit('/').next());
        known
            .entry(new.unwrap_or(name))
            .or_insert_with(|| with_references(schema, &renamed));
    }
    let Some(Value::Object(paths)) = document.get_mut("paths") else {
        return;
    };
    let own = part("paths").filter(|(path, _)| path.starts_with(root));
    paths.extend(own.map(|(path, item)| (path.clone(), with_references(item, &renamed))));
}

/// A copy with renamed definitions.
fn with_references(value: &Value, renamed: &BTreeMap<String, String>) -> Value {
    match value {
        Value::Object(fields) => {
            let field = |(name, value): (&String, &Value)| {
                let new = value
                    .as_str()
                    .filter(|_| name == "$ref")
                    .and_then(|old| renamed.get(old));
                (
                    name.clone(),
                    new.map_or_else(
                        || with_references(value, renamed),
                        |new| new.as_str().into(),
                    ),
                )
            };
            Value::Object(fields.iter().map(field).collect())
        }
        Value::Array(items) => items
            .iter()
            .map(|item| with_references(item, renamed))
            .collect(),
        other => other.clone(),
    }
}

fn reference(name: &str) -> Value {
    json!({"$ref": format!("#/definitions/{name}")})
}

fn path_item(item: &PathItem) -> Value {
    let mut value = Map::new();
    for operation in &item.operations {
        value.insert(operation.method.to_owned(), described(operation));
    }
    let mut parameters: Vec<Value> = item
        .names
        .iter()
        .map(|name| {
            json!({
                "name": name,
                "in": "path",
                "required": true,
                "type": "string",
                "uniqueItems": true,
            })
        })
        .collect();
    parameters.push(query("pretty"));
    value.insert("parameters".to_owned(), parameters.into());
    Value::Object(value)
}

fn query(name: &str) -> Value {
    json!({
        "name": name,
        "in": "query",
        "type": operation::parameter_type(name),
        "uniqueItems": true,
    })
}

fn described(operation: &Operation) -> Value {
    let mut parameters: Vec<Value> = Vec::new();
    if let Some((_, schema)) = &operation.body {
        let required = operation.action != "delete" && operation.action != "deletecollection";
        parameters.push(json!({
            "name": "body",
            "in": "body",
            "required": required,
            "schema": reference(schema),
        }));
    }
    parameters.extend(operation.parameters.iter().map(|name| query(name)));
    let mut responses = Map::new();
    for code in operation.codes {
        let mut response = json!({"description": super::meaning(*code)});
        if *code < 300 {
            response["schema"] = operation
                .answer
                .as_deref()
                .map_or_else(|| json!({"type": "string"}), reference);
        }
        responses.insert(code.to_string(), response);
    }
    let consumes: &[&str] = match &operation.body {
        Some((types, _)) if operation.action == "patch" => types,
        _ => &["*/*"],
    };
    let mut value = json!({
        "tags": [operation.tag],
        "operationId": operation.id,
        "consumes": consumes,
        "produces": ["application/json", "application/yaml"],
        "schemes": ["https"],
        "responses": responses,
        "x-kubernetes-action": operation.action,
        "x-kubernetes-group-version-kind": operation.gvk,
    });
    if !parameters.is_empty() {
        value["parameters"] = parameters.into();
    }
    value
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn definitions_of_other_servers_do_not_replace_ours() {
        let mut document =
            json!({"paths": {}, "definitions": {"a": {"type": "string"}, "same": {}}});
        let other = json!({
            "paths": {
                "/apis/g/v1/as": {"schema": {"$ref": "#/definitions/a"}},
                "/version": {},
            },
            "definitions": {
                "a": {"type": "object", "items": {"$ref": "#/definitions/same"}},
                "same": {},
            },
        });
        merge(&mut document, &other, "/apis/g/v1/");
        let expected = json!({
            "paths": {"/apis/g/v1/as": {"schema": {"$ref": "#/definitions/a_v2"}}},
            "definitions": {"a": {"type": "string"}, "same": {},
                "a_v2": {"type": "object", "items": {"$ref": "#/definitions/same"}}},
        });
        assert_eq!(document, expected);
    }
}
