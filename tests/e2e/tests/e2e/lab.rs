//! `skep bench cluster` in a cluster of two nodes.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::Result;
use nix::sys::signal::Signal;
use serde_json::Value;
use skep_e2e::{TestFleet, WITHIN, skep};
use skep_oci::{Entry, Image, Layer};
use skep_testkit::cluster::read;
use skep_testkit::fleet::SERVER;
use skep_testkit::{Process, wait_until};

const IMAGE: &str = "localhost/skep:test";

/// An image with the lab and its shared libraries.
fn write_image(dir: &Path) -> Result<PathBuf> {
    let lab = skep()?.with_file_name("skep-lab");
    let archive = dir.join("image.tar");
    let libraries = read(Command::new("ldd").arg(&lab))?;
    let libraries = libraries
        .split_whitespace()
        .filter_map(|word| Some((Path::new(word), word.strip_prefix('/')?)));
    let files = libraries
        .chain([(lab.as_path(), "bin/skep-lab")])
        .map(|(from, to)| Entry::copy(from, to, 0o755));
    let layer = Layer::new(files.collect::<Result<_>>()?)?;
    skep_oci::write(
        &archive,
        &[Image {
            name: IMAGE,
            layers: &[&layer],
            ..Image::default()
        }],
    )
    .map(|()| archive)
}

#[test]
fn a_cluster_is_measured_and_left_as_it_was() -> Result<()> {
    let test = TestFleet::in_turn()?;
    let dir = tempfile::tempdir()?;
    let fleet = &test.fleet;
    let skep = skep()?;
    fleet.load_image(&write_image(dir.path())?)?;
    let bench = |args: &[&str]| {
        let mut command = Command::new(&skep);
        command
            .args(["bench", "cluster", "--kubeconfig"])
            .arg(fleet.kubeconfig(SERVER))
            .args(args)
            .current_dir(&dir);
        command
    };
    let objects = || {
        fleet.kubectl(&[
            "get",
            "namespaces,services",
            "--all-namespaces",
            "-o",
            "name",
        ])
    };
    let before = objects()?;

    let refusal = read(&mut bench(&["--image", IMAGE]))
        .unwrap_err()
        .to_string();
    assert!(
        refusal.contains("up to 1000 more Services") && refusal.contains("add --yes"),
        "{refusal}"
    );
    assert_eq!(objects()?, before);

    for signal in [Signal::SIGINT, Signal::SIGKILL] {
        let mut run = Process::spawn(
            bench(&["--image", IMAGE, "--yes"]).stdin(Stdio::null()),
            WITHIN,
        )?;
        wait_until("its first Service", WITHIN, || {
            Ok(objects()?.contains("service/same-node"))
        })?;
        run.signal(signal)?;
        assert!(!run.child().wait()?.success());
        assert_eq!(objects()? == before, signal == Signal::SIGINT);
    }
    let refusal = read(&mut bench(&["--image", IMAGE, "--yes"]))
        .unwrap_err()
        .to_string();
    assert!(refusal.contains("remove it with --cleanup"), "{refusal}");
    read(&mut bench(&["--cleanup", "--yes"]))?;

    let table = read(&mut bench(&[
        "--image",
        IMAGE,
        "--yes",
        "--services",
        "20",
        "--rounds",
        "1",
        "--rate",
        "50",
    ]))?;
    assert!(table.contains("RATIO is service over direct"), "{table}");
    assert!(table.contains("too few samples"), "{table}");
    assert_eq!(objects()?, before);
    let results: Value =
        serde_json::from_slice(&std::fs::read(dir.path().join("cluster/results.json"))?)?;
    let samples = |metric: &str| -> Vec<f64> {
        let rows = results["rows"]
            .as_array()
            .into_iter()
            .flatten()
            .filter(|row| row["metric"] == metric);
        rows.filter_map(|row| row["samples"][0].as_f64()).collect()
    };
    // Two subjects on two paths, or only the Service.
    for (metric, rows) in [
        ("connect_p50", 4),
        ("open_loop_p99", 4),
        ("throughput", 4),
        ("new_service", 1),
        ("changed_endpoint", 1),
    ] {
        assert_eq!(
            samples(metric)
                .iter()
                .filter(|sample| **sample > 0.0)
                .count(),
            rows,
            "{metric}"
        );
    }
    assert_eq!(samples("rollout_failures"), [0.0]);
    Ok(())
}
