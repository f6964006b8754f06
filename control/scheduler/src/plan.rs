//! Chooses a node for a pod: the pure part of the scheduling cycle.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;

use crate::framework::{Cycle, NodeFilter, Refusal, SCORE_MAX};
use crate::node_info::NodeInfo;
use crate::profile::{Enabled, Point, Profile};

/// In clusters with fewer nodes, all nodes are evaluated.
const FEASIBLE_NODES_MIN: usize = 100;
/// The plugin name in refusals by extenders.
pub(crate) const EXTENDER: &str = "Extender";

/// Inputs that differ in each cycle. They are arguments, so that the decision itself is
/// deterministic.
#[derive(Clone, Copy, Debug, Default)]
pub struct Hints {
    /// The index of the first node to evaluate. It moves, so that in a large cluster all nodes are
    /// used.
    pub start: usize,
    /// Breaks ties between nodes with equal scores.
    pub seed: u64,
}

impl Hints {
    /// The hints for the next cycle, after one that evaluated this many nodes.
    #[must_use]
    pub fn next(self, evaluated: usize) -> Self {
        Self {
            start: self.start.wrapping_add(evaluated),
            seed: crate::selector::token(self.seed),
        }
    }
}

/// The node for a pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScheduleResult {
    /// Name of the node.
    pub node: String,
    /// How many nodes were evaluated.
    pub evaluated: usize,
    /// How many of them fit.
    pub feasible: usize,
}

/// Why no node fits a pod. Its text is the message of the condition and of the event.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FitError {
    /// The number of nodes in the cluster.
    pub nodes: usize,
    /// The number of nodes for each reason.
    pub reasons: BTreeMap<String, usize>,
    /// Why PreFilter rejected the pod.
    pub pre_filter: Option<String>,
    /// The plugins that rejected the pod.
    pub plugins: BTreeSet<&'static str>,
    /// The number of nodes on which preemption may help.
    pub resolvable: usize,
}

impl FitError {
    /// Counts nodes that have the same refusal.
    pub(crate) fn count(&mut self, refusal: &Refusal, nodes: usize) {
        self.resolvable += nodes * usize::from(refusal.is_resolvable);
        for reason in refusal.reasons() {
            match self.reasons.get_mut(reason) {
                Some(counted) => *counted += nodes,
                None => drop(self.reasons.insert(reason.to_owned(), nodes)),
            }
        }
    }
}

impl fmt::Display for FitError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.nodes == 0 {
            return f.write_str("no nodes available to schedule pods");
        }
        let mut parts: Vec<String> = self
            .reasons
            .iter()
            .map(|(reason, count)| format!("{count} {reason}"))
            .collect();
        parts.sort();
        parts.extend(self.pre_filter.clone());
        write!(f, "0/{} nodes are available:", self.nodes)?;
        if parts.is_empty() {
            Ok(())
        } else {
            write!(f, " {}.", parts.join(", "))
        }
    }
}

/// The extenders' result for each feasible node, by name: a weighted score, or a refusal.
pub(crate) type Extended = HashMap<String, Result<i64, Refusal>>;

/// Chooses a node for a pod.
///
/// # Errors
/// [`FitError`] if no node fits.
pub fn plan(profile: &Profile, cycle: Cycle<'_>, hints: Hints) -> Result<ScheduleResult, FitError> {
    let filters = Filters::new(profile, cycle)?;
    if let Some(node) = filters.nominated_node() {
        return Ok(ScheduleResult {
            node: node.name().to_owned(),
            evaluated: 1,
            feasible: 1,
        });
    }
    let (feasible, evaluated) = filters.feasible(profile, hints.start);
    let node = select_host(
        profile,
        cycle,
        &feasible,
        vec![0; feasible.len()],
        hints.seed,
    );
    let node = node.ok_or_else(|| filters.diagnose(&Extended::new()))?;
    Ok(ScheduleResult {
        node: node.name().to_owned(),
        evaluated,
        feasible: feasible.len(),
    })
}

/// The names of the nodes to send to the extenders.
pub(crate) fn plan_feasible(profile: &Profile, cycle: Cycle<'_>, hints: Hints) -> Vec<String> {
    let Ok(filters) = Filters::new(profile, cycle) else {
        return Vec::new();
    };
    let nodes = filters
        .feasible(profile, hints.start)
        .0
        .into_iter()
        .chain(filters.nominated_node());
    nodes
        .map(NodeInfo::name)
        .collect::<BTreeSet<_>>()
        .into_iter()
        .map(str::to_owned)
        .collect()
}

