//! `./x test`: builds what the tests need, and runs them with cargo-nextest.

mod long;
mod needs;

use std::fs::{self, File};
use std::io::{BufRead, BufReader, ErrorKind};
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use skep_testkit::cluster::{self as testkit, Artifacts, Cluster};
use skep_testkit::shared::{CONCURRENT, PAIR, SINGLE};
use skep_testkit::{Process, fleet, stop_on_signals, stopping, wait_until};
use tempfile::TempDir;

use crate::build::{self, Profile};
use crate::demo::poll;
use crate::shell::{self, cargo, say};
use crate::steps::{self, step};
use crate::{cluster, ebpf, kubectl, paths, tools};

/// The oldest version that `.config/nextest.toml` accepts.
const NEXTEST: &str = "0.9.132";
/// Where the datapath's tests of a full run pass on their loaded programs.
const PROGRAM_POOL: &str = "/sys/fs/bpf/skep-test-pool";
/// Held by the run that has the shared clusters and the pool.
const LOCK: &str = "/run/skep-test.lock";
/// How long a child process may take to exit after a signal.
const GRACE: Duration = Duration::from_secs(20);

#[derive(clap::Args)]
#[command(after_help = "Example: ./x test --all --lint")]
pub(crate) struct Args {
    /// Also run the long tests: the object fuzzer, many simulation seeds, systemd, a browser,
    /// routers, other projects' clients, and tests with a cluster of their own. A name or a
    /// filterset selects from these too.
    #[arg(long)]
    all: bool,
    /// Only this package, e.g. `skep-store`.
    #[arg(long, short)]
    package: Option<String>,
    /// Also run `./x lint --untimed`, at low priority beside the tests.
    #[arg(long)]
    lint: bool,
    /// Only tests that match this nextest filterset, e.g. `test(/^dns::/) | package(skep-dns)`.
    #[arg(long, short = 'E')]
    filterset: Option<String>,
    /// Only tests whose name contains this string.
    name: Option<String>,
    /// Arguments for `cargo nextest run`, after `--`, e.g. `--no-capture`.
    #[arg(last = true)]
    rest: Vec<String>,
}

impl Args {
    fn has_long(&self) -> bool {
        self.all || self.name.is_some() || self.filterset.is_some()
    }

    fn selects(&self, packages: &[&str]) -> bool {
        self.package
            .as_deref()
            .is_none_or(|package| packages.contains(&package))
    }
}

/// Builds and runs the tests. The last line is nextest's summary, with any other failures.
pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    // nextest would run the union of that filterset and ours.
    let is_filterset = |word: &String| word.starts_with("-E") || word.starts_with("--filterset");
    ensure!(
        !args.rest.iter().any(is_filterset),
        "put the filterset before `--`: ./x test -E FILTERSET"
    );
    let work = tempfile::tempdir()?;
    let binaries = work.path().join("binaries.json");
    let lint_log = work.path().join("lint.log");
    let mut nextest = cargo();
    let artifacts = prepare(args, &binaries, &mut nextest)?;
    let threads = 2 * std::thread::available_parallelism().map_or(1, usize::from);
    let mut filterset = format!(
        "({}) & ({})",
        needs::filterset(args.has_long()),
        args.filterset.as_deref().unwrap_or("all()")
    );
    let list = |filterset: &str| list(&binaries, filterset, args.name.as_deref());
    let long = list(&long::filterset())?;
    let mut left = 0;
    if !args.has_long() {
        left = long.lines().count();
        filterset = format!("({filterset}) - ({})", long::filterset());
    }
    let runs = |tests: &str| {
        list(&format!("({filterset}) & ({tests})")).map(|tests| !tests.trim().is_empty())
    };
    if runs(long::SIMULATIONS)? {
        step("compile the optimized simulation", optimize_simulation)?;
    }
    let shares = runs(if args.name.is_some() {
        "package(skep-e2e)"
    } else {
        "package(skep-e2e) | package(skep-netns)"
    })?;
    // With the list of binaries, nextest does not wait for clippy's lock on the target directory.
    nextest
        .args(["nextest", "run", "--binaries-metadata"])
        .arg(&binaries)
        .args(["--filterset", &filterset]);
    if std::env::var_os("NEXTEST_TEST_THREADS").is_none() {
        nextest.env("NEXTEST_TEST_THREADS", threads.to_string());
    }
    nextest.args(&args.name).args(&args.rest);

    if args.all && args.selects(&["skep-netns"]) {
        step(
            "load the eBPF programs on older kernels",
            ebpf::load_on_kernels,
        )?;
        step(
            "test XDP in the drivers of those kernels",
            ebpf::test_drivers,
        )?;
    }

    stop_on_signals()?;
    let lint = args.lint.then(|| start_lint(&lint_log)).transpose()?;
    let mut clusters = None;
    if let Some(artifacts) = artifacts.filter(|_| shares) {
        let clusters = clusters.insert(Shared::new()?);
        nextest.env("SKEP_CLEANUP_ERRORS", clusters.cleanup_errors.path());
        // With fewer tests, each starts its own cluster.
        if args.name.is_none() {
            clusters.start(&artifacts)?;
            nextest
                .env("SKEP_SHARED_CLUSTER", CONCURRENT)
                .env("SKEP_PROGRAM_POOL", PROGRAM_POOL);
            nextest.env("SKEP_LONG_TESTS", long);
        }
    }
    let (passed, mut summary) = execute(&mut nextest)?;
    if left > 0 {
        summary += &format!("; {left} of the skipped are left to ./x test --all");
    }
    let shared = clusters.map_or(Ok(()), |clusters| {
        step("check and remove the shared clusters", || clusters.finish())
    });
    let linted = lint.map_or(Ok(()), |lint| {
        step("wait for the linters", || finish_lint(lint, &lint_log))
    });

    let mut code = if passed {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    };
    for (name, result) in [
        ("the shared clusters' check", shared),
        ("the linters", linted),
    ] {
        if let Err(error) = result {
            say(&format!("{name} failed: {error:#}"));
            summary += &format!("; {name} failed");
            code = ExitCode::FAILURE;
        }
    }
    if stopping() {
        say("interrupted tests may have left clusters running; ./x clean removes them");
    }
    steps::print_if_long();
    println!("\n{summary}");
    Ok(code)
}

