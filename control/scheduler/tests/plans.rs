//! Compares the plan with a simple reference, on small random clusters that keep changing. The
//! snapshot sees each change once and is never rebuilt, so this also tests its indexes and views.

#![allow(clippy::unwrap_used, missing_docs)]

#[path = "plans/reference.rs"]
mod reference;

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::{Value, json};
use skep_codec::from_value;
use skep_scheduler::{
    Budgets, Config, Cycle, Handle, Hints, PodInfo, Profile, Snapshot, default_plugins, explain,
    plan, plan_preemption,
};
use skep_testkit::scheduling::{NAMESPACES, RandomObjects};

use reference::name;

const STEPS: usize = 60;

struct World {
    random: RandomObjects,
    snapshot: Snapshot,
    nodes: BTreeMap<String, Value>,
    /// Each with the name of its node.
    pods: Vec<(Value, String)>,
    nominated: Vec<(Value, String)>,
    teams: BTreeMap<&'static str, &'static str>,
    /// Earlier pods, which recur under other names and reuse the existing views.
    templates: Vec<Value>,
}

#[derive(Debug, Default)]
struct Seen {
    bound: usize,
    preempting: usize,
    unschedulable: usize,
}

fn info(pod: &Value) -> PodInfo {
    PodInfo::new(Arc::new(from_value(pod.clone()).unwrap()))
}

impl World {
    fn new(seed: u64) -> Self {
        let mut world = Self {
            random: RandomObjects::new(seed),
            snapshot: Snapshot::default(),
            nodes: BTreeMap::new(),
            pods: Vec::new(),
            nominated: Vec::new(),
            teams: BTreeMap::new(),
            templates: Vec::new(),
        };
        NAMESPACES
            .into_iter()
            .for_each(|(namespace, team)| world.set_team(namespace, team));
        (0..5).for_each(|number| world.set_node(format!("n{number}")));
        world
    }

    fn set_team(&mut self, namespace: &'static str, team: &'static str) {
        self.snapshot.set_namespace(
            namespace,
            Some([("team".to_owned(), team.to_owned())].into()),
        );
        self.teams.insert(namespace, team);
    }

    fn set_node(&mut self, name: String) {
        let node = self.random.node(&name);
        self.snapshot.set_node(&from_value(node.clone()).unwrap());
        self.nodes.insert(name, node);
    }

