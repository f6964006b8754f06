//! InterPodAffinity: `affinity.podAffinity` and `affinity.podAntiAffinity`.

use std::sync::Arc;

use serde::Deserialize;

use crate::affinity_term::AffinityTerm;
use crate::affinity_term::TermKind::{Preferred, Required, RequiredAnti};
use crate::framework::{
    ClusterEvent, Cycle, EventKind, NodeScore, Plugin, PreFilterResult, Refusal, SCORE_MAX,
};
use crate::handle::Handle;
use crate::node_info::NodeInfo;
use crate::pod_info::{PodClass, PodInfo};
use crate::profile::{Args, Made, within};
use crate::selector::NodeQuery;
use crate::snapshot::{Counts, PodQuery, Snapshot};

/// Filters out nodes in whose domains the pod must not run, and scores domains by the preferred
/// terms of the pod and of existing pods.
#[derive(Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct InterPodAffinity {
    /// The weight of an existing pod's required affinity to this pod.
    hard_pod_affinity_weight: i64,
    /// Only pods with preferred terms of their own are scored.
    ignore_preferred_terms_of_existing_pods: bool,
}

impl Default for InterPodAffinity {
    fn default() -> Self {
        Self {
            hard_pod_affinity_weight: 1,
            ignore_preferred_terms_of_existing_pods: false,
        }
    }
}

pub(super) fn make(args: &Args, _: &Handle) -> Made {
    let plugin: InterPodAffinity = args.parse()?;
    within(
        "hardPodAffinityWeight",
        plugin.hard_pod_affinity_weight,
        0..=100,
    )?;
    Ok(Arc::new(plugin))
}

impl Plugin for InterPodAffinity {
    fn events_to_register(&self) -> &'static [EventKind] {
        use EventKind::{Node, NodeRemoved, Object, PodAdded, PodRemoved};
        &[Node, NodeRemoved, PodAdded, PodRemoved, Object("Namespace")]
    }

    fn is_helped_by(&self, pod: &PodInfo, event: ClusterEvent<'_>, snapshot: &Snapshot) -> bool {
        let own = &pod.resources.class;
        let selects = |a: &PodClass, kind, b: &PodClass| {
            a.terms(kind).any(|term| term.pods.selects(b, snapshot))
        };
        match event {
            ClusterEvent::PodAdded(other, _) => selects(own, Required, &other.class),
            ClusterEvent::PodRemoved(other, _) => {
                // The last case: the pod may now be the first that matches its own affinity.
                selects(own, RequiredAnti, &other.class)
                    || selects(&other.class, RequiredAnti, own)
                    || (selects(own, Required, &other.class) && selects(own, Required, own))
            }
            _ => true,
        }
    }

    fn pre_filter<'a>(&'a self, Cycle { pod, snapshot, .. }: Cycle<'a>) -> PreFilterResult<'a> {
        let own = pod.resources.class.as_ref();
        // Pods that match this pod's affinity, pods that match its anti-affinity, and pods whose
        // anti-affinity matches it.
        let wanted =
            PodQuery::Selected(own.terms(Required).map(|term| term.pods.clone()).collect());
        let near: Vec<_> = own
            .terms(Required)
            .map(|term| count(snapshot, wanted.clone(), term))
            .collect();
        let apart: Vec<_> = own
            .terms(RequiredAnti)
            .map(|term| count_selected(snapshot, term))
            .collect();
        let refusing = snapshot
            .terms_selecting(own)
            .filter(|term| term.kind == RequiredAnti);
        let refusing: Vec<_> = refusing.map(|term| count_having(snapshot, term)).collect();
        let wants_itself = wanted.count(own, snapshot) > 0;
        Ok(Some(Box::new(move |node| {
            let pods = |counts: &Counts<'_>| {
                counts
                    .in_domain_of(node)
                    .map(|pods| pods + counts.simulated(node))
            };
            // The first of several pods with affinity to each other.
            let is_first = || {
                wants_itself
                    && near
                        .iter()
                        .all(|counts| counts.total() + counts.simulated(node) == 0)
            };
            if !near
                .iter()
                .all(|counts| pods(counts).is_some_and(|pods| pods > 0 || is_first()))
            {
                return Err(Refusal::unresolvable(
                    "node(s) didn't match pod affinity rules",
                ));
            }
            if apart.iter().any(|counts| pods(counts) > Some(0)) {
                return Err(Refusal::unschedulable(
                    "node(s) didn't match pod anti-affinity rules",
                ));
            }
            // A nominated pod may have terms that no pod in the snapshot has.
            let added = node.simulated().filter(|(_, change)| *change > 0);
            let mut added_terms = added.flat_map(|(other, _)| other.class.terms(RequiredAnti));
            if refusing.iter().any(|counts| pods(counts) > Some(0))
                || added_terms.any(|term| {
                    term.pods.selects(own, snapshot) && node.label(&term.topology_key).is_some()
                })
            {
                return Err(Refusal::unschedulable(
                    "node(s) didn't satisfy existing pods anti-affinity rules",
                ));
            }
            Ok(())
        })))
    }

    fn pre_score<'a>(
        &'a self,
        Cycle { pod, snapshot, .. }: Cycle<'a>,
        _: &[&NodeInfo],
    ) -> Option<NodeScore<'a>> {
        let own = pod.resources.class.as_ref();
        let mut weighted = Vec::new();
        for term in &own.terms {
            if let Preferred(weight) = term.kind {
                weighted.push((weight, count_selected(snapshot, term)));
            }
        }
        if weighted.is_empty() && self.ignore_preferred_terms_of_existing_pods {
            return None;
        }
        for term in snapshot.terms_selecting(own) {
            match term.kind {
                Required => {
                    weighted.push((self.hard_pod_affinity_weight, count_having(snapshot, term)));
                }
                Preferred(weight) => weighted.push((weight, count_having(snapshot, term))),
                RequiredAnti => {}
            }
        }
        if weighted.is_empty() {
            return None;
        }
        Some(Box::new(move |node| {
            weighted
                .iter()
                .map(|(weight, counts)| weight * i64::from(counts.in_domain_of(node).unwrap_or(0)))
                .sum()
        }))
    }

    fn normalize(&self, scores: &mut [i64]) {
        let least = scores.iter().copied().min().unwrap_or(0);
        let range = (scores.iter().copied().max().unwrap_or(0) - least).max(1);
        for score in scores {
            *score = (SCORE_MAX as f64 * ((*score - least) as f64 / range as f64)) as i64;
        }
    }
}

fn count<'a>(snapshot: &'a Snapshot, pods: PodQuery, term: &AffinityTerm) -> Counts<'a> {
    snapshot.count_pods(pods, &term.topology_key, NodeQuery::default())
}

fn count_selected<'a>(snapshot: &'a Snapshot, term: &AffinityTerm) -> Counts<'a> {
    count(snapshot, PodQuery::Selected(vec![term.pods.clone()]), term)
}

fn count_having<'a>(snapshot: &'a Snapshot, term: &Arc<AffinityTerm>) -> Counts<'a> {
    count(snapshot, PodQuery::Having(Arc::clone(term)), term)
}
