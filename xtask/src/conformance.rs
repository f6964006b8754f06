//! `./x conformance`: runs the Kubernetes e2e suite against two-node clusters. Serial tests run
//! concurrently in a separate cluster, because they mostly wait.
//!
//! Each test runs in its own process, so it has its own log and timeout, and an interruption loses
//! only the running tests.

mod images;
mod missing;
mod page;
mod record;
mod suite;

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};
use std::{fs, panic, thread};

use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;
use skep_testkit::cluster::{Artifacts, kubeconfig};
use skep_testkit::fleet::{Fleet, Options};

use crate::build::{self, Profile};
use crate::registry::Registry;
use crate::shell::say;
use crate::steps::step;
use crate::{cluster, paths, up, upstream};
use missing::Missing;
use record::{Outcome, Record, Seen};
use suite::Suite;

const CLUSTER: &str = "conformance";
/// The cluster for serial tests.
const SERIAL_CLUSTER: &str = "conformance-serial";
/// The cluster of upstream's binaries.
const CHART_CLUSTER: &str = "conformance-chart";

/// Tags of tests that are optional or slow.
const OPTIONAL: [&str; 4] = ["[Feature:", "[Slow]", "[Disruptive]", "[Flaky]"];

const EXAMPLES: &str = "\
Examples:
  ./x conformance --suite kubernetes/test/bin/e2e.test --agnhost ~/agnhost
  ./x conformance --suite e2e.test 'sig-network.*Services'
  ./x conformance --suite e2e.test --continue
  ./x conformance --suite e2e.test --chart

See CONTRIBUTING.md for how to get e2e.test and agnhost. Ctrl-C stops the cluster; --continue then runs the remaining \
tests. Tests that need a feature which Skep lacks are skipped: tests/conformance.txt lists them.";

#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// Path to the Kubernetes e2e.test binary, of any release.
    #[arg(long, value_name = "E2E_TEST")]
    suite: PathBuf,
    /// Path to agnhost, of the same release [default: agnhost next to the suite].
    #[arg(long, value_name = "FILE")]
    agnhost: Option<PathBuf>,
    /// Test this `skep`, such as a release's [default: the development build].
    #[arg(long, value_name = "FILE", conflicts_with = "chart")]
    binary: Option<PathBuf>,
    /// An additional image archive for the tests. May be repeated.
    #[arg(long = "image", value_name = "FILE")]
    images: Vec<PathBuf>,
    /// Resume the last run.
    #[arg(long = "continue")]
    resume: bool,
    /// Number of parallel tests. `[Serial]` tests run one at a time in a separate cluster.
    #[arg(long, default_value_t = 6)]
    jobs: usize,
    /// Number of nodes in the parallel cluster. Each reports all of this machine's CPUs as its
    /// capacity, and an autoscaling test requests 2.5.
    #[arg(long, default_value_t = 2)]
    nodes: u8,
    /// Timeout per test. Some tests wait ten minutes for a pod that must not start.
    #[arg(long, value_name = "SECONDS", default_value_t = 900)]
    limit: u64,
    /// Also run non-conformance tests. docs/results/conformance.md does not list them.
    #[arg(long)]
    all: bool,
    /// Run this many non-conformance tests, sampled evenly from the suite. Excludes slow,
    /// disruptive and optional-feature tests.
    #[arg(long, value_name = "COUNT", conflicts_with = "all")]
    sample: Option<usize>,
    /// Test the chart's mode `network` in a cluster of upstream's binaries, with sig-network's
    /// conformance and network policy tests. Does not write docs/results/conformance.md.
    #[arg(long)]
    chart: bool,
    /// Run only tests whose names match this Go regular expression.
    #[arg(default_value = ".")]
    regex: String,
}

/// State shared by the threads of a run.
struct Run<'a> {
    suite: &'a Suite,
    kubectl: &'a Path,
    /// The archive of the suite's images.
    images: &'a Path,
    logs: &'a Path,
    limit: Duration,
    jobs: usize,
    /// Parallel tests.
    together: Vec<String>,
    /// Serial tests.
    alone: Vec<String>,
    record: Mutex<Record>,
}

