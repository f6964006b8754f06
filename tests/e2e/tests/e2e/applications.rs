//! PostgreSQL, Redis, nginx and a metrics exporter from Debian's packages, as one Helm release that
//! is upgraded and loses its pods and a node while clients use it.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use skep_e2e::{TestFleet, WITHIN};
use skep_testkit::cluster::{kubeconfig, read};
use skep_testkit::fleet::Options;
use skep_testkit::wait_until;

use crate::clients::tool;

const NAME: &str = "e2e-apps";
const CHART: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/applications");
const WORKLOADS: [&str; 4] = [
    "statefulset/shop-postgresql",
    "statefulset/shop-redis",
    "deployment/shop-nginx",
    "daemonset/shop-node-exporter",
];

/// A release of the chart, and a pod with clients.
struct Shop {
    test: TestFleet,
    /// Helm's home directory.
    home: tempfile::TempDir,
}

impl Shop {
    fn kubectl(&self, args: &[&str]) -> Result<String> {
        self.test.fleet.kubectl(args)
    }

    /// Runs Helm, and waits until all resources are ready.
    fn helm(&self, args: &[&str]) -> Result<()> {
        let mut command = Command::new(tool("SKEP_HELM")?);
        command.args(args).args(["--wait", "--timeout=120s"]);
        read(
            command
                .env("KUBECONFIG", kubeconfig(NAME))
                .env("HOME", self.home.path()),
        )
        .map(drop)
    }

    fn wait_ready(&self) -> Result<()> {
        WORKLOADS.iter().try_for_each(|name| {
            self.kubectl(&["rollout", "status", name, "--timeout=120s"])
                .map(drop)
        })
    }

    /// A client's output: one line per request.
    fn requests(&self, client: &str) -> Result<Vec<String>> {
        Ok(self
            .kubectl(&["logs", "clients", "-c", client])?
            .lines()
            .map(str::to_owned)
            .collect())
    }

    fn ensure_none_failed(&self, client: &str) -> Result<()> {
        let requests = self.requests(client)?;
        let failed: Vec<_> = requests
            .iter()
            .filter(|line| !line.starts_with("done "))
            .take(9)
            .collect();
        ensure!(
            failed.is_empty() && !requests.is_empty(),
            "{client}, of {} requests: {failed:#?}",
            requests.len()
        );
        Ok(())
    }

    /// The rows whose insertion was acknowledged.
    fn acknowledged(&self) -> Result<BTreeSet<String>> {
        let requests = self.requests("postgresql")?;
        Ok(requests
            .iter()
            .filter_map(|line| line.strip_prefix("done "))
            .map(str::to_owned)
            .collect())
    }

    fn query(&self, statement: &str) -> Result<String> {
        self.kubectl(&[
            "exec",
            "clients",
            "-c",
            "postgresql",
            "--",
            "psql",
            "-qAt",
            "-c",
            statement,
        ])
    }
}

/// Checks that a table has all acknowledged rows. Their names are in its first column.
fn ensure_contains(rows: &str, acknowledged: &BTreeSet<String>) -> Result<()> {
    let rows: BTreeSet<&str> = rows
        .lines()
        .filter_map(|row| row.split('\t').next())
        .collect();
    let lost: Vec<_> = acknowledged
        .iter()
        .filter(|row| !rows.contains(row.as_str()))
        .collect();
    ensure!(
        lost.is_empty(),
        "{} of {} acknowledged rows are lost: {lost:?}",
        lost.len(),
        acknowledged.len()
    );
    Ok(())
}

/// A pod gets an image that needs a credential only if it has one, also when the image is on the
/// node already.
fn images_of_a_private_registry(shop: &Shop, node: &str) -> Result<()> {
    const NAMES: [&str; 2] = ["docker.io/library/busybox:1", "localhost:5000/private:1"];
    shop.test
        .apply(&include_str!("registry.yaml").replace("NODE", node))?;
    shop.kubectl(&[
        "wait",
        "--for=condition=Ready",
        "pod/registry",
        "--timeout=60s",
    ])?;
    let images = |args: &[&str]| shop.test.fleet.images(node, args);
    images(&[
        "push",
        "--plain-http",
        "--user=tester:correct horse",
        NAMES[1],
        NAMES[0],
    ])?;
    let reason = "jsonpath={.status.containerStatuses[0].state.waiting.reason}";
    let refused = |name: &str| {
        shop.test.wait_for(&["pod", name, "-o", reason], |reason| {
            reason.starts_with("ErrImage") || reason.contains("BackOff")
        })
    };
    let run = |name: &str, secret: &str| {
        let more = format!(
            r#"{{"spec": {{"nodeName": "{node}", "imagePullSecrets": [{{"name": "{secret}"}}]}}}}"#
        );
        let image = format!("--image={}", NAMES[1]);
        shop.kubectl(&[
            "run",
            name,
            &image,
            "--overrides",
            &more,
            "--",
            "sleep",
            "1000",
        ])
    };
    run("stranger", "none")?;
    refused("stranger")?;
    shop.kubectl(&[
        "create",
        "secret",
        "docker-registry",
        "pull",
        "--docker-server=localhost:5000",
        "--docker-username=tester",
        "--docker-password=correct horse",
    ])?;
    run("friend", "pull")?;
    shop.kubectl(&[
        "wait",
        "--for=condition=Ready",
        "pod/friend",
        "--timeout=60s",
    ])?;
    run("late", "none")?;
    refused("late")?;
    shop.kubectl(&[
        "delete",
        "pod",
        "registry",
        "stranger",
        "friend",
        "late",
        "--grace-period=1",
    ])?;
    Ok(())
}

