//! Claims and volumes with real pods.

use anyhow::{Context as _, Result};
use serde_json::json;
use skep_e2e::{TestCluster, WITHIN};
use skep_testkit::cluster::state_dir;
use skep_testkit::shared::SINGLE;
use skep_testkit::wait_until;

use crate::monitoring;

const MANIFEST: &str = include_str!("storage.yaml");

/// A claim that specifies only its size.
const CLAIM: &str = "{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data}, \
                     spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}";

/// Runs a script in a pod that has the claim at `/data`, and returns its output.
fn run(test: &TestCluster, name: &str, script: &str) -> Result<String> {
    let container = json!({
        "name": "c", "image": "busybox:1", "command": ["sh", "-c", script],
        "volumeMounts": [{"name": "data", "mountPath": "/data", "subPath": "app"}],
    });
    let volumes = json!([{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]);
    let spec = json!({"restartPolicy": "Never", "containers": [container], "volumes": volumes});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec});
    test.apply(&pod.to_string())?;
    test.wait_for(&["pod", name, "-o", "jsonpath={.status.phase}"], |phase| {
        phase == "Succeeded"
    })?;
    let log = test.cluster.kubectl(&["logs", name])?;
    test.cluster.kubectl(&["delete", "pod", name])?;
    Ok(log)
}

#[test]
fn data_in_a_claim_outlives_its_pods() -> Result<()> {
    let test = TestCluster::in_turn()?;
    let kubectl = |args: &[&str]| test.cluster.kubectl(args);
    let disk = tempfile::tempdir()?;
    test.apply(&MANIFEST.replace("DIRECTORY", disk.path().to_str().context("path")?))?;
    let event = [
        "events",
        "--field-selector",
        "reason=WaitForFirstConsumer",
        "-o",
        "jsonpath={.items[*].message}",
    ];
    test.wait_for(&event, |text| {
        text == "waiting for first consumer to be created before binding"
    })?;

    run(&test, "writer", "echo kept > /data/file")?;
    let columns = "custom-columns=A:.spec.volumeName,B:.status.phase,C:.status.capacity.storage";
    let claim = kubectl(&["get", "pvc", "data", "--no-headers", "-o", columns])?;
    assert_eq!(
        claim.split_whitespace().collect::<Vec<_>>(),
        ["disk", "Bound", "1Gi"]
    );
    assert_eq!(run(&test, "reader", "cat /data/file")?, "kept\n");

    kubectl(&["delete", "pvc", "data"])?;
    test.wait_for(&["pv", "disk", "-o", "jsonpath={.status.phase}"], |phase| {
        phase == "Released"
    })?;
    assert_eq!(
        std::fs::read_to_string(disk.path().join("app/file"))?,
        "kept\n"
    );
    Ok(())
}

#[test]
fn a_claim_needs_no_set_up() -> Result<()> {
    let test = TestCluster::in_turn()?;
    let kubectl = |args: &[&str]| test.cluster.kubectl(args);
    test.apply(CLAIM)?;
    run(&test, "writer", "echo kept > /data/file")?;
    assert_eq!(run(&test, "reader", "cat /data/file")?, "kept\n");
    let volume = kubectl(&["get", "pvc", "data", "-o", "jsonpath={.spec.volumeName}"])?;
    let dir = state_dir(SINGLE).join("volumes").join(&volume);
    assert_eq!(std::fs::read_to_string(dir.join("app/file"))?, "kept\n");

    let request = |size: &str| {
        let patch = json!({"spec": {"resources": {"requests": {"storage": size}}}});
        kubectl(&["patch", "pvc", "data", "--patch", &patch.to_string()])
    };
    let sizes = "jsonpath={.status.capacity.storage} {.status.allocatedResources.storage} \
                 {.status.allocatedResourceStatuses.storage}";
    request("1Pi")?;
    test.wait_for(&["pvc", "data", "-o", sizes], |sizes| {
        sizes == "1Gi 1Pi ControllerResizeInfeasible"
    })?;
    assert_eq!(
        kubectl(&[
            "get",
            "pv",
            &volume,
            "-o",
            "jsonpath={.spec.capacity.storage}"
        ])?,
        "1Gi"
    );
    request("2Gi")?;
    test.wait_for(&["pvc", "data", "-o", sizes], |sizes| {
        sizes.trim_end() == "2Gi 2Gi"
    })?;

    // More than the disk has.
    let claim = CLAIM
        .replace("name: data", "name: large")
        .replace("1Gi", "1Pi");
    test.apply(&claim)?;
    let pod = "{apiVersion: v1, kind: Pod, metadata: {name: large}, spec: {containers: [{name: c, image: busybox:1}], \
               volumes: [{name: data, persistentVolumeClaim: {claimName: large}}]}}";
    test.apply(pod)?;
    let event = [
        "events",
        "--field-selector",
        "reason=ProvisioningFailed",
        "-o",
        "jsonpath={.items[0].message}",
    ];
    test.wait_for(&event, |text| {
        text.contains("bytes are free, 1125899906842624 are requested")
    })?;
    kubectl(&["delete", "pod,pvc", "large"])?;

    kubectl(&["delete", "pvc", "data"])?;
    test.wait_for(&["pv", "-o", "name"], str::is_empty)?;
    assert!(!dir.exists());
    Ok(())
}

