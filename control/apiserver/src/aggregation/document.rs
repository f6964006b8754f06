//! The discovery and OpenAPI documents of extension API servers, for merging into this server's.

use std::sync::Arc;

use serde_json::{Map, Value, json};

/// A group version of another server.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Document {
    /// The resources, in the form of `apidiscovery.k8s.io/v2`.
    pub resources: Vec<Value>,
    pub openapi: OpenApi,
}

/// The OpenAPI documents of a group version of another server.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct OpenApi {
    /// The path of the group version, such as `apis/example.com/v1`.
    pub root: String,
    /// The URL of the v3 document, including its hash. `None` if there is none.
    pub v3: Option<String>,
    /// The v2 document, if the server has one.
    pub v2: Option<Arc<Value>>,
}

impl Document {
    /// From an `APIResourceList` and the index of `/openapi/v3`. `root` is the path of the group
    /// version.
    pub(super) fn new(list: &Value, index: Option<&Value>, root: &str) -> Self {
        let root = root.trim_start_matches('/').to_owned();
        let entry = index.and_then(|index| index.get("paths")?.get(&root));
        let v3 = entry
            .and_then(|entry| entry.get("serverRelativeURL")?.as_str())
            .map(str::to_owned);
        Self {
            resources: resources(list),
            openapi: OpenApi { root, v3, v2: None },
        }
    }
}

/// Converts legacy discovery to the aggregated form.
fn resources(list: &Value) -> Vec<Value> {
    let group_version = text(list, "groupVersion");
    let (group, version) = group_version.split_once('/').unwrap_or(("", group_version));
    let listed = || {
        list.get("resources")
            .and_then(Value::as_array)
            .into_iter()
            .flatten()
    };
    let kind = |resource: &Value| {
        let own = |field: &str, default: &str| match text(resource, field) {
            "" => default.to_owned(),
            given => given.to_owned(),
        };
        json!({
            "group": own("group", group),
            "version": own("version", version),
            "kind": text(resource, "kind"),
        })
    };
    let main = listed().filter(|resource| !text(resource, "name").contains('/'));
    let convert = |resource: &Value| {
        let name = text(resource, "name");
        let namespaced = resource.get("namespaced").and_then(Value::as_bool) == Some(true);
        let mut value = Map::new();
        value.insert("resource".to_owned(), name.into());
        value.insert("responseKind".to_owned(), kind(resource));
        value.insert(
            "scope".to_owned(),
            if namespaced { "Namespaced" } else { "Cluster" }.into(),
        );
        value.insert(
            "singularResource".to_owned(),
            text(resource, "singularName").into(),
        );
        for field in ["verbs", "shortNames", "categories"] {
            value.extend(
                resource
                    .get(field)
                    .map(|list| (field.to_owned(), list.clone())),
            );
        }
        let below =
            listed().filter_map(|other| Some((text(other, "name").split_once('/')?, other)));
        let below =
            below
                .filter(|((parent, _), _)| *parent == name)
                .map(|((_, subresource), other)| {
                    let verbs = other.get("verbs").cloned().unwrap_or_else(|| json!([]));
                    json!({"subresource": subresource, "responseKind": kind(other), "verbs": verbs})
                });
        let below: Vec<Value> = below.collect();
        if !below.is_empty() {
            value.insert("subresources".to_owned(), below.into());
        }
        Value::Object(value)
    };
    main.map(convert).collect()
}

fn text<'a>(value: &'a Value, field: &str) -> &'a str {
    value.get(field).and_then(Value::as_str).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn legacy_discovery_is_converted() {
        let list = json!({
            "groupVersion": "a.example.com/v1",
            "resources": [
                {
                    "name": "flunders",
                    "singularName": "flunder",
                    "namespaced": true,
                    "kind": "Flunder",
                    "verbs": ["get"],
                    "shortNames": ["fl"],
                },
                {
                    "name": "flunders/scale",
                    "namespaced": true,
                    "kind": "Scale",
                    "group": "autoscaling",
                    "version": "v1",
                    "verbs": ["get"],
                },
            ],
        });
        let index = json!({
            "paths": {
                "apis/a.example.com/v1": {
                    "serverRelativeURL": "/openapi/v3/apis/a.example.com/v1?hash=1",
                },
            },
        });
        let document = Document::new(&list, Some(&index), "/apis/a.example.com/v1");
        assert_eq!(
            document.openapi.v3.as_deref(),
            Some("/openapi/v3/apis/a.example.com/v1?hash=1")
        );
        let expected = json!([{
            "resource": "flunders",
            "responseKind": {"group": "a.example.com", "version": "v1", "kind": "Flunder"},
            "scope": "Namespaced",
            "singularResource": "flunder",
            "verbs": ["get"],
            "shortNames": ["fl"],
            "subresources": [{
                "subresource": "scale",
                "responseKind": {"group": "autoscaling", "version": "v1", "kind": "Scale"},
                "verbs": ["get"],
            }],
        }]);
        assert_eq!(Value::from(document.resources), expected);
    }
}
