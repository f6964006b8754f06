//! Nodes, pods and profiles for tests.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use serde_json::{Value, json};
use skep_codec::from_value;

use crate::{Config, Cycle, Handle, Hints, PodInfo, Profile, Snapshot, default_plugins, plan};

/// Merges the fields of one object into another.
pub(crate) fn merged(mut object: Value, more: &Value) -> Value {
    for (key, value) in more.as_object().into_iter().flatten() {
        object[key] = if value.is_object() && object[key].is_object() {
            merged(object[key].take(), value)
        } else {
            value.clone()
        };
    }
    object
}

pub(crate) fn node(name: &str, cpu: &str, more: &Value) -> Node {
    let status = json!({"allocatable": {"cpu": cpu, "memory": "4Gi", "pods": "9"}});
    from_value(merged(
        json!({"metadata": {"name": name}, "status": status}),
        more,
    ))
    .unwrap()
}

pub(crate) fn pod(name: &str, cpu: &str, more: &Value) -> PodInfo {
    let pod = json!({
        "metadata": {"name": name, "namespace": "default", "uid": name},
        "spec": {
            "containers": [{
                "name": "c",
                "image": "app",
                "resources": {"requests": {"cpu": cpu}},
            }],
        },
    });
    PodInfo::new(Arc::new(from_value(merged(pod, more)).unwrap()))
}

pub(crate) fn config(fields: &Value) -> Result<Config, String> {
    let head = json!({
        "apiVersion": "kubescheduler.config.k8s.io/v1",
        "kind": "KubeSchedulerConfiguration",
    });
    Config::parse(&merged(head, fields).to_string()).map_err(|error| error.to_string())
}

pub(crate) fn profile_with(fields: &Value, handle: &Handle) -> Result<Profile, String> {
    let profiles = Profile::all(
        &config(&json!({"profiles": [fields]}))?,
        &default_plugins(),
        handle,
    );
    Ok(profiles.map_err(|error| error.to_string())?.remove(0))
}

pub(crate) fn profile() -> Profile {
    profile_with(&json!({}), &Handle::default()).unwrap()
}

/// The nodes that a pod can get, or why there is none.
pub(crate) fn choices(snapshot: &Snapshot, pod: &PodInfo) -> String {
    choices_of(&profile(), snapshot, pod)
}

pub(crate) fn choices_of(profile: &Profile, snapshot: &Snapshot, pod: &PodInfo) -> String {
    let cycle = Cycle {
        pod,
        state: &profile.observe(pod),
        snapshot,
    };
    let choose = |seed| plan(profile, cycle, Hints { start: 0, seed }).map(|result| result.node);
    match (0..8).map(choose).collect::<Result<BTreeSet<_>, _>>() {
        Ok(nodes) => Vec::from_iter(nodes).join(" "),
        Err(error) => error.to_string(),
    }
}
