//! Devices in real containers: from a device plugin, and from a DRA driver through CDI.

pub(crate) mod driver;

use anyhow::Result;
use serde_json::{Value, json};
use skep_devices::pod_resources::pod_resources_lister_client::PodResourcesListerClient;
use skep_devices::pod_resources::{
    AllocatableResourcesRequest, GetPodResourcesRequest, ListPodResourcesRequest,
};
use skep_e2e::{TestCluster, WITHIN};
use skep_testkit::cluster::{kubeconfig, state_dir};
use skep_testkit::shared::SINGLE;
use skep_testkit::wait_until;

use driver::{Driver, NAME};

const NODE: &str = "e2e-devices";
const AMOUNTS: &[&str] = &[
    "node",
    NODE,
    "-o",
    r"jsonpath={.status.allocatable.files\.skep\.io/file} of {.status.capacity.files\.skep\.io/file}",
];

/// Prints the container's devices. Opening a device file needs the cgroup's permission.
const SHOW: &str = "echo $(env | grep ^FILE | sort) $(cat /files/*) \
                    $(for file in /dev/files /dev/dra*; do true 2>&- <$file && echo $file; done)";

fn container(name: &str, resources: &Value, then: &str) -> Value {
    let script = format!("exec 2>/dev/null; {SHOW}; {then}");
    json!({
        "name": name,
        "image": "busybox:1",
        "command": ["sh", "-c", script],
        "resources": resources,
    })
}

fn apply_pod(test: &TestCluster, name: &str, mut spec: Value) -> Result<()> {
    spec["terminationGracePeriodSeconds"] = 1.into();
    test.apply(
        &json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec})
            .to_string(),
    )
    .map(drop)
}

fn files(count: u32) -> Value {
    json!({"limits": {"files.skep.io/file": count}})
}

/// A container's output.
fn shown(test: &TestCluster, pod: &str, container: &str) -> Result<String> {
    let mut line = String::new();
    wait_until(&format!("a line of {pod}"), WITHIN, || {
        line = test
            .cluster
            .kubectl(&["logs", pod, "-c", container])
            .unwrap_or_default();
        Ok(line.ends_with('\n'))
    })?;
    Ok(line.trim().to_owned())
}

fn slice(name: &str, driver: &str) -> Value {
    let device =
        |name: &str, size: &str| json!({"name": name, "capacity": {"size": {"value": size}}});
    let spec = json!({
        "driver": driver,
        "nodeName": NODE,
        "pool": {"name": NODE, "generation": 1, "resourceSliceCount": 1},
        "devices": [device("dra1", "1Mi"), device("dra2", "1Gi"), device("dra3", "1Mi")],
    });
    json!({
        "apiVersion": "resource.k8s.io/v1",
        "kind": "ResourceSlice",
        "metadata": {"name": name},
        "spec": spec,
    })
}

const CLAIMS: &str = r#"
apiVersion: resource.k8s.io/v1
kind: DeviceClass
metadata: {name: file}
spec:
  selectors: [{cel: {expression: device.driver == "files.skep.io"}}]
  config: [{opaque: {driver: files.skep.io, parameters: {text: plain}}}]
---
apiVersion: resource.k8s.io/v1
kind: ResourceClaimTemplate
metadata: {name: two}
spec:
  spec:
    devices:
      requests:
        - name: large
          exactly:
            deviceClassName: file
            selectors: [{cel: {expression: 'device.capacity["files.skep.io"].size.isGreaterThan(quantity("2Mi"))'}}]
        - {name: any, exactly: {deviceClassName: file}}
      config: [{opaque: {driver: files.skep.io, parameters: {text: own}}}]
---
apiVersion: resource.k8s.io/v1
kind: ResourceClaim
metadata: {name: shared}
spec: {devices: {requests: [{name: any, exactly: {deviceClassName: file}}]}}
"#;