/// Compiles and downloads at the same time. Lists the test binaries in the file `binaries`, and
/// sets the tests' environment. Returns the artifacts if the tests start clusters.
fn prepare(args: &Args, binaries: &Path, nextest: &mut Command) -> Result<Option<Artifacts>> {
    let starts_clusters = args.selects(&["skep-e2e", "skep-fuzz-objects"]);
    let download = || -> Result<Vec<_>> {
        if !args.selects(&["skep-e2e", "skep-etcd"]) {
            return Ok(Vec::new());
        }
        kubectl::path()?;
        Ok(tools::variables(args.has_long()))
    };
    let mut list = cargo();
    list.args([
        "nextest",
        "list",
        "--locked",
        "--tests",
        "--list-type=binaries-only",
        "--message-format=json",
    ]);
    match &args.package {
        Some(package) => list.args(["--package", package]),
        None => list.arg("--workspace"),
    };
    tools::ensure_subcommand("cargo-nextest", NEXTEST)?;
    std::thread::scope(|scope| -> Result<()> {
        let downloads = scope.spawn(download);
        if starts_clusters {
            let names = [&build::RELEASED[..], &[crate::plugin::BINARY]].concat();
            build::binaries(Profile::Dev, &names)
        } else {
            build::prepare()
        }?;
        step("compile the tests", || {
            shell::run(list.stdout(File::create(binaries)?))
        })?;
        let downloaded = || {
            downloads
                .join()
                .map_err(|_| anyhow!("the downloads panicked"))?
        };
        nextest.envs(step("download the tests' tools", downloaded)?);
        Ok(())
    })?;
    let artifacts = starts_clusters
        .then(|| step("build the images", || cluster::artifacts(Profile::Dev)))
        .transpose()?;
    if let Some(Artifacts { skep, kubectl, .. }) = &artifacts {
        nextest
            .env("SKEP_BIN", skep)
            .env("SKEP_KUBECTL", kubectl)
            .env("SKEP_IMAGES", paths::images());
    }
    Ok(artifacts)
}

/// Replaces the simulation's binary with one that is fast enough for hundreds of seeds.
fn optimize_simulation() -> Result<()> {
    let mut command = Profile::Dev.cargo_build()?;
    command.args(["--bin", "skep-sim"]);
    for package in [
        "openraft",
        "postcard",
        "skep-raft",
        "skep-sim",
        "skep-store",
    ] {
        command.arg(format!(
            "--config=profile.dev.package.{package}.opt-level=1"
        ));
    }
    shell::run(&mut command)
}

/// The tests that match a filterset and a name, as lines of `BINARY TEST`.
fn list(binaries: &Path, filterset: &str, name: Option<&str>) -> Result<String> {
    let mut list = cargo();
    list.args([
        "nextest",
        "list",
        "--message-format=oneline",
        "--filterset",
        filterset,
        "--binaries-metadata",
    ]);
    shell::read(list.arg(binaries).args(name))
}

