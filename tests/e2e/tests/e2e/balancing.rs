//! Annotations choose how connections are balanced, and nodes avoid the backends that fail.

mod tiers;

use anyhow::{Context as _, Result};
use serde_json::{Value, json};
use skep_e2e::{TestFleet, WITHIN};
use skep_testkit::fleet::Options;
use skep_testkit::wait_until;

/// Only pods with the label of a client may connect, so other nodes' probes are dropped.
const POLICY: &str = "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: echo}, spec: \
    {podSelector: {matchLabels: {app: echo}}, ingress: [{from: [{podSelector: {matchLabels: {app: client}}}]}]}}";

struct Stage {
    test: TestFleet,
    /// The clients' node. The server is on another.
    node: String,
    target: String,
    service: &'static str,
}

impl Stage {
    fn new(test: TestFleet) -> Result<Self> {
        test.fleet
            .kubectl(&["create", "service", "clusterip", "echo", "--tcp=80:8080"])?;
        let target = test.fleet.kubectl(&[
            "get",
            "service",
            "echo",
            "-o",
            "jsonpath={.spec.clusterIP}:80",
        ])?;
        Ok(Self {
            node: test.fleet.nodes().remove(1),
            test,
            target,
            service: "default/echo",
        })
    }

    fn run(&self, name: &str, app: &str, node: &str, args: &[&str]) -> Result<()> {
        let probe = json!({"tcpSocket": {"port": 8080}, "periodSeconds": 1, "timeoutSeconds": 30});
        let probe = args.contains(&"serve").then_some(probe);
        let container =
            json!({"name": "echo", "image": "skep-echo:v1", "args": args, "readinessProbe": probe});
        let spec = json!({"nodeName": node, "restartPolicy": "Never", "containers": [container]});
        let metadata = json!({"name": name, "labels": {"app": app}});
        self.test.apply(
            &json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec})
                .to_string(),
        )
    }

    fn start_client(&self, name: &str, app: &str, more: &[&str]) -> Result<()> {
        self.run(
            name,
            app,
            &self.node,
            &[&["load", "--target", &self.target], more].concat(),
        )
    }

    /// The counts of a client that runs to its end.
    fn counts(&self, name: &str, app: &str, more: &[&str]) -> Result<Value> {
        self.start_client(name, app, more)?;
        self.test
            .wait_for(&["pod", name, "-o", "jsonpath={.status.phase}"], |phase| {
                phase == "Succeeded"
            })?;
        Ok(serde_json::from_str(
            &self.test.fleet.kubectl(&["logs", name])?,
        )?)
    }

    /// Waits until the backends on the clients' node are these, as `STATE[/REASON]=WEIGHT`.
    fn wait_for_backends(&self, expected: &[&str]) -> Result<()> {
        let mut found: Vec<String> = Vec::new();
        let waited = wait_until("the backends", WITHIN, || {
            let rows = self
                .test
                .fleet
                .net(&self.node, &["backend", "get", self.service, "-o", "json"]);
            let rows: Vec<Value> =
                serde_json::from_str(&rows.unwrap_or_default()).unwrap_or_default();
            let text =
                |row: &Value| format!("{}/{}={}", row["state"], row["reason"], row["weight"]);
            found = rows
                .iter()
                .map(|row| text(row).replace('"', "").replace("/=", "="))
                .collect();
            found.sort();
            Ok(found == expected)
        });
        waited.with_context(|| format!("expected {expected:?}, found {found:?}"))
    }

    fn annotate(&self, object: &str, annotation: &str) -> Result<String> {
        self.test.fleet.kubectl(&[
            "annotate",
            "--overwrite",
            object,
            &format!("service.skep.io/{annotation}"),
        ])
    }
}

#[test]
fn weights_are_followed_and_failed_backends_are_avoided() -> Result<()> {
    let stage = Stage::new(TestFleet::start(
        "e2e-balancing",
        Options {
            nodes: 3,
            ..Options::default()
        },
    )?)?;
    let nodes = stage.test.fleet.nodes();
    for (name, node) in ["a", "b", "c"].iter().zip(&nodes) {
        stage.run(
            name,
            "echo",
            node,
            &["serve", "--drain-ms", "0", "--pod", name],
        )?;
    }
    weights_and_slow_start(&stage, &nodes)?;
    a_policy_ejects_nothing_but_a_dead_node_does(&stage, &nodes)
}

/// A policy for one pod stands in for a backend that drops all packets.
#[test]
fn a_silent_backend_is_ejected_if_one_on_its_node_answers() -> Result<()> {
    let stage = Stage::new(TestFleet::in_turn()?)?;
    for name in ["a", "b"] {
        stage.run(
            name,
            "echo",
            &stage.test.fleet.nodes()[0],
            &["serve", "--drain-ms", "0", "--pod", name],
        )?;
    }
    stage.wait_for_backends(&["active=100", "active=100"])?;
    stage
        .test
        .fleet
        .kubectl(&["label", "pod", "a", "silent=yes"])?;
    stage.test.apply(
        "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: silent}, \
        spec: {podSelector: {matchLabels: {silent: 'yes'}}}}",
    )?;
    stage.start_client("steady", "client", &["--rate", "20", "--open-loop"])?;
    stage.wait_for_backends(&["active=100", "ejected/unanswered=100"])
}

