//! Node resource reservations, and pods' shared resources, limits and privileges.

use std::io::{BufRead as _, BufReader};
use std::net::TcpListener;

use anyhow::Result;
use serde_json::{Value, json};
use skep_e2e::TestCluster;
use skep_testkit::cluster::state_dir;

const NODE: &str = "e2e-node";

/// A container that runs a script and stays.
fn container(name: &str, script: &str, more: Value) -> Value {
    let command = ["sh", "-c", &format!("{script}; exec sleep 3600")];
    let mut container = json!({"name": name, "image": "busybox:1", "command": command});
    more.as_object()
        .into_iter()
        .flatten()
        .for_each(|(field, value)| container[field] = value.clone());
    container
}

fn apply(test: &TestCluster, name: &str, mut spec: Value) -> Result<()> {
    (spec["terminationGracePeriodSeconds"], spec["tolerations"]) =
        (1.into(), json!([{"key": "team", "value": "bees"}]));
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec});
    test.apply(&pod.to_string()).map(drop)
}

fn field(test: &TestCluster, pod: &str, path: &str, wanted: &str) -> Result<()> {
    test.wait_for(&["pod", pod, "-o", &format!("jsonpath={path}")], |found| {
        found == wanted
    })
    .map(drop)
}

/// Waits until a script in a pod's first container prints this.
fn prints(test: &TestCluster, pod: &str, script: &str, wanted: &str) -> Result<()> {
    let mut last = String::new();
    let waited = test.wait_until(&format!("{pod} to print {wanted}"), || {
        last = test
            .cluster
            .kubectl(&["exec", pod, "--", "sh", "-c", script])
            .unwrap_or_else(|error| error.to_string());
        last.split_whitespace().eq(wanted.split_whitespace())
    });
    waited.map_err(|error| error.context(last))
}

#[test]
fn node_settings_apply_to_pods() -> Result<()> {
    let options = [
        "--system-reserved=cpu=300m,memory=1Gi",
        "--kube-reserved=cpu=200m",
        "--cpu-manager-policy=static",
        "--pod-max-pids=20",
        "--max-pods=30",
        "--registry-mirror=registry.example=http://127.0.0.1:5000",
        "--seccomp-default",
        "--allowed-unsafe-sysctls=net.core.*",
        "--node-labels=team=bees",
        "--register-with-taints=team=bees:NoSchedule",
    ];
    let mut test = TestCluster::start_with(NODE, &options)?;
    let node: Value =
        serde_json::from_str(&test.cluster.kubectl(&["get", "node", NODE, "-o", "json"])?)?;
    let cpus: u32 = node["status"]["capacity"]["cpu"]
        .as_str()
        .unwrap_or_default()
        .parse()?;
    assert_eq!(
        node["status"]["allocatable"]["cpu"],
        format!("{}m", cpus * 1000 - 500)
    );
    assert_eq!(
        [
            &node["status"]["allocatable"]["pods"],
            &node["metadata"]["labels"]["team"]
        ],
        ["30", "bees"]
    );
    assert!(
        node["spec"]["taints"].to_string().contains("bees"),
        "{node}"
    );

    advertised_resources(&test)?;
    mirror(&test)?;
    security(&test)?;
    shared_limits(&test)?;
    all_containers_restart(&test)?;
    user_namespaces(
        &test,
        node["status"]["runtimeHandlers"][0]["features"]["userNamespaces"] == true,
    )?;
    if cpus > 1 {
        exclusive_cpus(&mut test)
    } else {
        Ok(())
    }
}

fn advertised_resources(test: &TestCluster) -> Result<()> {
    for amount in [Some("4"), None] {
        let patch = json!({"status": {"capacity": {"example.com/dongle": amount}}}).to_string();
        test.cluster.kubectl(&[
            "patch",
            "node",
            NODE,
            "--subresource=status",
            "--type=merge",
            "-p",
            &patch,
        ])?;
        let offered = [
            "node",
            NODE,
            "-o",
            r"jsonpath={.status.allocatable.example\.com/dongle}",
        ];
        test.wait_for(&offered, |found| found == amount.unwrap_or_default())?;
    }
    Ok(())
}

fn mirror(test: &TestCluster) -> Result<()> {
    let mirror = test
        .cluster
        .node
        .enter(|| TcpListener::bind("127.0.0.1:5000"))??;
    mirror.set_nonblocking(true)?;
    apply(
        test,
        "pulls",
        json!({"containers": [{"name": "c", "image": "registry.example/app:1"}]}),
    )?;
    let mut request = String::new();
    test.wait_until("a request to the mirror", || {
        mirror
            .accept()
            .and_then(|(stream, _)| BufReader::new(stream).read_line(&mut request))
            .is_ok()
    })?;
    assert!(
        request.contains("/v2/app/manifests/1?ns=registry.example"),
        "{request}"
    );
    drop(mirror);
    test.cluster.kubectl(&["delete", "pod", "pulls"]).map(drop)
}

