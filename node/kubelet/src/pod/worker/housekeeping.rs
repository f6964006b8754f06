//! The worker's other duties: pull failure status, deadlines, volume updates and back-off events.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::FutureExt as _;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt as _;
use kube::api::{Api, ObjectMeta};
use skep_clock::TimestampExt as _;
use skep_kubernetes::nodeaffinity::{required_node_affinity, selects_node};
use tokio_util::sync::CancellationToken;

use super::super::runtime::Runtime;
use super::super::status::REJECTED;
use super::super::{containers, limits, plan, sandbox};
use super::{Eviction, RESYNC, VOLUMES, Worker, is_new, log_failure, terminal, until};
use crate::clock::is_within;
use crate::config::forbidden_sysctl;
use crate::eviction::refusal;
use crate::volume::Trigger;

/// How long the status shows `ErrImagePull` before `ImagePullBackOff`.
const PULL_ERROR_SHOWN: Duration = Duration::from_secs(2);

/// How long admission waits for the Node. After that, the pod is admitted.
const NODE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a restart waits for the update of volumes, which may queue behind a periodic one.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(1);
/// The key of that update's task.
const RESTART_VOLUMES: &str = "/restart-volumes";

/// The last update of the pod's volumes.
#[derive(Default)]
pub(super) struct VolumeRefresh {
    at: Timestamp,
    /// The pod's labels and annotations at that time.
    metadata: [Option<BTreeMap<String, String>>; 2],
    /// Cancelled when the update for a restart has ended.
    done: CancellationToken,
}

impl VolumeRefresh {
    /// Whether an update is due. If so, records it.
    fn begin_if_due(&mut self, meta: &ObjectMeta, now: Timestamp) -> bool {
        // Users change an annotation to have a volume updated at once.
        let due = self.metadata.each_ref() != [&meta.labels, &meta.annotations]
            || !is_within(self.at, RESYNC, now);
        if due {
            self.record(meta, now);
        }
        due
    }

    pub(super) fn record(&mut self, meta: &ObjectMeta, now: Timestamp) {
        (self.at, self.metadata) = (now, [meta.labels.clone(), meta.annotations.clone()]);
    }
}

impl Worker {
    /// Changes `ErrImagePull` to `ImagePullBackOff` after a while. Returns when to check again.
    pub(super) fn update_pull_failures(&mut self, now: Timestamp) -> Duration {
        let mut wait = RESYNC;
        for (name, failure) in &mut self.tasks.failures {
            if failure.reason != "ErrImagePull" {
                continue;
            }
            let shown_until = failure.since.plus(PULL_ERROR_SHOWN);
            if is_within(failure.since, PULL_ERROR_SHOWN, now) {
                wait = wait.min(until(shown_until, now));
                continue;
            }
            let (at, text) = match crate::pod::container(&self.pod, name)
                .and_then(|container| container.image)
            {
                Some(image) => (
                    Some(name.as_str()),
                    format!("Back-off pulling image \"{image}\""),
                ),
                None => (None, "Back-off pulling the image of a volume".to_owned()),
            };
            let recorder = &self.context.recorder;
            recorder.normal(&self.pod, at, "BackOff", text.clone());
            recorder.warning(&self.pod, at, "Failed", "Error: ImagePullBackOff");
            failure.message = format!("{text}: ErrImagePull: {}", failure.message);
            failure.reason = "ImagePullBackOff".to_owned();
        }
        wait
    }

    /// Fails a pod that has been active for longer than its `activeDeadlineSeconds`.
    pub(super) fn check_deadline(&mut self, now: Timestamp) -> Duration {
        let limit_s = self
            .pod
            .spec
            .as_ref()
            .and_then(|spec| spec.active_deadline_seconds);
        let start = self
            .pod
            .status
            .as_ref()
            .and_then(|status| status.start_time.clone());
        let (Some(limit_s), Some(start), false) = (limit_s, start, terminal(&self.pod)) else {
            return RESYNC;
        };
        let end = start.0.plus(skep_clock::seconds(limit_s));
        if now < end {
            return until(end, now);
        }
        if self.failed.is_none() {
            let text = "Pod was active on the node longer than the specified deadline";
            self.context
                .recorder
                .normal(&self.pod, None, "DeadlineExceeded", text);
            self.failed = Some(("DeadlineExceeded".to_owned(), text.to_owned()));
        }
        RESYNC
    }

