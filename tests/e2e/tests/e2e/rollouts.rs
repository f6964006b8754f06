//! Pods wait for the nodes' acknowledgements before they start, count as available and get SIGTERM.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use skep_e2e::{TestFleet, WITHIN};
use skep_testkit::fleet::Options;
use skep_testkit::{Process, wait_until};

/// The server exits at SIGTERM, and has no `preStop` hook. It does not run on the slow node.
fn application(slow: &str) -> String {
    let avoid = json!({"key": "metadata.name", "operator": "NotIn", "values": [slow]});
    let affinity = json!({"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution":
        {"nodeSelectorTerms": [{"matchFields": [avoid]}]}}});
    let container = json!({
        "name": "echo",
        "image": "skep-echo:v1",
        "args": ["serve", "--drain-ms", "0"],
        "readinessProbe": {
            "tcpSocket": {"port": 8080},
            "periodSeconds": 1,
            "timeoutSeconds": 30,
        },
    });
    let labels = json!({"app": "echo"});
    let template = json!({
        "metadata": {"labels": labels},
        "spec": {"affinity": affinity, "containers": [container]},
    });
    let deployment = json!({
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": "echo"},
        "spec": {
            "replicas": REPLICAS,
            "selector": {"matchLabels": labels},
            "template": template,
            "strategy": {"rollingUpdate": {"maxSurge": "50%", "maxUnavailable": 0}},
        },
    });
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "echo"},
        "spec": {"selector": labels, "ports": [{"port": 80, "targetPort": 8080}]}});
    json!({"apiVersion": "v1", "kind": "List", "items": [deployment, service]}).to_string()
}

const REPLICAS: usize = 10;
const ROLLED_OUT: [&str; 4] = ["rollout", "status", "deployment/echo", "--timeout=600s"];

/// Only clients may connect.
const POLICY: &str = "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: echo}, spec: \
    {podSelector: {matchLabels: {app: echo}}, ingress: [{from: [{podSelector: {matchLabels: {app: client}}}]}]}}";

/// A client whose first request is sent at once, and must arrive before TCP repeats its SYN.
fn client(name: &str, node: &str, address: &str, more: &[&str]) -> String {
    let args = [
        &["load", "--target", address, "--rate", "100", "--progress"],
        more,
    ]
    .concat();
    let container = json!({"name": "load", "image": "skep-echo:v1", "args": args});
    json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": name, "labels": {"app": "client"}},
        "spec": {"nodeName": node, "restartPolicy": "Never", "containers": [container]},
    })
    .to_string()
}

/// A client's counts, once `holds` accepts them.
fn counts(test: &TestFleet, pod: &str, holds: impl Fn(&Value) -> bool) -> Result<Value> {
    let mut counts = Value::Null;
    wait_until(&format!("the counts of {pod}"), WITHIN, || {
        let line = test
            .fleet
            .kubectl(&["logs", pod, "--tail=1"])
            .unwrap_or_default();
        counts = serde_json::from_str(&line).unwrap_or_default();
        Ok(!counts.is_null() && holds(&counts))
    })?;
    Ok(counts)
}

/// Stops a daemon until it is dropped.
struct Stopped(Pid);

impl Stopped {
    fn new(pid: i32) -> Result<Self> {
        Ok(kill(Pid::from_raw(pid), Signal::SIGSTOP).map(|()| Self(Pid::from_raw(pid)))?)
    }
}

impl Drop for Stopped {
    fn drop(&mut self) {
        let _gone = kill(self.0, Signal::SIGCONT);
    }
}

/// Runs `work` while a daemon runs for only a tenth of a second in each second.
fn with_slow_daemon<T>(pid: i32, work: impl FnOnce() -> Result<T>) -> Result<T> {
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                let stopped = Stopped::new(pid);
                std::thread::sleep(Duration::from_millis(900));
                drop(stopped);
                std::thread::sleep(Duration::from_millis(100));
            }
        });
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(work));
        is_done.store(true, Ordering::Relaxed);
        result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Replaces `SKEP_REPLACEMENTS` pods, or each pod once.
