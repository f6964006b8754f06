//! End-to-end tests with real binaries, real containers and `kubectl`.
#![allow(clippy::arithmetic_side_effects, clippy::unwrap_used)]

mod access;
mod add_ons;
mod admission;
mod aggregation;
mod applications;
mod apply;
mod balancing;
mod bgp;
mod binary;
mod browser;
mod catalog;
mod certificates;
mod check;
mod clients;
mod clock;
mod clouds;
mod cluster_policy;
mod conntrack;
mod custom;
mod dashboard;
mod devices;
mod dns;
mod documentation;
mod drain;
mod explain;
mod faults;
mod fleet;
mod guestbook;
mod http_proxy;
mod ingress;
mod inspect;
mod inspect_cluster;
mod jobs;
mod kinds;
mod lab;
mod layer2;
mod monitoring;
mod multicluster;
mod node;
mod node_limits;
mod operators;
mod outage;
mod paths;
mod pods;
mod policy_preview;
mod port_ranges;
mod proxy;
mod racks;
mod rollouts;
mod room;
mod rotation;
mod runtime;
mod scale_to_zero;
mod scheduling;
mod schema;
mod security;
mod servers;
mod services;
mod stats;
mod storage;
mod streams;
mod systemd;
mod tenants;
mod terminal;
mod traffic;
mod upgrade;
mod usual_paths;
mod webhooks;
mod workloads;

use std::path::Path;
use std::process::Command;

use kube::config::{KubeConfigOptions, Kubeconfig};
use skep_e2e::{TestCluster, WITHIN};
use skep_testkit::cluster::read;
use skep_testkit::wait_until;

const ECHO: &str = include_str!("../../../../deploy/demo/echo.yaml");
const ROLLOUT: &[&str] = &["rollout", "status", "deployment/echo", "--timeout=60s"];

/// A client of the cluster that a kubeconfig names.
async fn client(kubeconfig: &Path) -> anyhow::Result<kube::Client> {
    let config = Kubeconfig::read_from(kubeconfig)?;
    let config =
        kube::Config::from_custom_kubeconfig(config, &KubeConfigOptions::default()).await?;
    Ok(kube::Client::try_from(config)?)
}

/// Creates the demo's test server, and waits until its Service answers.
fn serve_echo(test: &TestCluster) -> anyhow::Result<()> {
    test.apply(ECHO)?;
    test.cluster.kubectl(ROLLOUT)?;
    // The kernel's tables follow the rollout.
    test.wait_until("the Service to answer", || {
        ask(test).is_ok_and(|name| name.starts_with("echo-"))
    })
}

/// Creates a pod that runs a shell script, with a restart policy.
fn run_script(test: &TestCluster, pod: &str, restart: &str, script: &str) -> anyhow::Result<()> {
    let run = [
        "run",
        pod,
        "--image=busybox:1",
        "--restart",
        restart,
        "--command",
        "--",
        "sh",
        "-c",
        script,
    ];
    test.cluster.kubectl(&run).map(drop)
}

/// Waits until the kernel's tables are as they should be.
fn wait_for_agreement(test: &TestCluster) -> anyhow::Result<()> {
    test.wait_until("the kernel tables to converge", || {
        test.cluster.skep_net(&["verify"]).is_ok()
    })
}

/// The test server's answer through a ClusterIP, for a process on the node.
fn ask(test: &TestCluster) -> anyhow::Result<String> {
    let address =
        test.cluster
            .kubectl(&["get", "service", "echo", "-o", "jsonpath={.spec.clusterIP}"])?;
    wget(
        test.cluster.on_node("busybox")?,
        &format!("http://{address}/name"),
    )
}

/// Fetches a URL with a `busybox` command.
fn wget(mut busybox: Command, url: &str) -> anyhow::Result<String> {
    Ok(
        read(busybox.args(["timeout", "10", "busybox", "wget", "-q", "-O", "-", url]))?
            .trim()
            .to_owned(),
    )
}

