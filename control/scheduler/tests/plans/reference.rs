//! A reference scheduler, written to be obviously correct: it has no index and no state, reads
//! JSON, and recounts everything for each node. It supports what `RandomObjects` generates.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";
const MIB: i64 = 1 << 20;

#[derive(Clone, Default)]
pub(crate) struct Cluster<'a> {
    pub(crate) nodes: Vec<&'a Value>,
    /// Each with the name of its node, which may be gone.
    pub(crate) pods: Vec<(&'a Value, &'a str)>,
    pub(crate) nominated: Vec<(&'a Value, &'a str)>,
    /// The label `team` of each namespace.
    pub(crate) teams: BTreeMap<&'a str, &'a str>,
}

pub(crate) fn name(object: &Value) -> &str {
    object["metadata"]["name"].as_str().unwrap()
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

fn label<'a>(object: &'a Value, key: &Value) -> Option<&'a str> {
    object["metadata"]["labels"][key.as_str().unwrap()].as_str()
}

fn priority(pod: &Value) -> i64 {
    pod["spec"]["priority"].as_i64().unwrap()
}

fn amount(quantity: &Value) -> Option<i64> {
    quantity
        .as_str()?
        .trim_end_matches(char::is_alphabetic)
        .parse()
        .ok()
}

fn request(pod: &Value, resource: &str) -> Option<i64> {
    amount(&pod["spec"]["containers"][0]["resources"]["requests"][resource])
}

fn allocatable(node: &Value, resource: &str) -> i64 {
    amount(&node["status"]["allocatable"][resource]).unwrap()
}

fn matches(selector: &Value, object: &Value) -> bool {
    let mut wanted = selector["matchLabels"].as_object().into_iter().flatten();
    wanted.all(|(key, value)| object["metadata"]["labels"][key] == *value)
        && items(&selector["matchExpressions"]).iter().all(|one| {
            (label(object, &one["key"]) == one["values"][0].as_str()) == (one["operator"] == "In")
        })
}

fn is_selected(pod: &Value, node: &Value) -> bool {
    pod["spec"]["nodeSelector"].is_null() || node["metadata"]["labels"]["disk"] == "ssd"
}

fn is_repelled(pod: &Value, node: &Value, effect: &str) -> bool {
    node["spec"]["taints"][0]["effect"] == effect && pod["spec"]["tolerations"].is_null()
}

fn terms<'a>(pod: &'a Value, kind: &str, how: &str) -> &'a [Value] {
    items(&pod["spec"]["affinity"][kind][how])
}

fn constraints<'a>(pod: &'a Value, when: &str) -> Vec<&'a Value> {
    items(&pod["spec"]["topologySpreadConstraints"])
        .iter()
        .filter(|one| one["whenUnsatisfiable"] == when)
        .collect()
}

fn has_labels(node: &Value, constraints: &[&Value]) -> bool {
    constraints
        .iter()
        .all(|one| label(node, &one["topologyKey"]).is_some())
}

fn share_domain(term: &Value, a: &Value, b: &Value) -> bool {
    label(a, &term["topologyKey"]).is_some()
        && label(a, &term["topologyKey"]) == label(b, &term["topologyKey"])
}

impl<'a> Cluster<'a> {
    pub(crate) fn fits(&self, pod: &Value, node: &Value) -> bool {
        let mut crowded = self.clone();
        let is_before =
            |(other, on): &&(&Value, &str)| *on == name(node) && priority(other) >= priority(pod);
        crowded.pods.extend(self.nominated.iter().filter(is_before));
        [self, &crowded].iter().all(|cluster| {
            node["spec"]["unschedulable"] == false
                && is_selected(pod, node)
                && !is_repelled(pod, node, "NoSchedule")
                && cluster.has_room(pod, node)
                && cluster.is_spread(pod, node)
                && cluster.has_right_neighbours(pod, node)
        })
    }

