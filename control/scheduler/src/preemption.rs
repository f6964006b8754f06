//! DefaultPreemption: selects the pods to evict so that one with a higher priority fits. Pure.

use std::cmp::{Ordering, Reverse};
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use serde::Deserialize;
use skep_registry::LabelSelector;

use crate::framework::{Cycle, Refusal};
use crate::node_info::NodeInfo;
use crate::plan::{Filters, FitError};
use crate::plugins::PREEMPTION;
use crate::pod_info::PodResources;
use crate::profile::{Args, Profile, within};

const NOT_HELPFUL: &str = "Preemption is not helpful for scheduling";

/// The number of candidate nodes to compare: the larger of a percentage and an absolute number.
#[derive(Clone, Copy, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct PreemptionArgs {
    min_candidate_nodes_percentage: usize,
    min_candidate_nodes_absolute: usize,
}

impl Default for PreemptionArgs {
    fn default() -> Self {
        Self {
            min_candidate_nodes_percentage: 10,
            min_candidate_nodes_absolute: 100,
        }
    }
}

impl PreemptionArgs {
    pub(crate) fn new(args: &Args) -> Result<Self, String> {
        let args: Self = args.parse()?;
        let least = usize::from(args.min_candidate_nodes_absolute == 0);
        within(
            "minCandidateNodesPercentage",
            args.min_candidate_nodes_percentage,
            least..=100,
        )?;
        Ok(args)
    }
}

/// The remaining disruptions of the PodDisruptionBudgets, by namespace and name.
#[derive(Default)]
pub struct Budgets(HashMap<String, HashMap<String, Budget>>);

struct Budget {
    selector: LabelSelector,
    allowed: i32,
    /// Pods that count as disrupted already.
    disrupted: BTreeSet<String>,
}

impl Budgets {
    /// Adds or updates a budget; `None` removes it.
    pub fn set(&mut self, namespace: &str, name: &str, budget: Option<&PodDisruptionBudget>) {
        let budgets = self.0.entry(namespace.to_owned()).or_default();
        match budget.and_then(Budget::new) {
            Some(budget) => drop(budgets.insert(name.to_owned(), budget)),
            None => drop(budgets.remove(name)),
        }
        if budgets.is_empty() {
            self.0.remove(namespace);
        }
    }

    /// Whether evicting a pod violates a budget, after the evictions in `used`. Adds it to `used`.
    fn protects<'a>(&'a self, pod: &PodResources, used: &mut Vec<&'a Budget>) -> bool {
        let budgets = self
            .0
            .get(&pod.class.namespace)
            .into_iter()
            .flat_map(HashMap::values);
        let mut is_protected = false;
        for budget in budgets.filter(|budget| budget.covers(pod)) {
            used.push(budget);
            is_protected |= used
                .iter()
                .filter(|one| std::ptr::eq(**one, budget))
                .count() as i64
                > budget.allowed.into();
        }
        is_protected
    }
}

impl Budget {
    /// `None` if it has no selector, and so covers no pods. An empty selector covers all.
    fn new(budget: &PodDisruptionBudget) -> Option<Self> {
        let status = budget.status.as_ref();
        let disrupted = status.and_then(|status| status.disrupted_pods.as_ref());
        Some(Self {
            selector: LabelSelector::from_api(budget.spec.as_ref()?.selector.as_ref()?).ok()?,
            allowed: status
                .and_then(|status| status.disruptions_allowed)
                .unwrap_or_default(),
            disrupted: disrupted
                .into_iter()
                .flat_map(|pods| pods.keys().cloned())
                .collect(),
        })
    }

    fn covers(&self, pod: &PodResources) -> bool {
        !self.disrupted.contains(&pod.name) && self.selector.matches(Some(&pod.class.labels))
    }
}

/// A node, and the victims to evict from it.
#[derive(Debug)]
pub struct Candidate {
    /// The name of the node.
    pub node: String,
    /// The most important one first.
    pub victims: Vec<Arc<PodResources>>,
    /// How many of them a budget protects.
    pub violations: usize,
}

impl Candidate {
    /// Upstream's order of preference: fewer protected victims, a lower highest priority, a lower
    /// sum of priorities, fewer victims, and victims that started later.
    pub fn cost(&self) -> impl Ord + use<> {
        let highest = self
            .victims
            .iter()
            .map(|pod| pod.priority)
            .max()
            .unwrap_or(i32::MIN);
        // Priorities can be negative, and each victim must add something.
        let sum: i64 = self
            .victims
            .iter()
            .map(|pod| i64::from(pod.priority) - i64::from(i32::MIN))
            .sum();
        let first = self
            .victims
            .iter()
            .filter(|pod| pod.priority == highest)
            .map(|pod| pod.started)
            .min();
        (
            self.violations,
            highest,
            sum,
            self.victims.len(),
            Reverse(first),
        )
    }
}

/// Why a pod preempts nothing.
#[derive(Debug, PartialEq, Eq)]
pub enum NoPreemption {
    /// The pod may not preempt, or not yet. It keeps its nomination.
    NotEligible(&'static str),
    /// Preemption helps on no node.
    NoCandidate(FitError),
}

impl std::fmt::Display for NoPreemption {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::NotEligible(why) => write!(f, "preemption: not eligible due to {why}."),
            Self::NoCandidate(error) => write!(f, "preemption: {error}"),
        }
    }
}

