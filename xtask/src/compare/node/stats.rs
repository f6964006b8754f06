//! Compares the Summary API and the metrics for the pods of `stats.yaml`, field by field.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde::Deserialize;
use serde_json::{Value, json};
use skep_testkit::fleet::Fleet;
use skep_testkit::scraper::Scraper;

use super::{Difference, Facts, Side, items, load, matches, report, text};
use crate::shell::say;

/// The kubelet measures volumes at intervals of up to two minutes.
const WITHIN: Duration = Duration::from_secs(240);
/// Both need two samples for rates, and containerd measures layers every 10 seconds.
const SETTLE: Duration = Duration::from_secs(30);

#[derive(Deserialize)]
struct Cases {
    /// Pod specs by name.
    pods: BTreeMap<String, Value>,
    /// The families of `/metrics` whose values are compared. Of others, only type and labels are.
    values: Vec<String>,
    tolerances: Vec<Tolerance>,
    differences: Vec<Difference>,
}

/// Two numbers are equal if they are within `factor` of each other, or differ by at most `margin`.
#[derive(Deserialize)]
struct Tolerance {
    facts: Vec<String>,
    factor: f64,
    margin: f64,
}

/// A line of Prometheus' text format.
struct Sample<'a> {
    name: &'a str,
    labels: BTreeMap<&'a str, &'a str>,
    value: f64,
    has_timestamp: bool,
}

pub(super) fn run(fleet: &Fleet, sides: &[Side; 2]) -> Result<()> {
    let cases: Cases = load("stats.yaml")?;
    say(&format!("the stats of {} pods", cases.pods.len()));
    let pods = cases.pods.iter().map(|(name, spec)| {
        let mut spec = spec.clone();
        spec["nodeName"] = json!("NODE_NAME");
        spec["terminationGracePeriodSeconds"] = json!(1);
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec})
    });
    let pods: Vec<_> = pods.collect();
    let [ours, theirs] = sides.each_ref().map(|side| {
        side.send(fleet, "create", &pods)?;
        Scraper::new(fleet, &side.node)
    });
    let scrapers = [ours?, theirs?];
    for side in sides {
        let ready = [
            "wait",
            "--for=condition=Ready",
            "--timeout=5m",
            "pods",
            "--all",
        ];
        fleet.kubectl(&[&ready[..], &["-n", side.namespace]].concat())?;
    }

    std::thread::sleep(SETTLE);
    crate::demo::poll("the stats of volumes", WITHIN, || {
        std::thread::sleep(SETTLE / 6);
        let summary: Value = serde_json::from_str(&scrapers[1].get("/stats/summary")?)?;
        let mut pods = items(&summary["pods"]);
        Ok(pods.all(|pod| pod["volume"].is_array()).then_some(()))
    })?;
    let mut ours = facts(&scrapers[0], &sides[0], &cases)?;
    let theirs = facts(&scrapers[1], &sides[1], &cases)?;
    for side in sides {
        fleet.kubectl(&["delete", "pods", "--all", "-n", side.namespace])?;
    }

    for (name, value) in &mut ours {
        let tolerance = cases.tolerances.iter().find(|it| it.covers(name));
        if let Some((tolerance, other)) = tolerance.zip(theirs.get(name))
            && tolerance.allows(value, other)
        {
            value.clone_from(other);
        }
    }
    report(&ours, &theirs, &cases.differences).context("stats.yaml lists the differences in stats")
}

impl Tolerance {
    fn covers(&self, name: &str) -> bool {
        self.facts.iter().any(|pattern| matches(pattern, name))
    }

    fn allows(&self, ours: &str, theirs: &str) -> bool {
        let (Ok(a), Ok(b)) = (ours.parse::<f64>(), theirs.parse::<f64>()) else {
            return false;
        };
        (a - b).abs() <= self.margin || a.max(b) <= a.min(b) * self.factor
    }
}

fn facts(scraper: &Scraper<'_>, side: &Side, cases: &Cases) -> Result<Facts> {
    let mut facts = Facts::new();
    for (endpoint, path) in [
        ("summary", "/stats/summary/"),
        ("short-summary", "/stats/summary?only_cpu_and_memory=true"),
    ] {
        let summary: Value = serde_json::from_str(&scraper.get(path)?)?;
        add_fields(&format!("{endpoint} node"), &summary["node"], &mut facts);
        for pod in items(&summary["pods"]) {
            let name = text(&pod["podRef"]["name"]);
            add_fields(&format!("{endpoint} {name}"), pod, &mut facts);
        }
    }
    for endpoint in ["cadvisor", "resource", "probes"] {
        let metrics = scraper.get(&format!("/metrics/{endpoint}"))?;
        add_metrics(endpoint, &metrics, |_| true, &mut facts)?;
    }
    let has_values = |name: &str| cases.values.iter().any(|it| it == name);
    add_metrics("metrics", &scraper.get("/metrics")?, has_values, &mut facts)?;

    let general = |text: String| text.replace(side.namespace, "NAMESPACE");
    let general = facts
        .into_iter()
        .map(|(name, value)| (general(name), general(value)));
    Ok(general.collect())
}

