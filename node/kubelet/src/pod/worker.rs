//! The pod worker: a loop that observes, plans, applies and reports, whatever has woken it. Long
//! tasks run beside the loop, at most one per container, and wake it when they are done.

mod housekeeping;
mod resources;
mod restart;
mod tasks;

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use futures::StreamExt as _;
use futures::future::OptionFuture;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use kube::api::{Api, DeleteParams, Preconditions};
use tokio::sync::{Notify, watch};
use tokio::task::{JoinError, JoinSet};
use tokio_util::sync::CancellationToken;
use tracing::{Instrument as _, trace_span};

use self::housekeeping::VolumeRefresh;
use self::resources::Resources;
use self::tasks::{FinishedTask, Tasks};
use super::backoff::Backoffs;
use super::network::Waits;
use super::observe::Observer;
use super::plan::{self, Action, Applied, PlanInput, RESIZE, SANDBOX, StopReason};
use super::runtime::Runtime;
use super::start::{self, Placement};
use super::status::{self, Failure, StatusInput};
use super::stop::{self, StopTarget};
use super::workers::Eviction;
use super::{PodKey, cleanup, container, grace_s, host_network, report, sandbox, target_of};
use crate::config::{effective, resources_of};
use crate::context::SharedContext;
use crate::log::LogLinks;
use crate::probe::Probes;
use crate::{devices, stats};

pub(super) use restart::supervise;

/// The key of the task that updates the volumes.
const VOLUMES: &str = "/volumes";
/// The key of the task that updates the mirror of a static pod.
const MIRROR: &str = "/mirror";
const RESYNC: Duration = Duration::from_secs(60);
/// The interval between checks while containers may end by themselves.
const POLL: Duration = Duration::from_millis(200);
const RETRY: Duration = Duration::from_secs(1);
/// How long a sync waits for its status update, which then continues in the background.
const STATUS_WAIT: Duration = Duration::from_millis(500);
/// The shortest grace period, even for a forced deletion.
const GRACE_MIN_S: i64 = 1;

/// The desired state of a pod, from the API.
#[derive(Debug, Clone)]
pub(crate) enum Desired {
    /// The pod exists.
    Present(Arc<Pod>),
    /// The pod no longer exists. This is its last version.
    Gone(Arc<Pod>),
}

impl Desired {
    pub(crate) fn pod(&self) -> &Arc<Pod> {
        match self {
            Self::Present(pod) | Self::Gone(pod) => pod,
        }
    }
}

/// A pod worker. Only the pod has to survive a restart: a new worker finds the rest in the runtime.
struct Worker {
    context: SharedContext,
    key: PodKey,
    /// The pod, with its allocated requests and limits. Shared with its tasks.
    pod: Arc<Pod>,
    resources: Resources,
    /// When the worker first saw the pod.
    seen: Timestamp,
    /// The arrival time of a pod that is not running yet.
    arrived: Option<Instant>,
    gone: bool,
    /// The pod comes from a manifest on the node. The API has a mirror of it.
    is_static: bool,
    /// The pod is only removed, because its spec makes workers panic.
    ignores_spec: bool,
    desired: watch::Receiver<Desired>,
    wake: Arc<Notify>,
    /// Set when the node evicts the pod or shuts down.
    eviction: Arc<OnceLock<Eviction>>,
    /// Cancelled when the pod is deleted, or the kubelet has failed it.
    ending: CancellationToken,
    observer: Observer,
    probes: Probes,
    tasks: Tasks,
    /// The status update in progress, if any.
    status_update: JoinSet<kube::Result<Option<Pod>>>,
    /// The status of an update that has continued in the background, unless it has failed.
    late_status: Option<PodStatus>,
    waits: Waits,
    backoffs: Backoffs,
    /// Reason and message, if the kubelet has failed the pod.
    failed: Option<(String, String)>,
    /// The pod's node affinity has been compared with the Node.
    is_affinity_checked: bool,
    /// The ended pod's volumes and cgroup have been removed.
    released: bool,
    volumes: VolumeRefresh,
    log_links: LogLinks,
    /// Ids of ended containers whose back-off has been reported as an event.
    reported_backoffs: BTreeSet<String>,
}

/// Whether the node has not reported the pod as running yet.
pub(crate) fn is_new(pod: &Pod) -> bool {
    pod.status
        .as_ref()
        .and_then(|status| status.phase.as_deref())
        .is_none_or(|phase| phase == "Pending")
}