    /// Fails a pod that the node has evicted.
    pub(super) fn check_eviction(&mut self) {
        if self.context.allocations.is_preempted(&self.key.uid) {
            let message = "Preempted in order to admit critical pod".to_owned();
            self.eviction.get_or_init(|| Eviction {
                reason: "Preempting",
                message,
                grace_s: i64::MAX,
            });
        }
        let Some(eviction) = self.eviction.get() else {
            return;
        };
        if self.failed.is_none() && !terminal(&self.pod) {
            self.context.recorder.warning(
                &self.pod,
                None,
                eviction.reason,
                eviction.message.clone(),
            );
            self.failed = Some((eviction.reason.to_owned(), eviction.message.clone()));
        }
    }

    /// Rejects a new pod that does not fit, has a host port conflict, or sets forbidden sysctls, as
    /// upstream does.
    pub(super) fn admit(&mut self, runtime: &Runtime) {
        if self.gone {
            // A force-deleted pod must not block its replacement.
            self.context.host_ports.release(&self.key.uid);
            self.context
                .devices
                .plugins
                .release_admission(&self.key.uid);
        }
        if self.gone || self.released || self.failed.is_some() || terminal(&self.pod) {
            return;
        }
        let has_run = !runtime.sandboxes.is_empty();
        if !has_run && !self.is_static && self.context.options.shutdown.begin.is_cancelled() {
            self.reject("NodeShutdown", "the node is shutting down");
        } else if !has_run
            && self
                .pod
                .labels()
                .get("kubernetes.io/os")
                .is_some_and(|os| os != "linux")
        {
            let text =
                "Failed to admit pod as the `kubernetes.io/os` label doesn't match node label";
            self.reject("PodOSSelectorNodeLabelDoesNotMatch", text);
        } else if self
            .pod
            .spec
            .as_ref()
            .and_then(|spec| spec.os.as_ref())
            .is_some_and(|os| os.name != "linux")
        {
            self.reject(
                "PodOSNotSupported",
                "Failed to admit pod as the OS field doesn't match node OS",
            );
        } else if !has_run && let Some(why) = self.pod.spec.as_ref().and_then(limits::excess) {
            self.reject("LimitExceeded", &why);
        } else if let Err(shortage) = self.context.allocations.admit(&self.key.uid, has_run) {
            self.reject(shortage.reason(), &shortage.to_string());
        } else if !self.context.host_ports.reserve(&self.pod, has_run) {
            let text = "Predicate NodePorts failed: node(s) didn't have free ports for the requested pod ports";
            self.reject("NodePorts", text);
        } else if !has_run && let Some(why) = self.forbidden_sysctl() {
            self.reject("SysctlForbidden", &format!("forbidden sysctl: {why}"));
        } else if !has_run && let Some(condition) = refusal(&self.context.pressures, &self.pod) {
            self.reject(
                "Evicted",
                &format!("The node had condition: [{condition}]. "),
            );
        } else if let Err(why) =
            self.context
                .devices
                .plugins
                .admit(&self.pod, &self.key.uid, has_run)
        {
            self.reject("UnexpectedAdmissionError", &why);
        }
    }

