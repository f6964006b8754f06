//! PodTopologySpread: `topologySpreadConstraints`, and the default ones for the pods of Services
//! and workloads.

use std::sync::Arc;

use k8s_openapi::api::apps::v1::{ReplicaSet, StatefulSet};
use k8s_openapi::api::core::v1::{ReplicationController, Service, TopologySpreadConstraint};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use serde::Deserialize;
use skep_informer::{Index, Informer};

use super::taints::tolerations;
use crate::framework::{
    ClusterEvent, Cycle, CycleState, EventKind, NodeScore, Plugin, PreFilterResult, Refusal,
    SCORE_MAX,
};
use crate::handle::Handle;
use crate::node_info::NodeInfo;
use crate::pod_info::PodInfo;
use crate::profile::{Args, Made, within};
use crate::selector::{NodeQuery, PodSelector, Selector};
use crate::snapshot::{Counts, PodQuery, Snapshot};

const HARD: &str = "DoNotSchedule";
const SOFT: &str = "ScheduleAnyway";
const HOSTNAME: &str = "kubernetes.io/hostname";
/// The keys and the skews of the constraints of `defaultingType: System`.
const SYSTEM_DEFAULTS: [(&str, i32); 2] = [(HOSTNAME, 3), ("topology.kubernetes.io/zone", 5)];
/// The score of a node that lacks a label of the constraints.
const WITHOUT_LABEL: i64 = -1;

/// Filters out nodes whose domains have too many of the pods already, and prefers domains with few.
struct PodTopologySpread {
    defaults: Vec<TopologySpreadConstraint>,
    defaulting: Defaulting,
    /// By their namespace and the first label of their selector.
    services: Index<Service>,
    controllers: Informer<ReplicationController>,
    replica_sets: Informer<ReplicaSet>,
    stateful_sets: Informer<StatefulSet>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct SpreadArgs {
    default_constraints: Vec<TopologySpreadConstraint>,
    defaulting_type: Defaulting,
}

#[derive(Clone, Copy, Default, PartialEq, Deserialize)]
enum Defaulting {
    #[default]
    System,
    List,
}

/// The selector of the default constraints, from the pod's Services and its controller.
struct DefaultSelector(LabelSelector);

/// A constraint, and the number of its pods in each domain.
struct Counted<'a> {
    constraint: &'a TopologySpreadConstraint,
    counts: Counts<'a>,
    selects_pod: bool,
}

pub(super) fn make(args: &Args, handle: &Handle) -> Made {
    let SpreadArgs {
        default_constraints: mut defaults,
        defaulting_type: defaulting,
    } = args.parse()?;
    for (index, constraint) in defaults.iter().enumerate() {
        let field = format!("defaultConstraints[{index}]");
        within(
            &format!("{field}.maxSkew"),
            constraint.max_skew,
            1..=i32::MAX,
        )?;
        let problem = match constraint {
            _ if defaulting == Defaulting::System => ": needs defaultingType: List",
            _ if constraint.topology_key.is_empty() => ".topologyKey: must not be empty",
            _ if constraint.label_selector.is_some() => {
                ".labelSelector: must not be set; each pod has its own"
            }
            _ if [HARD, SOFT].contains(&constraint.when_unsatisfiable.as_str()) => continue,
            _ => ".whenUnsatisfiable: must be DoNotSchedule or ScheduleAnyway",
        };
        return Err(format!("{field}{problem}"));
    }
    if defaulting == Defaulting::System {
        defaults.extend(
            SYSTEM_DEFAULTS.map(|(key, max_skew)| TopologySpreadConstraint {
                topology_key: key.to_owned(),
                max_skew,
                when_unsatisfiable: SOFT.to_owned(),
                ..TopologySpreadConstraint::default()
            }),
        );
    }
    let services = handle
        .informer::<Service>()
        .index("first label of the selector", |service| {
            let first = service
                .spec
                .as_ref()
                .and_then(|spec| spec.selector.as_ref()?.first_key_value());
            first
                .map(|label| {
                    service_key(
                        service.metadata.namespace.as_deref().unwrap_or_default(),
                        label,
                    )
                })
                .into_iter()
                .collect()
        });
    let controllers = handle.informer();
    let replica_sets = handle.informer();
    let stateful_sets = handle.informer();
    Ok(Arc::new(PodTopologySpread {
        defaults,
        defaulting,
        services,
        controllers,
        replica_sets,
        stateful_sets,
    }))
}

fn service_key(namespace: &str, (key, value): (&String, &String)) -> String {
    [namespace, key, value].join(" ")
}

