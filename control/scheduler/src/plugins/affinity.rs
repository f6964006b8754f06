//! NodeAffinity: `nodeSelector` and `affinity.nodeAffinity`.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{self as core, NodeSelector, NodeSelectorTerm};
use serde::Deserialize;
use skep_kubernetes::nodeaffinity::{required_node_affinity, selects_node};
use skep_registry::{Errors, Path, validate_node_affinity};

use crate::framework::{
    ClusterEvent, Cycle, NodeScore, Plugin, PreFilterResult, Refusal, scale_to_highest,
};
use crate::handle::Handle;
use crate::node_info::NodeInfo;
use crate::pod_info::PodInfo;
use crate::profile::{Args, Made};
use crate::selector::NodeQuery;
use crate::snapshot::Snapshot;

/// Filters out nodes that the pod does not select, and prefers the nodes that it prefers.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct NodeAffinity {
    /// Applies to all pods of the profile.
    added_affinity: core::NodeAffinity,
}

pub(super) fn make(args: &Args, _: &Handle) -> Made {
    let plugin = args.parse::<NodeAffinity>()?;
    let mut errors = Errors::new();
    validate_node_affinity(
        &mut errors,
        &Path::root("addedAffinity"),
        &plugin.added_affinity,
    );
    match errors.into_vec().first() {
        Some(error) => Err(format!("{}: {}", error.field, error.message)),
        None => Ok(Arc::new(plugin)),
    }
}

impl Plugin for NodeAffinity {
    fn is_helped_by(&self, pod: &PodInfo, event: ClusterEvent<'_>, _: &Snapshot) -> bool {
        let ClusterEvent::Node(NodeInfo {
            node: Some(node), ..
        }) = event
        else {
            return false;
        };
        pod.spec().is_none_or(|spec| selects_node(spec, node))
    }

    fn node_names(&self, cycle: Cycle<'_>) -> Option<BTreeSet<String>> {
        named_nodes(cycle.pod)
    }

    fn pre_filter<'a>(&'a self, Cycle { pod, snapshot, .. }: Cycle<'a>) -> PreFilterResult<'a> {
        let names = named_nodes(pod);
        if names.as_ref().is_some_and(BTreeSet::is_empty) {
            return Err(Refusal::unresolvable("pod affinity terms conflict"));
        }
        let added = self
            .added_affinity
            .required_during_scheduling_ignored_during_execution
            .clone();
        let added = added.map(|added| {
            snapshot.select_nodes(&NodeQuery {
                affinity: Some(added),
                ..NodeQuery::default()
            })
        });
        let own = pod.spec().map(NodeQuery::of).unwrap_or_default();
        if added.is_none() && own == NodeQuery::default() {
            return Ok(None);
        }
        // No other pod shares the set of a pod that names its nodes.
        let selected = names.is_none().then(|| snapshot.select_nodes(&own));
        Ok(Some(Box::new(move |node| {
            if added.as_ref().is_some_and(|added| !added.contains(node)) {
                Err(Refusal::unresolvable(
                    "node(s) didn't match scheduler-enforced node affinity",
                ))
            } else if selected
                .as_ref()
                .map_or_else(|| own.selects(node), |selected| selected.contains(node))
            {
                Ok(())
            } else {
                Err(Refusal::unresolvable(
                    "node(s) didn't match Pod's node affinity/selector",
                ))
            }
        })))
    }

    fn pre_score<'a>(
        &'a self,
        Cycle { pod, snapshot, .. }: Cycle<'a>,
        _: &[&NodeInfo],
    ) -> Option<NodeScore<'a>> {
        let own = pod
            .spec()
            .and_then(|spec| spec.affinity.as_ref()?.node_affinity.as_ref());
        let terms = own.into_iter().chain([&self.added_affinity]);
        let terms = terms.flat_map(|all| {
            all.preferred_during_scheduling_ignored_during_execution
                .iter()
                .flatten()
        });
        let nodes_of = |term: &NodeSelectorTerm| {
            let affinity = Some(NodeSelector {
                node_selector_terms: vec![term.clone()],
            });
            snapshot.select_nodes(&NodeQuery {
                affinity,
                ..NodeQuery::default()
            })
        };
        let preferred: Vec<_> = terms
            .map(|term| (i64::from(term.weight), nodes_of(&term.preference)))
            .collect();
        if preferred.is_empty() {
            return None;
        }
        Some(Box::new(move |node| {
            preferred
                .iter()
                .filter(|(_, nodes)| nodes.contains(node))
                .map(|(weight, _)| weight)
                .sum()
        }))
    }

    fn normalize(&self, scores: &mut [i64]) {
        scale_to_highest(scores);
    }
}

/// The nodes of a pod whose terms all name their nodes, as those of a DaemonSet's pods do.
fn named_nodes(pod: &PodInfo) -> Option<BTreeSet<String>> {
    let terms = &required_node_affinity(pod.spec()?)?.node_selector_terms;
    let mut all = BTreeSet::new();
    for term in terms {
        let fields = term.match_fields.iter().flatten();
        let fields = fields.filter(|field| field.key == "metadata.name" && field.operator == "In");
        let names = fields.map(|field| {
            field
                .values
                .iter()
                .flatten()
                .cloned()
                .collect::<BTreeSet<_>>()
        });
        all.extend(names.reduce(|a, b| &a & &b)?);
    }
    (!terms.is_empty()).then_some(all)
}
