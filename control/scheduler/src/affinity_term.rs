//! Terms of pod affinity and anti-affinity.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Pod, PodAffinityTerm};

use crate::selector::{PodSelector, Selector};

/// What a term asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum TermKind {
    Required,
    RequiredAnti,
    /// With its weight, which is negative for anti-affinity.
    Preferred(i64),
}

/// A term that selects pods and names the label of the nodes that make up a domain.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct AffinityTerm {
    pub(crate) kind: TermKind,
    pub(crate) topology_key: String,
    pub(crate) pods: PodSelector,
}

/// All terms of a pod.
pub(crate) fn affinity_terms(pod: &Pod) -> Vec<Arc<AffinityTerm>> {
    let Some(affinity) = pod.spec.as_ref().and_then(|spec| spec.affinity.as_ref()) else { return Vec::new() };
    let near = affinity.pod_affinity.iter().map(|near| {
        let required = &near.required_during_scheduling_ignored_during_execution;
        (TermKind::Required, required, 1, &near.preferred_during_scheduling_ignored_during_execution)
    });
    let apart = affinity.pod_anti_affinity.iter().map(|apart| {
        let required = &apart.required_during_scheduling_ignored_during_execution;
        (TermKind::RequiredAnti, required, -1, &apart.preferred_during_scheduling_ignored_during_execution)
    });
    let mut terms = Vec::new();
    for (kind, required, sign, preferred) in near.chain(apart) {
        terms.extend(required.iter().flatten().map(|term| AffinityTerm::new(pod, kind, term)));
        for term in preferred.iter().flatten() {
            let kind = TermKind::Preferred(sign * i64::from(term.weight));
            terms.push(AffinityTerm::new(pod, kind, &term.pod_affinity_term));
        }
    }
    terms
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
        Arc::new(Self { kind, topology_key: term.topology_key.clone(), pods })
    }
}