impl Plugin for PodTopologySpread {
    fn events_to_register(&self) -> &'static [EventKind] {
        &[
            EventKind::Node,
            EventKind::NodeRemoved,
            EventKind::PodAdded,
            EventKind::PodRemoved,
        ]
    }

    fn is_helped_by(&self, pod: &PodInfo, event: ClusterEvent<'_>, _: &Snapshot) -> bool {
        let (ClusterEvent::PodAdded(other, _) | ClusterEvent::PodRemoved(other, _)) = event else {
            return true;
        };
        let selects = |constraint: &TopologySpreadConstraint| {
            let selector = constraint.label_selector.as_ref().and_then(Selector::new);
            selector.is_some_and(|selector| selector.matches(Some(&other.class.labels)))
        };
        let own = own_constraints(pod);
        other.class.namespace == pod.namespace() && (own.is_empty() || own.iter().any(selects))
    }

    fn observe(&self, pod: &PodInfo, state: &mut CycleState) {
        if self.defaults.is_empty() || !own_constraints(pod).is_empty() {
            return;
        }
        let labels = &pod.resources.class.labels;
        let mut selector = self.selector_of_controller(pod).unwrap_or_default();
        for service in labels
            .iter()
            .flat_map(|label| self.services.get(&service_key(pod.namespace(), label)))
        {
            let wanted = service
                .spec
                .iter()
                .flat_map(|spec| spec.selector.iter().flatten());
            if wanted
                .clone()
                .all(|(key, value)| labels.get(key) == Some(value))
            {
                selector
                    .match_labels
                    .get_or_insert_default()
                    .extend(wanted.map(|(a, b)| (a.clone(), b.clone())));
            }
        }
        if selector != LabelSelector::default() {
            state.write(DefaultSelector(selector));
        }
    }

    fn pre_filter<'a>(&'a self, cycle: Cycle<'a>) -> PreFilterResult<'a> {
        let counted = self.count(cycle, HARD);
        if counted.is_empty() {
            return Ok(None);
        }
        let counted: Vec<_> = counted
            .into_iter()
            .map(|counted| (counted.fewest(), counted))
            .collect();
        Ok(Some(Box::new(move |node| {
            for (
                (fewest, fewest_elsewhere),
                Counted {
                    constraint,
                    counts,
                    selects_pod,
                },
            ) in &counted
            {
                let Some(before) = counts.in_domain_of(node) else {
                    return Err(Refusal::unresolvable(
                        "node(s) didn't match pod topology spread constraints (missing required label)",
                    ));
                };
                let pods = before + counts.simulated(node);
                let fewest = pods.min(if before == *fewest {
                    *fewest_elsewhere
                } else {
                    *fewest
                });
                if pods + i32::from(*selects_pod) - fewest > constraint.max_skew {
                    return Err(Refusal::unschedulable(
                        "node(s) didn't match pod topology spread constraints",
                    ));
                }
            }
            Ok(())
        })))
    }

    fn pre_score<'a>(&'a self, cycle: Cycle<'a>, nodes: &[&NodeInfo]) -> Option<NodeScore<'a>> {
        let counted = self.count(cycle, SOFT);
        if counted.is_empty() {
            return None;
        }
        let needs_all = self.needs_all_labels(cycle.pod);
        let is_scored = move |counted: &[Counted<'_>], node: &NodeInfo| {
            !needs_all || counted.iter().all(|one| one.counts.domain(node).is_some())
        };
        let nodes: Vec<&NodeInfo> = nodes
            .iter()
            .copied()
            .filter(|node| is_scored(&counted, node))
            .collect();
        // Pods count more where there are many domains, because each has few of them.
        let weights: Vec<f64> = counted
            .iter()
            .map(|one| (one.domains_among(&nodes) as f64 + 2.0).ln())
            .collect();
        Some(Box::new(move |node| {
            if !is_scored(&counted, node) {
                return WITHOUT_LABEL;
            }
            let part = |(one, weight): (&Counted<'_>, &f64)| {
                Some(
                    f64::from(one.counts.in_domain_of(node)?) * weight
                        + f64::from(one.constraint.max_skew - 1),
                )
            };
            (counted.iter().zip(&weights).filter_map(part).sum::<f64>() + 0.5) as i64
        }))
    }

    /// Fewer is better.
    fn normalize(&self, scores: &mut [i64]) {
        let known = || {
            scores
                .iter()
                .copied()
                .filter(|score| *score != WITHOUT_LABEL)
        };
        let fewest = known().min().unwrap_or(0);
        let most = known().max().unwrap_or(0);
        for score in scores {
            *score = match *score {
                WITHOUT_LABEL => 0,
                score if score == fewest => SCORE_MAX,
                score => SCORE_MAX * (most + fewest - score) / most,
            };
        }
    }
}