/// Like [`plan`], among the nodes that the extenders have accepted. These are checked again,
/// because they may have changed meanwhile.
pub(crate) fn plan_extended(
    profile: &Profile,
    cycle: Cycle<'_>,
    hints: Hints,
    extended: &Extended,
) -> Result<ScheduleResult, FitError> {
    let filters = Filters::new(profile, cycle)?;
    let accepted = extended
        .iter()
        .filter_map(|(name, said)| Some((cycle.snapshot.node(name)?, *said.as_ref().ok()?)));
    let mut accepted: Vec<_> = accepted
        .filter(|(node, _)| filters.check(node).is_ok())
        .collect();
    accepted.sort_by_key(|(node, _)| node.id);
    let (feasible, scores): (Vec<_>, Vec<_>) = accepted.into_iter().unzip();
    let nominated = filters
        .nominated_node()
        .filter(|nominated| feasible.iter().any(|node| node.id == nominated.id));
    let node = nominated.or_else(|| select_host(profile, cycle, &feasible, scores, hints.seed));
    let node = node.ok_or_else(|| filters.diagnose(extended))?;
    Ok(ScheduleResult {
        node: node.name().to_owned(),
        evaluated: extended.len(),
        feasible: feasible.len(),
    })
}

/// The results of the PreFilter plugins for a pod.
pub(crate) struct Filters<'a> {
    cycle: Cycle<'a>,
    /// The only nodes to evaluate, and the plugins that restricted them. `None` means all nodes.
    named: Option<(BTreeSet<String>, Vec<&'static str>)>,
    /// With the names of their plugins.
    filters: Vec<(&'static str, NodeFilter<'a>)>,
}

impl<'a> Filters<'a> {
    /// Runs the PreFilter plugins.
    pub(crate) fn new(profile: &'a Profile, cycle: Cycle<'a>) -> Result<Self, FitError> {
        let mut this = Self {
            cycle,
            named: None,
            filters: Vec::new(),
        };
        for Enabled { name, plugin, .. } in profile.at(Point::Filter) {
            let filter = plugin.pre_filter(cycle).map_err(|refusal| FitError {
                nodes: cycle.snapshot.nodes().len(),
                pre_filter: Some(refusal.message()),
                plugins: [*name].into(),
                ..FitError::default()
            })?;
            this.filters.extend(filter.map(|filter| (*name, filter)));
            if let Some(own) = plugin.node_names(cycle) {
                let (names, plugins) = this.named.get_or_insert_with(|| (own.clone(), Vec::new()));
                names.retain(|name| own.contains(name));
                plugins.push(name);
            }
        }
        Ok(this)
    }

    /// The first plugin that rejects a node. The pod must fit both with and without the nominated
    /// pods, because they may never be bound.
    #[inline]
    pub(crate) fn check(&self, node: &NodeInfo) -> Result<(), (&'static str, Refusal)> {
        if let Some((_, plugins)) = self
            .named
            .as_ref()
            .filter(|(names, _)| !names.contains(node.name()))
        {
            let reason = format!("node(s) didn't satisfy plugin(s) [{}]", plugins.join(" "));
            return Err((plugins[0], Refusal::unresolvable(reason)));
        }
        self.check_as_it_is(node)?;
        self.with_nominated(node)
            .map_or(Ok(()), |crowded| self.check_as_it_is(&crowded))
    }

