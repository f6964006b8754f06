//! Aggregated discovery: `apidiscovery.k8s.io/v2`.

use serde_json::{Value, json};
use skep_registry::{Registry, Resource, Scope};

use super::{groups, subresource_info};
use crate::aggregation::{Aggregator, Remote};

/// The document of `/api` if `core`, otherwise of `/apis`.
pub(crate) fn aggregated(registry: &Registry, aggregator: &Aggregator, core: bool) -> Value {
    let remotes = aggregator.remotes.all();
    let items: Vec<Value> = groups(registry, &remotes)
        .into_iter()
        .filter(|(group, _)| group.is_empty() == core)
        .map(|(group, versions)| {
            let metadata = if group.is_empty() {
                json!({})
            } else {
                json!({"name": group})
            };
            let versions = versions.iter().map(|version| {
                let remote = remotes
                    .iter()
                    .find(|remote| remote.group == group && remote.version == *version);
                match remote {
                    Some(remote) => remote_version(aggregator, remote),
                    None => group_version(registry, group, version),
                }
            });
            let versions: Vec<Value> = versions.collect();
            json!({"metadata": metadata, "versions": versions})
        })
        .collect();
    json!({
        "kind": "APIGroupDiscoveryList",
        "apiVersion": "apidiscovery.k8s.io/v2",
        "metadata": {},
        "items": items,
    })
}

/// A version of another server. Clients see that its resources are unknown while the server is not
/// available.
fn remote_version(aggregator: &Aggregator, remote: &Remote) -> Value {
    match aggregator.document(remote) {
        Some(document) => {
            json!({
                "version": remote.version,
                "freshness": "Current",
                "resources": document.resources,
            })
        }
        None => json!({"version": remote.version, "freshness": "Stale"}),
    }
}

fn group_version(registry: &Registry, group: &str, version: &str) -> Value {
    let of = registry
        .resources()
        .iter()
        .filter(|r| r.group == group && r.version == version);
    let resources: Vec<Value> = of.map(|resource| resource_value(resource)).collect();
    json!({"version": version, "freshness": "Current", "resources": resources})
}

fn kind(group: &str, version: &str, kind: &str) -> Value {
    json!({"group": group, "version": version, "kind": kind})
}

fn resource_value(resource: &Resource) -> Value {
    let below: Vec<Value> = resource
        .subresources
        .iter()
        .map(|subresource| {
            let below = subresource_info(resource, *subresource);
            json!({
                "subresource": below.name,
                "responseKind": kind(below.group, below.version, below.kind),
                "verbs": below.verbs,
            })
        })
        .collect();
    let scope = match resource.scope {
        Scope::Namespaced => "Namespaced",
        Scope::Cluster => "Cluster",
    };
    let mut value = json!({
        "resource": resource.plural,
        "responseKind": kind(&resource.group, &resource.version, &resource.kind),
        "scope": scope,
        "singularResource": resource.singular,
        "verbs": resource.verbs,
    });
    if !resource.short_names.is_empty() {
        value["shortNames"] = json!(resource.short_names);
    }
    if !resource.categories.is_empty() {
        value["categories"] = json!(resource.categories);
    }
    if !below.is_empty() {
        value["subresources"] = json!(below);
    }
    value
}
