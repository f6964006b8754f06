//! A node that is short of memory and CPU, and its static pods.

use anyhow::{Context as _, Result};
use serde_json::{Value, json};
use skep_e2e::TestCluster;
use skep_testkit::cluster::{log_path, state_dir};

const NODE: &str = "e2e-room";
const ENDED: &str = "jsonpath={.status.phase} {.status.reason}";

fn pod(name: &str, script: &str, requests: Value) -> String {
    let container = json!({
        "name": "c",
        "image": "busybox:1",
        "command": ["sh", "-c", script],
        "resources": {"requests": requests},
    });
    let spec = json!({"containers": [container], "terminationGracePeriodSeconds": 1});
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}).to_string()
}

#[test]
fn pods_make_room_for_static_ones_and_before_their_memory_runs_out() -> Result<()> {
    let memory = std::fs::read_to_string("/proc/meminfo")?;
    let total_kib: u64 = memory
        .split_whitespace()
        .nth(1)
        .context("no MemTotal")?
        .parse()?;
    let reserved = format!("--system-reserved=memory={}Ki", total_kib - (400 << 10));
    let test =
        TestCluster::start_with(NODE, &[&reserved, "--eviction-hard=memory.available<250Mi"])?;
    let shows = |name: &str, wanted: &str| {
        test.wait_for(&["pod", name, "-o", ENDED], |it| it.trim() == wanted)
    };

    let large = |name: &str| pod(name, "exec sleep 3600", json!({"memory": "100Mi"}));
    test.apply(&large("plain"))?;
    shows("plain", "Running")?;
    let manifests = state_dir(NODE).join("manifests");
    std::fs::create_dir_all(&manifests)?;
    for (file, name) in [
        ("a.json", "first"),
        ("b.json", "first"),
        ("c.json", "Not_A_Name"),
    ] {
        std::fs::write(manifests.join(file), large(name))?;
    }
    shows("plain", "Failed Preempting")?;
    shows("first-e2e-room", "Running")?;
    test.wait_until("the two refusals", || {
        let log = std::fs::read_to_string(log_path(NODE)).unwrap_or_default();
        [
            "another file has a pod of this name",
            "metadata.name: Invalid value",
        ]
        .iter()
        .all(|text| log.contains(text))
    })?;

    // The machine has enough, but not the cgroup of all pods.
    test.apply(&pod(
        "hungry",
        "dd if=/dev/zero bs=200M count=1 | sleep 3600",
        json!({}),
    ))?;
    shows("hungry", "Failed Evicted")?;
    let events = [
        "events",
        "--field-selector=involvedObject.kind=Node",
        "-o",
        "jsonpath={.items[*].reason}",
    ];
    test.wait_for(&events, |it| {
        it.contains("EvictionThresholdMet") && it.contains("NodeHasInsufficientMemory")
    })?;
    shows("first-e2e-room", "Running").map(drop)
}
