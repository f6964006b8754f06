//! Objects just beyond the node's limits do not keep it from serving others.

use std::net::Ipv4Addr;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use skep_e2e::TestCluster;
use skep_testkit::cluster::{log_path, state_dir};

use crate::{ask, serve_echo, wait_for_agreement};

const NAME: &str = "e2e-node-limits";
const NAMESPACE: &str = "large";

/// Writes a chain of directories into each volume, whose paths are longer than `PATH_MAX`. It grows
/// at the top, so that no command needs such a path.
const DEEP: &str = "set -e; part=$(printf 'directory/%.0s' $(seq 100)); for volume in /empty /claim; do \
                    cd $volume; mkdir -p chain; for i in $(seq 12); do \
                    mkdir -p new/$part; mv chain new/$part; mv new chain; done; mkfifo fifo; done; touch /tmp/done";

#[test]
fn objects_beyond_the_limits_get_events_and_others_are_served() -> Result<()> {
    let mut test = TestCluster::start(NAME)?;
    test.cluster.kubectl(&["create", "namespace", NAMESPACE])?;
    test.wait_for(
        &["serviceaccounts", "-n", NAMESPACE, "-o", "name"],
        |names| !names.is_empty(),
    )?;
    let objects = [
        large_pods(),
        large_services(),
        vec![large_policy()],
        deep_volumes(),
        vec![long_durations()],
    ]
    .concat();
    create(&test, &objects)?;
    for (object, text) in [
        ("env", "env[32]: exceeds the limit of 2097152 bytes"),
        ("args", "args[32]: exceeds the limit of 2097152 bytes"),
        (
            "files",
            "exceeds the limit of 67108864 bytes for the files in a pod's volumes",
        ),
        ("containers", "129 entries exceed the limit of 128"),
        (
            "frontends",
            "spec.externalIPs and status.loadBalancer.ingress: 129 entries times 128 ports exceed",
        ),
        ("backends", "the limit of 300000 entries for one Service"),
        ("hook", "Container started"),
        ("rows", "the limit for the namespace is 65536"),
    ] {
        wait_for_event(&test, object, text)?;
    }
    wait_until_ready(&test, "deep")?;
    wait_until_ready(&test, "patient")?;
    serve_echo(&test)?;

    // The objects are stored, so a new daemon meets them all at once.
    test.cluster.kill()?;
    test.cluster.restart()?;
    // This pod's volume is the deep tree, whose group is changed first.
    let mut grouped = pod(
        "grouped",
        json!({"readinessProbe": has("-g /claim/chain/directory")}),
    );
    grouped["spec"]["securityContext"] = json!({"fsGroup": 1234});
    mount(
        &mut grouped,
        "claim",
        json!({"persistentVolumeClaim": {"claimName": "deep"}}),
    );
    create(&test, &[grouped])?;
    wait_until_ready(&test, "grouped")?;
    wait_for_agreement(&test)?;
    ensure!(ask(&test)?.starts_with("echo-"));

    test.cluster
        .kubectl(&["delete", "pod", "patient", "-n", NAMESPACE, "--wait=false"])?;
    let kinds = "pods,services,endpointslices,networkpolicies,persistentvolumeclaims";
    test.wait_for(&["pods", "-n", NAMESPACE, "-o", "name"], |names| {
        !names.contains("patient")
    })?;
    test.cluster
        .kubectl(&["delete", kinds, "--all", "-n", NAMESPACE, "--wait=false"])?;
    test.wait_for(
        &[
            &format!("{kinds},persistentvolumes"),
            "-n",
            NAMESPACE,
            "-o",
            "name",
        ],
        str::is_empty,
    )?;
    let entries = |dir: &str| {
        std::fs::read_dir(state_dir(NAME).join(dir))
            .map(Iterator::count)
            .ok()
    };
    test.wait_until("only the files of the echo pods to be left", || {
        (entries("pods"), entries("volumes")) == (Some(3), Some(0))
    })?;
    wait_for_agreement(&test)?;
    ensure!(
        !std::fs::read_to_string(log_path(NAME))?.contains("panicked"),
        "the daemon has panicked"
    );
    Ok(())
}

fn create(test: &TestCluster, objects: &[Value]) -> Result<()> {
    let list = json!({"apiVersion": "v1", "kind": "List", "items": objects});
    test.with_file(
        "create",
        &list.to_string(),
        &["-n", NAMESPACE, "--validate=false"],
    )
    .map(drop)
}

fn wait_for_event(test: &TestCluster, object: &str, text: &str) -> Result<()> {
    let selector = format!("--field-selector=involvedObject.name={object}");
    let messages = [
        "events",
        "-n",
        NAMESPACE,
        &selector,
        "-o",
        "jsonpath={.items[?(@.involvedObject.uid)].message}",
    ];
    test.wait_for(&messages, |messages| messages.contains(text))
        .map(drop)
}

fn wait_until_ready(test: &TestCluster, pod: &str) -> Result<()> {
    let status = [
        "pod",
        pod,
        "-n",
        NAMESPACE,
        "-o",
        "jsonpath={.status.containerStatuses}",
    ];
    test.wait_for(&status, |status| status.contains("\"ready\":true"))
        .map(drop)
}