/// When to sync the pod again.
enum Next {
    Wait(Duration),
    Exit,
}

impl Worker {
    fn new(
        context: SharedContext,
        desired: watch::Receiver<Desired>,
        wake: Arc<Notify>,
        eviction: Arc<OnceLock<Eviction>>,
        is_static: bool,
        ignores_spec: bool,
    ) -> Self {
        let latest = Arc::clone(desired.borrow().pod());
        let pod = if ignores_spec {
            Arc::new(restart::without_spec(&latest))
        } else {
            latest
        };
        Self {
            key: PodKey::of(&pod),
            resources: Resources::of(&pod),
            probes: Probes::new(context.clone(), wake.clone()),
            seen: Timestamp::now(),
            arrived: is_new(&pod).then(Instant::now),
            gone: false,
            is_static,
            ignores_spec,
            ending: CancellationToken::new(),
            observer: Observer::default(),
            tasks: Tasks::default(),
            status_update: JoinSet::new(),
            late_status: None,
            waits: Waits::default(),
            backoffs: Backoffs::default(),
            failed: None,
            is_affinity_checked: false,
            released: false,
            volumes: VolumeRefresh::default(),
            log_links: LogLinks::default(),
            reported_backoffs: BTreeSet::new(),
            context,
            pod,
            desired,
            wake,
            eviction,
        }
    }

    /// Runs until the pod is gone from the API and from the node. Containers survive if the future
    /// is dropped.
    async fn run(mut self) {
        let mut devices = self.context.devices.changes();
        // A sync lasts until the tasks that it has started are done.
        let mut operation = "create";
        let mut began = None;
        if let Some(arrived) = self.arrived {
            stats::observe_worker_start(arrived.elapsed());
        }
        loop {
            let since = *began.get_or_insert_with(Instant::now);
            self.update_desired();
            let next = self.sync_pod().await;
            if self.tasks.is_idle() {
                stats::observe_pod_sync(
                    if self.ending.is_cancelled() {
                        "kill"
                    } else {
                        operation
                    },
                    since.elapsed(),
                );
                (operation, began) = ("sync", None);
            }
            let wait = match next {
                Next::Exit => return,
                Next::Wait(wait) => wait,
            };
            let mut is_echo = false;
            tokio::select! {
                _ = self.desired.changed() => {
                    operation = if began.is_none() { "update" } else { operation };
                    is_echo = self.is_echo();
                }
                () = self.wake.notified() => {}
                _ = devices.next(), if self.context.devices.has(&self.key.uid) => {}
                Some(done) = self.tasks.running.join_next(), if !self.tasks.running.is_empty() => self.finish_task(done),
                Some(done) = self.status_update.join_next() => {
                    self.late_status = self.finish_status_update(done).ok().and(self.late_status.take());
                }
                () = tokio::time::sleep(wait) => {}
            }
            self.observer.is_current &= is_echo;
            while let Some(done) = self.tasks.running.try_join_next() {
                self.finish_task(done);
            }
        }
    }

    /// Whether the watch has only brought a version that a status update has already returned.
    fn is_echo(&self) -> bool {
        let is_known =
            matches!(&*self.desired.borrow(), Desired::Present(pod) if newer(&self.pod, pod));
        is_known && !self.ending.is_cancelled()
    }

    fn update_desired(&mut self) {
        let desired = self.desired.borrow_and_update().clone();
        let was_gone = std::mem::replace(&mut self.gone, matches!(desired, Desired::Gone(_)));
        let old_grace_s = grace_s(&self.pod);
        if !self.is_static && !self.ignores_spec && newer(desired.pod(), &self.pod) {
            self.set_pod(desired.pod().as_ref().clone());
        }
        let forced = self.gone && !was_gone && self.pod.metadata.deletion_timestamp.is_none();
        // A shorter grace period also applies to containers that are already being stopped.
        if grace_s(&self.pod) < old_grace_s || forced {
            self.tasks.abort_stops();
        }
    }

    fn finish_task(&mut self, done: Result<FinishedTask, JoinError>) {
        self.observer.is_current = false;
        let had_failed = self.tasks.failures.contains_key(RESIZE);
        self.tasks.finish(&self.key, done);
        if !had_failed && let Some(failure) = self.tasks.failures.get(RESIZE) {
            self.report_resize("ResizeError", "Pod resize error", Some(&failure.message));
        }
    }

