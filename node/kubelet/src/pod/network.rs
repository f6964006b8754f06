//! A pod waits for the cluster's nodes before it starts, becomes available and gets SIGTERM
//! (ADR 315).

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt as _;
use skep_netmodel::REACHABLE;
use skep_netstream::WAIT_MAX;
use skep_netstream::v1::Phase;
use tokio::sync::Notify;
use tokio_util::task::AbortOnDropHandle;

use super::grace_s;
use crate::context::SharedContext;

/// With the value `false`, the pod waits for no node.
const OPT_OUT: &str = "network.skep.io/wait-for-nodes";

/// A wait in progress. Its result says whether a Service selects the pod.
pub(super) type Wait = Shared<BoxFuture<'static, bool>>;

/// The waits of one pod. Each happens once.
#[derive(Default)]
pub(super) struct Waits {
    /// With the ID of its sandbox.
    start: Option<(String, Wait)>,
    ready: Option<Wait>,
    stop: Option<Wait>,
}

impl Waits {
    /// The wait for the first containers of a sandbox. `None` if there is none.
    pub(super) fn start(
        &mut self,
        context: &SharedContext,
        pod: &Arc<Pod>,
        (sandbox, addresses): (&str, &[IpAddr]),
        is_first: bool,
    ) -> Option<Wait> {
        self.start.take_if(|(former, _)| former != sandbox);
        if self.start.is_none() && is_first {
            let wait = spawn(
                context,
                pod,
                Phase::Start,
                addresses.to_vec(),
                WAIT_MAX,
                None,
            );
            self.start = wait.map(|wait| (sandbox.to_owned(), wait));
        }
        self.start.as_ref().map(|(_, wait)| wait.clone())
    }

    /// The status of the condition [`REACHABLE`]. `None` if the pod does not have it. Begins to
    /// wait once the pod is reported as ready, and notifies `wake` at the end.
    pub(super) fn reachable(
        &mut self,
        context: &SharedContext,
        pod: &Arc<Pod>,
        wake: &Arc<Notify>,
    ) -> Option<bool> {
        let has_service = self
            .start
            .as_ref()
            .and_then(|(_, wait)| wait.clone().now_or_never())
            == Some(true);
        match condition(pod, REACHABLE) {
            Some(true) => return Some(true),
            None if !has_service => return None,
            _ => {}
        }
        if self.ready.is_none()
            && condition(pod, "Ready") == Some(true)
            && pod.metadata.deletion_timestamp.is_none()
        {
            let wait = spawn(
                context,
                pod,
                Phase::Ready,
                Vec::new(),
                WAIT_MAX,
                Some(Arc::clone(wake)),
            );
            self.ready = Some(wait.unwrap_or_else(|| async { true }.boxed().shared()));
        }
        Some(
            self.ready
                .clone()
                .is_some_and(|wait| wait.now_or_never().is_some()),
        )
    }

    /// The wait before the containers of a deleted pod get SIGTERM, of at most half its grace
    /// period. `None` if there is none.
    pub(super) fn stop(&mut self, context: &SharedContext, pod: &Arc<Pod>) -> Option<Wait> {
        self.ready = None;
        if self.stop.is_none()
            && pod.metadata.deletion_timestamp.is_some()
            && condition(pod, "Ready") == Some(true)
        {
            let longest = skep_clock::fraction(skep_clock::seconds(grace_s(pod)), 1, 2);
            self.stop = spawn(context, pod, Phase::Stop, Vec::new(), longest, None);
        }
        self.stop.clone()
    }
}

fn condition(pod: &Pod, type_: &str) -> Option<bool> {
    let mut conditions = pod
        .status
        .iter()
        .flat_map(|status| status.conditions.iter().flatten());
    conditions
        .find(|condition| condition.type_ == type_)
        .map(|condition| condition.status == "True")
}

/// Waits in a task, which ends when the last clone of the result is dropped.
fn spawn(
    context: &SharedContext,
    pod: &Arc<Pod>,
    phase: Phase,
    addresses: Vec<IpAddr>,
    longest: Duration,
    wake: Option<Arc<Notify>>,
) -> Option<Wait> {
    let is_wanted = !longest.is_zero()
        && pod
            .annotations()
            .get(OPT_OUT)
            .is_none_or(|value| value != "false");
    let stream = context.options.network.clone().filter(|_| is_wanted)?;
    let context = context.clone();
    let pod = Arc::clone(pod);
    let (done, result) = tokio::sync::oneshot::channel();
    let task = AbortOnDropHandle::new(tokio::spawn(async move {
        let waited = stream.wait(phase, &pod, &addresses, longest).await;
        if let Some(problem) = waited.problem {
            let action = match phase {
                Phase::Start => "Starting the pod, though its network policies may not be in force",
                Phase::Ready => {
                    "Counting the pod as available, though some clients may not reach it"
                }
                Phase::Stop | Phase::Unspecified => {
                    "Stopping the pod, though it may still get connections"
                }
            };
            context.recorder.warning(
                &pod,
                None,
                "NetworkNotAcknowledged",
                format!("{action}: {problem}"),
            );
        }
        let _dropped = done.send(waited.has_service);
        wake.inspect(|wake| wake.notify_one());
    }));
    Some(
        result
            .map(move |has_service| (drop(task), has_service.unwrap_or(false)).1)
            .boxed()
            .shared(),
    )
}
