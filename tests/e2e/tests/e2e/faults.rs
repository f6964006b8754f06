//! Hosts that do not meet the requirements, and hosts that fail while a node runs.

use std::fs;
use std::net::TcpListener;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use skep_e2e::{TestCluster, TestFleet, WITHIN, skep};
use skep_testkit::cluster::{log_tail, state_dir};
use skep_testkit::fleet::Options;
use skep_testkit::{Disk, wait_until};

use crate::fleet::{echo, wait_ready};
use crate::{ROLLOUT, ask, serve_echo};

/// Runs a start that must fail, and returns the last line of its log, which is the error message.
fn refusal(command: &mut Command) -> Result<String> {
    let output = command
        .stdin(Stdio::null())
        .output()
        .context("start skep")?;
    ensure!(!output.status.success(), "it started");
    let text = String::from_utf8(output.stderr)?;
    Ok(text.lines().last().unwrap_or_default().to_owned())
}

/// A command that runs `skep up` through a wrapper, which changes its view of the host.
fn up(before: &[&str], state: &str) -> Result<Command> {
    let skep = skep()?;
    let mut command = Command::new(
        before
            .first()
            .map_or(skep.as_os_str(), |program| program.as_ref()),
    );
    if !before.is_empty() {
        command.args(&before[1..]).arg(&skep);
    }
    let dir = Dir::of(state);
    command.args(["up", "--listen", "127.0.0.1:0", "--name", state]);
    command.arg("--state-dir").arg(&dir.0);
    Ok(command)
}

/// A state directory that is removed when the test ends.
struct Dir(PathBuf);

impl Dir {
    fn of(name: &str) -> Self {
        Self(std::env::temp_dir().join(format!("{name}-{}", std::process::id())))
    }
}

impl Drop for Dir {
    fn drop(&mut self) {
        let _gone = fs::remove_dir_all(&self.0);
    }
}

/// A shell command in its own mount namespace, which runs `change` first.
fn changed(change: &str) -> Vec<&str> {
    vec![
        "unshare",
        "--mount",
        "--propagation",
        "private",
        "sh",
        "-c",
        change,
        "sh",
    ]
}

#[test]
fn hosts_that_cannot_run_a_node_are_told_why() -> Result<()> {
    let said = |before: &[&str], name: &str| {
        let _dir = Dir::of(name);
        refusal(&mut up(before, name)?)
    };
    let unmount = "for m in $(awk '$3 == \"cgroup2\" {print $2}' /proc/mounts); do umount -l $m; done; exec \"$@\"";
    let no_cgroup2 = said(&changed(unmount), "e2e-f-cgroup2")?;
    assert!(
        no_cgroup2.contains("mount -t cgroup2 none /sys/fs/cgroup"),
        "{no_cgroup2}"
    );

    let hide = "mount --bind /dev/null \"$(command -v containerd)\"; exec \"$@\"";
    // The kernel claims to be Linux 2.6, and passes the checks before this one by its features.
    let missing = said(
        &[&["setarch", "--uname-2.6"], changed(hide).as_slice()].concat(),
        "e2e-f-missing",
    )?;
    assert!(
        missing.contains("containerd is not installed: apt-get install containerd runc"),
        "{missing}"
    );

    let nobody = said(
        &["setpriv", "--reuid", "65534", "--clear-groups"],
        "e2e-f-nobody",
    )?;
    assert!(
        nobody.contains("a node needs root: run this with sudo"),
        "{nobody}"
    );
    Ok(())
}

#[test]
fn a_port_that_is_taken_is_named() -> Result<()> {
    let taken = TcpListener::bind("127.0.0.1:0")?;
    let address = taken.local_addr()?.to_string();
    let _dir = Dir::of("e2e-f-port");
    let mut command = Command::new(skep()?);
    command
        .args([
            "up",
            "--name",
            "e2e-f-port",
            "--listen",
            &address,
            "--state-dir",
        ])
        .arg(&_dir.0);
    let said = refusal(&mut command)?;
    assert!(
        said.contains(&format!(
            "listen on {address}: choose another address with --listen"
        )),
        "{said}"
    );
    Ok(())
}

