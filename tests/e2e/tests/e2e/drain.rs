//! Nodes are taken out of service one after the other, while clients use an application.

use anyhow::{Result, ensure};
use serde_json::Value;
use skep_e2e::{TestFleet, WITHIN};
use skep_testkit::fleet::Options;
use skep_testkit::wait_until;

/// The server keeps serving briefly after SIGTERM, as applications must until all nodes know that
/// it is terminating.
const APPLICATION: &str = r#"
apiVersion: apps/v1
kind: Deployment
metadata: {name: echo}
spec:
  replicas: 2
  selector: {matchLabels: {app: echo}}
  template:
    metadata: {labels: {app: echo}}
    spec:
      containers:
        - name: echo
          image: skep-echo:v1
          args: [serve, --drain-ms, "3000"]
          env: [{name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}]
          readinessProbe: {httpGet: {path: /healthz, port: 8080}, periodSeconds: 1, timeoutSeconds: 30}
---
apiVersion: v1
kind: Service
metadata: {name: echo}
spec: {selector: {app: echo}, ports: [{port: 80, targetPort: 8080}]}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: echo}
spec: {minAvailable: 1, selector: {matchLabels: {app: echo}}}
"#;

/// A client on each node, with a new connection for each request. It begins when its node has the
/// Service.
const LOAD: &str = r#"
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: load}
spec:
  selector: {matchLabels: {app: load}}
  template:
    metadata: {labels: {app: load}}
    spec:
      initContainers:
        - name: wait
          image: busybox:1
          command: [sh, -c, "until timeout 2 wget -q -O - http://ADDRESS/name; do sleep 0.1; done"]
      containers:
        - name: load
          image: skep-echo:v1
          args: [load, --target, "ADDRESS:80", --rate, "50", --timeout-ms, "30000", --progress]
"#;

/// Waits until each of the clients has an answer from each pod that the application has now. Fails
/// if a request has ever failed.
fn check_clients(test: &TestFleet, nodes: &[String]) -> Result<()> {
    let running = [
        "pods",
        "-l",
        "app=echo",
        "--field-selector=status.phase=Running",
        "-o",
        "jsonpath={.items[*].metadata.name}",
    ];
    let servers = test.wait_for(&running, |names| names.split(' ').count() == 2)?;
    for node in nodes {
        let of_node = format!("--field-selector=spec.nodeName={node}");
        let client = test.wait_for(
            &["pods", "-l", "app=load", &of_node, "-o", "name"],
            |name| name.starts_with("pod/"),
        )?;
        let mut first = None;
        wait_until(&format!("answers of {servers} on {node}"), WITHIN, || {
            let line = test
                .fleet
                .kubectl(&["logs", client.trim(), "-c", "load", "--tail=1"])
                .unwrap_or_default();
            let Ok(counts) = serde_json::from_str::<Value>(&line) else {
                return Ok(false);
            };
            ensure!(counts["failed"] == 0, "on {node}: {counts}");
            // The first line may be older than what is checked.
            let is_new = *first.get_or_insert(line.clone()) != line;
            Ok(is_new
                && servers
                    .split(' ')
                    .all(|server| counts["by_pod"][server].is_u64()))
        })?;
    }
    Ok(())
}

#[test]
fn no_request_is_lost_when_nodes_are_drained_or_shut_down() -> Result<()> {
    let node_args = vec!["--shutdown-grace-period=30s".to_owned()];
    let mut test = TestFleet::start(
        "e2e-drain",
        Options {
            node_args,
            ..Options::default()
        },
    )?;
    let nodes = test.fleet.nodes();
    test.apply(APPLICATION)?;
    let address =
        test.fleet
            .kubectl(&["get", "service", "echo", "-o", "jsonpath={.spec.clusterIP}"])?;
    test.apply(&LOAD.replace("ADDRESS", &address))?;
    check_clients(&test, &nodes)?;

    let mut complaints = String::new();
    for node in &nodes {
        let output = test
            .fleet
            .kubectl_command(&["drain", node, "--ignore-daemonsets", "--timeout=60s"])
            .output()?;
        complaints = String::from_utf8(output.stderr)?;
        assert!(output.status.success(), "{complaints}");
        let places = test.fleet.kubectl(&[
            "get",
            "pods",
            "-l",
            "app=echo",
            "-o",
            "jsonpath={.items[*].spec.nodeName}",
        ])?;
        assert!(!places.contains(node), "{places}");
        test.fleet.kubectl(&["uncordon", node])?;
    }
    assert!(
        complaints.contains("would violate the pod's disruption budget"),
        "the last node had both: {complaints}"
    );
    check_clients(&test, &nodes)?;

    // Both pods are on the first node now. One moves, and then the first node shuts down.
    let first = &nodes[0];
    let rest = &nodes[1..];
    test.fleet.kubectl(&["cordon", first])?;
    let pods = test
        .fleet
        .kubectl(&["get", "pods", "-l", "app=echo", "-o", "name"])?;
    let [moved, ended] = pods.lines().collect::<Vec<_>>()[..] else {
        panic!("{pods}")
    };
    test.fleet.kubectl(&["delete", moved])?;
    check_clients(&test, rest)?;
    test.fleet.stop_node(first)?;
    let status = "jsonpath={.status.phase} {.status.reason} {.status.conditions[?(@.type=='DisruptionTarget')].reason}";
    assert_eq!(
        test.fleet.kubectl(&["get", ended, "-o", status])?,
        "Failed Terminated TerminationByKubelet"
    );
    let ready = "jsonpath={.status.conditions[?(@.type=='Ready')].message}";
    assert_eq!(
        test.fleet.kubectl(&["get", "node", first, "-o", ready])?,
        "node is shutting down"
    );
    check_clients(&test, rest)
}
