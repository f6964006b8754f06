//! The clock of a daemon jumps.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use anyhow::{Result, ensure};
use k8s_openapi::jiff;
use skep_e2e::{TestCluster, TestFleet, WITHIN, skep};
use skep_testkit::cluster::read;
use skep_testkit::fleet::{Options, SERVER};
use skep_testkit::{Clock, wait_until};

const POD: &str = "
apiVersion: v1
kind: Pod
metadata: {name: p}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - {name: steady, image: 'busybox:1', command: [sleep, '1000'], livenessProbe: {exec: {command: ['true']}, periodSeconds: 1, timeoutSeconds: 30}}
  - {name: crashes, image: 'busybox:1', command: [sh, -c, 'until [ -e /end ]; do sleep 0.1; done']}
";

#[test]
fn pods_neither_wait_nor_restart_because_the_clock_is_set() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let clock = Clock::open(dir.path(), "skep")?;
    let variables = clock
        .environment()
        .map(|(name, path)| format!("{name}={}", path.display()));
    let program = dir.path().join("skep");
    let command = format!("{} exec {}", variables.join(" "), skep()?.display());
    fs::write(&program, format!("#!/bin/sh\n{command} \"$@\"\n"))?;
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755))?;
    let test = TestCluster::start_as("e2e-clock", program, &[])?;
    test.apply(POD)?;
    let state = [
        "pod",
        "p",
        "-o",
        "jsonpath={..restartCount} {.status.containerStatuses[*].ready}",
    ];
    test.wait_for(&state, |state| state == "0 0 true true")?;

    // The first restart has no back-off. Certificates are valid from an hour ago.
    for (restarts, seconds) in [(1, 86_400), (2, -3000)] {
        clock.set(seconds)?;
        test.wait_for(
            &[
                "lease",
                "-n",
                "kube-node-lease",
                "e2e-clock",
                "-o",
                "jsonpath={.spec.renewTime}",
            ],
            |time| {
                let now = jiff::Timestamp::now().as_second();
                time.parse().is_ok_and(|time: jiff::Timestamp| {
                    (time.as_second() - now - seconds).abs() < 600
                })
            },
        )?;
        // The container may end before the command has.
        let _either = test
            .cluster
            .kubectl(&["exec", "p", "-c", "crashes", "--", "touch", "/end"]);
        test.wait_for(&state, |state| state == format!("{restarts} 0 true true"))?;
    }
    Ok(())
}

#[test]
fn a_wrong_clock_undoes_no_revocation_and_leaves_no_invalid_certificate() -> Result<()> {
    const YEARS_S: i64 = 3 * 365 * 24 * 3_600;
    let options = Options {
        nodes: 1,
        has_clocks: true,
        ..Options::default()
    };
    let mut test = TestFleet::start("e2e-jump", options)?;
    let node = "e2e-jump-1";
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("jane").display().to_string();
    test.fleet
        .skep(&["kubeconfig", "create", "jane", "--file", &file])?;
    test.fleet
        .skep(&["certificate", "revoke", "--user", "jane"])?;
    test.apply(
        POD.replace("spec:\n", "spec:\n  activeDeadlineSeconds: 3600\n")
            .as_str(),
    )?;
    let phase = ["pod", "p", "-o", "jsonpath={.status.phase}"];
    test.wait_for(&phase, |phase| phase == "Running")?;
    let before = test
        .fleet
        .kubectl(&["get", "issuedcertificates", "-o", "name"])?;

    for offset_s in [YEARS_S, -YEARS_S] {
        let clocks = [test.fleet.clock(SERVER)?, test.fleet.clock(node)?];
        clocks.iter().try_for_each(|clock| clock.set(offset_s))?;
        // A new server reconciles every object, and issues its own certificates.
        let log = test.fleet.log_path(SERVER);
        let starts = || anyhow::Ok(fs::read_to_string(&log)?.matches("became leader").count());
        let started = starts()?;
        test.fleet.stop_server(SERVER)?;
        test.fleet.spawn_server(SERVER, &[])?;
        wait_until("the controllers", WITHIN, || Ok(starts()? > started))?;
        // Nothing shows that a controller has deleted nothing.
        std::thread::sleep(std::time::Duration::from_secs(5));
        clocks.iter().try_for_each(|clock| clock.set(0))?;

        test.wait_for(&phase, |phase| phase == "Running")?;
        let after = test
            .fleet
            .kubectl(&["get", "issuedcertificates", "-o", "name"])?;
        ensure!(
            before.lines().all(|record| after.contains(record)),
            "{after}"
        );
        let url = test
            .fleet
            .kubectl(&["config", "view", "-o", "jsonpath={..server}"])?;
        let mut revoked = Command::new(skep_e2e::kubectl()?);
        revoked.args([
            "--kubeconfig",
            &file,
            "--server",
            &url,
            "get",
            "--raw",
            "/api",
        ]);
        let refusal = format!("{:#}", read(&mut revoked).unwrap_err());
        ensure!(refusal.contains("You must be logged in"), "{refusal}");
        // This needs the certificates of the server and of the node, in both directions.
        wait_until("an exec", WITHIN, || {
            Ok(test
                .fleet
                .kubectl(&["exec", "p", "-c", "steady", "--", "true"])
                .is_ok())
        })?;
    }
    Ok(())
}
