//! The kinds that a cluster serves, with their OpenAPI v3 schemas.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use kube::discovery::{Discovery, Scope, verbs};
use serde_json::{Map, Value, json};

use crate::api::Api;

/// A version of a kind whose objects can be created and deleted.
pub(crate) struct Kind {
    pub(crate) api_version: String,
    pub(crate) name: String,
    pub(crate) is_namespaced: bool,
    plural: String,
    pub(crate) schema: Value,
    /// Objects to start from, without name.
    pub(crate) seeds: Vec<Value>,
    /// Its objects in `examples.yaml`, by name.
    pub(crate) examples: BTreeMap<String, Value>,
}

impl Kind {
    /// The path of the kind's collection.
    pub(crate) fn path(&self, namespace: &str) -> String {
        let Self {
            api_version,
            plural,
            ..
        } = self;
        let scope = if self.is_namespaced {
            format!("/namespaces/{namespace}")
        } else {
            String::new()
        };
        format!("/{}{scope}/{plural}", prefix(api_version))
    }
}

/// All kinds, and the schemas that theirs refer to.
pub(crate) struct Schemas {
    pub(crate) kinds: Vec<Kind>,
    components: Map<String, Value>,
}

impl Schemas {
    pub(crate) async fn discover(admin: &Api) -> Result<Self> {
        let seeds: Value =
            serde_saphyr::from_str(include_str!("seeds.yaml")).context("parse seeds.yaml")?;
        let examples: Value =
            serde_saphyr::from_str(include_str!("examples.yaml")).context("parse examples.yaml")?;
        let mut kinds = BTreeMap::new();
        let mut components = Map::new();
        for group in Discovery::new(admin.client()).run().await?.groups() {
            for (resource, can) in group
                .versions()
                .flat_map(|version| group.versioned_resources(version))
            {
                if !can.supports_operation(verbs::CREATE) || !can.supports_operation(verbs::DELETE)
                {
                    continue;
                }
                let gvk = json!({
                    "group": resource.group,
                    "version": resource.version,
                    "kind": resource.kind,
                });
                if find(&components, &gvk).is_none() {
                    let mut document = admin
                        .get(&format!("/openapi/v3/{}", prefix(&resource.api_version)))
                        .await?;
                    components.extend(serde_json::from_value::<Map<_, _>>(
                        document["components"]["schemas"].take(),
                    )?);
                }
                let own = examples["examples"]
                    .as_object()
                    .into_iter()
                    .flatten()
                    .filter(|(_, it)| it["kind"] == resource.kind);
                let mut examples: BTreeMap<_, _> = own
                    .map(|(name, object)| (name.clone(), object.clone()))
                    .collect();
                examples
                    .values_mut()
                    .for_each(|object| object["apiVersion"] = resource.api_version.as_str().into());
                let kind = Kind {
                    examples,
                    schema: find(&components, &gvk)
                        .with_context(|| format!("{gvk} has no schema"))?
                        .clone(),
                    seeds: seeds["kinds"][&resource.kind]
                        .as_array()
                        .cloned()
                        .unwrap_or_default(),
                    is_namespaced: can.scope == Scope::Namespaced,
                    api_version: resource.api_version,
                    name: resource.kind,
                    plural: resource.plural,
                };
                kinds.insert(kind.path(""), kind);
            }
        }
        Ok(Self {
            kinds: kinds.into_values().collect(),
            components,
        })
    }

    /// The kinds with these names, or all if there is no name.
    pub(crate) fn select(&self, names: &[String]) -> Result<Vec<&Kind>> {
        let kinds: Vec<_> = self
            .kinds
            .iter()
            .filter(|kind| names.is_empty() || names.contains(&kind.name))
            .collect();
        for name in names {
            ensure!(
                kinds.iter().any(|kind| kind.name == *name),
                "the server has no kind {name} that can be created"
            );
        }
        ensure!(
            kinds.iter().any(|kind| kind.is_namespaced),
            "no kind is namespaced, so no object would be stored"
        );
        Ok(kinds)
    }

    /// Follows references. Returns the name of the type, or "" for an inline schema.
    pub(crate) fn resolve<'a>(&'a self, schema: &'a Value) -> (&'a str, &'a Value) {
        let reference = schema["$ref"]
            .as_str()
            .or_else(|| schema["allOf"][0]["$ref"].as_str());
        let name = reference
            .and_then(|reference| reference.rsplit('/').next())
            .unwrap_or_default();
        (
            name.rsplit('.').next().unwrap_or_default(),
            self.components.get(name).unwrap_or(schema),
        )
    }
}

fn find<'a>(components: &'a Map<String, Value>, gvk: &Value) -> Option<&'a Value> {
    let gvks = |schema: &'a Value| schema["x-kubernetes-group-version-kind"].as_array();
    components
        .values()
        .find(|schema| gvks(schema).is_some_and(|gvks| gvks.contains(gvk)))
}

fn prefix(api_version: &str) -> String {
    format!(
        "{}/{api_version}",
        if api_version.contains('/') {
            "apis"
        } else {
            "api"
        }
    )
}
