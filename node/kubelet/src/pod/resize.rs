//! Resizes a running pod: the cgroups of its containers, and its own.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Container, Pod, PodSpec};
use parking_lot::Mutex;
use serde_json::json;
use skep_cri::{Cgroups, v1};

use super::plan::Applied;
use super::{PodKey, cgroup};
use crate::config::{
    container_resources, effective, memory_limit, pod_resources, resources_of, set_resources,
};
use crate::context::SharedContext;

/// Applies the resources in the pod's spec to the containers with these ids.
pub(crate) async fn resize(
    context: SharedContext,
    pod: Arc<Pod>,
    key: PodKey,
    containers: Vec<(String, Container)>,
    applied: Arc<Mutex<Applied>>,
) -> Result<(), String> {
    let lock = || applied.lock();
    let spec = pod.spec.clone().unwrap_or_default();
    let mut before = spec.clone();
    let applied = lock().clone();
    set_resources(&mut before, &applied.pod.unwrap_or(applied.containers));
    let old = pod_resources(&before);
    let new = pod_resources(&spec);
    let cgroups = context.cgroups.clone();
    let parent = context.pod_cgroup(&key.uid);
    let fits = check_memory(
        &cgroups,
        &parent,
        (&before, &old),
        (&spec, &new),
        &containers,
    );
    fits.map_err(|why| format!("cannot decrease memory limits: {why}"))?;
    lock().pod = None;
    // Until all containers are resized, the pod keeps the larger of its old and new limits.
    set_cgroup(&cgroups, &parent, cgroup::larger(&old, &new)).await?;
    for (id, container) in containers {
        let linux = Some(container_resources(&spec, &container, context.host));
        let request = v1::UpdateContainerResourcesRequest {
            container_id: id,
            linux,
            ..v1::UpdateContainerResourcesRequest::default()
        };
        context
            .cri
            .update_container_resources(request)
            .await
            .map_err(|error| error.message())?;
        lock()
            .containers
            .insert(container.name.clone(), effective(&spec, &container));
    }
    set_cgroup(&cgroups, &parent, new).await?;
    lock().pod = Some(resources_of(&spec));
    Ok(())
}

async fn set_cgroup(
    cgroups: &Cgroups,
    cgroup: &str,
    limits: v1::LinuxContainerResources,
) -> Result<(), String> {
    let cgroups = cgroups.clone();
    let cgroup = cgroup.to_owned();
    let set = tokio::task::spawn_blocking(move || {
        crate::stats::time_cgroup("update", || {
            cgroup::ensure(&cgroups, &cgroup, &limits, None)
        })
    });
    set.await.map_err(|error| error.to_string())?
}

/// Refuses a memory limit that is already exceeded: the kernel would kill the container.
fn check_memory(
    cgroups: &Cgroups,
    pod_cgroup: &str,
    (before, old): (&PodSpec, &v1::LinuxContainerResources),
    (spec, new): (&PodSpec, &v1::LinuxContainerResources),
    containers: &[(String, Container)],
) -> Result<(), String> {
    let exceeded = |what: &str, cgroup: &str, old: i64, new: i64| {
        let shrinks = new > 0 && (old <= 0 || new < old);
        let usage = shrinks
            .then(|| cgroup::memory_usage(cgroups, cgroup))?
            .filter(|usage| *usage >= new)?;
        Some(format!(
            "attempting to set {what} memory limit ({new}) below current usage ({usage})"
        ))
    };
    let limit = |spec: &PodSpec, name: &str| {
        let mut all = spec
            .init_containers
            .iter()
            .flatten()
            .chain(&spec.containers);
        all.find(|it| it.name == name)
            .map_or(0, |it| memory_limit(spec, it))
    };
    let mut errors: Vec<String> = exceeded(
        "pod",
        pod_cgroup,
        old.memory_limit_in_bytes,
        new.memory_limit_in_bytes,
    )
    .into_iter()
    .collect();
    errors.extend(containers.iter().filter_map(|(id, container)| {
        let name = &container.name;
        exceeded(
            &format!("container {name:?}"),
            &cgroup::of_container(pod_cgroup, id),
            limit(before, name),
            limit(spec, name),
        )
    }));
    match errors.as_slice() {
        [] => Ok(()),
        [one] => Err(one.clone()),
        many => Err(format!("[{}]", many.join(", "))),
    }
}

/// The message of an event about a resize, with the pod's resources.
pub(crate) fn message(what: &str, spec: &PodSpec, generation: i64, error: Option<&str>) -> String {
    let list = |containers: &[Container]| -> Vec<_> {
        let resources = |it: &Container| {
            json!({
                "name": it.name,
                "resources": it.resources.clone().unwrap_or_default(),
            })
        };
        containers.iter().map(resources).collect()
    };
    let mut summary = json!({});
    if let Some(inits) = spec
        .init_containers
        .as_ref()
        .filter(|inits| !inits.is_empty())
    {
        summary["initContainers"] = list(inits).into();
    }
    summary["containers"] = list(&spec.containers).into();
    if let Some(own) = &spec.resources {
        summary["resources"] = json!(own);
    }
    summary["generation"] = generation.into();
    if let Some(error) = error {
        summary["error"] = error.into();
    }
    format!("{what}: {summary}")
}