/// Finds nodes on which a pod fits after evictions, once [`plan`](crate::plan) has failed. Starts
/// at the node with the index `start`. The lowest [`Candidate::cost`] is best.
///
/// # Errors
/// [`NoPreemption`] if there is no such node, or the pod may not preempt.
pub fn plan_preemption(
    profile: &Profile,
    cycle: Cycle<'_>,
    failed: &FitError,
    budgets: &Budgets,
    start: usize,
) -> Result<Vec<Candidate>, NoPreemption> {
    let Cycle { pod, snapshot, .. } = cycle;
    if pod
        .spec()
        .and_then(|spec| spec.preemption_policy.as_deref())
        == Some("Never")
    {
        return Err(NoPreemption::NotEligible("preemptionPolicy=Never"));
    }
    let mut error = FitError {
        nodes: snapshot.nodes().len(),
        ..FitError::default()
    };
    let Some(filters) = Filters::new(profile, cycle)
        .ok()
        .filter(|_| failed.resolvable > 0)
    else {
        error.reasons.insert(NOT_HELPFUL.to_owned(), error.nodes);
        return Err(NoPreemption::NoCandidate(error));
    };
    let is_resolvable = |node: &&NodeInfo| {
        filters
            .check(node)
            .is_err_and(|(_, refusal)| refusal.is_resolvable)
    };
    let is_victim =
        |other: &Arc<PodResources>| other.is_preempted && other.priority < pod.resources.priority;
    let nominated = snapshot.nominated_node(pod.uid());
    if nominated
        .filter(is_resolvable)
        .is_some_and(|node| node.pods().iter().any(is_victim))
    {
        return Err(NoPreemption::NotEligible(
            "a terminating pod on the nominated node",
        ));
    }
    let args = profile.preemption.unwrap_or_default();
    let enough = args
        .min_candidate_nodes_absolute
        .max(failed.resolvable * args.min_candidate_nodes_percentage / 100);
    let mut candidates = Vec::new();
    let mut has_harmless = false;
    // Among equal nodes the first wins, so a pod stays with its nomination.
    let others = snapshot
        .nodes_from(start)
        .filter(|node| nominated.is_none_or(|first| first.id != node.id));
    for node in nominated.into_iter().chain(others) {
        if !is_resolvable(&node) {
            error.count(&Refusal::unresolvable(NOT_HELPFUL), 1);
            continue;
        }
        match select_victims(&filters, &pod.resources, node, budgets) {
            Ok(candidate) => {
                has_harmless |= candidate.violations == 0;
                candidates.push(candidate);
            }
            Err((plugin, refusal)) => {
                error.plugins.insert(plugin);
                error.count(&refusal, 1);
            }
        }
        if has_harmless && candidates.len() >= enough {
            break;
        }
    }
    error.plugins.remove(PREEMPTION);
    if candidates.is_empty() {
        Err(NoPreemption::NoCandidate(error))
    } else {
        Ok(candidates)
    }
}

/// The fewest and least important pods to evict from a node.
fn select_victims(
    filters: &Filters<'_>,
    pod: &PodResources,
    node: &NodeInfo,
    budgets: &Budgets,
) -> Result<Candidate, (&'static str, Refusal)> {
    let mut lower: Vec<_> = node
        .pods()
        .iter()
        .filter(|other| other.priority < pod.priority)
        .collect();
    if lower.is_empty() {
        return Err((
            PREEMPTION,
            Refusal::unresolvable("No preemption victims found for incoming pod"),
        ));
    }
    let mut copy = node.clone();
    lower
        .iter()
        .rev()
        .for_each(|other| copy.simulate(other, -1));
    filters.check(&copy)?;
    lower.sort_by(|a, b| by_importance(a, b));
    let mut used = Vec::new();
    let mut lower: Vec<_> = lower
        .into_iter()
        .map(|other| (budgets.protects(other, &mut used), other))
        .collect();
    // Reprieve the protected pods first.
    lower.sort_by_key(|(is_protected, _)| !is_protected);
    let mut candidate = Candidate {
        node: node.name().to_owned(),
        victims: Vec::new(),
        violations: 0,
    };
    for (is_protected, other) in lower {
        copy.simulate(other, 1);
        if filters.check(&copy).is_err() {
            copy.simulate(other, -1);
            candidate.victims.push(Arc::clone(other));
            candidate.violations += usize::from(is_protected);
        }
    }
    candidate.victims.sort_by(|a, b| by_importance(a, b));
    Ok(candidate)
}

/// Higher priority first, then earlier start. The name breaks ties, so that a new leader chooses
/// the same victims.
fn by_importance(a: &PodResources, b: &PodResources) -> Ordering {
    b.priority
        .cmp(&a.priority)
        .then(a.started.cmp(&b.started))
        .then_with(|| a.name.cmp(&b.name))
}

#[cfg(test)]
mod tests;
