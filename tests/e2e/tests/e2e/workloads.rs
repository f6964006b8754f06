//! DaemonSets and StatefulSets with real containers and `kubectl rollout`.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use skep_e2e::TestCluster;

const MANIFEST: &str = include_str!("workloads.yaml");

#[test]
fn daemon_sets_and_stateful_sets_roll_out_back_and_restart() -> Result<()> {
    let test = TestCluster::shared("e2e-workloads")?;
    let kubectl = |args: &[&str]| test.cluster.kubectl(args);
    test.apply(MANIFEST)?;
    for (workload, pods) in [("daemonset/everywhere", 1), ("statefulset/ordered", 2)] {
        let app = format!(
            "app={}",
            workload.split_once('/').map_or("", |(_, name)| name)
        );
        let field = |path: &str| {
            let items = format!("jsonpath={{range .items[*]}}{{{path}}} {{end}}");
            kubectl(&["get", "pods", "-l", &app, "-o", &items])
        };
        let rolled_out = |image: &str| {
            kubectl(&["rollout", "status", workload, "--timeout=120s"])?;
            let images = field(".spec.containers[0].image")?;
            ensure!(
                images
                    .split_whitespace()
                    .eq(std::iter::repeat_n(image, pods)),
                "{workload}: {images}"
            );
            Ok(())
        };
        rolled_out("skep-echo:v1")?;
        kubectl(&["set", "image", workload, "echo=skep-echo:v2"])?;
        rolled_out("skep-echo:v2")?;
        kubectl(&["rollout", "undo", workload])?;
        rolled_out("skep-echo:v1")?;
        let uids = || {
            field(".metadata.uid")
                .map(|uids| uids.split(' ').map(str::to_owned).collect::<BTreeSet<_>>())
        };
        let before = uids()?;
        kubectl(&["rollout", "restart", workload])?;
        rolled_out("skep-echo:v1")?;
        ensure!(
            uids()?.intersection(&before).all(String::is_empty),
            "{workload}: a pod was not restarted"
        );
        let history = kubectl(&["rollout", "history", workload])?;
        let numbers: Vec<_> = history
            .lines()
            .filter_map(|line| line.split(' ').next()?.parse::<u8>().ok())
            .collect();
        assert_eq!(numbers, [2, 3, 4], "{history}");
        let first = kubectl(&["rollout", "history", workload, "--revision=2"])?;
        ensure!(first.contains("skep-echo:v2"), "{first}");
        let described = kubectl(&["describe", workload])?;
        ensure!(described.contains("SuccessfulCreate"), "{described}");
    }
    assert_eq!(
        kubectl(&["get", "pods", "-l", "app=ordered", "-o", "name"])?,
        "pod/ordered-0\npod/ordered-1\n"
    );
    kubectl(&["delete", "daemonset,statefulset", "--all", "--timeout=60s"])?;
    test.wait_for(&["pods,controllerrevisions", "-o", "name"], str::is_empty)?;
    Ok(())
}