#[test]
fn deployment_rolls_out_back_and_is_garbage_collected() -> anyhow::Result<()> {
    let test = TestCluster::in_turn()?;
    let kubectl = |args: &[&str]| test.cluster.kubectl(args);
    serve_echo(&test)?;

    kubectl(&["set", "image", "deployment/echo", "echo=skep-echo:v2"])?;
    kubectl(ROLLOUT)?;
    let images = [
        "pods",
        "-l",
        "app=echo",
        "-o",
        "jsonpath={.items[*].spec.containers[0].image}",
    ];
    test.wait_for(&images, |text| {
        text == "skep-echo:v2 skep-echo:v2 skep-echo:v2"
    })?;
    kubectl(&["rollout", "undo", "deployment/echo"])?;
    kubectl(ROLLOUT)?;
    test.wait_for(&images, |text| {
        text == "skep-echo:v1 skep-echo:v1 skep-echo:v1"
    })?;
    assert_eq!(
        kubectl(&["get", "replicasets", "-o", "name"])?
            .lines()
            .count(),
        2,
        "undo takes the old ReplicaSet again"
    );

    kubectl(&["delete", "deployment", "echo"])?;
    test.wait_for(&["pods,replicasets", "-o", "name"], str::is_empty)?;
    Ok(())
}