fn weights_and_slow_start(stage: &Stage, nodes: &[String]) -> Result<()> {
    let fleet = &stage.test.fleet;
    for (object, annotation, expected) in [
        (
            "service/echo",
            "lb-algorithm=wrr",
            "must be one of random, maglev, source-hash, round-robin",
        ),
        (
            "pod/a",
            "weight=0",
            "[service.skep.io/weight]: Invalid value: \"0\": must be an integer from 1 to 1000",
        ),
    ] {
        let error = format!("{:#}", stage.annotate(object, annotation).unwrap_err());
        assert!(error.contains(expected), "{error}");
    }
    stage.annotate("service/echo", "lb-algorithm=round-robin")?;
    stage.annotate("pod/a", "weight=200")?;
    stage.wait_for_backends(&["active=100", "active=100", "active=200"])?;
    let requests = ["--count", "40", "--timeout-ms", "30000"];
    assert_eq!(
        stage.counts("weighted", "client", &requests)?["by_pod"],
        json!({"a": 20, "b": 10, "c": 10})
    );

    // This pod is ready, and does not listen.
    stage.annotate("service/echo", "slow-start-seconds=3600")?;
    stage.run("d", "echo", &nodes[0], &["pause"])?;
    stage.wait_for_backends(&["active=10", "active=100", "active=100", "active=200"])?;
    stage.annotate("service/echo", "slow-start-seconds=1")?;
    stage.wait_for_backends(&["active=100", "active=100", "active=100", "active=200"])?;
    stage.start_client("steady", "client", &["--rate", "20", "--open-loop"])?;
    stage.wait_for_backends(&[
        "active=100",
        "active=100",
        "active=200",
        "ejected/refused=100",
    ])?;
    assert_eq!(stage.counts("avoiding", "client", &requests)?["failed"], 0);
    for args in [
        &["service", "get", "default/echo"][..],
        &["explain", "default/steady", "default/echo:80"],
    ] {
        // Through the API, because the first backend may be on another node.
        let text = fleet.skep(&[&["net", "--node", &stage.node], args].concat())?;
        assert!(text.contains("ejected (refused)"), "{text}");
        println!("{text}");
    }
    fleet.net(&stage.node, &["verify"])?;
    let metrics = fleet.kubectl(&[
        "get",
        "--raw",
        &format!("/api/v1/nodes/{}/proxy/metrics", stage.node),
    ])?;
    for sample in [
        "ejected{service=\"default/echo:80-8080\"",
        "failures_total{reason=\"refused\"} 1",
        "weight{",
    ] {
        assert!(
            metrics.contains(&format!("skep_service_backend_{sample}")),
            "{sample}"
        );
    }
    stage.annotate("service/echo", "outlier-detection=disabled")?;
    stage.wait_for_backends(&["active=100", "active=100", "active=100", "active=200"])?;
    fleet.kubectl(&["delete", "pod", "d"])?;
    stage.wait_for_backends(&["active=100", "active=100", "active=200"])?;
    stage
        .annotate("service/echo", "outlier-detection-")
        .map(drop)
}

fn a_policy_ejects_nothing_but_a_dead_node_does(stage: &Stage, nodes: &[String]) -> Result<()> {
    let fleet = &stage.test.fleet;
    stage.test.apply(POLICY)?;
    fleet.skep(&["net", "wait", "policy", "echo"])?;
    // Nobody else may connect meanwhile, or the programs would report nothing.
    fleet.kubectl(&["delete", "pod", "steady"])?;
    let failures = || {
        fleet
            .node_log(&stage.node)
            .matches("backend failed a probe")
            .count()
    };
    let before = failures();
    assert_eq!(
        stage.counts(
            "denied",
            "other",
            &["--rate", "20", "--count", "60", "--open-loop"]
        )?["failed"],
        60
    );
    assert_eq!(failures(), before);

    stage.start_client("steady", "client", &["--rate", "20", "--open-loop"])?;
    fleet.cut(&nodes[1], &nodes[2])?;
    stage.wait_for_backends(&["active=100", "active=200", "ejected/node-unreachable=100"])?;
    assert_eq!(
        stage.counts(
            "cut-off",
            "client",
            &["--count", "40", "--timeout-ms", "30000"]
        )?["failed"],
        0
    );
    fleet.heal()?;
    stage.wait_for_backends(&["active=100", "active=100", "active=200"])?;
    assert_eq!(failures(), before + 1, "the backend has flapped");
    Ok(())
}