    /// The total score of each node that fits.
    pub(crate) fn totals(&self, pod: &Value) -> BTreeMap<&'a str, i64> {
        let nodes: Vec<_> = self
            .nodes
            .iter()
            .copied()
            .filter(|node| self.fits(pod, node))
            .collect();
        let range = |score: &dyn Fn(&Value) -> Option<i64>| {
            let scores = nodes.iter().filter_map(|node| score(node));
            (scores.clone().min().unwrap_or(0), scores.max().unwrap_or(0))
        };
        let preferred = |node: &Value| {
            terms(pod, "nodeAffinity", PREFERRED)
                .iter()
                .any(|term| matches(&term["preference"], node))
        };
        let (least_near, most_near) = range(&|node| Some(self.nearness(pod, node)));
        let (least_crowded, most_crowded) = range(&|node| self.crowding(pod, node, &nodes));
        let total = |node: &Value| {
            let taints = if is_repelled(pod, node, "PreferNoSchedule") {
                0
            } else {
                100
            };
            let near = (self.nearness(pod, node) - least_near) as f64
                / (most_near - least_near).max(1) as f64;
            let spread = match self.crowding(pod, node, &nodes) {
                None => 0,
                Some(_) if most_crowded == 0 => 100,
                Some(own) => 100 * (most_crowded + least_crowded - own) / most_crowded,
            };
            3 * taints
                + 2 * (100 * i64::from(preferred(node)) + (100.0 * near) as i64 + spread)
                + self.free_share(pod, node)
                + self.balance(pod, node)
                + self.image_score(pod, node)
        };
        nodes.iter().map(|node| (name(node), total(node))).collect()
    }

    /// The victims on a node: all lower-priority pods, of which the most important are reprieved as
    /// long as the pod fits.
    pub(crate) fn victims(&self, pod: &Value, node: &Value) -> Option<Vec<&'a str>> {
        let mut rest = self.clone();
        let mut lower: Vec<_> = rest
            .pods
            .extract_if(.., |(other, on)| {
                *on == name(node) && priority(other) < priority(pod)
            })
            .collect();
        // Preemption cannot satisfy a required pod affinity.
        if !rest.fits(pod, node)
            || !(self.is_near(pod, node) || !self.has_room(pod, node) || !self.is_spread(pod, node))
        {
            return None;
        }
        lower.sort_by_key(|(other, _)| (-priority(other), other["status"]["startTime"].as_str()));
        let mut victims = Vec::new();
        for other in lower {
            rest.pods.push(other);
            if !rest.fits(pod, node) {
                victims.push(name(rest.pods.pop().unwrap().0));
            }
        }
        Some(victims)
    }

    /// The pods on nodes that exist, with their nodes.
    fn placed(&self) -> impl Iterator<Item = (&'a Value, &'a Value)> {
        self.pods.iter().filter_map(|(pod, on)| {
            Some((*pod, *self.nodes.iter().find(|node| name(node) == *on)?))
        })
    }

    fn on(&self, node: &Value) -> impl Iterator<Item = &'a Value> {
        self.pods
            .iter()
            .filter(move |(_, on)| *on == name(node))
            .map(|(pod, _)| *pod)
    }

    fn requested(&self, node: &Value, resource: &str, unasked: i64) -> i64 {
        self.on(node)
            .map(|pod| request(pod, resource).unwrap_or(unasked))
            .sum()
    }

    fn has_room(&self, pod: &Value, node: &Value) -> bool {
        let has_port = |pod: &Value| pod["spec"]["containers"][0]["ports"].is_array();
        let has = |name| {
            request(pod, name)
                .is_none_or(|own| own + self.requested(node, name, 0) <= allocatable(node, name))
        };
        (self.on(node).count() as i64) < allocatable(node, "pods")
            && has("cpu")
            && has("memory")
            && !(has_port(pod) && self.on(node).any(has_port))
    }

    /// The pods of a constraint in each of its domains.
    fn domains(&self, pod: &Value, constraint: &Value, all: &[&Value]) -> BTreeMap<&'a str, i64> {
        let mut domains = BTreeMap::new();
        for node in &self.nodes {
            if has_labels(node, all)
                && (constraint["nodeAffinityPolicy"] == "Ignore" || is_selected(pod, node))
                && (constraint["nodeTaintsPolicy"] == "Ignore"
                    || !is_repelled(pod, node, "NoSchedule"))
            {
                let counts = |other: &&Value| {
                    other["metadata"]["namespace"] == pod["metadata"]["namespace"]
                        && other["metadata"]["deletionTimestamp"].is_null()
                        && matches(&constraint["labelSelector"], other)
                };
                let domain = label(node, &constraint["topologyKey"]).unwrap();
                *domains.entry(domain).or_default() += self.on(node).filter(counts).count() as i64;
            }
        }
        domains
    }

    fn is_spread(&self, pod: &Value, node: &Value) -> bool {
        let all = constraints(pod, "DoNotSchedule");
        has_labels(node, &all)
            && all.iter().all(|one| {
                let domains = self.domains(pod, one, &all);
                let has_enough = domains.len() as u64 >= one["minDomains"].as_u64().unwrap_or(1);
                let fewest = if has_enough {
                    *domains.values().min().unwrap()
                } else {
                    0
                };
                let own = domains[label(node, &one["topologyKey"]).unwrap()];
                own + i64::from(matches(&one["labelSelector"], pod)) - fewest
                    <= one["maxSkew"].as_i64().unwrap()
            })
    }

    /// `None` without constraints, and for a node that lacks one of their labels.
    fn crowding(&self, pod: &Value, node: &Value, feasible: &[&Value]) -> Option<i64> {
        let all = constraints(pod, "ScheduleAnyway");
        if all.is_empty() || !has_labels(node, &all) {
            return None;
        }
        let part = |one: &&Value| {
            let key = &one["topologyKey"];
            let scored = feasible.iter().filter(|node| has_labels(node, &all));
            let domains = scored
                .map(|node| label(node, key))
                .collect::<BTreeSet<_>>()
                .len();
            let pods = self.domains(pod, one, &all)[label(node, key).unwrap()];
            pods as f64 * (domains as f64 + 2.0).ln() + (one["maxSkew"].as_f64().unwrap() - 1.0)
        };
        Some(all.iter().map(part).sum::<f64>().round() as i64)
    }

    /// Whether a term of the pod `owner` selects another pod.
    fn selects(&self, owner: &Value, term: &Value, other: &Value) -> bool {
        let namespace = &other["metadata"]["namespace"];
        let team = &term["namespaceSelector"]["matchLabels"]["team"];
        let is_in_namespace = match (&term["namespaces"][0], &term["namespaceSelector"]) {
            (Value::Null, Value::Null) => *namespace == owner["metadata"]["namespace"],
            (Value::Null, _) => team.is_null() || team == self.teams[namespace.as_str().unwrap()],
            (listed, _) => listed == namespace,
        };
        is_in_namespace && matches(&term["labelSelector"], other)
    }

    fn is_near(&self, pod: &Value, node: &Value) -> bool {
        let near = terms(pod, "podAffinity", REQUIRED);
        let is_wanted = |other: &Value| near.iter().all(|term| self.selects(pod, term, other));
        let has_label = |node: &Value, term: &Value| label(node, &term["topologyKey"]).is_some();
        let wanted: Vec<_> = self
            .placed()
            .filter(|(other, _)| is_wanted(other))
            .map(|(_, on)| on)
            .collect();
        let is_first = is_wanted(pod)
            && !wanted
                .iter()
                .any(|on| near.iter().any(|term| has_label(on, term)));
        near.iter().all(|term| {
            (is_first && has_label(node, term))
                || wanted.iter().any(|on| share_domain(term, on, node))
        })
    }

    fn has_right_neighbours(&self, pod: &Value, node: &Value) -> bool {
        let avoids = |owner: &Value, other: &Value, on: &Value| {
            let mut apart = terms(owner, "podAntiAffinity", REQUIRED).iter();
            apart.any(|term| self.selects(owner, term, other) && share_domain(term, on, node))
        };
        self.is_near(pod, node)
            && !self
                .placed()
                .any(|(other, on)| avoids(pod, other, on) || avoids(other, pod, on))
    }

    fn nearness(&self, pod: &Value, node: &Value) -> i64 {
        let mut sum = 0;
        for (other, on) in self.placed() {
            let holds = |owner, term, selected| {
                i64::from(self.selects(owner, term, selected) && share_domain(term, on, node))
            };
            for (owner, selected) in [(pod, other), (other, pod)] {
                for (kind, sign) in [("podAffinity", 1), ("podAntiAffinity", -1)] {
                    for term in terms(owner, kind, PREFERRED) {
                        sum += sign
                            * term["weight"].as_i64().unwrap()
                            * holds(owner, &term["podAffinityTerm"], selected);
                    }
                }
            }
            sum += terms(other, "podAffinity", REQUIRED)
                .iter()
                .map(|term| holds(other, term, pod))
                .sum::<i64>();
        }
        sum
    }

    fn free_share(&self, pod: &Value, node: &Value) -> i64 {
        let free = |resource, unasked| {
            let taken =
                self.requested(node, resource, unasked) + request(pod, resource).unwrap_or(unasked);
            (allocatable(node, resource) - taken).max(0) * 100 / allocatable(node, resource)
        };
        (free("cpu", 100) + free("memory", 200)) / 2
    }

    fn balance(&self, pod: &Value, node: &Value) -> i64 {
        let evenness = |pods: i64| {
            let share = |resource| {
                let taken = self.requested(node, resource, 0) + pods * request(pod, resource)?;
                Some((taken as f64 / allocatable(node, resource) as f64).min(1.0))
            };
            Some(((1.0 - (share("cpu")? - share("memory")?).abs() / 2.0) * 100.0) as i64)
        };
        evenness(1)
            .zip(evenness(0))
            .map_or(0, |(with, without)| 50 + (50 + with - without) / 2)
    }

    fn image_score(&self, pod: &Value, node: &Value) -> i64 {
        let has = |node: &Value| {
            node["status"]["images"][0]["names"][0] == pod["spec"]["containers"][0]["image"]
        };
        let share =
            self.nodes.iter().filter(|node| has(node)).count() as f64 / self.nodes.len() as f64;
        let bytes = if has(node) {
            ((900 * MIB) as f64 * share) as i64
        } else {
            0
        };
        100 * (bytes.max(23 * MIB) - 23 * MIB) / (977 * MIB)
    }
}