    async fn sync_pod(&mut self) -> Next {
        let runtime = match self
            .observer
            .observe(&self.context, &self.key, &self.pod)
            .await
        {
            Ok(runtime) => runtime,
            Err(error) => {
                tracing::warn!(
                    pod = %self.key,
                    %error,
                    "failed to get the pod's state from the runtime"
                );
                return Next::Wait(RETRY);
            }
        };
        let now = skep_wallclock::now();
        let applied = self.allocate(&runtime);
        let deadline = self.check_deadline(now);
        self.check_eviction();
        if !self.ignores_spec {
            self.admit(&runtime);
            self.check_node_affinity(&runtime).await;
        }
        let deleting = self.gone || self.pod.metadata.deletion_timestamp.is_some();
        if deleting || self.failed.is_some() {
            self.ending.cancel();
        }
        let ended = self.resources.restarting.is_empty() && plan::finished(&self.pod, &runtime);
        let finished = self.failed.is_some() || terminal(&self.pod) || ended;
        let stop = deleting || finished;
        self.record_prepared(&runtime, finished);
        let mut wait = self.update_pull_failures(now).min(deadline);
        let starting = self.tasks.starting();
        self.probes.sync(&self.pod, &runtime, &starting, stop);
        let started = self.probes.started();
        // An evicted pod is not deleted, so only this removes it from its Services.
        let ready = if self.eviction.get().is_some() {
            BTreeSet::new()
        } else {
            self.probes.ready()
        };
        let unhealthy = self.probes.unhealthy();
        let busy = self.tasks.keys();
        let retry_at = self.tasks.retry_times(now);
        let input = PlanInput {
            pod: &self.pod,
            runtime: &runtime,
            backoffs: &self.backoffs,
            retry_at: &retry_at,
            busy: &busy,
            starting: &starting,
            unhealthy: &unhealthy,
            started: &started,
            applied: &applied,
            restarting: &self.resources.restarting,
            stop,
            now,
        };
        let plan = plan::plan(&input);
        if let Some(at) = plan.wake_at {
            wait = wait.min(until(at, now));
        }
        if !plan.actions.is_empty() {
            tracing::debug!(pod = %self.key, actions = ?plan.actions, "planned");
        }
        self.apply(plan.actions, &runtime, now);
        self.refresh_volumes(&runtime, stop, now);
        self.report_backoffs(&runtime, stop, now);
        self.log_links
            .sync(&self.context.options, &self.key, &runtime)
            .await;
        if let Err(retry) = self
            .report(&runtime, &applied, (&started, &ready), stop, now)
            .await
        {
            return retry;
        }
        if stop && runtime.stopped() && self.tasks.is_idle() {
            return self.finish_pod(&runtime, deleting).await;
        }
        if expects_end(&self.pod, &runtime, stop) {
            wait = wait.min(POLL);
        }
        Next::Wait(wait)
    }

    /// Writes the status. The error says when to retry.
    async fn report(
        &mut self,
        runtime: &Runtime,
        applied: &Applied,
        (started, ready): (&BTreeSet<String>, &BTreeSet<String>),
        stop: bool,
        now: Timestamp,
    ) -> Result<(), Next> {
        if self.gone || self.ignores_spec {
            return Ok(());
        }
        if self.is_static && self.pod.status.is_none() {
            // A restarted kubelet keeps the timestamps that it has reported.
            let status = self
                .context
                .mirrors
                .of(&self.pod)
                .and_then(|mirror| mirror.status.clone());
            Arc::make_mut(&mut self.pod).status = status;
        }
        let is_reachable = self.waits.reachable(&self.context, &self.pod, &self.wake);
        let input = StatusInput {
            pod: &self.pod,
            runtime,
            busy: &self.tasks.keys(),
            backoffs: &self.backoffs,
            failures: &self.tasks.failures,
            applied,
            deferred: self.resources.allocation.deferred.as_ref(),
            resizing: self.resources.resizing,
            started,
            ready,
            host_network: host_network(&self.pod),
            node_ips: &self.context.options.node_ips(),
            failed: self.failed.as_ref(),
            is_evicted: self.eviction.get().is_some(),
            is_reachable,
            stop,
            now,
        };
        let mut status = status::build(&input);
        self.context
            .devices
            .add_health(&self.pod, &self.key.uid, &mut status);
        if matches!(status.phase.as_deref(), Some("Failed" | "Succeeded")) {
            // Once the status is terminal, the scheduler gives the pod's resources to another pod.
            self.context.allocations.remove(&self.key.uid);
            if let Err(error) = devices::release(&self.context, &self.key.uid).await {
                tracing::warn!(pod = %self.key, error, "failed to release the pod's devices");
                return Err(Next::Wait(RETRY));
            }
        }
        if status.phase.as_deref() != Some("Pending")
            && let Some(arrived) = self.arrived.take()
        {
            stats::observe_pod_start(&self.pod, arrived.elapsed());
        }
        if self.is_static {
            self.mirror(status);
            return Ok(());
        }
        self.update_status(status).await
    }