#[test]
fn a_pod_can_have_a_device_of_its_own() -> Result<()> {
    let test = TestCluster::in_turn()?;
    let kubectl = |args: &[&str]| test.cluster.kubectl(args);
    let request =
        json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "8Mi"}}});
    let mut device = request.clone();
    device["volumeMode"] = json!("Block");
    let script = "head -c 1048576 /dev/urandom > /tmp/file && echo kept > /dev/disk && sync && \
                  head -c 5 /dev/disk && exec sleep 1000";
    let container = json!({
        "name": "c", "image": "busybox:1", "command": ["sh", "-c", script],
        "volumeDevices": [{"name": "disk", "devicePath": "/dev/disk"}],
        "volumeMounts": [{"name": "scratch", "mountPath": "/tmp"}],
    });
    let volumes = json!([
        {"name": "disk", "ephemeral": {"volumeClaimTemplate": {"spec": device}}},
        {"name": "scratch", "emptyDir": {}},
    ]);
    let spec =
        json!({"terminationGracePeriodSeconds": 1, "containers": [container], "volumes": volumes});
    test.apply(
        &json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "user"}, "spec": spec})
            .to_string(),
    )?;
    kubectl(&["wait", "--for=condition=Ready", "pod/user", "--timeout=60s"])?;
    wait_until("the data written to the device", WITHIN, || {
        Ok(kubectl(&["logs", "user"])? == "kept\n")
    })?;

    let node = kubectl(&["get", "pod", "user", "-o", "jsonpath={.spec.nodeName}"])?;
    let ask = |path: &str| {
        kubectl(&[
            "get",
            "--raw",
            &format!("/api/v1/nodes/{node}/proxy/{path}"),
        ])
    };
    let summary: serde_json::Value = serde_json::from_str(&ask("stats/summary")?)?;
    let pod = summary["pods"]
        .as_array()
        .and_then(|pods| pods.iter().find(|pod| pod["podRef"]["name"] == "user"));
    let pod = pod.context("the summary has the pod")?;
    assert_eq!(pod["volume"][0]["capacityBytes"], 8 << 20);
    for used in [&pod["volume"][1], &pod["ephemeral-storage"]] {
        assert!(
            (1 << 20..2 << 20).contains(&used["usedBytes"].as_u64().unwrap_or(0)),
            "{pod}"
        );
    }
    assert!(
        pod["containers"][0]["memory"]["workingSetBytes"].as_u64() > Some(0),
        "{pod}"
    );
    let labels = r#"{namespace="default",persistentvolumeclaim="user-disk"}"#;
    let metrics = ask("metrics")?;
    assert!(
        metrics.contains(&format!(
            "kubelet_volume_stats_capacity_bytes{labels} 8388608\n"
        )),
        "{metrics}"
    );
    assert!(ask("metrics/resource")?.contains("container_cpu_usage_seconds_total{container=\"c\""));
    // Any two of these files are within the limit.
    let script = "for file in /file /etc/hosts /dev/termination-log; do head -c 400000 /dev/zero > $file; done; \
                  exec sleep 1000";
    let greedy = json!({
        "name": "c", "image": "busybox:1", "resources": {"limits": {"ephemeral-storage": "1Mi"}},
        "command": ["sh", "-c", script],
    });
    let greedy = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "greedy"},
        "spec": {"containers": [greedy]}});
    test.apply(&greedy.to_string())?;
    monitoring::check_top(&test, &node, "user")?;
    monitoring::check_metrics(&test, &node)?;
    monitoring::check_autoscaler(&test)?;
    let evicted = "Failed Evicted Pod ephemeral local storage usage exceeds the total limit of containers 1Mi. ";
    let status = "jsonpath={.status.phase} {.status.reason} {.status.message}";
    test.wait_for(&["pod", "greedy", "-o", status], |status| status == evicted)?;

    // The pod waits for its claim to be deleted, which waits for the pod's end.
    kubectl(&[
        "delete",
        "pod",
        "user",
        "--cascade=foreground",
        "--timeout=60s",
    ])?;
    test.wait_for(&["pv", "-o", "name"], str::is_empty)?;
    monitoring::check_logs_of_gone_pod(&test, "user", "kept")?;

    // This class does not wait for a pod.
    let class = json!({
        "apiVersion": "storage.k8s.io/v1",
        "kind": "StorageClass",
        "metadata": {"name": "now"},
        "provisioner": "local.csi.skep.io",
        "volumeBindingMode": "Immediate",
    });
    test.apply(&class.to_string())?;
    let mut spec = request;
    spec["storageClassName"] = json!("now");
    let claim = json!({
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": {"name": "data"},
        "spec": spec,
    });
    test.apply(&claim.to_string())?;
    test.wait_for(
        &["pvc", "data", "-o", "jsonpath={.status.phase}"],
        |phase| phase == "Bound",
    )?;
    Ok(())
}