fn security(test: &TestCluster) -> Result<()> {
    let profiles = state_dir(NODE).join("seccomp");
    std::fs::create_dir_all(&profiles)?;
    let denies = json!([{"names": ["mkdir", "mkdirat"], "action": "SCMP_ACT_ERRNO"}]);
    std::fs::write(
        profiles.join("own.json"),
        json!({"defaultAction": "SCMP_ACT_ALLOW", "syscalls": denies}).to_string(),
    )?;
    let sysctls = json!({"sysctls": [{"name": "net.core.somaxconn", "value": "77"}]});
    apply(
        test,
        "plain",
        json!({"securityContext": sysctls, "containers": [container("c", ":", json!({}))]}),
    )?;
    let own = json!({
        "securityContext": {
            "seccompProfile": {"type": "Localhost", "localhostProfile": "own.json"},
        },
    });
    apply(
        test,
        "confined",
        json!({"containers": [container("c", ":", own)]}),
    )?;
    prints(
        test,
        "plain",
        "grep Seccomp: /proc/1/status; cat /proc/sys/net/core/somaxconn",
        "Seccomp: 2 77",
    )?;
    prints(
        test,
        "confined",
        "mkdir /made 2>/dev/null || echo refused",
        "refused",
    )?;
    let many = "(for i in $(seq 30); do sleep 1 & done) 2>&1 | grep -c fork";
    prints(test, "plain", many, "1")
}

fn shared_limits(test: &TestCluster) -> Result<()> {
    let limit = "cat /sys/fs/cgroup/memory.max /sys/fs/cgroup/memory/memory.limit_in_bytes 2>/dev/null || :";
    let spec = json!({
        "resources": {"limits": {"memory": "64Mi"}},
        "containers": [container("c", ":", json!({}))],
    });
    apply(test, "whole", spec)?;
    prints(test, "whole", limit, "67108864")?;
    let larger = json!({"spec": {"resources": {"limits": {"memory": "128Mi"}}}}).to_string();
    test.cluster.kubectl(&[
        "patch",
        "pod",
        "whole",
        "--subresource=resize",
        "-p",
        &larger,
    ])?;
    prints(test, "whole", limit, "134217728")?;
    let shown = "{.status.qosClass} {.status.resources.limits.memory} {.status.containerStatuses[0].restartCount}";
    field(test, "whole", shown, "Burstable 128Mi 0")
}

fn all_containers_restart(test: &TestCluster) -> Result<()> {
    let mounts = json!([{"name": "v", "mountPath": "/v"}]);
    let rules = json!([{
        "action": "RestartAllContainers",
        "exitCodes": {"operator": "In", "values": [42]},
    }]);
    let source =
        json!({"volumeMounts": mounts, "restartPolicy": "Never", "restartPolicyRules": rules});
    let spec = json!({
        "restartPolicy": "Never",
        "volumes": [{"name": "v", "emptyDir": {}}],
        "initContainers": [
            container("init", "echo init >> /v/log; exit", json!({"volumeMounts": mounts}))
        ],
        "containers": [
            container("other", "touch /v/runs", json!({"volumeMounts": mounts})),
            container(
                "source",
                "until [ -e /v/runs ]; do sleep 0.1; done; mkdir /v/once && exit 42",
                source
            ),
        ],
    });
    apply(test, "rounds", spec)?;
    let shown = "{.status.phase} {.status.containerStatuses[*].restartCount} {.status.containerStatuses[*].ready}";
    field(test, "rounds", shown, "Running 1 1 true true")?;
    prints(test, "rounds", "cat /v/log", "init init")
}

/// A runtime without user namespaces must not run the pod as the node's root.
fn user_namespaces(test: &TestCluster, are_supported: bool) -> Result<()> {
    let mounts = json!({"volumeMounts": [{"name": "v", "mountPath": "/v"}]});
    let volumes = json!([{"name": "v", "emptyDir": {}}]);
    let containers = [container("c", "touch /v/own", mounts)];
    apply(
        test,
        "mapped",
        json!({"hostUsers": false, "volumes": volumes, "containers": containers}),
    )?;
    if are_supported {
        return prints(
            test,
            "mapped",
            "cat /proc/self/uid_map; stat -c %u /v /v/own",
            "0 1073741824 65536 0 0",
        );
    }
    let events = [
        "events",
        "--field-selector=involvedObject.name=mapped",
        "-o",
        "jsonpath={.items[*].message}",
    ];
    test.wait_for(&events, |text| {
        text.contains("does not support user namespaces")
    })
    .map(drop)
}

fn exclusive_cpus(test: &mut TestCluster) -> Result<()> {
    const CPUS: &str = "grep Cpus_allowed: /proc/1/status | cut -f2 | tr -d ,";
    let cpus_of = |test: &TestCluster, pod: &str| {
        let mask = test
            .cluster
            .kubectl(&["exec", pod, "--", "sh", "-c", CPUS])
            .ok()?;
        u128::from_str_radix(mask.trim(), 16).ok()
    };
    let all = cpus_of(test, "confined");
    let resources = json!({"resources": {"limits": {"cpu": "1", "memory": "64Mi"}}});
    apply(
        test,
        "alone",
        json!({"containers": [container("c", ":", resources)]}),
    )?;
    let is_apart = |test: &TestCluster, other: &str| {
        let both = cpus_of(test, "alone").zip(cpus_of(test, other));
        both.is_some_and(|(own, others)| own.count_ones() == 1 && own & others == 0)
    };
    test.wait_until("running containers to leave the CPU", || {
        is_apart(test, "confined")
    })?;
    test.cluster.kill()?;
    test.cluster.restart()?;
    apply(
        test,
        "later",
        json!({"containers": [container("c", ":", json!({}))]}),
    )?;
    test.wait_until("the next daemon to keep it free", || {
        is_apart(test, "later")
    })?;
    field(
        test,
        "rounds",
        "{.status.containerStatuses[*].restartCount}",
        "1 1",
    )?;
    test.cluster.kubectl(&["delete", "pod", "alone"])?;
    test.wait_until("the CPU to be shared again", || {
        cpus_of(test, "confined") == all
    })
}