#[test]
fn a_cluster_whose_processes_were_all_killed_comes_back() -> Result<()> {
    let mut test = TestCluster::start("e2e-stale")?;
    serve_echo(&test)?;
    test.cluster.kill()?;
    test.cluster.kill_processes()?;
    test.cluster.restart()?;
    // Until the node has started, it and its pods are still ready in the API.
    let restarted = "--for=jsonpath={.status.containerStatuses[0].restartCount}=1";
    test.cluster
        .kubectl(&["wait", "pods", "--all", restarted, "--timeout=3m"])?;
    test.cluster.kubectl(ROLLOUT)?;
    test.wait_until("an answer of the new containers", || {
        ask(&test).is_ok_and(|name| name.starts_with("echo-"))
    })?;
    Ok(())
}

#[test]
fn a_full_disk_refuses_writes_and_serves_on_once_there_is_room() -> Result<()> {
    let name = "e2e-full";
    let disk = Disk::mount(&state_dir(name), 1024)?;
    // The node would make room by evicting the pods.
    let test = TestCluster::start_with(name, &["--eviction-hard=nodefs.available<0%"])?;
    serve_echo(&test)?;
    disk.fill()?;
    let refused = (0..200).find_map(|index| {
        let text = format!("--from-literal=value={}", "x".repeat(1 << 10));
        test.cluster
            .kubectl(&["create", "configmap", &format!("big-{index}"), &text])
            .err()
    });
    let refused = refused.context("a full disk took every write")?.to_string();
    assert!(
        refused.contains("no space: "),
        "{refused}\n{}",
        log_tail(name)
    );
    assert!(
        ask(&test)?.starts_with("echo-"),
        "running pods keep running"
    );
    assert!(
        test.cluster
            .kubectl(&["get", "deployment", "echo", "-o", "name"])?
            .contains("echo"),
        "reads still succeed"
    );

    disk.free()?;
    test.wait_until("writes again", || {
        test.cluster
            .kubectl(&["create", "configmap", "after"])
            .is_ok()
    })?;
    test.cluster
        .kubectl(&["scale", "deployment/echo", "--replicas=4"])?;
    test.cluster.kubectl(ROLLOUT)?;
    Ok(())
}

#[test]
fn a_node_restarts_on_a_full_disk_and_evicts_pods() -> Result<()> {
    let node_args = vec!["--registry-mirror=a.example=https://mirror.example".to_owned()];
    let options = Options {
        nodes: 1,
        node_args,
        disk_mib: Some(1024),
        ..Options::default()
    };
    let mut test = TestFleet::start("e2e-full-node", options)?;
    let node = test.fleet.nodes().swap_remove(0);
    let critical = "priorityClassName: system-node-critical";
    test.apply(&[echo("critical", &node, critical), echo("plain", &node, "")].concat())?;
    wait_ready(&test, &["critical", "plain"])?;

    test.fleet.kill_node(&node)?;
    let disk = test.fleet.disk(&node)?;
    disk.fill()?;
    test.fleet.start_node(&node, &[])?;
    let is_up = || Ok(test.fleet.node_log(&node).matches("node is up").count() == 2);
    wait_until("the second start", WITHIN, is_up).with_context(|| test.fleet.node_log(&node))?;
    let events = [
        "events",
        "--field-selector=involvedObject.name=plain",
        "-o",
        "jsonpath={.items[*].reason}",
    ];
    test.wait_for(&events, |reasons| reasons.contains("Evicted"))?;

    disk.free()?;
    test.wait_for(
        &["pod", "plain", "-o", "jsonpath={.status.phase}"],
        |phase| phase == "Failed",
    )?;
    let status = "jsonpath={.status.phase} {.status.containerStatuses[0].restartCount}";
    assert_eq!(
        test.fleet
            .kubectl(&["get", "pod", "critical", "-o", status])?,
        "Running 0"
    );
    Ok(())
}