/// Adds a fact for each scalar. Times become Unix seconds.
fn add_fields(path: &str, value: &Value, facts: &mut Facts) {
    match value {
        Value::Object(fields) => {
            for (key, field) in fields {
                add_fields(&format!("{path}.{key}"), field, facts);
            }
        }
        Value::Array(list) => {
            for item in list {
                add_fields(
                    &format!("{path}.{}", general(text(&item["name"]))),
                    item,
                    facts,
                );
            }
        }
        Value::String(text) => {
            let is_unique = path.ends_with(".uid") || path.ends_with(".nodeName");
            let shown = match text.parse::<jiff::Timestamp>() {
                Ok(time) => time.as_second().to_string(),
                Err(_) if is_unique => "SET".to_owned(),
                Err(_) => general(text).to_owned(),
            };
            facts.insert(path.to_owned(), shown);
        }
        other => drop(facts.insert(path.to_owned(), other.to_string())),
    }
}

fn general(name: &str) -> &str {
    if name.starts_with("kube-api-access") {
        "TOKEN"
    } else {
        name
    }
}

/// Adds the type and the label names of each family, and a fact for each series of some.
fn add_metrics(
    endpoint: &str,
    metrics: &str,
    has_values: impl Fn(&str) -> bool,
    facts: &mut Facts,
) -> Result<()> {
    let mut family = "";
    let mut seen = BTreeSet::new();
    for line in metrics.lines().filter(|line| !line.starts_with("# HELP")) {
        if let Some(about) = line.strip_prefix("# TYPE ") {
            let (name, kind) = about.split_once(' ').context("a type")?;
            facts.insert(format!("{endpoint} {name} type"), kind.to_owned());
            family = name;
            continue;
        }
        let mut sample = Sample::parse(line).with_context(|| format!("parse {line}"))?;
        ensure!(
            seen.insert((sample.name, sample.labels.clone())),
            "twice: {line}"
        );

        let names = sample.labels.keys().copied().filter(|name| *name != "le");
        let about = format!("{endpoint} {family}");
        facts.insert(format!("{about} labels"), Vec::from_iter(names).join(","));
        facts.insert(
            format!("{about} timestamp"),
            sample.has_timestamp.to_string(),
        );
        if has_values(family) {
            let owner = sample.take_owner();
            let labels = sample
                .labels
                .iter()
                .map(|(name, value)| format!(" {name}={value}"));
            let name = format!(
                "{endpoint} {} {owner}{}",
                sample.name,
                String::from_iter(labels)
            );
            facts.insert(name, sample.value.to_string());
        }
    }
    Ok(())
}

impl<'a> Sample<'a> {
    fn parse(line: &'a str) -> Option<Self> {
        let (name, labels, rest) = match line.split_once('{') {
            Some((name, rest)) => rest
                .rsplit_once('}')
                .map(|(labels, rest)| (name, labels, rest)),
            None => line.split_once(' ').map(|(name, rest)| (name, "", rest)),
        }?;
        let labels = labels.strip_suffix('"').unwrap_or(labels).split("\",");
        let mut numbers = rest.split_whitespace();
        Some(Self {
            name,
            labels: labels.filter_map(|pair| pair.split_once("=\"")).collect(),
            value: numbers.next()?.parse().ok()?,
            has_timestamp: numbers.next().is_some(),
        })
    }

    /// Removes the labels that differ between the sides, and returns what the series describes:
    /// `POD/CONTAINER`, `POD/sandbox`, `POD/`, `cgroup:NAME` with the last name in its path, or
    /// `node`.
    fn take_owner(&mut self) -> String {
        let [id, name, pod, container, ..] = ["id", "name", "pod", "container", "pod_uid", "uid"]
            .map(|label| self.labels.remove(label).unwrap_or_default());
        self.labels.retain(|_, value| !value.is_empty());
        match (pod, container) {
            ("", _) if id.len() <= 1 => "node".to_owned(),
            ("", _) => format!("cgroup:{}", id.rsplit('/').next().unwrap_or_default()),
            _ if !id.contains(name) => format!("{pod}/{container} in another's cgroup"),
            (_, "") if !name.is_empty() => format!("{pod}/sandbox"),
            _ => format!("{pod}/{container}"),
        }
    }
}
