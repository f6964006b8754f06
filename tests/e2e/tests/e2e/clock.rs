//! The clock of a node jumps. `clock.c` moves it for the daemon alone.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::process::Command;

use anyhow::{Result, ensure};
use k8s_openapi::jiff;
use skep_e2e::{TestCluster, skep};

const POD: &str = "
apiVersion: v1
kind: Pod
metadata: {name: p}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - {name: steady, image: 'busybox:1', command: [sleep, '1000'], livenessProbe: {exec: {command: ['true']}, periodSeconds: 1}}
  - {name: crashes, image: 'busybox:1', command: [sh, -c, 'until [ -e /end ]; do sleep 0.1; done']}
";

#[test]
fn pods_neither_wait_nor_restart_because_the_clock_is_set() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let [offset, source, library, program] =
        ["offset", "clock.c", "clock.so", "skep"].map(|name| dir.path().join(name));
    fs::write(&source, include_str!("clock.c"))?;
    let mut compile = Command::new("cc");
    compile
        .args(["-shared", "-fPIC", &format!("-DOFFSET={offset:?}"), "-o"])
        .arg(&library)
        .arg(&source);
    ensure!(compile.status()?.success(), "clock.c does not compile");
    fs::write(
        &program,
        format!(
            "#!/bin/sh\nLD_PRELOAD={} exec {} \"$@\"\n",
            library.display(),
            skep()?.display()
        ),
    )?;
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
        symlink(seconds.to_string(), dir.path().join("next"))?;
        fs::rename(dir.path().join("next"), &offset)?;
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
