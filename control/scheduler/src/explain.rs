//! Explains each plugin's verdict on each node for one pod.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Context, bail};
use k8s_openapi::api::core::v1::{Namespace, Node, Pod};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use kube::ResourceExt;
use serde::Serialize;
use skep_informer::Informers;

use crate::framework::Cycle;
use crate::handle::Handle;
use crate::node_info::NodeInfo;
use crate::plan::{Filters, Hints, plan, scores};
use crate::pod_info::{PodInfo, PodResources};
use crate::preemption::{Budgets, Candidate, plan_preemption};
use crate::profile::{Point, Profile, profile_of};
use crate::run::{Options, bound_to, is_terminal, nominated_to};
use crate::snapshot::Snapshot;

/// The plugins' current verdicts on a pod.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Explanation {
    /// The profile.
    pub scheduler_name: String,
    /// The pod's node, if any. The pod is explained as if it were unbound.
    pub bound_to: Option<String>,
    /// Why PreEnqueue keeps the pod out of the queue.
    pub gated: Option<String>,
    /// Why no node fits, as in the pod's condition.
    pub unschedulable: Option<String>,
    /// The outcome of preemption if no node fits.
    pub preemption: Option<Preemption>,
    /// The weight of each plugin that has scored.
    pub weights: BTreeMap<&'static str, i64>,
    /// The best node first, and nodes that do not fit last.
    pub nodes: Vec<NodeExplanation>,
}

/// The pods that would make room on a node.
#[derive(Debug, Serialize)]
pub struct Preemption {
    /// The name of the node.
    pub node: String,
    /// `NAMESPACE/NAME` of the pods.
    pub victims: Vec<String>,
}

/// The plugins' verdicts on a node.
#[derive(Debug, Default, Serialize)]
pub struct NodeExplanation {
    /// The name of the node.
    pub name: String,
    /// The reasons of each plugin that rejects the node.
    pub refusals: BTreeMap<&'static str, String>,
    /// The score of each plugin from 0 to 100, if it fits.
    pub scores: BTreeMap<&'static str, i64>,
    /// The sum of the weighted scores, if it fits.
    pub total: Option<i64>,
}

/// Reads a cluster, and explains one of its pods. Extenders are not called.
///
/// # Errors
/// The configuration is invalid, the pod does not exist, or no profile has its `schedulerName`.
pub async fn explain_pod(
    informers: &Informers,
    options: &Options,
    namespace: &str,
    name: &str,
) -> anyhow::Result<Explanation> {
    let handle = Handle::new(informers.clone());
    let profiles: Vec<_> = Profile::all(&options.config, &options.plugins, &handle)?
        .into_iter()
        .map(Arc::new)
        .collect();
    let pods = informers.get::<Pod>();
    let nodes = informers.get::<Node>();
    let namespaces = informers.get::<Namespace>();
    let budget_objects = informers.get::<PodDisruptionBudget>();
    if !informers.synced().await {
        bail!("stopped before the caches synced");
    }
    let pod = pods
        .get(namespace, name)
        .with_context(|| format!("pod {name} not found in namespace {namespace}"))?;
    let profile = profile_of(&profiles, &pod).with_context(|| {
        let named = pod
            .spec
            .as_ref()
            .and_then(|spec| spec.scheduler_name.as_deref())
            .unwrap_or_default();
        format!(
            "the configuration has no profile for the pod's schedulerName {named:?}: \
             it belongs to another scheduler, or --config must name the servers' file"
        )
    })?;
    let mut snapshot = Snapshot::default();
    let mut budgets = Budgets::default();
    for node in nodes.all() {
        snapshot.set_node(&node);
    }
    for namespace in namespaces.all() {
        snapshot.set_namespace(&namespace.name_any(), Some(namespace.labels().clone()));
    }
    for budget in budget_objects.all() {
        budgets.set(
            &budget.namespace().unwrap_or_default(),
            &budget.name_any(),
            Some(&budget),
        );
    }
    for other in pods
        .names()
        .iter()
        .filter_map(|(namespace, name)| pods.get(namespace, name))
    {
        match (bound_to(&other), nominated_to(&other)) {
            _ if is_terminal(&other) => {}
            (Some(node), _) if other.uid() != pod.uid() => {
                snapshot.set_pod(PodResources::new(&other), node, false);
            }
            (None, Some(node)) => snapshot.nominate(&PodInfo::new(Arc::clone(&other)), node),
            _ => {}
        }
    }
    let mut pending = pod.as_ref().clone();
    let bound_to = pending.spec.as_mut().and_then(|spec| spec.node_name.take());
    let pod = PodInfo::new(Arc::new(pending));
    let cycle = Cycle {
        pod: &pod,
        state: &profile.observe(&pod),
        snapshot: &snapshot,
    };
    Ok(Explanation {
        bound_to,
        ..explain(profile, cycle, &budgets)
    })
}

/// Explains a pending pod. Unlike [`plan`], it evaluates all nodes, and all filters on each.
pub fn explain(profile: &Profile, cycle: Cycle<'_>, budgets: &Budgets) -> Explanation {
    let gate = profile
        .at(Point::PreEnqueue)
        .iter()
        .find_map(|gate| gate.plugin.pre_enqueue(cycle.pod).err());
    let mut explanation = Explanation {
        scheduler_name: profile.scheduler_name.clone(),
        gated: gate.map(|refusal| refusal.message()),
        ..Explanation::default()
    };
    let filters = Filters::new(profile, cycle);
    let refusals = |node: &NodeInfo| match &filters {
        Ok(filters) => filters
            .refusals(node)
            .into_iter()
            .map(|(name, refusal)| (name, refusal.message()))
            .collect(),
        Err(error) => error
            .plugins
            .iter()
            .copied()
            .zip(error.pre_filter.clone())
            .collect(),
    };
    let all = cycle.snapshot.nodes().map(|node| {
        (
            node,
            NodeExplanation {
                name: node.name().to_owned(),
                refusals: refusals(node),
                ..NodeExplanation::default()
            },
        )
    });
    let (fitting, refused): (Vec<_>, Vec<_>) =
        all.partition(|(_, explained)| explained.refusals.is_empty());
    let (feasible, mut nodes): (Vec<_>, Vec<_>) = fitting.into_iter().unzip();
    nodes.iter_mut().for_each(|node| node.total = Some(0));
    for (enabled, scores) in scores(profile, cycle, &feasible).filter(|_| !feasible.is_empty()) {
        explanation.weights.insert(enabled.name, enabled.weight);
        for (node, score) in nodes.iter_mut().zip(scores) {
            node.scores.insert(enabled.name, score);
            node.total = node.total.map(|total| total + enabled.weight * score);
        }
    }
    nodes.extend(refused.into_iter().map(|(_, explained)| explained));
    nodes.sort_by(|a, b| b.total.cmp(&a.total).then_with(|| a.name.cmp(&b.name)));
    explanation.nodes = nodes;
    let Err(error) = plan(profile, cycle, Hints::default()) else {
        return explanation;
    };
    let mut message = error.to_string();
    match (profile.preemption.is_some() && error.nodes > 0)
        .then(|| plan_preemption(profile, cycle, &error, budgets, 0))
    {
        Some(Ok(candidates)) => {
            explanation.preemption =
                candidates
                    .into_iter()
                    .min_by_key(Candidate::cost)
                    .map(|best| Preemption {
                        node: best.node,
                        victims: best.victims.iter().map(|victim| victim.key()).collect(),
                    });
        }
        Some(Err(why)) => message = format!("{message} {why}"),
        None => {}
    }
    Explanation {
        unschedulable: Some(message),
        ..explanation
    }
}
