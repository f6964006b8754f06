//! The steps after no node was found: the PostFilter plugins, and then preemption.

use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::Api;
use kube::api::{DeleteParams, Patch, PatchParams, Preconditions};
use serde_json::json;
use skep_informer::{EventType, Lenient, reference};
use tokio::time::Instant;
use tracing::{info, warn};

use super::Turn;
use super::failure::UNSCHEDULABLE;
use super::metrics::{self, Outcome};
use super::state::State;
use crate::framework::PostFilterResult;
use crate::plan::{FitError, Hints};
use crate::pod_info::{PREEMPTED, PodResources, is_marked_as_victim};
use crate::preemption::{Candidate, NoPreemption, plan_preemption};
use crate::profile::Point;

impl Turn {
    /// Tries to make room for a pod that fits nowhere, and requeues it. The writes run concurrently
    /// with the next scheduling cycles.
    pub(super) async fn post_filter(self, mut error: FitError, hints: Hints) {
        let (remarks, chosen) =
            match skep_supervisor::catch_future(self.find_remedy(&mut error, hints)).await {
                Ok(remedy) => remedy,
                Err(panic) => (vec![self.recover(&panic)], None),
            };
        self.shared.with(|state| {
            chosen
                .iter()
                .for_each(|candidate| self.nominate(state, &candidate.node));
            state
                .queue
                .add_unschedulable(self.pod.uid(), &error.plugins, Instant::now());
        });
        metrics::observe(
            &self.profile.scheduler_name,
            Outcome::Unschedulable,
            self.began,
        );
        let message = format!("{error} {}", remarks.join(", "))
            .trim_end()
            .to_owned();
        Arc::clone(&self.shared).spawn(async move {
            // Write the nomination first, so that the next scheduler honors it if this one is
            // killed.
            self.report(UNSCHEDULABLE, &message).await;
            if let Some(candidate) = chosen {
                self.evict_all(&candidate).await;
            }
            self.shared
                .change(|state| state.queue.release(self.pod.uid()));
        });
    }

    /// Runs the PostFilter plugins. Returns their messages, and the victims if preemption helps.
    async fn find_remedy(
        &self,
        error: &mut FitError,
        hints: Hints,
    ) -> (Vec<String>, Option<Candidate>) {
        let mut remarks = Vec::new();
        let mut is_helped = error.nodes == 0;
        for enabled in self.profile.at(Point::PostFilter) {
            if is_helped {
                break;
            }
            match enabled.plugin.post_filter(self.attempt()).await {
                PostFilterResult::Unchanged(remark) => remarks.extend(remark),
                PostFilterResult::Changed(remark) => (remarks, is_helped) = (vec![remark], true),
            }
        }
        let mut chosen = None;
        if !is_helped && self.profile.preemption.is_some() {
            match self.choose_victims(error, hints).await {
                Ok(candidate) => {
                    let node = &candidate.node;
                    let victims = candidate.victims.len();
                    let found = format!(
                        "preemption: found a potential placement for pod on node {node}, preempting {victims} victims"
                    );
                    (remarks, chosen) = (vec![found], Some(candidate));
                }
                Err(remark) => remarks.push(remark),
            }
        }
        (remarks, chosen)
    }

    /// The error is a message for the pod's condition.
    async fn choose_victims(
        &self,
        error: &mut FitError,
        hints: Hints,
    ) -> Result<Candidate, String> {
        metrics::count_preemption();
        let candidates = self.shared.with(|state| {
            let cycle = self.cycle(&state.snapshot);
            plan_preemption(
                &self.profile,
                cycle,
                error,
                &state.budgets,
                hints.seed as usize,
            )
            .map_err(|why| {
                if let NoPreemption::NoCandidate(without_victims) = &why {
                    error.plugins.extend(&without_victims.plugins);
                    state.forget(self.pod.uid());
                }
                why.to_string()
            })
        })?;
        let victim = |node: &str, uid: &str| {
            self.shared.with(|state| {
                state
                    .snapshot
                    .node(node)?
                    .pods()
                    .iter()
                    .find(|pod| *pod.uid == *uid)
                    .cloned()
            })
        };
        let candidates = self
            .shared
            .extenders
            .process_preemption(&self.pod, candidates, victim)
            .await;
        let best = candidates
            .map_err(|reason| format!("preemption: {reason}"))?
            .into_iter()
            .min_by_key(Candidate::cost);
        best.ok_or_else(|| "preemption: no candidate node for preemption".to_owned())
    }

    /// Nominates the pod. Pods with a lower priority lose their nomination on that node.
    fn nominate(&self, state: &mut State, node: &str) {
        let nominated = state
            .snapshot
            .node(node)
            .map(|node| node.nominated.clone())
            .unwrap_or_default();
        for other in nominated
            .iter()
            .filter(|other| other.priority < self.pod.resources.priority)
        {
            state.forget(&other.uid);
            state.queue.activate(&other.uid, Instant::now());
        }
        state.nominate(&self.pod, node);
    }

    async fn evict_all(&self, Candidate { node, victims, .. }: &Candidate) {
        info!(node, victims = victims.len(), "preempting pods");
        let evicted =
            futures::future::join_all(victims.iter().map(|victim| self.evict(victim, node))).await;
        if let Some(error) = evicted.into_iter().find_map(Result::err) {
            warn!(%error, node, "failed to delete a preemption victim");
            self.shared
                .with(|state| state.queue.retry(self.pod.uid(), Instant::now()));
        }
    }

    /// Records the preemption in a victim's status, and deletes the victim.
    async fn evict(&self, victim: &PodResources, node: &str) -> kube::Result<()> {
        // A pod that waits in Permit or PreBind runs nothing yet, and only returns to the queue.
        if let Some(waiting) = self.shared.with(|state| state.waiting.remove(&victim.uid)) {
            waiting.cancel();
            return Ok(());
        }
        let namespace = &victim.class.namespace;
        let name = &victim.name;
        let is_victim = |pod: &Arc<Pod>| pod.metadata.uid.as_deref() == Some(&victim.uid);
        let Some(pod) = self.shared.pods.get(namespace, name).filter(is_victim) else {
            return Ok(());
        };
        if pod.metadata.deletion_timestamp.is_some() {
            return Ok(());
        }
        let api: Api<Lenient<Pod>> = Api::namespaced(self.shared.client.clone(), namespace);
        let condition = json!({
            "type": "DisruptionTarget",
            "status": "True",
            "reason": PREEMPTED,
            "message": format!(
                "{}: preempting to accommodate a higher priority pod",
                self.profile.scheduler_name
            ),
            "lastTransitionTime": Time(Timestamp::now()),
            "observedGeneration": pod.metadata.generation,
        });
        let patch = json!({"metadata": {"uid": victim.uid}, "status": {"conditions": [condition]}});
        let preconditions = Some(Preconditions {
            uid: pod.metadata.uid.clone(),
            resource_version: None,
        });
        let deleted = async {
            // An earlier scheduler may have got this far.
            if !is_marked_as_victim(&pod) {
                api.patch_status(name, &PatchParams::default(), &Patch::Strategic(patch))
                    .await?;
            }
            api.delete(
                name,
                &DeleteParams {
                    preconditions,
                    ..DeleteParams::default()
                },
            )
            .await
        };
        match deleted.await {
            Err(kube::Error::Api(status)) if status.is_not_found() => return Ok(()),
            deleted => deleted?,
        };
        let message = format!("Preempted by pod {} on node {node}", self.pod.uid());
        self.recorder().event(
            EventType::Normal,
            reference(pod.as_ref()),
            "Preempted",
            message,
        );
        Ok(())
    }
}
