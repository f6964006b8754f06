//! `./x demo`: two nodes with thousands of Services, measured, with a report on one screen.

mod report;
mod rollout;
mod services;

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use skep_testkit::fleet::{self, Fleet, Options, SERVER};

use crate::build::{self, Profile};
use crate::cluster::{self, manifest};
use crate::shell::{read, say};
use crate::{steps, up};
use report::Report;

const NAME: &str = "demo";
/// The clients run on the first node, and the backend of the many Services on the second.
const NODES: [&str; 2] = ["demo-1", "demo-2"];
const WITHIN: Duration = Duration::from_mins(5);

#[derive(clap::Args)]
#[command(after_help = "Example: ./x demo --keep")]
pub(crate) struct Args {
    /// The API server address for local kubectl. Port 0 selects a free one.
    #[arg(long, default_value = "127.0.0.1:0")]
    listen: SocketAddr,
    /// Leave the cluster running, and print the dashboard's URL.
    #[arg(long)]
    keep: bool,
}

/// Builds, starts a cluster, measures it, tears it down, and reports. Fails if any request failed.
pub(crate) fn run(args: &Args) -> Result<()> {
    build::run(Profile::Dev)?;
    let artifacts = step("build the images and fetch kubectl", || {
        cluster::artifacts(Profile::Dev)
    })?;
    up::stop_on_signals()?;
    let options = Options {
        nodes: 2,
        listen: args.listen,
        ..Options::default()
    };
    let fleet = step("start two nodes", || {
        Fleet::start(NAME, &artifacts, options)
    })?;
    let report = measure(&fleet, args.keep);
    fleet.keep_running();
    if !args.keep {
        steps::step("remove the cluster", || {
            fleet::remove(NAME, &artifacts.skep)
        })?;
    } else if report.is_err() {
        say(&format!(
            "the cluster keeps running; ./x cluster --name {NAME} down removes it"
        ));
    }
    let report = report?;
    steps::print();
    print!("\n{report}");
    ensure!(
        report.is_ok(),
        "the demo failed; ./x demo --keep leaves the cluster and its logs to inspect"
    );
    Ok(())
}

fn measure(fleet: &Fleet, keep: bool) -> Result<Report> {
    step("start the pods", || {
        fleet.kubectl(&[
            "apply",
            "-f",
            &manifest("echo.yaml"),
            "-f",
            &manifest("many.yaml"),
        ])?;
        rollout::wait(fleet)?;
        fleet.kubectl(&[
            "wait",
            "--for=condition=Ready",
            "--timeout=120s",
            "pods",
            "--all",
            "--all-namespaces",
        ])
    })?;
    Ok(Report {
        programming: step(&format!("create {} Services", services::COUNT), || {
            services::create(fleet)
        })?,
        connect_us: step("time connect()", || services::time_connect(fleet))?,
        rollout: step("roll out a new version under load", || rollout::run(fleet))?,
        explanation: step("explain a connection", || services::explain(fleet))?,
        netfilter_rules: netfilter_rules(fleet)?,
        ready_after: fleet.ready_after,
        rss_mib: fleet.rss_mib(SERVER)? + fleet.rss_mib(NODES[0])?,
        kept_server: keep.then(|| open_dashboard(fleet)).transpose()?,
    })
}

/// Runs a step, unless interrupted.
fn step<T>(name: &str, f: impl FnOnce() -> Result<T>) -> Result<T> {
    ensure!(!up::stopping(), "interrupted before: {name}");
    steps::step(name, f)
}

/// Creates the account to sign in with, and returns the server's URL.
fn open_dashboard(fleet: &Fleet) -> Result<String> {
    fleet.kubectl(&["create", "serviceaccount", "admin"])?;
    fleet.kubectl(&[
        "create",
        "clusterrolebinding",
        NAME,
        "--clusterrole=cluster-admin",
        "--serviceaccount=default:admin",
    ])?;
    fleet.kubectl(&["config", "view", "--minify", "-o", "jsonpath={..server}"])
}

fn netfilter_rules(fleet: &Fleet) -> Result<Vec<String>> {
    let mut rules = Vec::new();
    for node in NODES {
        for (binary, args) in [
            ("iptables-save", &[][..]),
            ("iptables-legacy-save", &[]),
            ("nft", &["list", "ruleset"]),
        ] {
            let text = read(fleet.on_node(node, binary)?.args(args))?;
            rules.extend(
                text.lines()
                    .filter(|line| !line.starts_with('#'))
                    .map(|line| format!("{node}: {line}")),
            );
        }
    }
    Ok(rules)
}

/// Polls every 100 ms until `condition` returns a value. Stops early on Ctrl-C.
pub(crate) fn poll<T>(
    what: &str,
    bound: Duration,
    mut condition: impl FnMut() -> Result<Option<T>>,
) -> Result<T> {
    let deadline = Instant::now() + bound;
    loop {
        if let Some(value) = condition()? {
            return Ok(value);
        }
        if up::stopping() {
            bail!("interrupted while waiting for {what}");
        }
        if Instant::now() > deadline {
            bail!("timed out after {} s waiting for {what}", bound.as_secs());
        }
        std::thread::sleep(Duration::from_millis(100));
    }
}