async fn agents_learn_who_has_which_device() -> Result<()> {
    let mut client = PodResourcesListerClient::new(skep_csi::channel(
        &state_dir(NODE).join("pod-resources/kubelet.sock"),
    )?);
    let named = |name: &str| GetPodResourcesRequest {
        pod_name: name.to_owned(),
        pod_namespace: "default".to_owned(),
    };
    let plugged = client
        .get(named("plugged"))
        .await?
        .into_inner()
        .pod_resources
        .unwrap();
    let [main] = plugged.containers.as_slice() else {
        panic!("init containers are left out: {plugged:?}")
    };
    let devices = main.devices.iter().map(|one| {
        (
            one.device_ids.concat(),
            one.topology.as_ref().map(|numa| numa.nodes[0].id),
        )
    });
    assert_eq!(
        Vec::from_iter(devices),
        [("b".to_owned(), Some(1)), ("c".to_owned(), None)]
    );
    let all = client
        .list(ListPodResourcesRequest {})
        .await?
        .into_inner()
        .pod_resources;
    let claim = &all
        .iter()
        .find(|pod| pod.name == "first")
        .unwrap()
        .containers[0]
        .dynamic_resources[0];
    let devices = claim
        .claim_resources
        .iter()
        .map(|one| (one.driver_name.as_str(), one.device_name.as_str()));
    assert_eq!(Vec::from_iter(devices), [(NAME, "dra2"), (NAME, "dra1")]);
    assert_eq!(
        client
            .get_allocatable_resources(AllocatableResourcesRequest {})
            .await?
            .into_inner()
            .devices
            .len(),
        3
    );
    assert_eq!(
        client.get(named("none")).await.unwrap_err().message(),
        "pod none in namespace default not found"
    );
    Ok(())
}

#[test]
fn a_container_gets_the_devices_of_a_plugin() -> Result<()> {
    let test = TestCluster::in_turn()?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()?;
    let driver = runtime.block_on(Driver::start(&state_dir(SINGLE), kubeconfig(SINGLE)))?;
    runtime.block_on(driver.register_plugin())?;
    apply_pod(
        &test,
        "plugged",
        json!({"containers": [container("main", &files(3), "exec sleep 3600")]}),
    )?;
    assert_eq!(shown(&test, "plugged", "main")?, "FILES=abc ABC /dev/files");
    std::fs::remove_file(state_dir(SINGLE).join("plugins_registry/files.sock"))?;
    Ok(std::fs::remove_dir_all(state_dir(SINGLE).join("files"))?)
}

