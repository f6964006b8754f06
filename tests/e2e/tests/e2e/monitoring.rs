//! Monitoring: metrics, `kubectl top`, and pod logs. Other tests call these checks on their
//! clusters.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result};

use skep_e2e::{TestCluster, WITHIN};
use skep_testkit::wait_until;

const DOCUMENT: &str = include_str!("../../../../docs/reference/metrics.md");

/// Type and labels of a metric.
type Metrics = BTreeMap<String, (String, BTreeSet<String>)>;

/// The table's rows: name, type, labels, meaning. A name with a star is only there after something
/// has happened.
fn documented() -> (Metrics, BTreeSet<String>) {
    let mut all = Metrics::new();
    let mut rare = BTreeSet::new();
    for row in DOCUMENT.lines().filter(|line| line.starts_with("| `")) {
        let cells: Vec<&str> = row.split('|').map(str::trim).collect();
        let name = cells[1].trim_end_matches('*').trim_matches('`').to_owned();
        let labels = cells[3]
            .split(", ")
            .filter(|label| !label.is_empty())
            .map(str::to_owned)
            .collect();
        if cells[1].ends_with('*') {
            rare.insert(name.clone());
        }
        all.insert(name, (cells[2].to_owned(), labels));
    }
    (all, rare)
}

/// Adds the metrics of an answer in Prometheus' text format.
fn read(text: &str, all: &mut Metrics) {
    let mut name = "";
    for line in text.lines() {
        if let Some(about) = line.strip_prefix("# TYPE ") {
            let (of, kind) = about.split_once(' ').unwrap_or_default();
            name = of;
            all.entry(name.to_owned()).or_default().0 = kind.to_owned();
        } else if let (Some(open), false) = (line.find('{'), line.starts_with('#')) {
            // Values end with a quote, names follow a comma or the brace.
            let labels = line[open + 1..]
                .split("\",")
                .filter_map(|pair| pair.split_once("=\""))
                .map(|(label, _)| label);
            let labels = labels.filter(|label| *label != "le").map(str::to_owned);
            all.entry(name.to_owned()).or_default().1.extend(labels);
        }
    }
}

/// Compares `docs/reference/metrics.md` with what a server and a node answer.
pub(crate) fn check_metrics(test: &TestCluster, node: &str) -> Result<()> {
    let kubectl = |args: &[&str]| test.cluster.kubectl(args);
    let mut answered = Metrics::new();
    read(&kubectl(&["get", "--raw", "/metrics"])?, &mut answered);
    for path in [
        "metrics",
        "metrics/cadvisor",
        "metrics/probes",
        "metrics/resource",
        "metrics/slis",
    ] {
        read(
            &kubectl(&[
                "get",
                "--raw",
                &format!("/api/v1/nodes/{node}/proxy/{path}"),
            ])?,
            &mut answered,
        );
    }
    let (documented, rare) = documented();
    for (name, of) in &answered {
        assert_eq!(
            documented.get(name),
            Some(of),
            "{name} in docs/reference/metrics.md"
        );
    }
    let missing: Vec<_> = documented
        .keys()
        .filter(|name| !answered.contains_key(*name) && !rare.contains(*name))
        .collect();
    assert_eq!(
        missing,
        Vec::<&String>::new(),
        "metrics that are documented only"
    );
    Ok(())
}

/// `kubectl top` shows the node and a pod.
pub(crate) fn check_top(test: &TestCluster, node: &str, pod: &str) -> Result<()> {
    let nodes = test.cluster.kubectl(&["top", "nodes", "--no-headers"])?;
    assert!(nodes.starts_with(node), "{nodes}");
    let pods = test.cluster.kubectl(&["top", "pods", "--no-headers"])?;
    let row = pods
        .lines()
        .find(|row| row.starts_with(pod))
        .context("the pod is measured")?;
    assert!(row.trim_end().ends_with("Mi"), "{row}");
    Ok(())
}

/// An autoscaler adds a pod, because the existing one exceeds its memory target.
pub(crate) fn check_autoscaler(test: &TestCluster) -> Result<()> {
    const SCALED: &str = r#"
apiVersion: apps/v1
kind: Deployment
metadata: {name: scaled}
spec:
  selector: {matchLabels: {app: scaled}}
  template:
    metadata: {labels: {app: scaled}}
    spec:
      terminationGracePeriodSeconds: 1
      containers: [{name: c, image: "busybox:1", command: [sleep, "1000"]}]
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {name: scaled}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: scaled}
  maxReplicas: 2
  metrics: [{type: Resource, resource: {name: memory, target: {type: AverageValue, averageValue: 1k}}}]
"#;
    test.apply(SCALED)?;
    test.wait_for(
        &[
            "deployment",
            "scaled",
            "-o",
            "jsonpath={.status.readyReplicas}",
        ],
        |ready| ready == "2",
    )?;
    test.with_file("delete", SCALED, &[])?;
    Ok(())
}

/// The logs of a pod that was deleted are still there.
pub(crate) fn check_logs_of_gone_pod(test: &TestCluster, pod: &str, line: &str) -> Result<()> {
    wait_until("the log of a pod that is gone", WITHIN, || {
        let lines =
            test.cluster
                .kubectl(&["get", "--raw", "/api/v1/namespaces/default/pods/-/log"])?;
        let mut lines = lines
            .lines()
            .filter_map(|line| serde_json::from_str::<serde_json::Value>(line).ok());
        Ok(lines.any(|found| found["pod"] == pod && found["text"] == line))
    })
}