    /// Writes the status in a task, so that an unresponsive API server does not delay restarts.
    async fn update_status(&mut self, status: PodStatus) -> Result<(), Next> {
        if !self.status_update.is_empty() {
            return Err(Next::Wait(RETRY));
        }
        let sent = Some(report::without_times(status.clone()));
        // Otherwise a status that is refused slowly would be sent without end.
        if self.late_status.take() == sent {
            return Ok(());
        }
        let client = self.context.client.clone();
        let pod = self.pod.clone();
        self.status_update
            .spawn(async move { report::report(&client, &pod, &status).await });
        match tokio::time::timeout(STATUS_WAIT, self.status_update.join_next()).await {
            Ok(Some(done)) => self.finish_status_update(done),
            Ok(None) | Err(_) => {
                self.late_status = sent;
                Err(Next::Wait(RETRY))
            }
        }
    }

    fn finish_status_update(
        &mut self,
        done: Result<kube::Result<Option<Pod>>, JoinError>,
    ) -> Result<(), Next> {
        let written = done.map_err(|error| match error.try_into_panic() {
            Ok(panic) => std::panic::resume_unwind(panic),
            Err(_) => Next::Wait(RETRY),
        })?;
        match written {
            Ok(Some(pod)) if newer(&pod, &self.pod) => self.set_pod(pod),
            Ok(_) => {}
            Err(error) if gone(&error) => {
                tracing::debug!(pod = %self.key, "pod was deleted; skipping status update");
            }
            // A policy may refuse any status. That must not keep the pod from being deleted.
            Err(error) if report::is_refused(&error) => {
                tracing::warn!(pod = %self.key, %error, "API server rejected the pod's status");
            }
            Err(error) => {
                tracing::warn!(pod = %self.key, %error, "failed to update pod status");
                return Err(Next::Wait(RETRY));
            }
        }
        Ok(())
    }

    /// Reports a static pod's status to its mirror pod, without blocking the pod.
    fn mirror(&mut self, status: PodStatus) {
        let node_uid = self.context.node_uid.borrow().clone();
        let mirror = self.context.mirrors.of(&self.pod);
        let is_new =
            mirror.is_none_or(|mirror| report::changes(mirror.status.as_ref(), &status).is_some());
        if is_new && !node_uid.is_empty() && !self.tasks.is_busy(MIRROR) {
            let context = self.context.clone();
            let pod = self.pod.clone();
            let key = self.key.clone();
            let status = status.clone();
            self.spawn(MIRROR, async move {
                let done = context
                    .mirrors
                    .report(&context.client, &node_uid, &pod, &status)
                    .await;
                log_failure(&key, done.map_err(crate::chain)).await
            });
        }
        Arc::make_mut(&mut self.pod).status = Some(status);
    }

    fn spawn(&mut self, key: &str, work: impl Future<Output = Option<Failure>> + Send + 'static) {
        let span = trace_span!(
            "pod",
            otel.name = "syncPod",
            k8s.namespace.name = self.key.namespace,
            k8s.pod.name = self.key.name,
            k8s.pod.uid = self.key.uid,
            part = key,
        );
        self.tasks.spawn(key, work.instrument(span));
    }

