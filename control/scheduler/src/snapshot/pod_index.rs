//! Indexes the pods that a selector selects, and the terms that select a pod.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use super::Snapshot;
use crate::affinity_term::AffinityTerm;
use crate::node_info::NodeId;
use crate::pod_info::PodClass;
use crate::selector::{PodSelector, token};

/// The token of terms that require no label.
const ANY_LABEL: u64 = 0;

type ClassId = u64;

/// Which pods are counted.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum PodQuery {
    /// Pods that all of these selectors match.
    Selected(Vec<PodSelector>),
    /// Pods that the selector matches, except terminating ones.
    Staying(PodSelector),
    /// Pods that have this term.
    Having(Arc<AffinityTerm>),
}

impl PodQuery {
    /// How often a pod counts.
    pub(crate) fn count(&self, pod: &PodClass, snapshot: &Snapshot) -> i32 {
        match self {
            Self::Selected(all) => all
                .iter()
                .all(|selector| selector.selects(pod, snapshot))
                .into(),
            Self::Staying(selector) => {
                (!pod.is_terminating && selector.selects(pod, snapshot)).into()
            }
            Self::Having(term) => pod.terms.iter().map(|own| i32::from(own == term)).sum(),
        }
    }

    /// Some tokens that all these pods have.
    fn tokens(&self) -> Vec<u64> {
        let of = |selector: &PodSelector| {
            let is_single = selector.namespace_selector.is_none() && selector.namespaces.len() == 1;
            let mut tokens = selector
                .labels
                .as_ref()
                .map(|labels| labels.anchors.clone())
                .unwrap_or_default();
            tokens.extend(selector.namespaces.first().filter(|_| is_single).map(token));
            tokens
        };
        match self {
            Self::Selected(all) => all.iter().flat_map(of).collect(),
            Self::Staying(selector) => of(selector),
            Self::Having(term) => vec![token(term)],
        }
    }
}

/// The pods of one class.
pub(super) struct Members {
    pub(super) class: Arc<PodClass>,
    /// The number of these pods on each node.
    pub(super) nodes: HashMap<NodeId, i32>,
}

#[derive(Default)]
pub(super) struct PodIndex {
    ids: HashMap<Arc<PodClass>, ClassId>,
    last_id: ClassId,
    classes: HashMap<ClassId, Members>,
    /// By the tokens of their namespaces, labels and terms.
    by_token: HashMap<u64, HashSet<ClassId>>,
    /// By the token of a label that they require, each with the number of its classes.
    terms: HashMap<u64, HashMap<Arc<AffinityTerm>, usize>>,
}

impl PodIndex {
    /// Adds a pod. Returns the equal class that all such pods share.
    pub(super) fn add(&mut self, class: &Arc<PodClass>, node: NodeId) -> Arc<PodClass> {
        let id = self
            .ids
            .get(class)
            .copied()
            .unwrap_or_else(|| self.add_class(class));
        let members = self.classes.entry(id).or_insert(Members {
            class: Arc::clone(class),
            nodes: HashMap::new(),
        });
        *members.nodes.entry(node).or_default() += 1;
        Arc::clone(&members.class)
    }

    pub(super) fn remove(&mut self, class: &PodClass, node: NodeId) {
        let Some(id) = self.ids.get(class).copied() else {
            return;
        };
        let Some(members) = self.classes.get_mut(&id) else {
            return;
        };
        match members.nodes.get_mut(&node) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(members.nodes.remove(&node)),
        }
        if members.nodes.is_empty() {
            self.remove_class(class, id);
        }
    }

    /// The candidate classes for a query: the ones that have its rarest token.
    pub(super) fn candidates(&self, query: &PodQuery) -> Vec<&Members> {
        let sets = query
            .tokens()
            .into_iter()
            .map(|token| self.by_token.get(&token));
        match sets.min_by_key(|ids| ids.map_or(0, HashSet::len)) {
            Some(ids) => ids
                .into_iter()
                .flatten()
                .filter_map(|id| self.classes.get(id))
                .collect(),
            None => self.classes.values().collect(),
        }
    }

    /// The terms that may select a pod.
    pub(super) fn terms_for<'a>(
        &'a self,
        pod: &'a PodClass,
    ) -> impl Iterator<Item = &'a Arc<AffinityTerm>> {
        let tokens = pod.labels.iter().map(token).chain([ANY_LABEL]);
        tokens
            .filter_map(|token| self.terms.get(&token))
            .flat_map(HashMap::keys)
    }

    fn add_class(&mut self, class: &Arc<PodClass>) -> ClassId {
        self.last_id += 1;
        self.ids.insert(Arc::clone(class), self.last_id);
        for token in tokens(class) {
            self.by_token.entry(token).or_default().insert(self.last_id);
        }
        for term in &class.terms {
            *self
                .terms
                .entry(anchor(term))
                .or_default()
                .entry(Arc::clone(term))
                .or_default() += 1;
        }
        self.last_id
    }

    fn remove_class(&mut self, class: &PodClass, id: ClassId) {
        self.ids.remove(class);
        self.classes.remove(&id);
        for token in tokens(class) {
            if self
                .by_token
                .get_mut(&token)
                .is_some_and(|ids| ids.remove(&id) && ids.is_empty())
            {
                self.by_token.remove(&token);
            }
        }
        for term in &class.terms {
            let Some(terms) = self.terms.get_mut(&anchor(term)) else {
                continue;
            };
            match terms.get_mut(term) {
                Some(classes) if *classes > 1 => *classes -= 1,
                _ => drop(terms.remove(term)),
            }
            if terms.is_empty() {
                self.terms.remove(&anchor(term));
            }
        }
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.ids.is_empty()
            && self.classes.is_empty()
            && self.by_token.is_empty()
            && self.terms.is_empty()
    }
}

fn tokens(class: &PodClass) -> impl Iterator<Item = u64> {
    class
        .labels
        .iter()
        .map(token)
        .chain(class.terms.iter().map(token))
        .chain([token(&class.namespace)])
}

fn anchor(term: &AffinityTerm) -> u64 {
    term.pods
        .labels
        .as_ref()
        .and_then(|labels| labels.anchors.first().copied())
        .unwrap_or(ANY_LABEL)
}