#[test]
fn bad_manifests_get_kubernetes_answers() -> anyhow::Result<()> {
    let test = TestCluster::shared("e2e-bad")?;
    let refused =
        |verb: &str, manifest: &str, more: &[&str]| match test.with_file(verb, manifest, more) {
            Ok(text) => panic!("accepted: {text}"),
            Err(error) => format!("{error:#}"),
        };
    let pod =
        |spec: &str| format!("apiVersion: v1\nkind: Pod\nmetadata: {{name: bad}}\nspec: {spec}\n");

    let unknown = refused(
        "apply",
        &pod("{containers: [{name: a, image: busybox:1, imagee: x}]}"),
        &[],
    );
    assert!(
        unknown.contains(r#"unknown field "spec.containers[0].imagee""#),
        "{unknown}"
    );
    let kind = refused(
        "create",
        &pod("{containers: [{name: a, image: busybox:1, stdin: 7}]}"),
        &["--validate=false"],
    );
    assert!(kind.contains("stdin"), "{kind}");
    let name = refused(
        "create",
        "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: Bad_Name}\n",
        &[],
    );
    assert!(
        name.contains("Invalid value: \"Bad_Name\"") && name.contains("RFC 1123 subdomain"),
        "{name}"
    );
    let missing = refused("create", &pod("{containers: [{image: busybox:1}]}"), &[]);
    assert!(
        missing.contains("spec.containers[0].name: Required value"),
        "{missing}"
    );
    let selector = "apiVersion: apps/v1\nkind: Deployment\nmetadata: {name: bad}\nspec: {selector: {matchLabels: {a: b}}, \
                    template: {metadata: {labels: {a: c}}, spec: {containers: [{name: a, image: busybox:1}]}}}\n";
    let selector = refused("create", selector, &[]);
    assert!(
        selector.contains("`selector` does not match template `labels`"),
        "{selector}"
    );
    Ok(())
}

#[test]
fn missing_image_backs_off_and_crash_restarts() -> anyhow::Result<()> {
    let test = TestCluster::shared("e2e-image")?;
    test.cluster
        .kubectl(&["run", "missing", "--image=no-such-image:1"])?;
    let waiting = [
        "pod",
        "missing",
        "-o",
        "jsonpath={.status.containerStatuses[0].state.waiting.reason}",
    ];
    test.wait_for(&waiting, |reason| reason == "ErrImagePull")?;
    test.wait_for(&waiting, |reason| reason == "ImagePullBackOff")?;

    run_script(&test, "crash", "Always", "echo hello; exit 3")?;
    let restarts = [
        "pod",
        "crash",
        "-o",
        "jsonpath={.status.containerStatuses[0].restartCount}",
    ];
    test.wait_for(&restarts, |count| {
        count.parse().is_ok_and(|count: u32| count >= 1)
    })?;
    let code = [
        "pod",
        "crash",
        "-o",
        "jsonpath={.status.containerStatuses[0].lastState.terminated.exitCode}",
    ];
    test.wait_for(&code, |code| code == "3")?;
    // While it starts once more, its log is empty.
    test.wait_until("its output", || {
        test.cluster
            .kubectl(&["logs", "crash"])
            .is_ok_and(|text| text == "hello\n")
    })?;
    Ok(())
}

#[test]
fn namespace_takes_its_contents_along() -> anyhow::Result<()> {
    let test = TestCluster::shared("e2e-namespace")?;
    let kubectl = |args: &[&str]| test.cluster.kubectl(args);
    let pod = "apiVersion: v1\nkind: Namespace\nmetadata: {name: short-lived}\n---\n\
               apiVersion: v1\nkind: ConfigMap\nmetadata: {name: settings, namespace: short-lived}\ndata: {colour: blue}\n---\n\
               apiVersion: v1\nkind: Secret\nmetadata: {name: key, namespace: short-lived}\nstringData: {value: s3cret}\n---\n\
               apiVersion: v1\nkind: Pod\nmetadata: {name: reader, namespace: short-lived}\nspec:\n  terminationGracePeriodSeconds: 1\n  containers:\n  \
               - name: reader\n    image: busybox:1\n    command: [sh, -c, 'cat /settings/colour; echo; cat /key/value; echo; echo $COLOUR; sleep 3600']\n    \
               env: [{name: COLOUR, valueFrom: {configMapKeyRef: {name: settings, key: colour}}}]\n    \
               volumeMounts: [{name: settings, mountPath: /settings}, {name: key, mountPath: /key}]\n  volumes:\n  \
               - {name: settings, configMap: {name: settings}}\n  - {name: key, secret: {secretName: key}}\n";
    test.apply(pod)?;
    wait_until("the pod's output", WITHIN, || {
        Ok(kubectl(&["-n", "short-lived", "logs", "reader"])
            .is_ok_and(|text| text == "blue\ns3cret\nblue\n"))
    })?;
    kubectl(&["delete", "namespace", "short-lived", "--timeout=60s"])?;
    let left = kubectl(&["get", "namespaces", "-o", "name"])?;
    assert!(!left.contains("short-lived"), "{left}");
    Ok(())
}

#[test]
fn containerd_that_dies_is_started_again() -> anyhow::Result<()> {
    let test = TestCluster::start("e2e-containerd")?;
    serve_echo(&test)?;
    test.cluster.kill_containerd()?;
    // Containers survive, and new ones can be created after the restart.
    ask(&test)?;
    test.cluster
        .kubectl(&["scale", "deployment/echo", "--replicas=4"])?;
    test.cluster.kubectl(ROLLOUT)?;
    let restarts = [
        "get",
        "pods",
        "-l",
        "app=echo",
        "-o",
        "jsonpath={.items[*].status.containerStatuses[0].restartCount}",
    ];
    assert_eq!(test.cluster.kubectl(&restarts)?, "0 0 0 0");
    Ok(())
}

/// `[sig-node] Probing container should be restarted with a exec "cat /tmp/health" liveness probe
/// [NodeConformance]`
#[test]
fn probes_restart_and_hold_back_and_logs_follow() -> anyhow::Result<()> {
    let test = TestCluster::shared("e2e-probes")?;
    let mortal = "apiVersion: v1\nkind: Pod\nmetadata: {name: mortal}\nspec:\n  terminationGracePeriodSeconds: 1\n  containers:\n  \
                  - name: mortal\n    image: busybox:1\n    command: [sh, -c, 'touch /tmp/health; sleep 2; rm /tmp/health; sleep 3600']\n    \
                  livenessProbe: {exec: {command: [cat, /tmp/health]}, periodSeconds: 1, failureThreshold: 1}\n    \
                  readinessProbe: {tcpSocket: {port: 4242}, periodSeconds: 1}\n";
    test.apply(mortal)?;
    let count = [
        "pod",
        "mortal",
        "-o",
        "jsonpath={.status.containerStatuses[0].restartCount}",
    ];
    test.wait_for(&count, |count| {
        count.parse().is_ok_and(|count: u32| count >= 1)
    })?;
    let ready = [
        "get",
        "pod",
        "mortal",
        "-o",
        "jsonpath={.status.conditions[?(@.type=='Ready')].status}",
    ];
    assert_eq!(
        test.cluster.kubectl(&ready)?,
        "False",
        "nothing listens on the port that readiness asks"
    );
    let reasons = ["events", "-o", "jsonpath={.items[*].reason}"];
    test.wait_for(&reasons, |reasons| {
        reasons.contains("Unhealthy") && reasons.contains("Killing")
    })?;

    run_script(
        &test,
        "counter",
        "Never",
        "for i in 1 2 3; do echo line $i; sleep 1; done",
    )?;
    let phase = ["pod", "counter", "-o", "jsonpath={.status.phase}"];
    test.wait_for(&phase, |phase| phase == "Running" || phase == "Succeeded")?;
    assert_eq!(
        test.cluster.kubectl(&["logs", "--follow", "counter"])?,
        "line 1\nline 2\nline 3\n"
    );
    Ok(())
}

#[test]
fn typed_clients_send_protobuf() -> anyhow::Result<()> {
    let test = TestCluster::shared("e2e-typed")?;
    let kubectl = |args: &[&str]| test.cluster.kubectl(args);
    kubectl(&["create", "namespace", "typed"])?;
    let typed = |args: &[&str]| kubectl(&[&["-n", "typed"][..], args].concat());
    typed(&[
        "create",
        "configmap",
        "settings",
        "--from-literal=colour=blue",
    ])?;
    typed(&[
        "create",
        "secret",
        "generic",
        "key",
        "--from-literal=value=s3cret",
    ])?;
    typed(&[
        "create",
        "deployment",
        "echo",
        "--image=skep-echo:v1",
        "--replicas=2",
        "--port=8080",
    ])?;
    typed(&[
        "expose",
        "deployment",
        "echo",
        "--port=80",
        "--target-port=8080",
    ])?;
    for (object, path, value) in [
        ("configmap/settings", "{.data.colour}", "blue"),
        ("secret/key", "{.data.value} {.type}", "czNjcmV0 Opaque"),
        (
            "deployment/echo",
            "{.spec.replicas} {.spec.template.spec.containers[0].image}",
            "2 skep-echo:v1",
        ),
        (
            "service/echo",
            "{.spec.type} {.spec.ports[0].targetPort} {.spec.selector.app}",
            "ClusterIP 8080 echo",
        ),
    ] {
        assert_eq!(
            typed(&["get", object, "-o", &format!("jsonpath={path}")])?,
            value,
            "{object}"
        );
    }
    typed(&["scale", "deployment/echo", "--replicas=0"])?;
    assert_eq!(
        typed(&["get", "deployment/echo", "-o", "jsonpath={.spec.replicas}"])?,
        "0"
    );
    Ok(())
}

#[test]
fn network_policy_denies_then_allows_and_survives_the_daemon() -> anyhow::Result<()> {
    let mut test = TestCluster::start("e2e-policy")?;
    serve_echo(&test)?;
    let url = test.cluster.kubectl(&[
        "get",
        "service",
        "echo",
        "-o",
        "jsonpath=http://{.spec.clusterIP}/name",
    ])?;
    let ask = format!(
        "while :; do timeout 2 wget -q -O /dev/null {url} && echo yes || echo no; sleep 0.1; done"
    );
    let client = |name: &str| {
        format!(
            "apiVersion: v1\nkind: Pod\nmetadata: {{name: {name}, labels: {{role: {name}}}}}\nspec:\n  terminationGracePeriodSeconds: 1\n  \
             containers:\n  - {{name: c, image: busybox:1, command: [sh, -c, '{ask}']}}\n"
        )
    };
    test.apply(&format!("{}---\n{}", client("friend"), client("stranger")))?;
    test.cluster.kubectl(&[
        "wait",
        "--for=condition=Ready",
        "pod/friend",
        "pod/stranger",
        "--timeout=60s",
    ])?;
    // The second answer after this moment belongs to a request that was sent after it.
    let reaches = |test: &TestCluster, pod: &str| {
        let lines = || -> anyhow::Result<Vec<String>> {
            let text = test.cluster.kubectl(&["logs", pod])?;
            Ok(text
                .lines()
                .filter(|line| matches!(*line, "yes" | "no"))
                .map(str::to_owned)
                .collect())
        };
        let before = lines().unwrap().len();
        let mut answers = Vec::new();
        wait_until("an answer", WITHIN, || {
            answers = lines()?;
            Ok(answers.len() >= before + 2)
        })
        .unwrap();
        answers[before + 1] == "yes"
    };
    assert!(
        reaches(&test, "friend") && reaches(&test, "stranger"),
        "without a policy"
    );

    test.apply(
        "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {name: deny}\nspec: \
         {podSelector: {}}\n",
    )?;
    wait_until("the denial", WITHIN, || {
        Ok(test
            .cluster
            .skep_net(&["identity", "list"])?
            .contains("ingress"))
    })?;
    assert!(
        !reaches(&test, "friend") && !reaches(&test, "stranger"),
        "everything is denied"
    );
    test.apply(
        "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {name: \
         friends}\nspec:\n  podSelector: {matchLabels: {app: echo}}\n  ingress: [{from: \
         [{podSelector: {matchLabels: {role: friend}}}], ports: [{port: http}]}]\n",
    )?;
    wait_until("the permission", WITHIN, || Ok(reaches(&test, "friend")))?;
    assert!(!reaches(&test, "stranger"), "only the friend is let in");
    let rows = test
        .cluster
        .skep_net(&["policy", "get", "default/friends"])?;
    assert!(
        rows.contains("8080/TCP") && rows.contains("default/friends ingress[0]"),
        "{rows}"
    );
    wait_for_agreement(&test)?;
    assert!(policy_drops(&test.cluster.skep_net(&["drops"])?)? > 0);
    // Probes come from the node and must still succeed, otherwise the pod would be restarted.
    let ready = [
        "pods",
        "-l",
        "app=echo",
        "-o",
        "jsonpath={.items[*].status.containerStatuses[0].ready}",
    ];
    test.wait_for(&ready, |text| text == "true true true")?;

    test.cluster.kill()?;
    test.cluster.restart()?;
    wait_for_agreement(&test)?;
    assert!(
        reaches(&test, "friend") && !reaches(&test, "stranger"),
        "a new daemon changes nothing"
    );
    // The policy also applies to the first packet of a new pod.
    test.cluster
        .kubectl(&["rollout", "restart", "deployment/echo"])?;
    test.cluster.kubectl(ROLLOUT)?;
    assert!(
        reaches(&test, "friend") && !reaches(&test, "stranger"),
        "policies are enforced on new pods"
    );
    test.cluster
        .kubectl(&["delete", "networkpolicy", "--all"])?;
    wait_until("the end of policy", WITHIN, || {
        Ok(reaches(&test, "stranger"))
    })?;
    wait_for_agreement(&test)?;
    Ok(())
}

/// The packets that ingress policies have dropped, in the output of `skep net drops`.
fn policy_drops(table: &str) -> anyhow::Result<u64> {
    let row = table.lines().find_map(|line| {
        line.strip_prefix("ingress_policy")?
            .split_whitespace()
            .next()
    });
    Ok(row.unwrap_or(table).parse()?)
}
