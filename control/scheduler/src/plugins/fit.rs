//! NodeResourcesFit.

use std::borrow::Cow;
use std::sync::Arc;

use serde::Deserialize;

use super::dynamic_resources::Providers;
use crate::framework::{
    ClusterEvent, Cycle, EventKind, NodeScore, Plugin, PreFilterResult, Refusal, SCORE_MAX, Verdict,
};
use crate::handle::Handle;
use crate::node_info::NodeInfo;
use crate::pod_info::PodInfo;
use crate::profile::{Args, Made, within};
use crate::resources::Resource;
use crate::snapshot::Snapshot;

/// The highest score of a point of a shape.
const SHAPE_SCORE_MAX: i64 = 10;

/// Filters out nodes without enough free resources, and scores nodes by their free resources.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct Fit {
    ignored_resources: Vec<String>,
    ignored_resource_groups: Vec<String>,
    scoring_strategy: Strategy,
    #[serde(skip)]
    providers: Option<Arc<Providers>>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct Strategy {
    r#type: StrategyType,
    resources: Vec<Weighted>,
    requested_to_capacity_ratio: Ratio,
}

#[derive(Clone, Copy, Default, PartialEq, Deserialize)]
enum StrategyType {
    #[default]
    LeastAllocated,
    MostAllocated,
    RequestedToCapacityRatio,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Ratio {
    shape: Vec<ShapePoint>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ShapePoint {
    utilization: i64,
    score: i64,
}

/// A resource by which nodes are scored.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Weighted {
    name: String,
    #[serde(default)]
    weight: i64,
}

/// A scored resource, for one pod.
pub(super) struct Scored<'a> {
    pub(super) resource: Resource<'a>,
    pub(super) asked: i64,
    weight: i64,
}

/// A pod's request for a resource.
struct Need<'a> {
    resource: Resource<'a>,
    amount: i64,
    reason: Cow<'static, str>,
    /// A DeviceClass provides the resource on nodes that do not advertise it.
    has_class: bool,
}

pub(super) fn make(args: &Args, handle: &Handle) -> Made {
    let mut fit = Fit {
        providers: Some(handle.shared(|| Providers::new(handle))),
        ..args.parse()?
    };
    if let Some(group) = fit
        .ignored_resource_groups
        .iter()
        .find(|group| group.contains('/'))
    {
        return Err(format!(
            "ignoredResourceGroups: {group:?} must not contain \"/\""
        ));
    }
    let Strategy {
        r#type,
        resources,
        requested_to_capacity_ratio: Ratio { shape },
    } = &mut fit.scoring_strategy;
    complete(resources, "scoringStrategy.resources", 100)?;
    let field = "scoringStrategy.requestedToCapacityRatio.shape";
    if shape.is_empty() == (*r#type == StrategyType::RequestedToCapacityRatio) {
        return Err(format!(
            "{field}: required for the type RequestedToCapacityRatio, and forbidden for other types"
        ));
    }
    let mut least = 0;
    for (index, point) in shape.iter().enumerate() {
        within(
            &format!("{field}[{index}].utilization"),
            point.utilization,
            least..=100,
        )?;
        within(
            &format!("{field}[{index}].score"),
            point.score,
            0..=SHAPE_SCORE_MAX,
        )?;
        least = point.utilization + 1;
    }
    Ok(Arc::new(fit))
}

/// Sets the defaults of a list of resources, and checks their weights.
pub(super) fn complete(
    resources: &mut Vec<Weighted>,
    field: &str,
    weight_max: i64,
) -> Result<(), String> {
    if resources.is_empty() {
        resources.extend(["cpu", "memory"].map(|name| Weighted {
            name: name.to_owned(),
            weight: 1,
        }));
    }
    for (index, Weighted { weight, .. }) in resources.iter_mut().enumerate() {
        *weight += i64::from(*weight == 0);
        within(&format!("{field}[{index}].weight"), *weight, 1..=weight_max)?;
    }
    Ok(())
}

/// The resources to score for a pod. Extended resources count only if the pod requests them.
pub(super) fn scored<'a>(resources: &'a [Weighted], pod: &PodInfo) -> Vec<Scored<'a>> {
    let scored = resources.iter().map(|Weighted { name, weight }| Scored {
        resource: Resource::named(name),
        asked: pod.resources.requests.get(name),
        weight: *weight,
    });
    let counts = |one: &Scored<'_>| matches!(one.resource, Resource::Standard(_)) || one.asked > 0;
    scored
        .filter(|one| one.resource != Resource::PODS)
        .filter(counts)
        .collect()
}

