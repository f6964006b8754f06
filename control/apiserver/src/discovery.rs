//! Discovery: groups, versions, resources and their verbs; OpenAPI; the server's version.

use std::cmp::Reverse;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use skep_registry::{Registry, Resource, Scope, Subresource, version_order};

use crate::aggregation::Remote;
use crate::object;

mod aggregated;
pub(crate) mod openapi;
mod priority;
pub(crate) mod version;

pub(crate) use aggregated::aggregated;
pub(crate) use priority::priorities;

/// Length of the storage version hash in bytes.
const STORAGE_VERSION_HASH_LEN: usize = 8;

/// A subresource in discovery.
pub(crate) struct SubresourceInfo<'a> {
    pub(crate) name: &'static str,
    pub(crate) group: &'a str,
    pub(crate) version: &'a str,
    pub(crate) kind: &'a str,
    pub(crate) verbs: &'static [&'static str],
}

pub(crate) fn subresource_info(
    resource: &Resource,
    subresource: Subresource,
) -> SubresourceInfo<'_> {
    let name = subresource.name();
    let own = |verbs| SubresourceInfo {
        name,
        group: &resource.group,
        version: &resource.version,
        kind: &resource.kind,
        verbs,
    };
    match subresource {
        Subresource::Status
        | Subresource::Approval
        | Subresource::EphemeralContainers
        | Subresource::Resize => own(&["get", "patch", "update"]),
        Subresource::Eviction => SubresourceInfo {
            group: "policy",
            version: "v1",
            kind: "Eviction",
            ..own(&["create"])
        },
        Subresource::Scale => SubresourceInfo {
            group: "autoscaling",
            version: "v1",
            kind: "Scale",
            ..own(&["get", "patch", "update"])
        },
        Subresource::Binding => SubresourceInfo {
            group: "",
            version: "v1",
            kind: "Binding",
            ..own(&["create"])
        },
        Subresource::Token => SubresourceInfo {
            group: "authentication.k8s.io",
            version: "v1",
            kind: "TokenRequest",
            ..own(&["create"])
        },
        Subresource::Log => own(&["get"]),
        Subresource::Exec => SubresourceInfo {
            kind: "PodExecOptions",
            ..own(&["create", "get"])
        },
        Subresource::Attach => SubresourceInfo {
            kind: "PodAttachOptions",
            ..own(&["create", "get"])
        },
        Subresource::PortForward => SubresourceInfo {
            kind: "PodPortForwardOptions",
            ..own(&["create", "get"])
        },
        Subresource::Proxy => {
            let kind = match &*resource.kind {
                "Pod" => "PodProxyOptions",
                "Service" => "ServiceProxyOptions",
                _ => "NodeProxyOptions",
            };
            SubresourceInfo {
                kind,
                ..own(&["create", "delete", "get", "patch", "update"])
            }
        }
        Subresource::Finalize => own(&["update"]),
    }
}

/// The hash tells clients when the storage version changes. Only the storage version of a custom
/// resource has one.
fn storage_version_hash(resource: &Resource) -> Option<String> {
    let served = object::api_version(resource);
    let stored = resource.strategy.stored_api_version().unwrap_or(&served);
    if !resource.is_stored() || (resource.definition.is_some() && stored != served) {
        return None;
    }
    let (group, version) = stored.rsplit_once('/').unwrap_or(("", stored));
    let digest = Sha256::digest(format!("{group}/{version}/{}", resource.kind));
    Some(STANDARD.encode(&digest[..STORAGE_VERSION_HASH_LEN]))
}

