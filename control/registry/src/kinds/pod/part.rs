//! Pod subresources that change the spec: `ephemeralcontainers` and `resize`.

use k8s_openapi::api::core::v1::{Container, Pod, PodSpec, ResourceRequirements};

use crate::field::{Errors, Path};
use crate::pod_spec;
use crate::strategy::Subresource;

const RESIZABLE: [&str; 2] = ["cpu", "memory"];
/// Marks a mirror pod.
pub(super) const MIRROR: &str = "kubernetes.io/config.mirror";

/// Restores everything from `old` except what the subresource may change.
pub(super) fn prepare(part: Subresource, new: &mut Pod, old: &Pod) {
    let spec = new.spec.take().unwrap_or_default();
    let meta = std::mem::take(&mut new.metadata);
    new.clone_from(old);
    new.metadata.resource_version = meta.resource_version;
    new.metadata.managed_fields = meta.managed_fields;
    let kept = new.spec.get_or_insert_default();
    match part {
        Subresource::EphemeralContainers => kept.ephemeral_containers = spec.ephemeral_containers,
        Subresource::Resize => {
            kept.resources = spec.resources;
            copy_resources(&mut kept.containers, spec.containers);
            copy_resources(
                kept.init_containers.get_or_insert_default(),
                spec.init_containers.unwrap_or_default(),
            );
            kept.init_containers = kept
                .init_containers
                .take()
                .filter(|inits| !inits.is_empty());
        }
        _ => {}
    }
}

/// Copies resources between matching containers. If the containers differ or are reordered, they
/// are left unchanged, and validation rejects them.
fn copy_resources(containers: &mut Vec<Container>, from: Vec<Container>) {
    if !containers
        .iter()
        .map(|container| &container.name)
        .eq(from.iter().map(|wanted| &wanted.name))
    {
        *containers = from;
        return;
    }
    for (container, wanted) in containers.iter_mut().zip(from) {
        container.resources = wanted.resources;
        container.resize_policy = wanted.resize_policy;
    }
}

pub(super) fn validate(errors: &mut Errors, part: Subresource, new: &Pod, old: &Pod) {
    let path = Path::root("spec");
    let spec = new.spec.clone().unwrap_or_default();
    let was = old.spec.clone().unwrap_or_default();
    pod_spec::validate_spec(errors, &path, &spec);
    match part {
        Subresource::EphemeralContainers => {
            validate_added(errors, &path.child("ephemeralContainers"), &spec, &was);
        }
        Subresource::Resize => validate_resize(errors, &path, (new, &spec), (old, &was)),
        _ => {}
    }
}

/// Ephemeral containers can be added, but not changed or removed.
fn validate_added(errors: &mut Errors, path: &Path<'_>, spec: &PodSpec, was: &PodSpec) {
    for old in was.ephemeral_containers.iter().flatten() {
        let name = &old.name;
        match spec
            .ephemeral_containers
            .iter()
            .flatten()
            .find(|container| container.name == *name)
        {
            None => errors.forbidden(
                path,
                &format!("existing ephemeral containers {name:?} may not be removed\n"),
            ),
            Some(new) if new != old => {
                errors.forbidden(
                    path,
                    &format!("existing ephemeral containers {name:?} may not be changed\n"),
                );
            }
            Some(_) => {}
        }
    }
}

