//! Whatever has run on a node keeps running and restarting without the API.

mod registry;

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::json;
use skep_e2e::{TestFleet, WITHIN};
use skep_testkit::cluster::read;
use skep_testkit::fleet::{Options, SERVER};
use skep_testkit::wait_until;

use crate::certificates::Signer;
use crate::devices::driver::Driver;

const NODE: &str = "e2e-outage-1";
/// Optional ConfigMaps, of which only the last exists. One connection cannot carry as many watches.
const MANY: usize = 260;
const SOURCES: [&str; 4] = ["env", "from", "volume", "projected"];

/// Sets the value of each Secret and ConfigMap to `KIND-NAME-VERSION`.
fn set_values(test: &TestFleet, version: u32) -> Result<()> {
    let object = |kind: &str, field: &str, name: &str| {
        let data = json!({"key": format!("{kind}-{name}-{version}")});
        json!({"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, field: data})
    };
    let mut items = vec![object("ConfigMap", "data", &format!("many{MANY}"))];
    items.extend(SOURCES.map(|name| object("ConfigMap", "data", name)));
    items.extend(SOURCES.map(|name| object("Secret", "stringData", name)));
    test.apply(&json!({"apiVersion": "v1", "kind": "List", "items": items}).to_string())
}

/// Waits for the container to start, and checks what it has got.
fn expect_start(test: &TestFleet, seen: &Path, when: &str, v: u32) -> Result<()> {
    let line = || fs::read_to_string(seen).unwrap_or_default();
    let started = wait_until(&format!("a start {when}"), 2 * WITHIN, || {
        Ok(line().ends_with('\n'))
    });
    started.with_context(|| test.fleet.node_log(NODE))?;
    let expected = format!(
        "Secret-env-{v} ConfigMap-env-{v} Secret-from-{v} ConfigMap-from-{v} ConfigMap-many{MANY}-{v} {NODE} 81 \
         ip cpus api /files/dra1 abc Secret-volume-{v} ConfigMap-volume-{v} ConfigMap-volume-{v} \
         Secret-projected-{v} ConfigMap-projected-{v} app kept kept\n"
    );
    assert_eq!(line(), expected, "{when}");
    Ok(())
}

/// The files with a value, plain or in base64, in the file system of a directory.
fn files_with(dir: &Path, value: &str) -> Result<String> {
    let mut find = Command::new("find");
    find.arg(dir).args([
        "-xdev", "-type", "f", "-exec", "grep", "-lF", "-e", value, "-e",
    ]);
    Ok(String::from_utf8(
        find.args([&BASE64_STANDARD.encode(value), "{}", "+"])
            .output()?
            .stdout,
    )?)
}

/// Changes all values, and waits until the node has them.
fn change_values(test: &TestFleet, version: u32) -> Result<()> {
    set_values(test, version)?;
    let cache = test.fleet.node_dir(NODE).join("api-cache");
    let names = SOURCES
        .iter()
        .flat_map(|name| [format!("Secret-{name}"), format!("ConfigMap-{name}")]);
    names
        .chain([format!("ConfigMap-many{MANY}")])
        .try_for_each(|name| {
            wait_until(&name, WITHIN, || {
                Ok(!files_with(&cache, &format!("{name}-{version}"))?.is_empty())
            })
        })
}

fn wait_for_status(test: &TestFleet, parts: &[&str]) -> Result<()> {
    let dir = test.fleet.node_dir(NODE);
    let mut status = String::new();
    let shown = wait_until(&format!("the status {parts:?}"), WITHIN, || {
        status = test
            .fleet
            .skep(&["status", "--state-dir", &dir.to_string_lossy()])?;
        Ok(parts.iter().all(|part| status.contains(part)))
    });
    shown.context(status)
}

fn kill_sandbox(test: &TestFleet) -> Result<()> {
    let socket = test.fleet.node_dir(NODE).join("run/containerd.sock");
    let ctr = |args: &[&str]| {
        read(
            Command::new("ctr")
                .arg("-a")
                .arg(&socket)
                .args(["-n", "k8s.io"])
                .args(args),
        )
    };
    let id = ctr(&[
        "containers",
        "list",
        "-q",
        r#"labels."io.cri-containerd.kind"==sandbox"#,
    ])?;
    ctr(&["tasks", "kill", "-s", "KILL", id.trim()])?;
    wait_until("the sandbox to end", WITHIN, || {
        Ok(!ctr(&["tasks", "list", "-q"])?.contains(id.trim()))
    })
}

#[test]
fn a_pod_with_every_kind_of_reference_restarts_without_the_api() -> Result<()> {
    let mut test = TestFleet::start(
        "e2e-outage",
        Options {
            nodes: 1,
            ..Options::default()
        },
    )?;
    let dir = test.fleet.node_dir(NODE);
    let out = tempfile::tempdir()?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()?;
    let driver = runtime.block_on(Driver::start(&dir, test.fleet.kubeconfig(SERVER)))?;
    runtime.block_on(driver.register_plugin())?;
    let signer = Signer::new()?;
    let seen = out.path().join("seen");
    test.apply(&signer.bundle())?;
    set_values(&test, 1)?;
    let many = (1..=MANY)
        .map(|n| format!("{{prefix: MANY_, configMapRef: {{name: many{n}, optional: true}}}}"));
    let objects =
        include_str!("outage/objects.yaml").replace("\"@MANY@\"", &Vec::from_iter(many).join(", "));
    let objects = objects.replace("@IMAGE@", &registry::start(&test, NODE)?);
    test.apply(&objects.replace("@OUT@", &out.path().to_string_lossy()))?;
    signer.issue(|args| test.fleet.kubectl(args))?;
    expect_start(&test, &seen, "of the new pod", 1)?;
    let current = format!(
        "pods: 1, Secrets: 5, ConfigMaps: {}, RuntimeClasses: 1",
        MANY + 5
    );
    wait_for_status(&test, &["up to date", &current])?;

    change_values(&test, 2)?;
    test.fleet.isolate(NODE)?;
    fs::remove_file(&seen)?;
    expect_start(&test, &seen, "while the server does not respond", 2)?;

    test.fleet.kill_server(SERVER)?;
    test.fleet.heal()?;
    test.fleet.kill_node(NODE)?;
    fs::remove_file(&seen)?;
    driver.is_registered.send_replace(false);
    test.fleet.start_node(NODE, &[])?;
    wait_until("the driver to be registered again", WITHIN, || {
        Ok(*driver.is_registered.borrow())
    })?;
    runtime.block_on(driver.register_plugin())?;
    expect_start(&test, &seen, "under a new daemon", 2)?;
    kill_sandbox(&test)?;
    fs::remove_file(&seen)?;
    expect_start(&test, &seen, "in a new sandbox", 2)?;
    wait_for_status(&test, &["serving without the API", "s old", &current])?;
    assert_eq!(
        files_with(&dir, "Secret-volume-2")?,
        "",
        "a Secret is on disk"
    );
    assert_ne!(
        files_with(&dir, "ConfigMap-volume-2")?,
        "",
        "the search finds files on disk"
    );

    test.fleet.start_server(SERVER)?;
    let restarts = [
        "pod",
        "app",
        "-o",
        "jsonpath={.status.containerStatuses[0].restartCount}",
    ];
    test.wait_for(&restarts, |count| count == "3")?;
    change_values(&test, 3)?;
    test.fleet.kubectl(&["delete", "pod", "app"])?;
    wait_for_status(&test, &["up to date", "pods: 0, Secrets: 0, ConfigMaps: 0"])?;
    assert_eq!(
        files_with(&dir.join("api-cache"), "Secret-volume-3")?,
        "",
        "a Secret outlives its pod"
    );
    Ok(())
}