    /// Changes something, or nothing.
    fn change(&mut self) {
        let node = format!("n{}", self.random.below(7));
        let pod = (!self.pods.is_empty()).then(|| self.random.below(self.pods.len()));
        match (self.random.below(24), pod) {
            (0 | 1, _) => self.set_node(node),
            (2, _) => {
                self.snapshot.remove_node(&node);
                self.nodes.remove(&node);
            }
            (3, _) => {
                let namespace = NAMESPACES[self.random.below(2)].0;
                let team = NAMESPACES[self.random.below(2)].1;
                self.set_team(namespace, team);
            }
            (4..8, Some(pod)) => self
                .snapshot
                .remove_pod(name(&self.pods.swap_remove(pod).0)),
            (kind @ (8 | 9), Some(pod)) => {
                let (pod, node) = &mut self.pods[pod];
                match kind {
                    8 => pod["metadata"]["labels"]["app"] = "b".into(),
                    _ => pod["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z".into(),
                }
                self.snapshot.assume(&info(pod), node);
            }
            (10..13, _) => self
                .nominated
                .pop()
                .iter()
                .for_each(|(pod, _)| self.snapshot.remove_pod(name(pod))),
            _ => {}
        }
    }

    fn new_pod(&mut self, step: usize) -> Value {
        let template = self.random.below(2 * self.templates.len() + 1);
        let mut pod = self
            .templates
            .get(template)
            .cloned()
            .unwrap_or_else(|| self.random.pod(""));
        self.templates.push(pod.clone());
        pod["metadata"]["name"] = format!("p{step}").into();
        pod["metadata"]["uid"] = format!("p{step}").into();
        pod["status"] =
            json!({"startTime": format!("2026-01-01T00:{:02}:{:02}Z", step / 60, step % 60)});
        pod
    }

    /// Compares both results for a pod, and applies the plan.
    fn schedule(&mut self, profile: &Profile, pod: Value, seen: &mut Seen, context: &str) {
        let cluster = reference::Cluster {
            nodes: self.nodes.values().collect(),
            pods: self
                .pods
                .iter()
                .map(|(pod, node)| (pod, node.as_str()))
                .collect(),
            nominated: self
                .nominated
                .iter()
                .map(|(pod, node)| (pod, node.as_str()))
                .collect(),
            teams: self.teams.clone(),
        };
        let info = info(&pod);
        let budgets = Budgets::default();
        let expected = cluster.totals(&pod);
        let cycle = Cycle {
            pod: &info,
            state: &profile.observe(&info),
            snapshot: &self.snapshot,
        };
        let explained = explain(profile, cycle, &budgets);
        let totals = explained
            .nodes
            .iter()
            .filter_map(|node| Some((node.name.as_str(), node.total?)));
        assert_eq!(
            totals.collect::<BTreeMap<_, _>>(),
            expected,
            "{context}: {pod}\n{explained:#?}"
        );
        let error = match plan(
            profile,
            cycle,
            Hints {
                start: self.random.below(9),
                seed: self.random.below(9) as u64,
            },
        ) {
            Ok(result) => {
                assert_eq!(
                    expected.get(result.node.as_str()),
                    expected.values().max(),
                    "{context}"
                );
                self.snapshot.assume(&info, &result.node);
                self.pods.push((pod, result.node));
                return seen.bound += 1;
            }
            Err(error) => error,
        };
        assert!(expected.is_empty(), "{context}: {error}");
        let expected = cluster
            .nodes
            .iter()
            .filter_map(|node| Some((name(node), cluster.victims(&pod, node)?)));
        let candidates = plan_preemption(profile, cycle, &error, &budgets, 0).unwrap_or_default();
        let found = candidates.iter().map(|one| {
            (
                one.node.as_str(),
                one.victims.iter().map(|pod| &*pod.uid).collect(),
            )
        });
        assert_eq!(
            found.collect::<BTreeMap<_, Vec<_>>>(),
            expected.collect(),
            "{context}: {pod}"
        );
        let Some(candidate) = candidates.into_iter().next() else {
            return seen.unschedulable += 1;
        };
        candidate
            .victims
            .iter()
            .for_each(|victim| self.snapshot.remove_pod(&victim.uid));
        self.pods.retain(|(other, _)| {
            candidate
                .victims
                .iter()
                .all(|victim| *victim.uid != *name(other))
        });
        self.snapshot.nominate(&info, &candidate.node);
        self.nominated.push((pod, candidate.node));
        seen.preempting += 1;
    }
}

/// `SKEP_SEEDS` sets the number of clusters.
#[test]
fn filters_scores_and_victims_are_those_of_the_reference() {
    let seeds = std::env::var("SKEP_SEEDS").map_or(20, |seeds| seeds.parse().unwrap());
    let profile = Profile::all(&Config::default(), &default_plugins(), &Handle::default())
        .unwrap()
        .remove(0);
    let mut seen = Seen::default();
    for seed in 0..seeds {
        let mut world = World::new(seed);
        for step in 0..STEPS {
            world.change();
            let pod = world.new_pod(step);
            world.schedule(
                &profile,
                pod,
                &mut seen,
                &format!("seed {seed}, step {step}"),
            );
        }
    }
    println!("{seen:?}");
    assert!(
        seen.bound.min(seen.preempting).min(seen.unschedulable) > seeds as usize,
        "too easy: {seen:?}"
    );
}
