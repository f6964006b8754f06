//! Terms of pod affinity and anti-affinity.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Pod, PodAffinityTerm};

use crate::limits::AFFINITY_TERMS_MAX;
use crate::selector::{PodSelector, Selector};

/// The kind of an affinity term.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum TermKind {
    Required,
    RequiredAnti,
    /// With its weight, which is negative for anti-affinity.
    Preferred(i64),
}

/// A term that selects pods, with the node label that defines its topology domains.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct AffinityTerm {
    pub(crate) kind: TermKind,
    pub(crate) topology_key: String,
    pub(crate) pods: PodSelector,
}

/// The terms of a pod, up to their limit.
pub(crate) fn affinity_terms(pod: &Pod) -> Vec<Arc<AffinityTerm>> {
    all(pod)
        .take(AFFINITY_TERMS_MAX)
        .map(|(kind, term)| AffinityTerm::new(pod, kind, term))
        .collect()
}

/// All terms of a pod.
pub(crate) fn all(pod: &Pod) -> impl Iterator<Item = (TermKind, &PodAffinityTerm)> {
    let affinity = pod.spec.as_ref().and_then(|spec| spec.affinity.as_ref());
    let near = affinity
        .and_then(|affinity| affinity.pod_affinity.as_ref())
        .map(|near| {
            let required = &near.required_during_scheduling_ignored_during_execution;
            (
                TermKind::Required,
                required,
                1,
                &near.preferred_during_scheduling_ignored_during_execution,
            )
        });
    let apart = affinity
        .and_then(|affinity| affinity.pod_anti_affinity.as_ref())
        .map(|apart| {
            let required = &apart.required_during_scheduling_ignored_during_execution;
            (
                TermKind::RequiredAnti,
                required,
                -1,
                &apart.preferred_during_scheduling_ignored_during_execution,
            )
        });
    near.into_iter()
        .chain(apart)
        .flat_map(|(kind, required, sign, preferred)| {
            let preferred = preferred.iter().flatten();
            let preferred = preferred.map(move |term| {
                (
                    TermKind::Preferred(sign * i64::from(term.weight)),
                    &term.pod_affinity_term,
                )
            });
            required
                .iter()
                .flatten()
                .map(move |term| (kind, term))
                .chain(preferred)
        })
}

impl AffinityTerm {
    fn new(pod: &Pod, kind: TermKind, term: &PodAffinityTerm) -> Arc<Self> {
        let mut namespaces: BTreeSet<String> = term.namespaces.iter().flatten().cloned().collect();
        if namespaces.is_empty() && term.namespace_selector.is_none() {
            namespaces.extend(pod.metadata.namespace.clone());
        }
        let pods = PodSelector {
            labels: term.label_selector.as_ref().and_then(Selector::new),
            namespaces,
            namespace_selector: term.namespace_selector.as_ref().and_then(Selector::new),
        };
        Arc::new(Self {
            kind,
            topology_key: term.topology_key.clone(),
            pods,
        })
    }
}
