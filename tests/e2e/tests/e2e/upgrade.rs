//! Kills a daemon under load and starts its successor, of the same or a later release.

use anyhow::{Result, ensure};
use serde_json::Value;
use skep_e2e::{TestCluster, WITHIN};
use skep_testkit::wait_until;

use crate::{ROLLOUT, ask, serve_echo, wait_for_agreement};

/// The clients: over HTTP and UDP, with a new connection for each request and with a persistent
/// one.
const LOADS: [(&str, &str); 4] =
    [("http", ""), ("http-kept", ", --keep"), ("udp", ", --udp"), ("udp-kept", ", --udp, --keep")];
/// The number of requests that each client must send between two checks.
const REQUESTS: u64 = 100;

fn load((name, more): (&str, &str)) -> String {
    format!(
        "apiVersion: v1\nkind: Pod\nmetadata: {{name: load-{name}}}\nspec:\n  terminationGracePeriodSeconds: 1\n  containers:\n  \
         - name: load\n    image: skep-echo:v1\n    args: [load, --target, \"$(ECHO_SERVICE_HOST):$(ECHO_SERVICE_PORT)\", \
         --rate, \"50\", --timeout-ms, \"30000\", --progress{more}]\n---\n"
    )
}

/// Waits until a client has sent this many requests, and returns their number. Fails if a request
/// failed.
fn wait_for(test: &TestCluster, name: &str, least: u64) -> Result<u64> {
    let mut sent = 0;
    wait_until(&format!("{least} requests over {name}"), WITHIN, || {
        let line = test.cluster.kubectl(&["logs", &format!("load-{name}"), "--tail=1"]).unwrap_or_default();
        // The client first prints after a second.
        let Ok(counts) = serde_json::from_str::<Value>(&line) else { return Ok(false) };
        ensure!(counts["failed"] == 0, "{name}: {counts}");
        sent = counts["requests"].as_u64().unwrap_or(0);
        Ok(sent >= least)
    })?;
    Ok(sent)
}

/// Waits until every client has made progress.
fn all_go_on(test: &TestCluster) -> Result<()> {
    let before: Vec<u64> = LOADS.iter().map(|(name, _)| wait_for(test, name, 1)).collect::<Result<_>>()?;
    for ((name, _), before) in LOADS.iter().zip(before) {
        wait_for(test, name, before + REQUESTS)?;
    }
    Ok(())
}

/// If `SKEP_FORMER` names the binary of an earlier release, the cluster starts with it and then
/// switches to the current one.
#[test]
fn killed_daemon_leaves_traffic_running_and_its_successor_adopts_all() -> Result<()> {
    let mut test = TestCluster::start_former("e2e-kill")?;
    serve_echo(&test)?;
    test.apply(&LOADS.map(load).concat())?;
    all_go_on(&test)?;
    let containers = ["get", "pods", "-o", "jsonpath={.items[*].status.containerStatuses[*].containerID}"];
    let before = test.cluster.kubectl(&containers)?;
    let address = test.cluster.kubectl(&["get", "service", "echo", "-o", "jsonpath={.spec.clusterIP}"])?;

    test.cluster.kill()?;
    let url = format!("http://{address}/name");
    for _ in 0..50 {
        let output = test
            .cluster
            .on_node("busybox")?
            .args(["timeout", "10", "busybox", "wget", "-q", "-O", "-", &url])
            .output()?;
        assert!(output.status.success(), "without the daemon: {}", String::from_utf8_lossy(&output.stderr));
    }
    test.upgrade()?;
    assert_eq!(test.cluster.kubectl(&containers)?, before, "no container was restarted");
    wait_for_agreement(&test)?;
    all_go_on(&test)?;
    test.cluster.kubectl(&["scale", "deployment/echo", "--replicas=4"])?;
    test.cluster.kubectl(ROLLOUT)?;
    ask(&test)?;
    all_go_on(&test)
}
