//! The binding cycle.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use k8s_openapi::api::core::v1::Pod;
use kube::Api;
use kube::api::{Patch, PatchParams};
use serde_json::json;
use skep_fair::Permit;
use skep_informer::{EventType, Lenient, reference};
use skep_supervisor::catch_future;
use tokio_util::sync::CancellationToken;
use tracing::{debug, info};

use super::metrics::{self, Outcome};
use super::{SlotGuard, Turn, nominated_to};
use crate::plan::ScheduleResult;
use crate::profile::{Enabled, Point};

/// The timeout of a Permit plugin.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(15 * 60);

impl Turn {
    /// Runs the Permit, PreBind, Bind and PostBind plugins. If one fails, everything is unreserved.
    pub(super) async fn bind(mut self, placement: ScheduleResult) {
        let node = placement.node.as_str();
        let mut slot = self.slot.take();
        let mut permit = None;
        let bound = catch_future(async {
            self.prepare(node, &mut slot, &mut permit).await?;
            self.run_binders(node).await
        });
        let bound = bound
            .await
            .unwrap_or_else(|panic| Err(self.recover(&panic)));
        if let Err(reason) = bound {
            self.unreserve(node).await;
            self.shared.change(|state| state.forget(self.pod.uid()));
            return self.fail(reason).await;
        }
        info!(
            node,
            evaluated = placement.evaluated,
            feasible = placement.feasible,
            "pod bound"
        );
        // The pod stays assumed in the snapshot until the watch confirms the binding.
        self.shared.with(|state| state.queue.remove(self.pod.uid()));
        metrics::observe(&self.profile.scheduler_name, Outcome::Scheduled, self.began);
        metrics::observe_pod(self.attempts);
        let message = format!(
            "Successfully assigned {} to {node}",
            self.pod.resources.key()
        );
        self.recorder().event(
            EventType::Normal,
            reference(self.pod.pod.as_ref()),
            "Scheduled",
            message,
        );
        self.profile
            .at(Point::PostBind)
            .iter()
            .for_each(|enabled| enabled.plugin.post_bind(self.attempt(), node));
    }

    pub(super) async fn unreserve(&self, node: &str) {
        for enabled in self.profile.at(Point::Reserve).iter().rev() {
            enabled.plugin.unreserve(self.attempt(), node).await;
        }
    }

    /// Permit and PreBind. They may wait for minutes, so others get the slot meanwhile.
    async fn prepare(
        &self,
        node: &str,
        slot: &mut Option<Arc<SlotGuard>>,
        permit: &mut Option<Permit>,
    ) -> Result<(), String> {
        let mut steps = pin!(async {
            for enabled in self.profile.at(Point::Permit) {
                let permitted = tokio::time::timeout(
                    PERMIT_TIMEOUT,
                    enabled.plugin.permit(self.attempt(), node),
                )
                .await;
                let permitted = permitted.unwrap_or_else(|_| Err("timed out".to_owned()));
                permitted.map_err(|reason| failed("Permit", enabled, &reason))?;
            }
            for enabled in self.profile.at(Point::PreBind) {
                let prepared = enabled.plugin.pre_bind(self.attempt(), node).await;
                prepared.map_err(|reason| failed("PreBind", enabled, &reason))?;
            }
            Ok(())
        });
        if let Some(prepared) = steps.as_mut().now_or_never() {
            return prepared;
        }
        let uid = &self.pod.resources.uid;
        let deleted = CancellationToken::new();
        self.shared.with(|state| match state.queue.contains(uid) {
            true => drop(state.waiting.insert(Arc::clone(uid), deleted.clone())),
            false => deleted.cancel(),
        });
        self.announce(node).await;
        *slot = None;
        let prepared = deleted.run_until_cancelled(steps).await;
        let is_wanted = self
            .shared
            .with(|state| state.waiting.remove(uid))
            .is_some();
        *permit = self.shared.resumed.acquire(self.pod.namespace()).await.ok();
        prepared
            .filter(|_| is_wanted)
            .unwrap_or_else(|| Err("pod was deleted or preempted".to_owned()))
    }

    /// Sets `status.nominatedNodeName`, so that a cluster autoscaler keeps the node while the pod
    /// waits, and the next scheduler chooses it again (KEP-5278).
    async fn announce(&self, node: &str) {
        let shared = &self.shared;
        let pod = &self.pod;
        if shared
            .pods
            .get(pod.namespace(), pod.name())
            .is_none_or(|current| nominated_to(&current) == Some(node))
        {
            return;
        }
        let api: Api<Lenient<Pod>> = Api::namespaced(shared.client.clone(), pod.namespace());
        let patch = Patch::Merge(
            json!({"metadata": {"uid": pod.uid()}, "status": {"nominatedNodeName": node}}),
        );
        match api
            .patch_status(pod.name(), &PatchParams::default(), &patch)
            .await
        {
            Ok(Lenient(written)) => shared.pods.record(written),
            Err(error) => debug!(%error, "failed to write the nominated node"),
        }
    }

    async fn run_binders(&self, node: &str) -> Result<(), String> {
        if self.shared.extenders.bind(&self.pod, node).await? {
            return Ok(());
        }
        for enabled in self.profile.at(Point::Bind) {
            if enabled
                .plugin
                .bind(self.attempt(), node)
                .await
                .map_err(|reason| failed("Bind", enabled, &reason))?
            {
                return Ok(());
            }
        }
        Err("no plugin bound the pod".to_owned())
    }
}

pub(super) fn failed(point: &str, enabled: &Enabled, reason: &str) -> String {
    format!("running {point} plugin {:?}: {reason}", enabled.name)
}