/// Runs nextest. Returns whether all tests passed, and its summary line.
fn execute(nextest: &mut Command) -> Result<(bool, String)> {
    let mut process = Process::spawn(nextest.stdin(Stdio::null()).stderr(Stdio::piped()), GRACE)?;
    let output = BufReader::new(
        process
            .child()
            .stderr
            .take()
            .context("nextest has no output")?,
    );
    let echo = std::thread::spawn(move || {
        let mut summary = None;
        for line in output.split(b'\n').map_while(Result::ok) {
            let line = String::from_utf8_lossy(&line);
            eprintln!("{line}");
            if summary.is_none() && line.contains("Summary") && line.contains(" run: ") {
                summary = Some(line.trim().to_owned());
            }
        }
        summary
    });
    let passed = step("run the tests", || wait(&mut process))?;
    Ok((
        passed,
        echo.join()
            .ok()
            .flatten()
            .unwrap_or_else(|| "nextest printed no summary".to_owned()),
    ))
}

/// Waits for a process, and returns whether it succeeded. Stops it after a signal.
fn wait(process: &mut Process) -> Result<bool> {
    while !stopping() && process.try_wait()?.is_none() {
        std::thread::sleep(Duration::from_millis(20));
    }
    // Ctrl-C has reached it too, and after a second signal nextest kills its tests at once.
    let _timeout = wait_until("the process to exit", GRACE, || {
        Ok(process.try_wait()?.is_some())
    });
    Ok(process.stop()?.success())
}

fn start_lint(log: &Path) -> Result<Process> {
    let mut lint = Command::new("nice");
    let log = File::create(log)?;
    lint.arg("-n19")
        .arg(paths::root().join("x"))
        .args(["lint", "--untimed"]);
    Process::spawn(
        lint.stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log),
        GRACE,
    )
}

fn finish_lint(mut lint: Process, log: &Path) -> Result<()> {
    let passed = wait(&mut lint)?;
    fs::read_to_string(log)?
        .lines()
        .filter(|line| !steps::is_progress(line))
        .for_each(|line| eprintln!("{line}"));
    ensure!(passed, "see above");
    Ok(())
}

/// Unloads the programs that tests have left for each other.
pub(crate) fn remove_program_pool() -> Result<()> {
    match fs::remove_dir_all(PROGRAM_POOL) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed.with_context(|| format!("remove {PROGRAM_POOL}")),
    }
}

/// The shared clusters and the pool of programs. Dropping this removes them.
struct Shared {
    concurrent: Option<Cluster>,
    /// A file for each test after which its cluster could not be cleaned.
    cleanup_errors: TempDir,
    _lock: File,
}

impl Shared {
    fn new() -> Result<Shared> {
        let lock = File::create(LOCK).with_context(|| format!("create {LOCK}"))?;
        if lock.try_lock().is_err() {
            step(
                "wait for another ./x test, which uses the shared clusters",
                || {
                    poll("that run to end", Duration::from_hours(2), || {
                        Ok(lock.try_lock().ok())
                    })
                },
            )?;
        }
        // A run that was killed may have left those of another build.
        Self::remove()?;
        Ok(Shared {
            concurrent: None,
            cleanup_errors: tempfile::tempdir()?,
            _lock: lock,
        })
    }

    /// Starts [`CONCURRENT`]. The first test that needs one of the other clusters starts it.
    fn start(&mut self, artifacts: &Artifacts) -> Result<()> {
        let start = || Cluster::start(CONCURRENT, artifacts, ([127, 0, 0, 1], 0).into());
        self.concurrent = Some(step("start the shared cluster", start)?);
        Ok(())
    }

    fn remove() -> Result<()> {
        let skep = build::skep(Profile::Dev);
        let clusters = testkit::remove(CONCURRENT, &skep).and(testkit::remove(SINGLE, &skep));
        clusters
            .and(fleet::remove(PAIR, &skep))
            .and(remove_program_pool())
    }

    /// Fails if a cluster does not answer, cannot delete a test's objects, or has leaked.
    fn finish(self) -> Result<()> {
        if let Some(test) = fs::read_dir(&self.cleanup_errors)?.next().transpose()? {
            bail!(
                "clean up after {}: {}",
                test.file_name().display(),
                fs::read_to_string(test.path())?
            );
        }
        let Some(cluster) = self.concurrent.as_ref().filter(|_| !stopping()) else {
            return Ok(());
        };
        let mut left = Vec::new();
        let clean = wait_until("the node to clean up", Duration::from_mins(2), || {
            let namespaces = cluster.kubectl(&["get", "namespaces", "--no-headers"])?;
            left = namespaces
                .lines()
                .filter(|line| line.contains("Terminating"))
                .map(str::to_owned)
                .collect();
            if left.is_empty() {
                left = cluster.leaks()?;
            }
            Ok(left.is_empty())
        });
        clean.with_context(|| format!("left: {left:?}; {}", testkit::log_tail(CONCURRENT)))
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        self.concurrent = None;
        if let Err(error) = Self::remove() {
            say(&format!(
                "failed to remove the shared clusters; run ./x clean: {error:#}"
            ));
        }
    }
}
