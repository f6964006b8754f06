//! The binding cycle.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use skep_informer::{EventType, reference};
use skep_supervisor::catch_future;
use tokio::sync::OwnedSemaphorePermit;
use tokio_util::sync::CancellationToken;
use tracing::info;

use super::Turn;
use super::metrics::{self, Outcome};
use crate::plan::ScheduleResult;
use crate::profile::{Enabled, Point};

/// The timeout of a Permit plugin.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(15 * 60);

impl Turn {
    /// Runs the Permit, PreBind, Bind and PostBind plugins. If one fails, everything is unreserved.
    pub(super) async fn bind(mut self, placement: ScheduleResult) {
        let (node, mut slot) = (placement.node.as_str(), self.slot.take());
        let bound = catch_future(async {
            self.prepare(node, &mut slot).await?;
            self.run_binders(node).await
        });
        let bound = bound.await.unwrap_or_else(|panic| Err(self.recover(&panic)));
        if let Err(reason) = bound {
            self.unreserve(node).await;
            self.shared.change(|state| state.forget(self.pod.uid()));
            return self.fail(reason).await;
        }
        info!(node, evaluated = placement.evaluated, feasible = placement.feasible, "pod bound");
        // The pod stays assumed in the snapshot until the watch confirms the binding.
        self.shared.with(|state| state.queue.remove(self.pod.uid()));
        metrics::observe(&self.profile.scheduler_name, Outcome::Scheduled, self.began);
        let message = format!("Successfully assigned {} to {node}", self.pod.resources.key());
        self.recorder().event(EventType::Normal, reference(self.pod.pod.as_ref()), "Scheduled", message);
        self.profile.at(Point::PostBind).iter().for_each(|enabled| enabled.plugin.post_bind(self.attempt(), node));
    }

    pub(super) async fn unreserve(&self, node: &str) {
        for enabled in self.profile.at(Point::Reserve).iter().rev() {
            enabled.plugin.unreserve(self.attempt(), node).await;
        }
    }

    /// Permit and PreBind. They may wait for minutes, so others get the slot meanwhile.
    async fn prepare(&self, node: &str, slot: &mut Option<OwnedSemaphorePermit>) -> Result<(), String> {
        let mut steps = pin!(async {
            for enabled in self.profile.at(Point::Permit) {
                let permitted = tokio::time::timeout(PERMIT_TIMEOUT, enabled.plugin.permit(self.attempt(), node)).await;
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
        *slot = None;
        let (uid, deleted) = (&self.pod.resources.uid, CancellationToken::new());
        self.shared.with(|state| match state.queue.contains(uid) {
            true => drop(state.waiting.insert(Arc::clone(uid), deleted.clone())),
            false => deleted.cancel(),
        });
        let prepared = deleted.run_until_cancelled(steps).await;
        self.shared.with(|state| state.waiting.remove(uid));
        *slot = Arc::clone(&self.shared.slots).acquire_owned().await.ok();
        prepared.unwrap_or_else(|| Err("pod does not exist any more".to_owned()))
    }

    async fn run_binders(&self, node: &str) -> Result<(), String> {
        if self.shared.extenders.bind(&self.pod, node).await? {
            return Ok(());
        }
        for enabled in self.profile.at(Point::Bind) {
            if enabled.plugin.bind(self.attempt(), node).await.map_err(|reason| failed("Bind", enabled, &reason))? {
                return Ok(());
            }
        }
        Err("no plugin bound the pod".to_owned())
    }
}

pub(super) fn failed(point: &str, enabled: &Enabled, reason: &str) -> String {
    format!("running {point} plugin {:?}: {reason}", enabled.name)
}
