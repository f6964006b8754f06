//! NodeResourcesBalancedAllocation.

use std::sync::Arc;

use serde::Deserialize;

use super::fit::{Scored, Weighted, complete, scored};
use crate::framework::{Cycle, NodeScore, Plugin, SCORE_MAX};
use crate::handle::Handle;
use crate::node_info::NodeInfo;
use crate::profile::{Args, Made};

/// Prefers nodes whose resources are used more evenly with the pod than without it.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct BalancedAllocation {
    resources: Vec<Weighted>,
}

pub(super) fn make(args: &Args, _: &Handle) -> Made {
    let mut plugin: BalancedAllocation = args.parse()?;
    complete(&mut plugin.resources, "resources", 1)?;
    Ok(Arc::new(plugin))
}

impl Plugin for BalancedAllocation {
    fn pre_score<'a>(&'a self, cycle: Cycle<'a>, _: &[&NodeInfo]) -> Option<NodeScore<'a>> {
        let scored = scored(&self.resources, cycle.pod);
        if scored.iter().all(|one| one.asked == 0) {
            return None;
        }
        Some(Box::new(move |node| {
            let gain = balance(&scored, node, 1) - balance(&scored, node, 0);
            SCORE_MAX / 2 + (SCORE_MAX / 2 + gain) / 2
        }))
    }
}

/// 100 if all resources are equally utilized, and less by their standard deviation. `pods` is 1
/// with the pod, and 0 without it.
#[inline]
fn balance(scored: &[Scored<'_>], node: &NodeInfo, pods: i64) -> i64 {
    let share = |Scored {
                     resource, asked, ..
                 }: &Scored<'_>| {
        let taken = node.requested.amount(*resource);
        let capacity = node.allocatable.amount(*resource);
        (capacity > 0)
            .then(|| (taken.saturating_add(asked * pods) as f64 / capacity as f64).min(1.0))
    };
    let deviation = match scored {
        [a, b] => share(a)
            .zip(share(b))
            .map_or(0.0, |(a, b)| (a - b).abs() / 2.0),
        _ => deviation(&scored.iter().filter_map(share).collect::<Vec<_>>()),
    };
    ((1.0 - deviation) * SCORE_MAX as f64) as i64
}

fn deviation(shares: &[f64]) -> f64 {
    let count = shares.len().max(1) as f64;
    let mean = shares.iter().sum::<f64>() / count;
    (shares
        .iter()
        .map(|share| (share - mean).powi(2))
        .sum::<f64>()
        / count)
        .sqrt()
}