fn validate_resize(
    errors: &mut Errors,
    path: &Path<'_>,
    (new, spec): (&Pod, &PodSpec),
    (old, was): (&Pod, &PodSpec),
) {
    if old
        .metadata
        .annotations
        .as_ref()
        .is_some_and(|it| it.contains_key(MIRROR))
    {
        errors.forbidden(&Path::root(""), "static pods cannot be resized");
        return;
    }
    if was.os.as_ref().is_some_and(|os| os.name == "windows") {
        errors.forbidden(&Path::root(""), "windows pods cannot be resized");
        return;
    }
    if pod_spec::qos_class(spec) != pod_spec::qos_class(was) {
        let class = new
            .status
            .as_ref()
            .and_then(|status| status.qos_class.as_deref())
            .unwrap_or_default();
        errors.invalid(
            path,
            class,
            "Pod QOS Class may not change as a result of resizing",
        );
    }
    let statuses = old
        .status
        .iter()
        .flat_map(|status| status.container_statuses.iter().flatten());
    let mut running = statuses.filter(|status| {
        status
            .state
            .as_ref()
            .is_some_and(|state| state.running.is_some())
    });
    if running.any(|it| it.resources.is_none()) {
        errors.forbidden(path, "Pod running on node without support for resize");
    }
    validate_pod_level(
        errors,
        path,
        spec.resources.as_ref(),
        was.resources.as_ref(),
    );
    let inits = spec.init_containers.as_deref();
    let were = was.init_containers.as_deref();
    let lists = [
        (
            "initContainers",
            inits.unwrap_or_default(),
            were.unwrap_or_default(),
        ),
        (
            "containers",
            spec.containers.as_slice(),
            was.containers.as_slice(),
        ),
    ];
    let before = errors.len();
    for (field, new, old) in lists {
        validate_same_containers(errors, &path.child(field), field, new, old);
    }
    if errors.len() > before {
        return;
    }
    for (field, new, old) in lists {
        for (i, (new, old)) in new.iter().zip(old).enumerate() {
            let at = path.child(field);
            let at = at.index(i);
            validate_kept(
                errors,
                &at.child("resources"),
                "",
                new.resources.as_ref(),
                old.resources.as_ref(),
            );
            if other_resources(new.resources.as_ref()) != other_resources(old.resources.as_ref())
                || new.resize_policy != old.resize_policy
            {
                match field {
                    "containers" => {
                        errors.forbidden(path, "only cpu and memory resources are mutable");
                    }
                    _ => errors.forbidden(
                        &at,
                        "only cpu and memory resources for init or sidecar containers are mutable",
                    ),
                }
            }
            let restarts = new
                .resize_policy
                .iter()
                .flatten()
                .any(|policy| policy.restart_policy == "RestartContainer");
            let sidecar = field == "containers" || new.restart_policy.as_deref() == Some("Always");
            if restarts && !sidecar && new.resources != old.resources {
                let detail = "non-sidecar init containers with a resize policy of RestartContainer cannot be resized";
                errors.forbidden(&at, detail);
            }
        }
    }
}

fn validate_pod_level(
    errors: &mut Errors,
    path: &Path<'_>,
    new: Option<&ResourceRequirements>,
    old: Option<&ResourceRequirements>,
) {
    if new.is_none() && old.is_some() {
        return errors.forbidden(
            &path.child("resources"),
            "pod-level resources cannot be removed",
        );
    }
    validate_kept(errors, &path.child("resources"), "pod-level ", new, old);
    if other_resources(new) != other_resources(old) {
        errors.forbidden(
            path,
            "only cpu and memory resources are mutable at pod-level",
        );
    }
}

fn validate_same_containers(
    errors: &mut Errors,
    path: &Path<'_>,
    field: &str,
    new: &[Container],
    old: &[Container],
) {
    if new.len() != old.len() {
        errors.forbidden(
            path,
            &format!("{field} may not be added or removed on resize"),
        );
        return;
    }
    for (i, _) in new
        .iter()
        .zip(old)
        .enumerate()
        .filter(|(_, (new, old))| new.name != old.name)
    {
        errors.forbidden(
            &path.index(i).child("name"),
            &format!("{field} may not be renamed or reordered on resize"),
        );
    }
}

/// A request or limit can be changed, but not removed.
fn validate_kept(
    errors: &mut Errors,
    path: &Path<'_>,
    level: &str,
    new: Option<&ResourceRequirements>,
    old: Option<&ResourceRequirements>,
) {
    let lists = |it: Option<&ResourceRequirements>| {
        let it = it.cloned().unwrap_or_default();
        [
            ("requests", it.requests.unwrap_or_default()),
            ("limits", it.limits.unwrap_or_default()),
        ]
    };
    for ((field, new), (_, old)) in lists(new).into_iter().zip(lists(old)) {
        if old.keys().any(|name| !new.contains_key(name)) {
            errors.forbidden(
                &path.child(field),
                &format!("{level}resource {field} cannot be removed"),
            );
        }
    }
}