/// Runs the tests, and writes the results to docs/results/conformance.md.
pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    let suite = Suite::open(&args.suite)?;
    let missing = Missing::read()?;
    let directory = paths::cache().join(if args.chart { CHART_CLUSTER } else { CLUSTER });
    let logs = directory.join("logs");
    fs::create_dir_all(&logs).with_context(|| format!("create {}", logs.display()))?;
    let mut record = Record::open(&directory.join("results.jsonl"))?;

    let tests = suite.tests(&args.regex)?;
    let mut names: Vec<String> = tests
        .iter()
        .filter(|test| test.matches)
        .map(|test| test.name.clone())
        .collect();
    match args.sample {
        Some(count) => names = sample(names, count),
        None if args.all => {}
        None if args.chart => names.retain(|name| is_for_chart(name)),
        None => names.retain(|name| page::lists(name)),
    }
    names.retain(|name| missing.part(name).is_none());
    names.retain(|name| !args.resume || record.find(name).is_none());
    if !names.is_empty() {
        record = run_tests(args, &suite, &directory, names, record)?;
    }

    if !args.chart {
        page::write(&suite.version, &tests, &record, &missing)?;
    }
    let failed: Vec<&Seen> = record
        .iter()
        .filter(|seen| seen.outcome == Outcome::Fail)
        .collect();
    for seen in &failed {
        println!(
            "failed: {}\n        {}",
            seen.test,
            suite::log_path(&logs, &seen.test).display()
        );
    }
    println!(
        "\n{}{}",
        record.summary(),
        if args.chart {
            ""
        } else {
            "; see docs/results/conformance.md"
        }
    );
    if up::stopping() {
        say("interrupted; rerun with --continue to run the remaining tests");
    }
    Ok(if failed.is_empty() && !up::stopping() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

/// Whether `--chart` runs a test by default. Many kernels have no SCTP.
fn is_for_chart(test: &str) -> bool {
    let policy = test.contains(" Netpol ") && !test.contains("[Feature:SCTPConnectivity]");
    test.starts_with("[sig-network]") && (page::lists(test) || policy)
}

/// Samples deterministically, so that `--continue` works.
fn sample(mut names: Vec<String>, count: usize) -> Vec<String> {
    names.retain(|name| !page::lists(name) && !OPTIONAL.iter().any(|mark| name.contains(mark)));
    names.sort_unstable();
    let count = count.min(names.len());
    (0..count)
        .map(|number| names[number * names.len() / count].clone())
        .collect()
}

/// Runs tests in new clusters.
fn run_tests(
    args: &Args,
    suite: &Suite,
    directory: &Path,
    mut names: Vec<String>,
    mut record: Record,
) -> Result<Record> {
    let agnhost = args
        .agnhost
        .clone()
        .unwrap_or_else(|| args.suite.with_file_name("agnhost"));
    ensure!(
        agnhost.exists(),
        "{} not found: pass --agnhost (see CONTRIBUTING.md)",
        agnhost.display()
    );
    let binary = args
        .binary
        .as_ref()
        .map(|path| fs::canonicalize(path).with_context(|| format!("--binary {}", path.display())));
    let binary = binary.transpose()?;
    build::binaries(
        Profile::Dev,
        if binary.is_some() {
            &["skep-echo"]
        } else {
            &["skep", "skep-echo"]
        },
    )?;
    let mut artifacts = cluster::artifacts(Profile::Dev)?;
    artifacts.skep = binary.unwrap_or(artifacts.skep);
    let archive = directory.join("images.tar");
    step("build the test images", || {
        images::write(&archive, &suite.images()?, &agnhost)
    })?;
    artifacts.images.push(archive.clone());
    artifacts.images.extend(args.images.iter().cloned());

    up::stop_on_signals()?;
    if !args.resume {
        record.clear()?;
    }
    // Longest first, so that they do not run alone at the end.
    names.sort_by_key(|name| Reverse(record.expected_s(name)));
    let (alone, together) = names
        .into_iter()
        .partition(|name| name.contains("[Serial]"));
    let run = Run {
        suite,
        kubectl: &artifacts.kubectl,
        images: &archive,
        logs: &directory.join("logs"),
        limit: Duration::from_secs(args.limit),
        jobs: args.jobs.max(1),
        together,
        alone,
        record: Mutex::new(record),
    };
    if args.chart {
        let images = Vec::from_iter(args.images.iter().chain([&archive]).cloned());
        upstream::with_network(CHART_CLUSTER, args.nodes, &images, || {
            run.many(CHART_CLUSTER, &run.together, run.jobs)?;
            run.many(CHART_CLUSTER, &run.alone, 1)
        })?;
    } else {
        Registry::install()?;
        thread::scope(|scope| {
            let alone =
                scope.spawn(|| run.in_cluster(SERIAL_CLUSTER, &artifacts, &run.alone, 1, 2));
            let together = run.in_cluster(CLUSTER, &artifacts, &run.together, run.jobs, args.nodes);
            together.and(
                alone
                    .join()
                    .unwrap_or_else(|cause| panic::resume_unwind(cause)),
            )
        })?;
    }
    Ok(run.record.into_inner())
}

impl Run<'_> {
    /// Runs tests in a new Skep cluster.
    fn in_cluster(
        &self,
        name: &str,
        artifacts: &Artifacts,
        tests: &[String],
        jobs: usize,
        nodes: u8,
    ) -> Result<()> {
        if tests.is_empty() {
            return Ok(());
        }
        // Tests of RuntimeClasses expect this handler.
        let node_args = vec!["--runtime-handler=test-handler=runc".to_owned()];
        let options = Options {
            nodes,
            node_args,
            ..Options::default()
        };
        let cluster = step(&format!("start the cluster {name}"), || {
            Fleet::start(name, artifacts, options)
        })?;
        // For tests with the pull policy `Always`.
        let registry = Registry::start(&cluster, 5000, &[])?;
        let certs_dirs = cluster
            .nodes()
            .into_iter()
            .map(|node| cluster.node_dir(&node).join("containerd/certs.d"));
        registry.publish(self.images, &Vec::from_iter(certs_dirs))?;
        let roomy = [
            "wait",
            "nodes",
            "--all",
            "--for=condition=DiskPressure=false",
            "--timeout=10s",
        ];
        cluster
            .kubectl(&roomy)
            .context("the disk of /var/lib/skep is nearly full; nodes will not accept pods")?;
        self.many(name, tests, jobs)
    }

    /// Runs tests, `jobs` at a time, until they finish or Ctrl-C is pressed.
    fn many(&self, cluster: &str, tests: &[String], jobs: usize) -> Result<()> {
        // Long tests mostly wait, and short ones are CPU-bound: half of the workers take the
        // longest remaining test, the others the shortest.
        let left: Mutex<VecDeque<&String>> = Mutex::new(tests.iter().collect());
        let next = |worker: usize| {
            let mut left = left.lock();
            if worker.is_multiple_of(2) {
                left.pop_front()
            } else {
                left.pop_back()
            }
        };
        let work = |worker: usize| -> Result<()> {
            while let Some(test) = next(worker) {
                let Some(seen) = self.one(cluster, test)? else {
                    break;
                };
                self.report(seen)?;
            }
            Ok(())
        };
        step(
            &format!("run {} tests, {jobs} at a time", tests.len()),
            || {
                thread::scope(|scope| {
                    let work = &work;
                    let workers: Vec<_> = (0..jobs.min(tests.len()))
                        .map(|worker| scope.spawn(move || work(worker)))
                        .collect();
                    let mut ends = workers.into_iter().map(|worker| worker.join());
                    ends.try_for_each(|end| end.unwrap_or_else(|cause| panic::resume_unwind(cause)))
                })
            },
        )
    }

    /// Runs a test. Returns `None` if interrupted.
    fn one(&self, cluster: &str, test: &str) -> Result<Option<Seen>> {
        if up::stopping() {
            return Ok(None);
        }
        let log = suite::log_path(self.logs, test);
        let started = Instant::now();
        let mut command = self.suite.command(test, self.limit);
        command.arg(format!("--kubeconfig={}", kubeconfig(cluster).display()));
        command.arg(format!("--kubectl-path={}", self.kubectl.display()));
        let ended_well = suite::execute(&mut command, &log, self.limit)?;
        if up::stopping() {
            return Ok(None);
        }
        let text = fs::read(&log).with_context(|| format!("read {}", log.display()))?;
        let (outcome, reason) = suite::parse_outcome(&String::from_utf8_lossy(&text), ended_well);
        Ok(Some(Seen {
            test: test.to_owned(),
            outcome,
            seconds: started.elapsed().as_secs(),
            reason,
        }))
    }

    /// Records a test's result, and prints it with the estimated remaining time.
    fn report(&self, seen: Seen) -> Result<()> {
        let mut record = self.record.lock();
        record.add(seen.clone())?;
        let left = |tests: &[String]| {
            let left = tests.iter().filter(|test| record.find(test).is_none());
            left.fold((0, 0), |(count, sum_s), test| {
                (count + 1, sum_s + record.expected_s(test))
            })
        };
        let (together, together_s) = left(&self.together);
        let (alone, alone_s) = left(&self.alone);
        let minutes = (together_s / self.jobs as u64).max(alone_s).div_ceil(60);
        let Seen {
            test,
            outcome,
            seconds,
            reason,
        } = seen;
        println!(
            "{outcome} {seconds:4} s  {test}  ({} left, {minutes} min)",
            together + alone
        );
        if !reason.is_empty() {
            println!("             {reason}");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::sample;

    #[test]
    fn a_sample_is_spread_over_the_ordinary_tests() {
        let marked = ["a [Conformance]", "b [Feature:GPU]", "c [Slow]"].map(str::to_owned);
        let plain = (0..100).map(|number| format!("t{number:02}"));
        let names: Vec<String> = marked.into_iter().chain(plain).collect();
        assert_eq!(sample(names.clone(), 4), ["t00", "t25", "t50", "t75"]);
        assert_eq!(sample(names.clone(), 60).len(), 60);
        assert_eq!(sample(names, 1000).len(), 100);
    }
}