impl PodTopologySpread {
    fn selector_of_controller(&self, pod: &PodInfo) -> Option<LabelSelector> {
        let owner = pod
            .pod
            .metadata
            .owner_references
            .iter()
            .flatten()
            .find(|owner| owner.controller == Some(true))?;
        let namespace = pod.namespace();
        let name = &owner.name;
        match (owner.api_version.as_str(), owner.kind.as_str()) {
            ("apps/v1", "ReplicaSet") => Some(
                self.replica_sets
                    .get(namespace, name)?
                    .spec
                    .selector
                    .clone(),
            ),
            ("apps/v1", "StatefulSet") => Some(
                self.stateful_sets
                    .get(namespace, name)?
                    .spec
                    .selector
                    .clone(),
            ),
            ("v1", "ReplicationController") => {
                let match_labels = self
                    .controllers
                    .get(namespace, name)?
                    .spec
                    .as_ref()?
                    .selector
                    .clone();
                Some(LabelSelector {
                    match_labels,
                    match_expressions: None,
                })
            }
            _ => None,
        }
    }

    /// The built-in defaults also work in a cluster without zones.
    fn needs_all_labels(&self, pod: &PodInfo) -> bool {
        self.defaulting == Defaulting::List || !own_constraints(pod).is_empty()
    }

    /// Counts pods for all constraints of a pod that have this `whenUnsatisfiable`.
    fn count<'a>(
        &'a self,
        Cycle {
            pod,
            state,
            snapshot,
        }: Cycle<'a>,
        when: &str,
    ) -> Vec<Counted<'a>> {
        let default = state.read::<DefaultSelector>().map(|selector| &selector.0);
        let all = if default.is_some() {
            &self.defaults
        } else {
            own_constraints(pod)
        };
        let constraints = all
            .iter()
            .filter(|constraint| constraint.when_unsatisfiable == when);
        let keys = constraints.clone().filter(|_| self.needs_all_labels(pod));
        let keys: Vec<String> = keys
            .map(|constraint| constraint.topology_key.clone())
            .collect();
        let own_labels = Some(&pod.resources.class.labels);
        let count = |constraint: &'a TopologySpreadConstraint| {
            let selector = default
                .or(constraint.label_selector.as_ref())
                .and_then(Selector::new);
            let selects_pod = selector
                .as_ref()
                .is_some_and(|selector| selector.matches(own_labels));
            let pods = PodQuery::Staying(PodSelector {
                labels: selector,
                namespaces: [pod.namespace().to_owned()].into(),
                namespace_selector: None,
            });
            let nodes = NodeQuery {
                keys: keys.clone(),
                ..included_nodes(constraint, pod)
            };
            Counted {
                constraint,
                counts: snapshot.count_pods(pods, &constraint.topology_key, nodes),
                selects_pod,
            }
        };
        constraints.map(count).collect()
    }
}

impl Counted<'_> {
    /// The minimum pod count of any domain, and the minimum without one such domain.
    fn fewest(&self) -> (i32, i32) {
        let domains: usize = self.counts.levels().map(|(_, domains)| domains).sum();
        if (domains as i64) < self.constraint.min_domains.unwrap_or(1).into() {
            return (0, 0);
        }
        let mut sorted = self
            .counts
            .levels()
            .flat_map(|(pods, domains)| std::iter::repeat_n(pods, domains));
        (
            sorted.next().unwrap_or(0),
            sorted.next().unwrap_or(i32::MAX),
        )
    }

    /// The number of domains that these nodes are in. Nodes without the label count as one domain.
    fn domains_among(&self, nodes: &[&NodeInfo]) -> usize {
        if self.constraint.topology_key == HOSTNAME {
            return nodes.len();
        }
        let without_label = self.counts.domain_numbers();
        let mut is_seen = vec![false; without_label + 1];
        let domains = nodes
            .iter()
            .map(|node| self.counts.domain(node).unwrap_or(without_label));
        domains
            .filter(|domain| !std::mem::replace(&mut is_seen[*domain], true))
            .count()
    }
}

fn own_constraints(pod: &PodInfo) -> &[TopologySpreadConstraint] {
    pod.spec()
        .and_then(|spec| spec.topology_spread_constraints.as_deref())
        .unwrap_or_default()
}

/// The nodes whose pods count: by default those that the pod's node selector and node affinity
/// match, whatever their taints are.
fn included_nodes(constraint: &TopologySpreadConstraint, pod: &PodInfo) -> NodeQuery {
    let honors_affinity = constraint.node_affinity_policy.as_deref() != Some("Ignore");
    let honors_taints = constraint.node_taints_policy.as_deref() == Some("Honor");
    let selected = pod
        .spec()
        .filter(|_| honors_affinity)
        .map(NodeQuery::of)
        .unwrap_or_default();
    NodeQuery {
        tolerations: honors_taints.then(|| tolerations(pod).to_vec()),
        ..selected
    }
}