/// Groups by priority, with their versions in the registry's order. Includes the groups of
/// extension API servers.
pub(crate) fn groups<'a>(
    registry: &'a Registry,
    remotes: &'a [Arc<Remote>],
) -> Vec<(&'a str, Vec<&'a str>)> {
    let mut groups: Vec<(&str, Vec<&str>)> = Vec::new();
    let local = registry
        .resources()
        .iter()
        .map(|resource| (&*resource.group, &*resource.version));
    for (group, version) in local.chain(
        remotes
            .iter()
            .map(|remote| (&*remote.group, &*remote.version)),
    ) {
        match groups.iter_mut().find(|(known, _)| *known == group) {
            Some((_, versions)) if versions.contains(&version) => {}
            Some((_, versions)) => versions.push(version),
            None => groups.push((group, vec![version])),
        }
    }
    let of = |group: &str, version: &str| {
        let remote = remotes
            .iter()
            .find(|remote| remote.group == group && remote.version == version);
        remote.map_or_else(|| priorities(group, version), |remote| remote.priorities)
    };
    for (group, versions) in &mut groups {
        if remotes.iter().any(|remote| remote.group == *group) {
            versions.sort_by(|a, b| {
                of(group, b)
                    .1
                    .cmp(&of(group, a).1)
                    .then_with(|| version_order(a, b))
            });
        }
    }
    let highest =
        |group: &str, versions: &[&str]| versions.iter().map(|version| of(group, version).0).max();
    groups.sort_by_key(|(group, versions)| (Reverse(highest(group, versions)), *group));
    groups
}

/// `/api`
pub(crate) fn core_versions(server_address: &str) -> Value {
    json!({
        "kind": "APIVersions",
        "versions": ["v1"],
        "serverAddressByClientCIDRs": [{
            "clientCIDR": "0.0.0.0/0",
            "serverAddress": server_address,
        }],
    })
}

/// `/apis`
pub(crate) fn group_list(registry: &Registry, remotes: &[Arc<Remote>]) -> Value {
    let named = groups(registry, remotes)
        .into_iter()
        .filter(|(group, _)| !group.is_empty());
    let groups: Vec<Value> = named
        .map(|(group, versions)| group_value(group, &versions))
        .collect();
    json!({"kind": "APIGroupList", "apiVersion": "v1", "groups": groups})
}

/// `/apis/{group}`
pub(crate) fn group(registry: &Registry, remotes: &[Arc<Remote>], name: &str) -> Option<Value> {
    let mut all = groups(registry, remotes).into_iter();
    let (group, versions) = all.find(|(group, _)| !group.is_empty() && *group == name)?;
    let mut value = json!({"kind": "APIGroup", "apiVersion": "v1"});
    if let (Some(value), Value::Object(fields)) =
        (value.as_object_mut(), group_value(group, &versions))
    {
        value.extend(fields);
    }
    Some(value)
}

fn group_value(group: &str, versions: &[&str]) -> Value {
    let version = |v: &&str| json!({"groupVersion": format!("{group}/{v}"), "version": v});
    json!({
        "name": group,
        "versions": versions.iter().map(version).collect::<Vec<_>>(),
        "preferredVersion": versions.first().map(version),
    })
}

/// `/api/v1`, `/apis/{group}/{version}`
pub(crate) fn resource_list(registry: &Registry, group: &str, version: &str) -> Option<Value> {
    let mut list = Vec::new();
    for resource in registry
        .resources()
        .iter()
        .filter(|r| r.group == group && r.version == version)
    {
        let namespaced = resource.scope == Scope::Namespaced;
        let mut value = json!({
            "name": resource.plural,
            "singularName": resource.singular,
            "namespaced": namespaced,
            "kind": resource.kind,
            "verbs": resource.verbs,
        });
        if !resource.short_names.is_empty() {
            value["shortNames"] = json!(resource.short_names);
        }
        if !resource.categories.is_empty() {
            value["categories"] = json!(resource.categories);
        }
        if let Some(hash) = storage_version_hash(resource) {
            value["storageVersionHash"] = hash.into();
        }
        list.push(value);
        for subresource in &*resource.subresources {
            let below = subresource_info(resource, *subresource);
            let mut value = json!({
                "name": format!("{}/{}", resource.plural, below.name),
                "singularName": "",
                "namespaced": namespaced,
                "kind": below.kind,
                "verbs": below.verbs,
            });
            if (below.group, below.version) != (&*resource.group, &*resource.version) {
                value["group"] = below.group.into();
                value["version"] = below.version.into();
            }
            list.push(value);
        }
    }
    let group_version = if group.is_empty() {
        version.to_owned()
    } else {
        format!("{group}/{version}")
    };
    if list.is_empty() {
        return None;
    }
    let mut document = json!({
        "kind": "APIResourceList",
        "apiVersion": "v1",
        "groupVersion": group_version,
        "resources": list,
    });
    // Upstream's list for the core group is older than that field.
    if group.is_empty() {
        document.as_object_mut()?.shift_remove("apiVersion");
    }
    Some(document)
}