impl Plugin for Fit {
    fn events_to_register(&self) -> &'static [EventKind] {
        &[
            EventKind::Node,
            EventKind::PodRemoved,
            EventKind::Object("DeviceClass"),
        ]
    }

    fn is_helped_by(&self, pod: &PodInfo, event: ClusterEvent<'_>, _: &Snapshot) -> bool {
        let needs = self.needs(pod);
        let own = &pod.resources;
        match event {
            ClusterEvent::Node(node) => filter(&needs, node)
                .err()
                .is_none_or(|refusal| refusal.is_resolvable),
            ClusterEvent::PodRemoved(removed, node) => {
                let has_room = needs.iter().filter(|need| need.is_counted_by(node)).all(
                    |Need {
                         resource, amount, ..
                     }| {
                        let kept = node
                            .nominated_before(own)
                            .map(|other| other.requests.amount(*resource));
                        kept.fold(*amount, i64::saturating_add)
                            <= node.allocatable.amount(*resource) - node.requested.amount(*resource)
                    },
                );
                // A pod with a lower priority could have been a victim before.
                let has_victims = || {
                    node.pods()
                        .iter()
                        .any(|other| other.priority < own.priority)
                };
                has_room || (removed.priority >= own.priority && has_victims())
            }
            _ => needs.iter().any(|need| need.has_class),
        }
    }

    fn pre_filter<'a>(&'a self, cycle: Cycle<'a>) -> PreFilterResult<'a> {
        let needs = self.needs(cycle.pod);
        Ok(Some(Box::new(move |node| filter(&needs, node))))
    }

    fn pre_score<'a>(
        &'a self,
        Cycle { pod, .. }: Cycle<'a>,
        _: &[&NodeInfo],
    ) -> Option<NodeScore<'a>> {
        let strategy = &self.scoring_strategy;
        let scored = scored(&strategy.resources, pod);
        let non_zero = pod.resources.non_zero_requests;
        Some(Box::new(move |node| {
            let mut sum = 0;
            let mut weights = 0;
            for Scored {
                resource,
                asked,
                weight,
            } in &scored
            {
                let taken = match *resource {
                    Resource::Standard(index @ 0..2) => {
                        node.non_zero_requested[index].saturating_add(non_zero[index])
                    }
                    _ => node.requested.amount(*resource).saturating_add(*asked),
                };
                if let Some(score) = strategy.score(taken, node.allocatable.amount(*resource)) {
                    sum += score * weight;
                    weights += weight;
                }
            }
            let rounding = if strategy.r#type == StrategyType::RequestedToCapacityRatio {
                weights / 2
            } else {
                0
            };
            (sum + rounding).checked_div(weights).unwrap_or(0)
        }))
    }
}

impl Fit {
    fn needs<'a>(&self, pod: &'a PodInfo) -> Vec<Need<'a>> {
        let is_ignored = |name: &str| {
            let Some((group, _)) = name.split_once('/') else {
                return false;
            };
            self.ignored_resources.iter().any(|ignored| ignored == name)
                || self
                    .ignored_resource_groups
                    .iter()
                    .any(|ignored| ignored == group)
        };
        let need = |(name, amount)| {
            let reason = match name {
                "cpu" => "Insufficient cpu".into(),
                "memory" => "Insufficient memory".into(),
                _ => format!("Insufficient {name}").into(),
            };
            let has_class = self
                .providers
                .as_ref()
                .is_some_and(|providers| providers.class_of(name).is_some());
            Need {
                resource: Resource::named(name),
                amount,
                reason,
                has_class,
            }
        };
        pod.resources
            .requests
            .iter()
            .filter(|(name, _)| !is_ignored(name))
            .map(need)
            .collect()
    }
}

impl Need<'_> {
    fn is_counted_by(&self, node: &NodeInfo) -> bool {
        !self.has_class || node.allocatable.amount(self.resource) > 0
    }
}

fn filter(needs: &[Need<'_>], node: &NodeInfo) -> Verdict {
    let mut verdict = Ok(());
    if node.pods().len() as i64 >= node.allocatable.amount(Resource::PODS) {
        verdict = Err(Refusal::unschedulable("Too many pods"));
    }
    for Need {
        resource,
        amount,
        reason,
        ..
    } in needs.iter().filter(|need| need.is_counted_by(node))
    {
        let allocatable = node.allocatable.amount(*resource);
        if *amount > allocatable {
            Refusal::unresolvable(reason.clone()).add_to(&mut verdict);
        } else if *amount > allocatable - node.requested.amount(*resource) {
            Refusal::unschedulable(reason.clone()).add_to(&mut verdict);
        }
    }
    verdict
}

impl Strategy {
    /// The score for one resource; `None` if the resource does not count.
    fn score(&self, taken: i64, capacity: i64) -> Option<i64> {
        if capacity <= 0 {
            return None;
        }
        let percent = |amount: i64| amount.saturating_mul(SCORE_MAX) / capacity;
        match self.r#type {
            StrategyType::LeastAllocated => Some(percent((capacity - taken).max(0))),
            StrategyType::MostAllocated => Some(percent(taken.min(capacity))),
            StrategyType::RequestedToCapacityRatio => self
                .requested_to_capacity_ratio
                .at(percent(taken.min(capacity)))
                .filter(|score| *score > 0),
        }
    }
}

impl Ratio {
    /// Interpolates the score linearly between the points.
    fn at(&self, utilization: i64) -> Option<i64> {
        let score = |point: &ShapePoint| point.score * (SCORE_MAX / SHAPE_SCORE_MAX);
        let (below, above) = self.shape.split_at(
            self.shape
                .partition_point(|point| point.utilization < utilization),
        );
        let Some((from, to)) = below.last().zip(above.first()) else {
            return below.last().or(above.first()).map(score);
        };
        let rise = (score(to) - score(from)) * (utilization - from.utilization);
        Some(score(from) + rise / (to.utilization - from.utilization))
    }
}
