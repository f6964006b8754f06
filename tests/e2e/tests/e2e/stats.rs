//! The node's stats of a container that uses known amounts. `./x compare node stats` compares all
//! fields with a kubelet's.

use anyhow::{Context as _, Result};
use serde_json::{Value, json};
use skep_e2e::{TestCluster, WITHIN};
use skep_testkit::wait_until;

const NAMESPACE: &str = "e2e-stats";

/// The value of the only series of a family that has all of these labels.
fn value(metrics: &str, name: &str, labels: &[&str]) -> Option<f64> {
    let start = format!("{name}{{");
    let mut found = metrics.lines().filter(|line| {
        line.starts_with(&start)
            && line.contains(&format!("namespace=\"{NAMESPACE}\""))
            && labels.iter().all(|label| line.contains(label))
    });
    let line = found.next()?;
    assert_eq!(found.next(), None, "{line}");
    line.rsplit_once("} ")?.1.split(' ').next()?.parse().ok()
}

#[test]
fn stats_show_what_a_container_uses() -> Result<()> {
    let test = TestCluster::shared(NAMESPACE)?;
    let script = "echo started; httpd -p 8080; while :; do :; done";
    let pod = json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": "busy"},
        "spec": {
            "terminationGracePeriodSeconds": 1,
            "containers": [{
                "name": "c",
                "image": "busybox:1",
                "command": ["sh", "-c", script],
                "resources": {"limits": {"cpu": "100m", "memory": "32Mi"}},
                "readinessProbe": {"tcpSocket": {"port": 8080}, "periodSeconds": 1},
            }],
        },
    });
    test.apply(&pod.to_string())?;
    let field = |path: &'static str| ["pod", "busy", "-o", path];
    let ready = field("jsonpath={.status.containerStatuses[0].ready}");
    test.wait_for(&ready, |ready| ready == "true")?;
    let node = test.wait_for(&field("jsonpath={.spec.nodeName}"), |_| true)?;
    let get = |path: &str| {
        let path = format!("/api/v1/nodes/{node}/proxy/{path}");
        test.cluster.kubectl(&["get", "--raw", &path])
    };

    // httpd forks for each probe.
    let container = ["container=\"c\""];
    let mut metrics = String::new();
    wait_until("a scrape between two probes", WITHIN, || {
        metrics = get("metrics/cadvisor")?;
        let counts = ["container_processes", "container_sockets"];
        Ok(counts.map(|name| value(&metrics, name, &container)) == [Some(2.0), Some(1.0)])
    })?;
    for (name, expected) in [
        ("container_spec_cpu_quota", 10_000),
        ("container_spec_cpu_period", 100_000),
        ("container_spec_memory_limit_bytes", 32 << 20),
        ("container_oom_events_total", 0),
    ] {
        let found = value(&metrics, name, &container);
        assert_eq!(found, Some(expected.into()), "{name}");
    }
    // Dashboards select a pod's network by its sandbox's image.
    let received = "container_network_receive_bytes_total";
    let sandbox = ["pause", "interface=\"eth0\""];
    assert!(value(&metrics, received, &sandbox) > Some(0.0));
    let logs = "kubelet_container_log_filesystem_used_bytes";
    assert!(value(&get("metrics")?, logs, &container) > Some(0.0));
    let probes = "prober_probe_duration_seconds_count";
    assert!(value(&get("metrics/probes")?, probes, &container) >= Some(1.0));

    let summary: Value = serde_json::from_str(&get("stats/summary/")?)?;
    let mut pods = summary["pods"].as_array().into_iter().flatten();
    let pod = pods.find(|pod| pod["podRef"]["namespace"] == NAMESPACE);
    let pod = pod.context("the summary has the pod")?;
    for usage in [&summary["node"], pod, &pod["containers"][0]] {
        assert!(usage["cpu"]["usageNanoCores"].as_u64() > Some(0), "{usage}");
    }
    let memory = &pod["containers"][0]["memory"];
    let bytes = |name: &str| memory[name].as_u64().unwrap_or(0);
    assert_eq!(bytes("availableBytes") + bytes("workingSetBytes"), 32 << 20);
    assert_eq!(pod["network"]["name"], "eth0");
    Ok(())
}
