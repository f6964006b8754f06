//! Near backends come first, and a backup last.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};
use serde_json::{Value, json};
use skep_e2e::{TestFleet, WITHIN};
use skep_testkit::fleet::Options;
use skep_testkit::wait_until;

use super::{POLICY, Stage};

const EXAMPLE: &str = include_str!("../../../../../deploy/examples/tiers.yaml");
const REQUESTS: [&str; 4] = ["--count", "220", "--timeout-ms", "30000"];

#[test]
fn zones_spill_their_excess_and_a_backup_outlives_a_node() -> Result<()> {
    let test = TestFleet::start(
        "e2e-tiers",
        Options {
            nodes: 3,
            ..Options::default()
        },
    )?;
    let nodes = test.fleet.nodes();
    for node in &nodes {
        test.fleet.kubectl(&[
            "label",
            "node",
            node,
            &format!("topology.kubernetes.io/zone={node}"),
        ])?;
    }
    // The last line is in the backup's pod template.
    test.apply(&format!("{EXAMPLE}      nodeName: {}\n", nodes[0]))?;
    let target = test.fleet.kubectl(&[
        "get",
        "service",
        "web",
        "-o",
        "jsonpath={.spec.clusterIP}:80",
    ])?;
    let mut stage = Stage {
        test,
        node: String::new(),
        target,
        service: "default/web:http",
    };
    for (annotation, expected) in [
        ("backup=web", "must be the name of another Service"),
        ("lb-algorithm=maglev", "must be random or round-robin"),
    ] {
        let error = format!(
            "{:#}",
            stage.annotate("service/web", annotation).unwrap_err()
        );
        assert!(error.contains(expected), "{error}");
    }
    // This makes the counts exact.
    stage.annotate("service/web", "lb-algorithm=round-robin")?;
    four_four_and_three(&mut stage, &nodes)?;
    stage.node.clone_from(&nodes[1]);
    the_only_backend_dies_with_its_node(&stage, &nodes[2])
}

fn four_four_and_three(stage: &mut Stage, nodes: &[String]) -> Result<()> {
    stage.test.wait_for(
        &[
            "deployments",
            "-o",
            "jsonpath={.items[*].status.availableReplicas}",
        ],
        |it| it == "11 1",
    )?;
    let places = "jsonpath={range .items[*]}{.metadata.name}={.spec.nodeName} {end}";
    let places = stage
        .test
        .fleet
        .kubectl(&["get", "pods", "-l", "app=web", "-o", places])?;
    let places: BTreeMap<&str, &str> = places
        .split_whitespace()
        .filter_map(|it| it.split_once('='))
        .collect();
    let mut loads = BTreeMap::<String, u64>::new();
    let mut crossing = 0;
    for node in nodes {
        stage.node.clone_from(node);
        stage.wait_for_backends(
            &match places.values().filter(|it| **it == node.as_str()).count() {
                4 => [&["active=275"; 4][..], &["standby=100"; 8]].concat(),
                _ => [&["active=25"; 8][..], &["active=300"; 3], &["standby=100"]].concat(),
            },
        )?;
        for (pod, count) in by_pod(stage, node)? {
            crossing += if places[pod.as_str()] == node.as_str() {
                0
            } else {
                count
            };
            *loads.entry(pod).or_default() += count;
        }
        stage.test.fleet.net(node, &["verify"])?;
    }
    assert_eq!(
        (crossing, Vec::from_iter(loads.into_values())),
        (40, vec![60; 11]),
        "6.1 % of 660, and equal loads"
    );
    Ok(())
}

fn the_only_backend_dies_with_its_node(stage: &Stage, node: &str) -> Result<()> {
    let fleet = &stage.test.fleet;
    let backup = fleet.kubectl(&[
        "get",
        "pods",
        "-l",
        "app=web-backup",
        "-o",
        "jsonpath={.items[0].metadata.name}",
    ])?;
    fleet.kubectl(&["delete", "deployment", "web"])?;
    stage.wait_for_backends(&["active=100"])?;
    assert_eq!(by_pod(stage, "no-pods")?, [(backup.clone(), 220)].into());
    stage.run("only", "web", node, &["serve", "--pod", "only"])?;
    stage.wait_for_backends(&["active=100", "standby=100"])?;

    // The backup answers the probes that this policy drops.
    stage.test.apply(&POLICY.replace("echo", "web"))?;
    fleet.skep(&["net", "wait", "policy", "web"])?;
    assert_eq!(
        stage.counts(
            "denied",
            "other",
            &["--rate", "20", "--count", "40", "--open-loop"]
        )?["failed"],
        40
    );

    stage.start_client(
        "steady",
        "client",
        &["--rate", "20", "--timeout-ms", "100", "--progress"],
    )?;
    wait_for_answer(stage, "only")?;
    fleet.isolate(node)?;
    stage.wait_for_backends(&["active=100", "ejected/node-unreachable=100"])?;
    println!(
        "{} requests of 100 ms failed before the backup answered",
        wait_for_answer(stage, &backup)?["failed"]
    );
    for (args, expected) in [
        (
            &["service", "get", "default/web"][..],
            "active, tier backup",
        ),
        (
            &["explain", "default/steady", "default/web:80"],
            "cluster 0 %, backup 100 %",
        ),
    ] {
        let text = fleet.skep(&[&["net", "--node", &stage.node], args].concat())?;
        assert!(text.contains(expected), "{text}");
    }
    let metrics = fleet.kubectl(&[
        "get",
        "--raw",
        &format!("/api/v1/nodes/{}/proxy/metrics", stage.node),
    ])?;
    assert!(
        metrics.contains(r#"skep_service_tier_share{service="default/web:http",tier="backup"} 1"#)
    );
    fleet.heal()?;
    stage.wait_for_backends(&["active=100", "standby=100"])?;
    assert_eq!(by_pod(stage, "healed")?, [("only".to_owned(), 220)].into());
    Ok(())
}

fn by_pod(stage: &Stage, client: &str) -> Result<BTreeMap<String, u64>> {
    Ok(serde_json::from_value(
        stage.counts(client, "client", &REQUESTS)?["by_pod"].take(),
    )?)
}

/// The steady client's counts, once a pod has answered it.
fn wait_for_answer(stage: &Stage, pod: &str) -> Result<Value> {
    let mut counts = json!({});
    let waited = wait_until("an answer", WITHIN, || {
        let line = stage
            .test
            .fleet
            .kubectl(&["logs", "steady", "--tail=1"])
            .unwrap_or_default();
        counts = serde_json::from_str(&line).unwrap_or_default();
        Ok(counts["by_pod"][pod].is_number())
    });
    waited
        .with_context(|| format!("{pod} is not in {counts}"))
        .map(|()| counts)
}