    /// Rejects a new pod whose selector or required affinity excludes this node. Reads the Node
    /// from the API, since a watch may not yet have the label that the scheduler has seen.
    pub(super) async fn check_node_affinity(&mut self, runtime: &Runtime) {
        let is_first = !std::mem::replace(&mut self.is_affinity_checked, true);
        let is_due = is_first && !self.is_static && !self.gone && self.failed.is_none();
        let pod = self.pod.clone();
        let Some(spec) = pod
            .spec
            .as_ref()
            .filter(|_| is_due && is_new(&pod) && runtime.sandboxes.is_empty())
        else {
            return;
        };
        if spec.node_selector.is_none() && required_node_affinity(spec).is_none() {
            return;
        }
        let nodes = Api::<Node>::all(self.context.client.clone());
        let node =
            tokio::time::timeout(NODE_TIMEOUT, nodes.get(&self.context.options.node_name)).await;
        if matches!(node, Ok(Ok(node)) if !selects_node(spec, &node)) {
            self.reject(
                "NodeAffinity",
                "Predicate NodeAffinity failed: node(s) didn't match Pod's node affinity/selector",
            );
        }
    }

    fn forbidden_sysctl(&self) -> Option<String> {
        forbidden_sysctl(
            self.pod.spec.as_ref()?,
            &self.context.options.security.unsafe_sysctls,
        )
    }

    fn reject(&mut self, reason: &'static str, text: &str) {
        self.context.recorder.warning(&self.pod, None, reason, text);
        self.failed = Some((reason.to_owned(), format!("{REJECTED}{text}")));
    }

    pub(super) fn refresh_volumes(&mut self, runtime: &Runtime, stop: bool, now: Timestamp) {
        let can_start = !stop && runtime.ready_sandbox().is_some() && !self.tasks.is_busy(VOLUMES);
        if !can_start || !self.volumes.begin_if_due(&self.pod.metadata, now) {
            return;
        }
        let work = sandbox::ensure_volumes(
            self.context.clone(),
            self.pod.clone(),
            self.key.clone(),
            Trigger::Update,
        );
        let key = self.key.clone();
        self.spawn(VOLUMES, async move {
            log_failure(&key, work.await.map_err(crate::chain)).await
        });
    }

    /// Writes changed ConfigMaps and Secrets to the volumes. A restart waits for the result.
    pub(super) fn refresh_for_restart(&mut self) -> impl Future<Output = ()> + use<> {
        if !self.tasks.is_busy(RESTART_VOLUMES) {
            self.volumes.done = CancellationToken::new();
            let context = self.context.clone();
            let done = self.volumes.done.clone();
            let work = sandbox::ensure_volumes(
                context,
                self.pod.clone(),
                self.key.clone(),
                Trigger::Restart,
            );
            // After a failure, which is reported as an Event, the container gets the old files.
            self.spawn(
                RESTART_VOLUMES,
                work.inspect(move |_| done.cancel()).map(|_| None),
            );
        }
        tokio::time::timeout(REFRESH_TIMEOUT, self.volumes.done.clone().cancelled_owned()).map(drop)
    }

    /// A pod has its volumes and devices from its first sandbox until it has finished.
    pub(super) fn record_prepared(&self, runtime: &Runtime, is_finished: bool) {
        if is_finished || runtime.ready_sandbox().is_some() {
            self.context.cache.set_prepared(&self.key.uid, !is_finished);
        }
    }

    pub(super) fn report_backoffs(&mut self, runtime: &Runtime, stop: bool, now: Timestamp) {
        if stop {
            return;
        }
        for container in
            containers(&self.pod).filter(|container| !self.tasks.is_busy(&container.name))
        {
            let Some(instance) = runtime.latest(&container.name) else {
                continue;
            };
            let Some(exit) = instance.exit() else {
                continue;
            };
            let waits = self
                .backoffs
                .waiting(&plan::backoff_key(container), exit.finished, now)
                .is_some();
            if waits && self.reported_backoffs.insert(instance.id.clone()) {
                let name = &container.name;
                let pod = format!("{}_{}({})", self.key.name, self.key.namespace, self.key.uid);
                let text = format!("Back-off restarting failed container {name} in pod {pod}");
                self.context
                    .recorder
                    .warning(&self.pod, Some(name), "BackOff", text);
            }
        }
        self.reported_backoffs.retain(|id| {
            runtime
                .containers
                .iter()
                .any(|container| container.id == *id)
        });
    }
}