#[test]
fn applications_are_upgraded_and_disturbed_and_lose_nothing() -> Result<()> {
    let archive = tool("SKEP_APPLICATIONS")?;
    let test = TestFleet::start(NAME, Options::default())?;
    test.fleet.load_image(Path::new(&archive))?;
    let mut shop = Shop {
        test,
        home: tempfile::tempdir()?,
    };
    shop.helm(&["install", "shop", CHART])?;

    let database = shop.kubectl(&[
        "get",
        "pod",
        "shop-postgresql-0",
        "-o",
        "jsonpath={.spec.nodeName}",
    ])?;
    let other = shop
        .test
        .fleet
        .nodes()
        .into_iter()
        .find(|node| *node != database)
        .context("no other node")?;
    let (clients, restore) = include_str!("applications.yaml")
        .split_once("---\n")
        .context("one document")?;
    shop.test.apply(&clients.replace("NODE", &other))?;
    shop.kubectl(&[
        "wait",
        "--for=condition=Ready",
        "pod/clients",
        "--timeout=60s",
    ])?;

    images_of_a_private_registry(&shop, &other)?;

    let migration =
        "--set=migrations.2-note=ALTER TABLE entries ADD COLUMN IF NOT EXISTS note text";
    shop.helm(&[
        "upgrade",
        "shop",
        CHART,
        "--set=nginx.greeting=welcome,nginx.replicas=3",
        migration,
    ])?;
    shop.query("SELECT note FROM entries LIMIT 1")?;
    shop.helm(&["rollback", "shop", "1"])?;
    shop.wait_ready()?;
    ["http", "postgresql", "redis"]
        .iter()
        .try_for_each(|client| shop.ensure_none_failed(client))?;
    let greetings: BTreeSet<String> = shop.requests("http")?.into_iter().collect();
    assert_eq!(
        greetings,
        BTreeSet::from(["done hello".to_owned(), "done welcome".to_owned()])
    );

    let pods = [
        "get",
        "pods",
        "-l",
        "app.kubernetes.io/instance=shop",
        "--field-selector=status.phase=Running",
    ];
    for pod in shop
        .kubectl(&[&pods[..], &["-o", "name"]].concat())?
        .lines()
    {
        // One that the rollback left over may end by itself.
        shop.kubectl(&["delete", pod, "--ignore-not-found"])?;
        shop.wait_ready()?;
    }
    shop.ensure_none_failed("http")?;

    shop.test.fleet.power_off(&database)?;
    shop.test.fleet.start_node(&database, &[])?;
    shop.test.fleet.wait_ready()?;
    let before = shop.acknowledged()?.len();
    wait_until("new rows", 2 * WITHIN, || {
        Ok(shop.acknowledged().is_ok_and(|rows| rows.len() > before))
    })?;
    shop.wait_ready()?;
    let acknowledged = shop.acknowledged()?;
    ensure_contains(&shop.query("SELECT id FROM entries")?, &acknowledged)?;

    shop.kubectl(&["create", "job", "dump", "--from=cronjob/shop-dump"])?;
    shop.kubectl(&[
        "wait",
        "--for=condition=Complete",
        "job/dump",
        "--timeout=60s",
    ])?;
    shop.test.apply(restore)?;
    shop.test.wait_for(
        &["pod", "restore", "-o", "jsonpath={.status.phase}"],
        |phase| phase == "Succeeded",
    )?;
    ensure_contains(&shop.kubectl(&["logs", "restore"])?, &acknowledged)?;

    for replica in ["shop-redis-1", "shop-redis-2"] {
        let role = shop.kubectl(&["exec", replica, "--", "redis-cli", "role"])?;
        ensure!(role.contains("connected"), "{replica}: {role}");
    }
    for node in shop.test.fleet.nodes() {
        let url = format!("http://{}:9100/metrics", shop.test.fleet.address(&node)?);
        let output = shop
            .test
            .fleet
            .on_node(&other, "busybox")?
            .args(["wget", "-q", "-O", "-", &url])
            .output()?;
        ensure!(
            String::from_utf8_lossy(&output.stdout).contains("node_uname_info"),
            "no metrics of {node}"
        );
    }
    shop.helm(&["uninstall", "shop"])
}