fn replace_pods(test: &TestFleet, run: &str) -> Result<()> {
    let replacements =
        std::env::var("SKEP_REPLACEMENTS").map_or(Ok(REPLICAS), |text| text.parse())?;
    for round in 0..replacements.div_ceil(REPLICAS) {
        test.fleet.kubectl(&[
            "set",
            "env",
            "deployment/echo",
            &format!("POD_NAME={run}-{round}"),
        ])?;
        test.fleet.kubectl(&ROLLED_OUT)?;
    }
    test.wait_for(&["pods", "-l", "app=echo", "-o", "name"], |pods| {
        pods.lines().count() == REPLICAS
    })
    .map(drop)
}

/// Runs the same rollouts as upstream does: the pods wait for no node, and the client is on a host
/// with a slowed kube-proxy. Prints what it loses.
fn compare(test: &TestFleet, kube_proxy: &Path, address: &str) -> Result<()> {
    let fleet = &test.fleet;
    let host = test.fleet.router();
    let annotations = json!({"network.skep.io/wait-for-nodes": "false"});
    let patch = json!({"spec": {"template": {"metadata": {"annotations": annotations}}}});
    fleet.kubectl(&["patch", "deployment/echo", "-p", &patch.to_string()])?;
    fleet.kubectl(&ROLLED_OUT)?;
    let proxy = fleet.start_kube_proxy(kube_proxy, address)?;
    let echo = PathBuf::from(std::env::var("SKEP_BIN")?)
        .with_file_name("skep-echo")
        .display()
        .to_string();
    let load = ["load", "--target", address, "--rate", "100"];
    let answers = || {
        let counts = host
            .command(&echo)?
            .args(load)
            .args(["--count", "1"])
            .output()?
            .stdout;
        Ok(serde_json::from_slice::<Value>(&counts)?["failed"] == 0)
    };
    wait_until("kube-proxy to serve", WITHIN, answers)?;
    let log = tempfile::NamedTempFile::new()?;
    let client = Process::spawn(
        host.command(&echo)?
            .args(load)
            .arg("--progress")
            .stdout(log.reopen()?),
        Duration::ZERO,
    )?;
    with_slow_daemon(proxy.id().cast_signed(), || {
        replace_pods(test, "kube-proxy")
    })?;
    drop(client);
    println!(
        "kube-proxy: {}",
        std::fs::read_to_string(log)?
            .lines()
            .last()
            .context("no counts")?
    );
    Ok(())
}

/// With the binary of kube-proxy in `SKEP_KUBE_PROXY`, this also [compares](compare) with it.
#[test]
fn a_rollout_refuses_no_connection_of_a_slow_node_and_a_silent_one_is_named() -> Result<()> {
    let test = TestFleet::start(
        "e2e-rollouts",
        Options {
            nodes: 3,
            ..Options::default()
        },
    )?;
    let nodes = test.fleet.nodes();
    let fleet = &test.fleet;
    let slow = nodes.last().context("a node")?;
    test.apply(&application(slow))?;
    let rolled_out = || fleet.kubectl(&ROLLED_OUT);
    rolled_out()?;
    assert_eq!(
        fleet.skep(&["net", "wait", "service", "echo"])?.trim(),
        "in force on 3 nodes"
    );
    let address = fleet.kubectl(&[
        "get",
        "service",
        "echo",
        "-o",
        "jsonpath={.spec.clusterIP}:80",
    ])?;
    for node in &nodes {
        test.apply(&client(node, node, &address, &["--timeout-ms", "30000"]))?;
        counts(&test, node, |_| true)?;
    }

    with_slow_daemon(fleet.node_pid(slow)?, || replace_pods(&test, "skep"))?;
    let mut failed = 0;
    for node in &nodes {
        let sent = counts(&test, node, |_| true)?["requests"].as_u64();
        let counts = counts(&test, node, |counts| counts["requests"].as_u64() > sent)?;
        println!(
            "{node}: {} of {} failed: {}",
            counts["failed"], counts["requests"], counts["errors"]
        );
        failed += counts["failed"].as_u64().context("a count")?;
    }
    ensure!(failed == 0, "{failed} connections failed");
    let history = fleet.skep(&["net", "service", "history", "echo"])?;
    assert!(
        history.contains("endpointslice/echo-") && history.contains(" terminating"),
        "{history}"
    );
    println!("{history}");

    // A silent node delays availability and termination by a bounded time, and is named.
    let stopped = Stopped::new(fleet.node_pid(slow)?)?;
    let pod = fleet.kubectl(&[
        "get",
        "pods",
        "-l",
        "app=echo",
        "-o",
        "jsonpath={.items[0].metadata.name}",
    ])?;
    fleet.kubectl(&["delete", "pod", &pod, "--grace-period=4"])?;
    let late = format!("node {slow} has not acknowledged revision");
    let events = [
        "events",
        "--field-selector=reason=NetworkNotAcknowledged",
        "-o",
        "jsonpath={.items[*].message}",
    ];
    test.wait_for(&events, |text| {
        text.contains(&format!("may still get connections: {late}"))
    })?;
    let error = fleet
        .skep(&["net", "wait", "service", "default/echo", "--timeout", "1"])
        .unwrap_err();
    assert!(format!("{error:#}").contains(&late), "{error:#}");
    assert_eq!(
        fleet
            .skep(&["net", "lag", "-o", "jsonpath={[0].name} {[0].state}"])?
            .trim(),
        format!("{slow} Behind")
    );
    println!("{}", fleet.skep(&["net", "lag"])?);
    test.wait_for(&events, |text| {
        text.contains(&format!("some clients may not reach it: {late}"))
    })?;
    drop(stopped);
    rolled_out()?;
    fleet.skep(&["net", "wait", "service", "echo"])?;
    std::env::var_os("SKEP_KUBE_PROXY")
        .map_or(Ok(()), |binary| compare(&test, binary.as_ref(), &address))
}