/// The fields that a resize may not change: the other resources, and the claims.
fn other_resources(resources: Option<&ResourceRequirements>) -> ResourceRequirements {
    let mut others = resources.cloned().unwrap_or_default();
    for list in [&mut others.requests, &mut others.limits] {
        list.get_or_insert_default()
            .retain(|name, _| !RESIZABLE.contains(&name.as_str()));
    }
    others
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::super::Pods;
    use super::*;
    use crate::kind::Kind as _;

    fn pod(change: impl FnOnce(&mut Value)) -> Pod {
        let mut value = json!({
            "metadata": {"name": "p"},
            "spec": {
                "containers": [{
                    "name": "c",
                    "image": "i:1",
                    "resources": {"requests": {"cpu": "1", "ephemeral-storage": "1Gi"}},
                }],
            },
        });
        change(&mut value);
        let mut pod = Pods::defaulted(value);
        Pods::prepare_for_create(&mut pod);
        pod
    }

    fn update(part: Subresource, change: impl FnOnce(&mut Value), old: &Pod) -> (Pod, Vec<String>) {
        let mut new = pod(change);
        Pods::prepare_for_part_update(part, &mut new, old);
        let errors = Pods::part_update_errors(part, &new, old);
        (new, errors.iter().map(ToString::to_string).collect())
    }

    #[test]
    fn ephemeral_containers_can_only_be_added() {
        let old = pod(|_| {});
        let debug = |name: &str, image: &str| {
            json!([{
                "name": name,
                "image": image,
                "targetContainerName": "c",
            }])
        };
        let (with, problems) = update(
            Subresource::EphemeralContainers,
            |v| {
                v["spec"]["ephemeralContainers"] = debug("d", "busybox:1");
                v["spec"]["hostname"] = json!("ignored");
            },
            &old,
        );
        assert_eq!(problems, Vec::<String>::new());
        assert_eq!(with.spec.as_ref().unwrap().hostname, None);
        let (_, problems) = update(
            Subresource::EphemeralContainers,
            |v| v["spec"]["ephemeralContainers"] = debug("d", "busybox:2"),
            &with,
        );
        assert_eq!(
            problems,
            [
                "spec.ephemeralContainers: Forbidden: existing ephemeral containers \"d\" may not be changed\n"
            ]
        );
        let (_, problems) = update(
            Subresource::EphemeralContainers,
            |v| v["spec"]["ephemeralContainers"] = debug("c", "b:1"),
            &old,
        );
        assert_eq!(
            problems,
            ["spec.ephemeralContainers[0].name: Duplicate value: \"c\""]
        );
        let other = json!([{
            "name": "d",
            "image": "b:1",
            "targetContainerName": "x",
            "ports": [{"containerPort": 1}],
        }]);
        let (_, problems) = update(
            Subresource::EphemeralContainers,
            |v| v["spec"]["ephemeralContainers"] = other,
            &old,
        );
        assert_eq!(
            problems,
            [
                "spec.ephemeralContainers[0].targetContainerName: Not found: \"x\"",
                "spec.ephemeralContainers[0].ports: Forbidden: cannot be set for an Ephemeral Container",
            ]
        );
    }

    #[test]
    fn resize_changes_only_cpu_and_memory() {
        let old = pod(|_| {});
        let requests = |requests: Value| {
            move |v: &mut Value| v["spec"]["containers"][0]["resources"]["requests"] = requests
        };
        let (grown, problems) = update(
            Subresource::Resize,
            requests(json!({"cpu": "2", "ephemeral-storage": "1Gi"})),
            &old,
        );
        assert_eq!(problems, Vec::<String>::new());
        assert!(Pods::spec_changed(&grown, &old));
        let (_, problems) = update(
            Subresource::Resize,
            requests(json!({"cpu": "1", "ephemeral-storage": "2Gi"})),
            &old,
        );
        assert_eq!(
            problems,
            ["spec: Forbidden: only cpu and memory resources are mutable"]
        );
        let (_, problems) = update(
            Subresource::Resize,
            requests(json!({"ephemeral-storage": "1Gi"})),
            &old,
        );
        assert_eq!(
            problems,
            [
                "spec: Invalid value: \"Burstable\": Pod QOS Class may not change as a result of resizing",
                "spec.containers[0].resources.requests: Forbidden: resource requests cannot be removed",
            ]
        );
    }

    #[test]
    fn resize_keeps_the_containers() {
        let old = pod(|_| {});
        let rename = |v: &mut Value| v["spec"]["containers"][0]["name"] = json!("d");
        let (_, problems) = update(Subresource::Resize, rename, &old);
        assert_eq!(
            problems,
            [
                "spec.containers[0].name: Forbidden: containers may not be renamed or reordered on resize"
            ]
        );
        let add =
            |v: &mut Value| v["spec"]["initContainers"] = json!([{"name": "d", "image": "i:1"}]);
        let (_, problems) = update(Subresource::Resize, add, &old);
        assert_eq!(
            problems,
            [
                "spec.initContainers: Forbidden: initContainers may not be added or removed on resize"
            ]
        );
        let image = |v: &mut Value| v["spec"]["containers"][0]["image"] = json!("other");
        let (same, problems) = update(Subresource::Resize, image, &old);
        assert_eq!((same.spec, problems), (old.spec, Vec::new()));
    }
}
