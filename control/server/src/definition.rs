//! Builds the schemas of the CRDs that Skep brings, and creates those of other projects' APIs.

use anyhow::{Context as _, Result};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::api::{ObjectMeta, Patch, PatchParams, PostParams};
use kube::{Api, ResourceExt as _};
use serde_json::{Value, json};

use crate::storage::unless_present;

/// Creates a CRD if it is missing or outdated, in such a way that upstream's can be applied over
/// it.
pub(crate) async fn define(
    api: &Api<CustomResourceDefinition>,
    definition: &CustomResourceDefinition,
) -> Result<()> {
    let name = definition.name_any();
    let create = async {
        // Upstream's policy for upgrades would refuse ours before the API says that it exists.
        match api.get_metadata_opt(&name).await? {
            None => drop(api.create(&PostParams::default(), definition).await?),
            Some(current) if is_outdated(&current.metadata, definition) => {
                let metadata = json!({
                    "annotations": definition.annotations(),
                    "resourceVersion": current.resource_version(),
                });
                let patch = Patch::Merge(
                    json!({"metadata": metadata, "spec": {"versions": definition.spec.versions}}),
                );
                api.patch(&name, &PatchParams::default(), &patch).await?;
            }
            Some(_) => return Ok(()),
        }
        // No manager owns the spec, so upstream's definition can be applied over it without a
        // conflict. Without any entry, the first apply would find that a previous manager owns
        // everything.
        let entry = json!({
            "manager": "skep",
            "operation": "Update",
            "apiVersion": "apiextensions.k8s.io/v1",
            "fieldsType": "FieldsV1",
            "fieldsV1": {"f:spec": {"f:group": {}}},
        });
        let patch = Patch::Merge(json!({"metadata": {"managedFields": [entry]}}));
        api.patch(&name, &PatchParams::default(), &patch)
            .await
            .map(drop)
    };
    unless_present(create.await).with_context(|| format!("create CRD {name}"))
}

/// Whether an earlier release of Skep wrote the CRD, without an annotation that it has now.
fn is_outdated(current: &ObjectMeta, definition: &CustomResourceDefinition) -> bool {
    let mut managers = current
        .managed_fields
        .iter()
        .flatten()
        .filter(|entry| entry.subresource.is_none())
        .peekable();
    let lacks = |key: &String| {
        current
            .annotations
            .as_ref()
            .is_none_or(|all| !all.contains_key(key))
    };
    managers.peek().is_some()
        && managers.all(|entry| entry.manager.as_deref() == Some("skep"))
        && definition.annotations().keys().any(lacks)
}

pub(crate) fn with(mut schema: Value, key: &str, value: impl Into<Value>) -> Value {
    schema[key] = value.into();
    schema
}

pub(crate) fn text() -> Value {
    json!({"type": "string", "maxLength": 4096})
}

pub(crate) fn one_of(values: &[&str]) -> Value {
    json!({"type": "string", "enum": values})
}

pub(crate) fn number(min: u32, max: u32) -> Value {
    json!({"type": "integer", "minimum": min, "maximum": max})
}

pub(crate) fn port() -> Value {
    number(1, 65_535)
}

pub(crate) fn list(max: u32, items: Value) -> Value {
    with(json!({"type": "array", "maxItems": max}), "items", items)
}

/// A list in which a field is unique.
pub(crate) fn list_by(key: &str, max: u32, items: Value) -> Value {
    with(
        with(list(max, items), "x-kubernetes-list-type", "map"),
        "x-kubernetes-list-map-keys",
        vec![key],
    )
}

pub(crate) fn object(required: &[&str], properties: Value) -> Value {
    with(
        json!({"type": "object", "required": required}),
        "properties",
        properties,
    )
}

pub(crate) fn strings() -> Value {
    json!({"type": "object", "additionalProperties": {"type": "string"}})
}

/// A label selector.
pub(crate) fn selector() -> Value {
    let operator = one_of(&["In", "NotIn", "Exists", "DoesNotExist"]);
    let requirement = object(
        &["key", "operator"],
        json!({"key": text(), "operator": operator, "values": list(1_024, text())}),
    );
    object(
        &[],
        json!({"matchLabels": strings(), "matchExpressions": list(64, requirement)}),
    )
}