fn object(api_version: &str, kind: &str, name: &str, spec: Value) -> Value {
    json!({"apiVersion": api_version, "kind": kind, "metadata": {"name": name}, "spec": spec})
}

/// A pod whose container has these fields, and ends at SIGTERM.
fn pod(name: &str, mut container: Value) -> Value {
    container["name"] = json!("c");
    container["image"] = json!("busybox:1");
    container["command"] = json!(["sh", "-c", "trap exit TERM; sleep 3600 & wait"]);
    object(
        "v1",
        "Pod",
        name,
        json!({"containers": [container], "terminationGracePeriodSeconds": 1}),
    )
}

fn mount(pod: &mut Value, name: &str, mut source: Value) {
    let push = |list: &mut Value, entry| {
        *list = list
            .as_array()
            .into_iter()
            .flatten()
            .cloned()
            .chain([entry])
            .collect();
    };
    source["name"] = json!(name);
    push(&mut pod["spec"]["volumes"], source);
    push(
        &mut pod["spec"]["containers"][0]["volumeMounts"],
        json!({"name": name, "mountPath": format!("/{name}")}),
    );
}

/// A probe that runs `test`.
fn has(expression: &str) -> Value {
    json!({
        "exec": {"command": ["sh", "-c", format!("test {expression}")]},
        "periodSeconds": 1,
        "timeoutSeconds": 10,
    })
}

fn large_pods() -> Vec<Value> {
    let first = json!({"name": "A", "value": "x".repeat(65_000)});
    let copies = (1..=32).map(|number| json!({"name": format!("B{number}"), "value": "$(A)"}));
    let env = pod(
        "env",
        json!({"env": std::iter::once(first.clone()).chain(copies).collect::<Value>()}),
    );
    let args = pod("args", json!({"env": [first], "args": vec!["$(A)"; 33]}));
    let data = json!({"key": "x".repeat(256 << 10)});
    let config_map =
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "key"}, "data": data});
    let items: Value = (0..256)
        .map(|number| json!({"key": "key", "path": number.to_string()}))
        .collect();
    let mut files = pod("files", json!({}));
    mount(
        &mut files,
        "files",
        json!({"configMap": {"name": "key", "items": items}}),
    );
    let all: Value = (0..129)
        .map(|number| json!({"name": format!("c{number}"), "image": "busybox:1"}))
        .collect();
    let hook = pod(
        "hook",
        json!({"lifecycle": {"postStart": {"exec": {"command": ["sleep", "3600"]}}}}),
    );
    vec![
        env,
        args,
        config_map,
        files,
        hook,
        object("v1", "Pod", "containers", json!({"containers": all})),
    ]
}

/// Each duration is one second more than the 100 years that it is treated as.
fn long_durations() -> Value {
    let seconds = 100_i64 * 365 * 24 * 3600 + 1;
    let mut pod = pod("patient", json!({"readinessProbe": has("-e /")}));
    pod["spec"]["containers"][0]["readinessProbe"]["timeoutSeconds"] = json!(i32::MAX);
    pod["spec"]["terminationGracePeriodSeconds"] = json!(seconds);
    pod
}

fn deep_volumes() -> Vec<Value> {
    let claim =
        json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "64Mi"}}});
    let mut pod = pod("deep", json!({"readinessProbe": has("-e /tmp/done")}));
    let script = format!("mkdir -p /tmp; {DEEP}; trap exit TERM; sleep 3600 & wait");
    pod["spec"]["containers"][0]["command"] = json!(["sh", "-c", script]);
    mount(&mut pod, "empty", json!({"emptyDir": {}}));
    mount(
        &mut pod,
        "claim",
        json!({"persistentVolumeClaim": {"claimName": "deep"}}),
    );
    vec![object("v1", "PersistentVolumeClaim", "deep", claim), pod]
}

fn addresses(len: u32) -> impl Iterator<Item = String> {
    (0..len).map(|number| Ipv4Addr::from(0xc613_0000 + number).to_string())
}

fn ports(len: u32) -> Value {
    (1..=len)
        .map(|port| json!({"name": format!("p{port}"), "port": port}))
        .collect()
}

fn large_services() -> Vec<Value> {
    let frontends = json!({"ports": ports(128), "externalIPs": addresses(129).collect::<Value>()});
    let mut backends = object("v1", "Service", "backends", json!({"ports": ports(9)}));
    backends["metadata"]["annotations"] = json!({"service.skep.io/lb-algorithm": "maglev"});
    let slice = json!({
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "addressType": "IPv4",
        "ports": ports(9),
        "metadata": {
            "name": "backends-1",
            "labels": {"kubernetes.io/service-name": "backends"},
        },
        "endpoints": addresses(700).map(
            |address| json!({"addresses": [address]})
        ).collect::<Value>(),
    });
    vec![
        object("v1", "Service", "frontends", frontends),
        slice,
        backends,
    ]
}

fn large_policy() -> Value {
    let from: Value = addresses(513)
        .map(|address| json!({"ipBlock": {"cidr": format!("{address}/32")}}))
        .collect();
    let ports: Value = (1..=128).map(|port| json!({"port": port})).collect();
    let spec = json!({"podSelector": {}, "ingress": [{"from": from, "ports": ports}]});
    object("networking.k8s.io/v1", "NetworkPolicy", "rows", spec)
}
