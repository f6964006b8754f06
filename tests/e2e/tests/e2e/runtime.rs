//! A node with an externally managed runtime: containerd 2, from the directory `SKEP_CONTAINERD`.
//! All other tests use the installed one.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use skep_e2e::{TestCluster, WITHIN, skep};
use skep_testkit::cluster::{netns_names, remove, state_dir};
use skep_testkit::{Netns, Process};

const NODE: &str = "e2e-runtime";

const CONFIG: &str = r#"
version = 2
root = "DIR/root"
state = "DIR/state"
grpc.address = "DIR/cri.sock"
[plugins."io.containerd.internal.v1.opt"]
path = "DIR/opt"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "docker.io/library/skep-pause:1"
netns_mounts_under_state_dir = true
restrict_oom_score_adj = true
disable_apparmor = true
cni = {bin_dir = "DIR/bin", conf_dir = "DIR/net.d"}
"#;

const POD: &str = "
apiVersion: v1
kind: Pod
metadata: {name: once}
spec:
  restartPolicy: Never
  containers: [{name: c, image: 'busybox:1', command: [sh, -c, 'echo here; until [ -e /end ]; do sleep 0.1; done; exit 3']}]
";

fn start_containerd(dir: &Path) -> Result<Process> {
    fs::write(
        dir.join("config.toml"),
        CONFIG.replace("DIR", &dir.to_string_lossy()),
    )?;
    let other = PathBuf::from(
        std::env::var_os("SKEP_CONTAINERD").context("SKEP_CONTAINERD is not set: run ./x test")?,
    );
    let path = std::env::var_os("PATH").unwrap_or_default();
    let path = std::env::join_paths(std::iter::once(other).chain(std::env::split_paths(&path)))?;
    let mut command = Netns::existing(&netns_names(NODE)[0]).command("containerd")?;
    command
        .env("PATH", path)
        .arg("--config")
        .arg(dir.join("config.toml"));
    Process::spawn(command.stderr(fs::File::create(dir.join("log"))?), WITHIN)
}

#[test]
fn a_node_waits_for_a_runtime_outside_and_outlasts_its_restart() -> Result<()> {
    remove(NODE, &skep()?)?;
    let dir = state_dir(NODE).join("outside");
    let options = [
        ("container-runtime-endpoint=unix://", "cri.sock"),
        ("cni-bin-dir=", "bin"),
        ("cni-conf-dir=", "net.d"),
    ]
    .map(|(option, name)| format!("--{option}{}", dir.join(name).display()));
    let starting = std::thread::spawn(move || {
        TestCluster::start_with(NODE, &options.each_ref().map(String::as_str))
    });
    while !dir.join("bin").exists() && !starting.is_finished() {
        std::thread::sleep(Duration::from_millis(100));
    }
    let containerd = start_containerd(&dir);
    let mut test = starting
        .join()
        .map_err(|_| anyhow!("the start panicked"))??;
    let mut containerd = containerd?;
    ensure!(
        !state_dir(NODE).join("containerd").exists(),
        "the node has a runtime of its own"
    );

    test.wait_for(
        &["nodes", "-o", "jsonpath={..containerRuntimeVersion}"],
        |name| name.starts_with("containerd://2."),
    )?;

    test.apply(POD)?;
    let state = ["pod", "once", "-o", "jsonpath={.status.phase} {..exitCode}"];
    test.wait_for(&state, |state| state.trim() == "Running")?;
    test.wait_until("the log", || {
        test.cluster
            .kubectl(&["logs", "once"])
            .is_ok_and(|log| log == "here\n")
    })?;
    containerd.stop()?;
    containerd = start_containerd(&dir)?;
    // The container may end before the command has.
    test.wait_until("the container to end", || {
        let _either = test
            .cluster
            .kubectl(&["exec", "once", "--", "touch", "/end"]);
        test.cluster
            .kubectl(&[&["get"], &state[..]].concat())
            .is_ok_and(|state| state == "Failed 3")
    })?;
    test.cluster.kubectl(&["delete", "pod", "once"])?;

    let planted = state_dir(NODE).join("pods/planted");
    fs::create_dir(&planted)?;
    assert!(
        test.cluster
            .leaks()?
            .contains(&planted.display().to_string())
    );
    fs::remove_dir(planted)?;

    // A restarted daemon sends heartbeats, although it cannot finish its start without containerd.
    let has_started = || state_dir(NODE).join("run/started").exists();
    test.wait_until("the record of the start", has_started)?;
    test.cluster.kill()?;
    containerd.stop()?;
    test.cluster.restart()?;
    let renewal = [
        "lease",
        NODE,
        "--namespace=kube-node-lease",
        "-o",
        "jsonpath={.spec.renewTime}",
    ];
    let before = test.cluster.kubectl(&[&["get"], &renewal[..]].concat())?;
    test.wait_for(&renewal, |time| time != before)?;
    containerd = start_containerd(&dir)?;
    test.wait_until("the daemon to start", has_started)?;

    drop(test);
    containerd.stop()?;
    remove(NODE, &skep()?)
}
