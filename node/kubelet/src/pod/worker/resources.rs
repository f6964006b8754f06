//! The pod's requests and limits: desired, allocated and applied.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use parking_lot::{Mutex, MutexGuard};
use skep_clock::TimestampExt as _;

use super::super::mirror::{SEEN, SOURCE};
use super::super::runtime::Runtime;
use super::super::{container, plan, resize};
use super::{Applied, RESIZE, Worker, failure, terminal};
use crate::allocation::Allocation;
use crate::config::{ContainerResources, resources_of, set_resources};

/// The pod's resources, and the resize in progress.
pub(super) struct Resources {
    /// The requests and limits that the pod has in the API.
    wanted: ContainerResources,
    pub(super) allocation: Allocation,
    /// Shared with the task that resizes the pod.
    applied: Arc<Mutex<Applied>>,
    /// Ids of containers that were stopped for a resize.
    pub(super) restarting: BTreeSet<String>,
    /// The pod's generation of the resize in progress.
    pub(super) resizing: Option<i64>,
}

impl Resources {
    pub(super) fn of(pod: &Pod) -> Self {
        Self {
            wanted: pod.spec.as_ref().map(resources_of).unwrap_or_default(),
            allocation: Allocation::default(),
            applied: Arc::new(Mutex::new(Applied::of_status(pod))),
            restarting: BTreeSet::new(),
            resizing: None,
        }
    }

    pub(super) fn applied(&self) -> MutexGuard<'_, Applied> {
        self.applied.lock()
    }
}

impl Worker {
    /// Takes the pod as the API has it, except for the resources and the annotations that a
    /// kubelet adds to its own copy (`pkg/kubelet/config`).
    pub(super) fn set_pod(&mut self, mut pod: Pod) {
        let added = [
            (SOURCE.to_owned(), "api".to_owned()),
            (SEEN.to_owned(), format!("{:.9}", self.seen)),
        ];
        pod.metadata
            .annotations
            .get_or_insert_default()
            .extend(added);
        if let Some(spec) = &mut pod.spec {
            self.resources.wanted = resources_of(spec);
            set_resources(spec, &self.resources.allocation.resources);
        }
        self.pod = Arc::new(pod);
    }

    /// Allocates the desired resources, and tracks a resize. Returns the resources applied to the
    /// pod's cgroups.
    pub(super) fn allocate(&mut self, runtime: &Runtime) -> Applied {
        self.resources.restarting.retain(|id| {
            runtime
                .containers
                .iter()
                .any(|container| container.id == *id && is_latest(runtime, container))
        });
        if self.gone {
            // A force-deleted pod must not block its replacement.
            self.context.allocations.remove(&self.key.uid);
        }
        if self.gone || self.ignores_spec || self.released || terminal(&self.pod) {
            self.resources.allocation.deferred = None;
            self.resources.resizing = None;
            return self.resources.applied().clone();
        }
        let allocation =
            self.context
                .allocations
                .update(&self.pod, &self.resources.wanted, &self.wake);
        let before = std::mem::replace(&mut self.resources.allocation, allocation);
        if before.resources != self.resources.allocation.resources
            && let Some(spec) = &mut Arc::make_mut(&mut self.pod).spec
        {
            set_resources(spec, &self.resources.allocation.resources);
        }
        if self.resources.allocation.resized != before.resized {
            self.tasks.failures.remove(RESIZE);
            self.resources.resizing = Some(self.resources.allocation.resized);
            self.report_resize("ResizeStarted", "Pod resize started", None);
        }
        if let Some(deferred) = &self.resources.allocation.deferred
            && before
                .deferred
                .is_none_or(|it| it.generation != deferred.generation)
        {
            let mut spec = self.pod.spec.clone().unwrap_or_default();
            set_resources(&mut spec, &self.resources.wanted);
            let text = format!("Pod resize {}", deferred.reason);
            let text = resize::message(&text, &spec, deferred.generation, Some(&deferred.message));
            let reason = if deferred.reason == "Deferred" {
                "ResizeDeferred"
            } else {
                "ResizeInfeasible"
            };
            self.context.recorder.warning(&self.pod, None, reason, text);
        }
        let applied = self.resources.applied().clone();
        let spec = self.pod.spec.as_ref();
        if spec.is_some_and(|spec| !applied.resizes(spec, runtime).is_empty()) {
            self.resources.resizing = self.resources.resizing.or(self.pod.metadata.generation);
        } else if self.resources.resizing.is_some()
            && spec.is_none_or(|spec| applied.fits_pod(spec))
        {
            self.tasks.failures.remove(RESIZE);
            self.report_resize("ResizeCompleted", "Pod resize completed", None);
            self.resources.resizing = None;
        }
        applied
    }

    /// Writes an event about the resize in progress.
    pub(super) fn report_resize(&self, reason: &'static str, what: &str, error: Option<&str>) {
        let (Some(generation), Some(spec)) = (self.resources.resizing, &self.pod.spec) else {
            return;
        };
        let text = resize::message(what, spec, generation, error);
        match error {
            None => self.context.recorder.normal(&self.pod, None, reason, text),
            Some(_) => self.context.recorder.warning(&self.pod, None, reason, text),
        }
    }

    pub(super) fn resize(&mut self, names: &[String], runtime: &Runtime) {
        let containers = names.iter().filter_map(|name| {
            Some((
                runtime.latest(name)?.id.clone(),
                container(&self.pod, name)?,
            ))
        });
        let work = resize::resize(
            self.context.clone(),
            self.pod.clone(),
            self.key.clone(),
            containers.collect(),
            self.resources.applied.clone(),
        );
        self.spawn(RESIZE, async move {
            let failed = work.await.err();
            failed
                .map(|message| failure("Error", message, jiff::Timestamp::now().plus(plan::RETRY)))
        });
    }
}

fn is_latest(runtime: &Runtime, instance: &super::super::Container) -> bool {
    runtime
        .latest(&instance.name)
        .is_some_and(|latest| latest.id == instance.id)
}