    fn apply(&mut self, actions: Vec<Action>, runtime: &Runtime, now: Timestamp) {
        let mut with_ips = self.pod.clone();
        for action in actions {
            let context = self.context.clone();
            let pod = self.pod.clone();
            let key = self.key.clone();
            match action {
                Action::CreateSandbox { attempt } => {
                    self.resources.applied().pod = pod.spec.as_ref().map(resources_of);
                    if !context.cache.is_prepared(&key.uid) {
                        // The task mounts the volumes, so no update is due after it.
                        self.volumes.record(&pod.metadata, now);
                    }
                    let dead = runtime.sandboxes.clone();
                    self.spawn(SANDBOX, async move {
                        cleanup::disconnect(&context, &dead).await;
                        sandbox::create(context, pod, key, attempt).await.err()
                    });
                }
                Action::StopSandbox { id } => {
                    self.spawn(SANDBOX, async move {
                        log_failure(&key, cleanup::stop_sandbox(&context, &id).await).await
                    });
                }
                Action::RemoveSandbox { id } => {
                    self.spawn(SANDBOX, async move {
                        log_failure(&key, cleanup::remove_sandbox(&context, &id).await).await
                    });
                }
                Action::Remove { id } => {
                    let name = runtime
                        .containers
                        .iter()
                        .find(|container| container.id == id)
                        .map(|container| container.name.clone());
                    let log = runtime
                        .containers
                        .iter()
                        .find(|container| container.id == id)
                        .map(|container| {
                            let dir = context.options.log_dir(&key.namespace, &key.name, &key.uid);
                            (dir.join(&container.name), container.attempt)
                        });
                    self.spawn(&format!("/remove/{id}"), async move {
                        let removed = cleanup::remove_container(&context, &id).await;
                        if let (Ok(()), Some((dir, attempt))) = (&removed, log) {
                            crate::log::remove(dir, attempt).await;
                        }
                        log_failure(&key, removed).await
                    });
                    tracing::debug!(container = name, "removed an old container");
                }
                Action::Start { name, attempt } => {
                    self.start(&mut with_ips, &name, attempt, runtime, now);
                }
                Action::Stop {
                    id,
                    name,
                    why,
                    grace_s,
                } => self.stop(id, name, why, grace_s, runtime),
                Action::Resize { names } => self.resize(&names, runtime),
            }
        }
    }

    fn start(
        &mut self,
        pod: &mut Arc<Pod>,
        name: &str,
        attempt: u32,
        runtime: &Runtime,
        now: Timestamp,
    ) {
        let Some(container) = container(&self.pod, name) else {
            return;
        };
        let Some(sandbox) = runtime.ready_sandbox() else {
            return;
        };
        if let Some(exit) = runtime
            .latest_in(&sandbox.id, name)
            .and_then(|it| it.exit())
        {
            self.backoffs
                .step(&plan::backoff_key(&container), exit.finished, now);
        }
        let target =
            target_of(&self.pod, name).and_then(|target| runtime.latest_in(&sandbox.id, target));
        let Some(spec) = &self.pod.spec else { return };
        let placement = Placement {
            round: plan::round(spec, runtime),
            sandbox: sandbox.id.clone(),
            sandbox_attempt: sandbox.attempt,
            ips: sandbox.ips.clone(),
            attempt,
            target: target.map(|it| it.id.clone()),
        };
        self.resources
            .applied()
            .containers
            .insert(name.to_owned(), effective(spec, &container));
        start::set_pod_ips(pod, &placement, &self.context);
        // A static pod must start without the API.
        let is_first = !self.is_static
            && runtime
                .containers
                .iter()
                .all(|container| container.sandbox != sandbox.id);
        let network = self.waits.start(
            &self.context,
            &self.pod,
            (&sandbox.id, &sandbox.ips),
            is_first,
        );
        let kind = super::container_type(pod, &container.name);
        let work = start::start(
            self.context.clone(),
            pod.clone(),
            self.key.clone(),
            container,
            placement,
            (self.ending.clone(), network),
        );
        let volumes = OptionFuture::from((attempt > 0).then(|| self.refresh_for_restart()));
        self.spawn(name, async move {
            volumes.await;
            let failure = work.await.err();
            stats::count_container_start(kind, failure.as_ref().map(|it| it.reason.as_str()));
            failure
        });
    }

    fn stop(
        &mut self,
        id: String,
        name: String,
        why: StopReason,
        grace: Option<i64>,
        runtime: &Runtime,
    ) {
        let container = container(&self.pod, &name);
        if why == StopReason::Resized {
            self.resources.restarting.insert(id.clone());
        }
        let most = self
            .eviction
            .get()
            .map_or(i64::MAX, |eviction| eviction.grace_s);
        let least = if why == StopReason::RestartAll {
            0
        } else {
            GRACE_MIN_S
        };
        let grace_s = grace
            .unwrap_or_else(|| grace_s(&self.pod))
            .min(most)
            .max(least);
        let ip = runtime
            .sandboxes
            .first()
            .and_then(|sandbox| sandbox.ips.first().copied());
        let is_deleted = why == StopReason::PodEnds && !self.gone && !self.is_static;
        let network = is_deleted
            .then(|| self.waits.stop(&self.context, &self.pod))
            .flatten();
        let target = StopTarget {
            id,
            name: name.clone(),
            why,
            grace_s,
            ip,
        };
        let work = stop::stop(
            self.context.clone(),
            self.pod.clone(),
            container,
            target,
            network,
        );
        let key = self.key.clone();
        self.spawn(&name, async move { log_failure(&key, work.await).await });
        self.tasks.stopping.insert(name);
    }