#[test]
fn containers_get_devices_and_keep_them_when_the_daemon_restarts() -> Result<()> {
    let mut test = TestCluster::start(NODE)?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()?;
    let driver = runtime.block_on(Driver::start(&state_dir(NODE), kubeconfig(NODE)))?;
    runtime.block_on(driver.register_plugin())?;
    test.wait_until("the DRA driver to be registered", || {
        *driver.is_registered.borrow()
    })?;
    test.wait_for(AMOUNTS, |amounts| amounts == "3 of 3")?;
    test.apply(CLAIMS)?;
    test.apply(&slice("files", NAME).to_string())?;
    test.apply(&slice("absent", "absent.skep.io").to_string())?;

    let stays = |name: &str, resources: Value| container(name, &resources, "exec sleep 3600");
    let spec = json!({
        "initContainers": [container("init", &files(1), "")],
        "containers": [stays("main", files(2))],
    });
    apply_pod(&test, "plugged", spec)?;
    let own = |request: &str| json!({"claims": [{"name": "own", "request": request}]});
    let claiming = json!({
        "resourceClaims": [{"name": "own", "resourceClaimTemplateName": "two"}],
        "containers": [stays("large", own("large")), stays("any", own("any"))],
    });
    apply_pod(&test, "first", claiming.clone())?;
    assert_eq!(shown(&test, "plugged", "init")?, "FILES=c C /dev/files");
    assert_eq!(shown(&test, "plugged", "main")?, "FILES=bc BC /dev/files");
    assert_eq!(
        shown(&test, "first", "large")?,
        "FILE_dra2=/files/dra2 dra2 own hooked /dev/dra2"
    );
    assert_eq!(
        shown(&test, "first", "any")?,
        "FILE_dra1=/files/dra1 dra1 own hooked /dev/dra1"
    );

    runtime.block_on(agents_learn_who_has_which_device())?;

    apply_pod(&test, "second", claiming)?;
    let why = [
        "pod",
        "second",
        "-o",
        "jsonpath={.status.conditions[0].message}",
    ];
    test.wait_for(&why, |why| why.contains("1 cannot allocate all claims"))?;
    for name in ["left", "right"] {
        let containers = [stays("main", json!({"claims": [{"name": "c"}]}))];
        apply_pod(
            &test,
            name,
            json!({
                "resourceClaims": [{"name": "c", "resourceClaimName": "shared"}],
                "containers": containers,
            }),
        )?;
        assert_eq!(
            shown(&test, name, "main")?,
            "FILE_dra3=/files/dra3 dra3 plain hooked /dev/dra3"
        );
    }

    test.cluster.kill()?;
    test.cluster.restart()?;
    test.wait_for(AMOUNTS, |amounts| amounts == "0 of 3")?;
    test.wait_for(
        &["resourceslices", "-o", "jsonpath={.items[*].metadata.name}"],
        |names| names == "files",
    )?;
    runtime.block_on(driver.register_plugin())?;
    apply_pod(
        &test,
        "later",
        json!({"containers": [stays("main", files(1))]}),
    )?;
    assert_eq!(
        shown(&test, "later", "main")?,
        "FILES=a A /dev/files",
        "the others are still taken"
    );

    // The claims of a pod are unprepared before it is gone, unless another pod has them too.
    let prepared = |prefix: &str| {
        driver
            .prepared
            .lock()
            .iter()
            .any(|name| name.starts_with(prefix))
    };
    test.cluster
        .kubectl(&["delete", "pod", "first", "left", "plugged"])?;
    assert_eq!((prepared("first-own-"), prepared("shared")), (false, true));
    assert_eq!(
        shown(&test, "second", "large")?,
        "FILE_dra2=/files/dra2 dra2 own hooked /dev/dra2"
    );

    driver.broken.send_replace("c");
    test.wait_for(AMOUNTS, |amounts| amounts == "2 of 3")?;
    apply_pod(
        &test,
        "greedy",
        json!({"nodeName": NODE, "containers": [stays("main", files(2))]}),
    )?;
    test.wait_for(
        &["pod", "greedy", "-o", "jsonpath={.status.reason}"],
        |why| why == "UnexpectedAdmissionError",
    )?;
    apply_pod(
        &test,
        "modest",
        json!({"containers": [stays("main", files(1))]}),
    )?;
    assert_eq!(shown(&test, "modest", "main")?, "FILES=b B /dev/files");
    driver.broken.send_replace("b");
    let health =
        "jsonpath={.status.containerStatuses[0].allocatedResourcesStatus[0].resources[0].health}";
    test.wait_for(&["pod", "modest", "-o", health], |health| {
        health == "Unhealthy"
    })?;

    test.cluster
        .kubectl(&["delete", "pod", "right", "second", "--force"])?;
    test.wait_until("all claims to be unprepared", || !prepared(""))?;
    test.wait_for(
        &[
            "resourceclaims",
            "-o",
            "jsonpath={.items[*].metadata.name}{.items[*].status.allocation}",
        ],
        |left| left == "shared",
    )?;

    // A class provides an extended resource that no plugin has.
    apply_pod(
        &test,
        "counted",
        json!({"containers": [stays("main", json!({"limits": {"skep.io/any": 1}}))]}),
    )?;
    test.wait_for(&["pod", "counted", "-o", why[3]], |why| {
        why.contains("Insufficient skep.io/any")
    })?;
    let named = r#"{"spec": {"extendedResourceName": "skep.io/any"}}"#;
    test.cluster
        .kubectl(&["patch", "deviceclass", "file", "-p", named])?;
    assert_eq!(
        shown(&test, "counted", "main")?,
        "FILE_dra1=/files/dra1 dra1 plain hooked /dev/dra1"
    );
    test.cluster.kubectl(&["delete", "pod", "counted"])?;
    test.wait_for(
        &["resourceclaims", "-o", "jsonpath={.items[*].metadata.name}"],
        |left| left == "shared",
    )?;
    Ok(())
}
