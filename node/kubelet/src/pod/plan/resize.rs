//! Plans the resize of running containers.

use k8s_openapi::api::core::v1::{self, PodSpec};

use super::{Action, Plan, Planner};
use crate::config::{ContainerResources, RESIZABLE, differs, effective, inherit, resources_of};
use crate::pod::Runtime;

/// The key of the task that resizes the pod's cgroups. No container can have this name.
pub(crate) const RESIZE: &str = "/resize";

/// The resources applied to the pod's cgroups.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Applied {
    /// The resources of each container's newest instance, including inherited limits.
    pub(crate) containers: ContainerResources,
    /// The containers' resources when the pod's cgroup was last set. `None` if unknown.
    pub(crate) pod: Option<ContainerResources>,
}

/// How a running container is resized.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Resize {
    InPlace,
    Restart,
}

impl Applied {
    /// Restores the resources from the pod's status. The pod's cgroup is set again.
    pub(crate) fn of_status(pod: &v1::Pod) -> Self {
        let status = pod.status.clone().unwrap_or_default();
        let statuses = status
            .init_container_statuses
            .into_iter()
            .chain(status.container_statuses)
            .flatten();
        let applied = |it: v1::ContainerStatus| {
            Some((
                it.name,
                inherit(status.resources.as_ref(), Some(&it.resources?)),
            ))
        };
        Self {
            containers: statuses.filter_map(applied).collect(),
            pod: None,
        }
    }

    /// How to resize a running container to its spec. `None` if it already matches.
    pub(crate) fn resize_of(&self, spec: &PodSpec, container: &v1::Container) -> Option<Resize> {
        let wanted = effective(spec, container);
        let current = self.containers.get(&container.name)?;
        let changed: Vec<&str> = RESIZABLE
            .into_iter()
            .filter(|name| differs(current, &wanted, name))
            .collect();
        let restarts = container.resize_policy.iter().flatten().any(|policy| {
            policy.restart_policy == "RestartContainer"
                && changed.contains(&policy.resource_name.as_str())
        });
        match changed.as_slice() {
            [] => None,
            _ if restarts => Some(Resize::Restart),
            _ => Some(Resize::InPlace),
        }
    }

    /// The running containers whose resources differ from the spec.
    pub(crate) fn resizes<'a>(
        &self,
        spec: &'a PodSpec,
        runtime: &Runtime,
    ) -> Vec<(&'a v1::Container, Resize)> {
        let containers = spec
            .init_containers
            .iter()
            .flatten()
            .chain(&spec.containers);
        let running = containers.filter(|container| {
            runtime
                .latest(&container.name)
                .is_some_and(super::Container::running)
        });
        running
            .filter_map(|container| Some((container, self.resize_of(spec, container)?)))
            .collect()
    }

    /// Whether the pod's cgroup matches the resources in its spec.
    pub(crate) fn fits_pod(&self, spec: &PodSpec) -> bool {
        self.pod
            .as_ref()
            .is_some_and(|it| *it == resources_of(spec))
    }
}

impl Planner<'_> {
    /// Sets the cgroups of the pod and of its running containers to the resources in its spec.
    /// Returns whether other containers have to wait: the pod's cgroup limits them, too.
    pub(super) fn plan_resize(&self, plan: &mut Plan) -> bool {
        let input = self.input;
        if input.busy.contains(RESIZE) {
            return true;
        }
        let resizes = input.applied.resizes(self.spec, input.runtime);
        // A container whose resize requires a restart is stopped first.
        let restarts = resizes.iter().any(|(_, resize)| *resize == Resize::Restart);
        if restarts || (resizes.is_empty() && input.applied.fits_pod(self.spec)) {
            return false;
        }
        if let Some(at) = input.retry_at.get(RESIZE).filter(|at| **at > input.now) {
            plan.wake(*at);
            return false;
        }
        let names = resizes
            .into_iter()
            .map(|(container, _)| container.name.clone())
            .collect();
        plan.actions.push(Action::Resize { names });
        true
    }
}