    /// All plugins that reject a node.
    pub(crate) fn refusals(&self, node: &NodeInfo) -> Vec<(&'static str, Refusal)> {
        let crowded = self.with_nominated(node);
        let refusal = |filter: &NodeFilter<'_>| {
            [node]
                .into_iter()
                .chain(crowded.as_deref())
                .find_map(|node| filter(node).err())
        };
        self.filters
            .iter()
            .filter_map(|(name, filter)| Some((*name, refusal(filter)?)))
            .collect()
    }

    #[inline]
    fn check_as_it_is(&self, node: &NodeInfo) -> Result<(), (&'static str, Refusal)> {
        for (name, filter) in &self.filters {
            if let Err(refusal) = filter(node) {
                return Err((name, refusal));
            }
        }
        Ok(())
    }

    /// A copy of the node with the nominated pods that this pod must leave room for, if any.
    #[inline]
    fn with_nominated(&self, node: &NodeInfo) -> Option<Box<NodeInfo>> {
        let mut copy = None;
        for other in node.nominated_before(&self.cycle.pod.resources) {
            copy.get_or_insert_with(|| Box::new(node.clone()))
                .simulate(other, 1);
        }
        copy
    }

    /// The pod's nominated node, if the pod fits there.
    fn nominated_node(&self) -> Option<&'a NodeInfo> {
        self.cycle
            .snapshot
            .nominated_node(self.cycle.pod.uid())
            .filter(|node| self.check(node).is_ok())
    }

    /// Enough feasible nodes, and how many were evaluated to find them.
    fn feasible(&self, profile: &Profile, start: usize) -> (Vec<&'a NodeInfo>, usize) {
        let snapshot = self.cycle.snapshot;
        if let Some((names, _)) = &self.named {
            let nodes = names.iter().filter_map(|name| snapshot.node(name));
            return (
                nodes.filter(|node| self.check(node).is_ok()).collect(),
                names.len(),
            );
        }
        let enough = num_feasible_nodes_to_find(
            snapshot.nodes().len(),
            profile.percentage_of_nodes_to_score,
        );
        let mut feasible = Vec::with_capacity(enough);
        let mut evaluated = 0;
        for node in snapshot.nodes_from(start) {
            evaluated += 1;
            if self.check(node).is_ok() {
                feasible.push(node);
                if feasible.len() == enough {
                    break;
                }
            }
        }
        (feasible, evaluated)
    }

    /// Counts the reasons of all nodes.
    fn diagnose(&self, extended: &Extended) -> FitError {
        let mut error = FitError {
            nodes: self.cycle.snapshot.nodes().len(),
            ..FitError::default()
        };
        let mut count = |(plugin, refusal): &(&'static str, Option<Refusal>), nodes: usize| {
            if nodes > 0 {
                error.plugins.insert(*plugin);
                refusal
                    .iter()
                    .for_each(|refusal| error.count(refusal, nodes));
            }
        };
        // Most nodes have the same refusal as the one before, and are counted with it.
        let mut run = (EXTENDER, None);
        let mut nodes = 0;
        for node in self.cycle.snapshot.nodes() {
            let by_extender = || Some((EXTENDER, extended.get(node.name())?.clone().err()?));
            // A node without a refusal was not among those that the extenders saw.
            let (plugin, refusal) = self.check(node).err().or_else(by_extender).unzip();
            let next = (plugin.unwrap_or(EXTENDER), refusal);
            if next != run {
                count(
                    &std::mem::replace(&mut run, next),
                    std::mem::take(&mut nodes),
                );
            }
            nodes += 1;
        }
        count(&run, nodes);
        error
    }
}

/// How many feasible nodes are enough: all nodes in small clusters, and by default a share that
/// falls from 50% to 5% in large ones.
fn num_feasible_nodes_to_find(nodes: usize, percentage: usize) -> usize {
    let percentage = if percentage == 0 {
        50usize.saturating_sub(nodes / 125).max(5)
    } else {
        percentage
    };
    (nodes * percentage / 100)
        .max(FEASIBLE_NODES_MIN)
        .min(nodes)
}

/// For each plugin with a preference, its scores of the nodes, from 0 to [`SCORE_MAX`].
pub(crate) fn scores<'a>(
    profile: &'a Profile,
    cycle: Cycle<'a>,
    nodes: &'a [&'a NodeInfo],
) -> impl Iterator<Item = (&'a Enabled, Vec<i64>)> {
    profile.at(Point::Score).iter().filter_map(move |enabled| {
        let score = enabled.plugin.pre_score(cycle, nodes)?;
        let mut scores: Vec<i64> = nodes.iter().map(|node| score(node)).collect();
        enabled.plugin.normalize(&mut scores);
        debug_assert!(
            scores.iter().all(|score| (0..=SCORE_MAX).contains(score)),
            "{}: {scores:?}",
            enabled.name
        );
        Some((enabled, scores))
    })
}

/// One of the nodes with the highest total. `totals` begin with the scores of the extenders.
fn select_host<'a>(
    profile: &Profile,
    cycle: Cycle<'_>,
    nodes: &[&'a NodeInfo],
    mut totals: Vec<i64>,
    seed: u64,
) -> Option<&'a NodeInfo> {
    if nodes.len() <= 1 {
        return nodes.first().copied();
    }
    for (enabled, scores) in scores(profile, cycle, nodes) {
        for (total, score) in totals.iter_mut().zip(scores) {
            *total += enabled.weight * score;
        }
    }
    let highest = totals.iter().max()?;
    let mut ties = nodes
        .iter()
        .zip(&totals)
        .filter(|(_, total)| *total == highest);
    let pick = seed % ties.clone().count() as u64;
    ties.nth(pick as usize).map(|(node, _)| *node)
}

#[cfg(test)]
mod tests;
#[cfg(test)]
mod topology_tests;