#[test]
fn a_new_pods_first_connection_is_allowed_by_a_slow_node() -> Result<()> {
    let test = TestFleet::start("e2e-first", Options::default())?;
    let nodes = test.fleet.nodes();
    let fleet = &test.fleet;
    let container = json!({
        "name": "echo",
        "image": "skep-echo:v1",
        "args": ["serve", "--drain-ms", "0"],
        "readinessProbe": {
            "tcpSocket": {"port": 8080},
            "periodSeconds": 1,
            "timeoutSeconds": 30,
        },
    });
    let metadata = json!({"name": "echo", "labels": {"app": "echo"}});
    let spec = json!({"nodeName": nodes[1], "containers": [container]});
    test.apply(
        &json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}).to_string(),
    )?;
    test.apply(POLICY)?;
    fleet.kubectl(&[
        "wait",
        "--for=condition=Ready",
        "pod/echo",
        "--timeout=120s",
    ])?;
    fleet.skep(&["net", "wait", "policy", "echo"])?;
    let address = fleet.kubectl(&["get", "pod", "echo", "-o", "jsonpath={.status.podIP}:8080"])?;
    with_slow_daemon(fleet.node_pid(&nodes[1])?, || {
        for name in ["a", "b", "c"] {
            test.apply(&client(
                name,
                &nodes[0],
                &address,
                &["--count", "1", "--timeout-ms", "30000"],
            ))?;
            ensure!(counts(&test, name, |counts| counts["done"] == true)?["failed"] == 0);
        }
        Ok(())
    })?;
    assert_eq!(
        crate::policy_drops(&fleet.net(&nodes[1], &["drops"])?)?,
        0,
        "a SYN was dropped"
    );
    assert!(
        !fleet
            .net(&nodes[0], &["identity", "list"])?
            .contains("app=echo"),
        "the client's node needs no identity"
    );

    // A node's credential reads no pod of another node.
    let user = format!("--as=system:node:{}", nodes[0]);
    let as_node =
        |args: &[&str]| fleet.kubectl(&[&[&user, "--as-group=system:nodes", "get"], args].concat());
    as_node(&[
        "pods",
        &format!("--field-selector=spec.nodeName={}", nodes[0]),
    ])?;
    for refused in [
        &["pods"][..],
        &["pod", "echo"],
        &["nodes"],
        &["node", &nodes[1]],
    ] {
        assert!(
            format!("{:#}", as_node(refused).unwrap_err()).contains("Forbidden"),
            "{refused:?}"
        );
    }
    Ok(())
}