    /// All containers have ended. Releases the pod's resources, and removes a deleted pod from the
    /// node and from the API.
    async fn finish_pod(&mut self, runtime: &Runtime, deleting: bool) -> Next {
        self.context.allocations.remove(&self.key.uid);
        self.context.host_ports.release(&self.key.uid);
        let done = if deleting {
            self.log_links
                .sync(&self.context.options, &self.key, &Runtime::default())
                .await;
            cleanup::remove_pod(
                &self.context,
                &self.key,
                self.pod.metadata.labels.as_ref(),
                runtime,
            )
            .await
        } else if !self.released {
            cleanup::disconnect(&self.context, &runtime.sandboxes).await;
            cleanup::release_resources(&self.context, &self.key).await
        } else {
            Ok(())
        };
        if let Err(error) = done {
            tracing::warn!(pod = %self.key, error, "failed to remove the pod's files");
            return Next::Wait(RETRY);
        }
        self.released = true;
        if self.gone {
            return Next::Exit;
        }
        if !deleting {
            return Next::Wait(RESYNC);
        }
        let api = Api::<Pod>::namespaced(self.context.client.clone(), &self.key.namespace);
        let uid = Preconditions {
            uid: Some(self.key.uid.clone()),
            resource_version: None,
        };
        let params = DeleteParams {
            preconditions: Some(uid),
            ..DeleteParams::default().grace_period(0)
        };
        match api.delete(&self.key.name, &params).await {
            Ok(_) => Next::Wait(RESYNC),
            Err(error) if gone(&error) => Next::Wait(RESYNC),
            Err(error) => {
                tracing::warn!(pod = %self.key, %error, "failed to delete pod");
                Next::Wait(RETRY)
            }
        }
    }
}

fn failure(reason: &str, message: String, retry_at: Timestamp) -> Failure {
    Failure {
        reason: reason.to_owned(),
        message,
        since: Timestamp::now(),
        retry_at,
    }
}

/// Logs a failure and waits before the task may be planned again.
async fn log_failure(key: &PodKey, done: Result<(), String>) -> Option<Failure> {
    if let Err(error) = done {
        tracing::warn!(pod = %key, error, "pod task failed");
        tokio::time::sleep(RETRY).await;
    }
    None
}

pub(crate) fn terminal(pod: &Pod) -> bool {
    let phase = pod
        .status
        .as_ref()
        .and_then(|status| status.phase.as_deref());
    matches!(phase, Some("Failed" | "Succeeded"))
}

/// Whether a container may end at any moment without having failed.
fn expects_end(pod: &Pod, runtime: &Runtime, stop: bool) -> bool {
    let Some(spec) = &pod.spec else { return false };
    let runs = |container: &k8s_openapi::api::core::v1::Container| {
        runtime
            .latest(&container.name)
            .is_some_and(super::Container::running)
    };
    let init_runs = spec
        .init_containers
        .iter()
        .flatten()
        .any(|init| !plan::is_sidecar(init) && runs(init));
    let bounded = spec
        .restart_policy
        .as_deref()
        .is_some_and(|policy| policy != "Always");
    init_runs || ((bounded || stop) && spec.containers.iter().any(runs))
}

fn until(at: Timestamp, now: Timestamp) -> Duration {
    Duration::try_from(at.duration_since(now)).unwrap_or(Duration::ZERO)
}

/// Whether `pod` is at least as new as `current`.
fn newer(pod: &Pod, current: &Pod) -> bool {
    let version = |pod: &Pod| {
        pod.metadata
            .resource_version
            .as_deref()
            .and_then(|version| version.parse::<u64>().ok())
    };
    match (version(pod), version(current)) {
        (Some(new), Some(old)) => new >= old,
        _ => true,
    }
}

/// Whether the API says that this pod no longer exists.
fn gone(error: &kube::Error) -> bool {
    matches!(error, kube::Error::Api(status) if matches!(status.code, 404 | 409))
}
