//! Pod and node selectors that can be map keys.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash, Hasher};

use k8s_openapi::api::core::v1::{NodeSelector, PodSpec, Toleration};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector as ApiSelector;
use skep_kubernetes::nodeaffinity::{required_node_affinity, selector_matches};
use skep_registry::LabelSelector;

use crate::node_info::NodeInfo;
use crate::plugins::tolerates_node;
use crate::pod_info::PodClass;
use crate::snapshot::Snapshot;

/// An index key. Keys can collide, so index results are always checked again.
pub(crate) fn token(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(value)
}

/// A label selector.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Selector {
    parsed: LabelSelector,
    /// The tokens of the labels that it requires with one value.
    pub(crate) anchors: Vec<u64>,
}

impl Hash for Selector {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.anchors.hash(state);
    }
}

impl Selector {
    /// `None` if the selector is invalid; validation rejects it earlier.
    pub(crate) fn new(selector: &ApiSelector) -> Option<Self> {
        let expressions = selector
            .match_expressions
            .iter()
            .flatten()
            .filter(|one| one.operator == "In");
        let single = expressions.filter_map(|expression| match expression.values.as_deref() {
            Some([value]) => Some((&expression.key, value)),
            _ => None,
        });
        let anchors = selector
            .match_labels
            .iter()
            .flatten()
            .chain(single)
            .map(token)
            .collect();
        Some(Self {
            parsed: LabelSelector::from_api(selector).ok()?,
            anchors,
        })
    }

    pub(crate) fn matches(&self, labels: Option<&BTreeMap<String, String>>) -> bool {
        self.parsed.matches(labels)
    }
}

/// Selects pods by their labels and namespaces.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct PodSelector {
    /// `None` selects nothing.
    pub(crate) labels: Option<Selector>,
    pub(crate) namespaces: BTreeSet<String>,
    /// Selects more namespaces by their labels.
    pub(crate) namespace_selector: Option<Selector>,
}

impl PodSelector {
    pub(crate) fn selects(&self, pod: &PodClass, snapshot: &Snapshot) -> bool {
        let by_labels =
            |selector: &Selector| selector.matches(snapshot.namespace_labels(&pod.namespace));
        (self.namespaces.contains(&pod.namespace)
            || self.namespace_selector.as_ref().is_some_and(by_labels))
            && self
                .labels
                .as_ref()
                .is_some_and(|selector| selector.matches(Some(&pod.labels)))
    }
}

/// Selects nodes by properties that do not depend on their pods. The default selects all.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct NodeQuery {
    /// Labels that a node must have with these values.
    pub(crate) labels: BTreeMap<String, String>,
    /// Labels that a node must have with any value.
    pub(crate) keys: Vec<String>,
    pub(crate) affinity: Option<NodeSelector>,
    /// `None` ignores taints.
    pub(crate) tolerations: Option<Vec<Toleration>>,
}

impl Eq for NodeQuery {}

impl Hash for NodeQuery {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (&self.labels, &self.keys).hash(state);
        // The API's types have no hash.
        self.affinity
            .as_ref()
            .and_then(|affinity| serde_json::to_vec(affinity).ok())
            .hash(state);
    }
}

impl NodeQuery {
    /// The nodes that `nodeSelector` and the required node affinity of a pod select.
    pub(crate) fn of(spec: &PodSpec) -> Self {
        let labels = spec.node_selector.clone().unwrap_or_default();
        Self {
            labels,
            affinity: required_node_affinity(spec).cloned(),
            ..Self::default()
        }
    }

    pub(crate) fn selects(&self, info: &NodeInfo) -> bool {
        let Some(node) = &info.node else { return false };
        self.labels
            .iter()
            .all(|(key, value)| info.label(key) == Some(value))
            && self.keys.iter().all(|key| info.label(key).is_some())
            && self
                .affinity
                .as_ref()
                .is_none_or(|affinity| selector_matches(affinity, node))
            && self
                .tolerations
                .as_ref()
                .is_none_or(|tolerations| tolerates_node(tolerations, info))
    }
}
