//! The lifecycle of pods on this node. Each pod has a [`worker`] that observes, plans, applies and
//! reports.

mod backoff;
mod cgroup;
mod cleanup;
mod conditions;
mod features;
mod hook;
mod limits;
mod manifest;
mod mirror;
mod network;
mod observe;
mod phase;
mod plan;
mod relist;
mod report;
mod resize;
mod runtime;
mod sandbox;
mod start;
mod status;
mod stop;
mod worker;
mod workers;

use k8s_openapi::api::core::v1::Pod;

pub(crate) use backoff::Backoffs;
pub(crate) use cgroup::{ensure as ensure_cgroup, of_container as container_cgroup};
pub(crate) use mirror::Mirrors;
pub(crate) use plan::{Unhealthy, spec_hash};
pub(crate) use runtime::{Container, Runtime, State};
pub(crate) use status::{RUNTIME_NAME, container_id};
pub(crate) use worker::{is_new, terminal};
pub(crate) use workers::{Eviction, PodWorkers};

/// Identifies a pod. The uid alone is unique; the names are for logs and paths.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PodKey {
    pub(crate) namespace: String,
    pub(crate) name: String,
    pub(crate) uid: String,
}

impl PodKey {
    pub(crate) fn of(pod: &Pod) -> Self {
        let text = |value: &Option<String>| value.clone().unwrap_or_default();
        let meta = &pod.metadata;
        Self {
            namespace: text(&meta.namespace),
            name: text(&meta.name),
            uid: text(&meta.uid),
        }
    }
}

impl std::fmt::Display for PodKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

/// The pod's termination grace period: that of its deletion, or else that of its spec.
pub(crate) fn grace_s(pod: &Pod) -> i64 {
    const DEFAULT_S: i64 = 30;
    let spec = pod
        .spec
        .as_ref()
        .and_then(|spec| spec.termination_grace_period_seconds);
    let deletion = pod
        .metadata
        .deletion_timestamp
        .as_ref()
        .and(pod.metadata.deletion_grace_period_seconds);
    deletion.or(spec).unwrap_or(DEFAULT_S).max(0)
}

/// All containers of a pod's spec, init containers first.
pub(crate) fn containers(
    pod: &Pod,
) -> impl Iterator<Item = &k8s_openapi::api::core::v1::Container> {
    pod.spec.iter().flat_map(|spec| {
        spec.init_containers
            .iter()
            .flatten()
            .chain(&spec.containers)
    })
}

/// The ephemeral containers, converted to the type of the other containers, which has all of their
/// fields.
pub(crate) fn ephemeral(
    spec: &k8s_openapi::api::core::v1::PodSpec,
) -> Vec<k8s_openapi::api::core::v1::Container> {
    let all = spec.ephemeral_containers.iter().flatten();
    let as_container = |it| skep_codec::from_value(serde_json::to_value(it).ok()?).ok();
    all.filter_map(as_container).collect()
}

/// A container of any kind, by name.
pub(crate) fn container(pod: &Pod, name: &str) -> Option<k8s_openapi::api::core::v1::Container> {
    let named = |it: &&k8s_openapi::api::core::v1::Container| it.name == name;
    let added = || {
        ephemeral(pod.spec.as_ref()?)
            .into_iter()
            .find(|it| it.name == name)
    };
    containers(pod).find(named).cloned().or_else(added)
}

/// The kind of a container, as the kubelet's metrics name it.
fn container_type(pod: &Pod, name: &str) -> &'static str {
    let mut regular = pod.spec.iter().flat_map(|spec| &spec.containers);
    if regular.any(|own| own.name == name) {
        "container"
    } else if containers(pod).any(|own| own.name == name) {
        "init_container"
    } else {
        "ephemeral_container"
    }
}

/// The container whose process namespace an ephemeral container shares.
pub(crate) fn target_of<'a>(pod: &'a Pod, name: &str) -> Option<&'a str> {
    let all = pod.spec.as_ref()?.ephemeral_containers.as_ref()?;
    all.iter()
        .find(|it| it.name == name)?
        .target_container_name
        .as_deref()
        .filter(|target| !target.is_empty())
}

/// Whether the pod uses the node's network namespace.
pub(crate) fn host_network(pod: &Pod) -> bool {
    pod.spec
        .as_ref()
        .is_some_and(|spec| spec.host_network == Some(true))
}
