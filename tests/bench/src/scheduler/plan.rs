//! The pure plan on one thread: all that the loop does for a decoded pod, without the queue and the
//! API.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use skep_codec::from_value;
use skep_scheduler::{
    Budgets, Candidate, Config, Cycle, Handle, Hints, PodInfo, Profile, Snapshot, default_plugins, plan,
    plan_preemption,
};

use super::workload::{Scenario, Workload, node, node_name, pod_name};

/// With churn, a node is replaced and a pod is deleted after this many pods.
const CHURN_EVERY: usize = 100;

/// Pods per second.
pub(super) fn rate(workload: Workload) -> Result<f64> {
    let profile = Profile::all(&Config::default(), &default_plugins(), &Handle::default())?.remove(0);
    let (mut snapshot, nodes) = (Snapshot::default(), workload.size.nodes);
    for number in 0..nodes {
        snapshot.set_node(&from_value(node(number))?);
    }
    let decoded = |number| {
        let mut pod = workload.pod(number);
        pod["metadata"]["uid"] = pod_name(number).into();
        from_value(pod).map(Arc::new)
    };
    for number in 0..workload.first_pending() {
        snapshot.assume(&PodInfo::new(decoded(number)?), &node_name(number % nodes));
    }
    let (mut hints, mut spent) = (Hints::default(), Duration::ZERO);
    for number in (workload.first_pending()..).take(workload.pending()) {
        let pod = decoded(number)?;
        let churns = workload.scenario == Scenario::Churn && number % CHURN_EVERY == CHURN_EVERY - 1;
        let new_node = churns.then(|| from_value(node(nodes + number / CHURN_EVERY))).transpose()?;
        let began = Instant::now();
        if let Some(new_node) = &new_node {
            snapshot.remove_node(&node_name(number / CHURN_EVERY));
            snapshot.set_node(new_node);
            snapshot.remove_pod(&pod_name(number / 2));
        }
        hints = hints.next(schedule(&profile, &mut snapshot, &PodInfo::new(Arc::clone(&pod)), hints)?);
        spent += began.elapsed();
    }
    Ok(workload.pending() as f64 / spent.as_secs_f64())
}

/// Places a pod. Victims are gone at once. Returns how many nodes were evaluated.
fn schedule(profile: &Profile, snapshot: &mut Snapshot, pod: &PodInfo, hints: Hints) -> Result<usize> {
    let state = &profile.observe(pod);
    let result = match plan(profile, Cycle { pod, state, snapshot }, hints) {
        Ok(result) => result,
        Err(error) => {
            let cycle = Cycle { pod, state, snapshot };
            let candidates = plan_preemption(profile, cycle, &error, &Budgets::default(), hints.seed as usize);
            let candidates = candidates.map_err(|why| anyhow!("{error} {why}"))?;
            let best = candidates.into_iter().min_by_key(Candidate::cost).context("no candidate")?;
            best.victims.iter().for_each(|victim| snapshot.remove_pod(&victim.uid));
            snapshot.nominate(pod, &best.node);
            plan(profile, Cycle { pod, state, snapshot }, hints).map_err(|error| anyhow!("{error}"))?
        }
    };
    snapshot.assume(pod, &result.node);
    Ok(result.evaluated)
}
