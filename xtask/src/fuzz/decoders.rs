//! `./x fuzz decoders`: coverage-guided fuzzing of the targets in `tests/fuzz`.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike as _;

use crate::paths;
use crate::shell::{self, cargo, say};

const CARGO_FUZZ: &str = "0.13.2";

/// libFuzzer's limits for one input. The timeout is wall time, for unoptimized code.
const LIMITS: [&str; 4] = [
    "-max_len=8192",
    "-timeout=30",
    "-rss_limit_mb=2048",
    "-print_final_stats=1",
];

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The targets to run. Default: all.
    targets: Vec<String>,
    /// CPU time for each target.
    #[arg(long, default_value_t = 600)]
    seconds: u64,
    /// Run this instrumented binary instead of building one.
    #[arg(long)]
    binary: Option<PathBuf>,
}

/// The result of one target.
#[derive(Default)]
struct Row {
    cpu: Duration,
    executions: u64,
    /// Control flow edges that the corpus covers.
    coverage: u64,
    finding: Option<String>,
}

pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    let binary = args.binary.clone().map_or_else(build, Ok)?;
    let known = shell::read(Command::new(&binary).env_remove("SKEP_FUZZ_TARGET"))?;
    let known: Vec<String> = known.lines().map(str::to_owned).collect();
    if let Some(unknown) = args.targets.iter().find(|target| !known.contains(target)) {
        bail!(
            "no target {unknown:?}; the targets are {}",
            known.join(", ")
        );
    }
    let mut has_findings = false;
    println!(
        "{:<14}{:>12}{:>12}{:>10}  findings",
        "target", "CPU seconds", "executions", "coverage"
    );
    for target in if args.targets.is_empty() {
        &known
    } else {
        &args.targets
    } {
        let Row {
            cpu,
            executions,
            coverage,
            finding,
        } = fuzz(&binary, target, Duration::from_secs(args.seconds))?;
        has_findings |= finding.is_some();
        let finding = finding.unwrap_or_else(|| "none".to_owned());
        println!(
            "{target:<14}{:>12}{executions:>12}{coverage:>10}  {finding}",
            cpu.as_secs()
        );
    }
    Ok(if has_findings {
        ExitCode::FAILURE
    } else {
        ExitCode::SUCCESS
    })
}

/// Builds the binary that has all targets.
fn build() -> Result<PathBuf> {
    if !Command::new("cargo-fuzz")
        .arg("--version")
        .output()
        .is_ok_and(|output| output.status.success())
    {
        say("installing cargo-fuzz");
        let directory = tempfile::tempdir().context("create a directory to build cargo-fuzz in")?;
        let mut command = cargo();
        command.args([
            "install",
            "--quiet",
            "--locked",
            "--debug",
            "cargo-fuzz",
            "--version",
            CARGO_FUZZ,
            "--root",
        ]);
        shell::run(
            command
                .arg(paths::cache().join("tools"))
                .env("CARGO_TARGET_DIR", directory.path()),
        )?;
    }
    let source = paths::root().join("tests/fuzz");
    let target = paths::cache().join("fuzz/target");
    fs::copy(paths::root().join("Cargo.lock"), source.join("Cargo.lock"))
        .context("copy Cargo.lock")?;
    say("building the decoders with instrumentation");
    let mut command = cargo();
    command
        .args([
            "fuzz",
            "build",
            "--sanitizer",
            "none",
            "--dev",
            "--fuzz-dir",
        ])
        .arg(source);
    shell::run(command.arg("--target-dir").arg(&target).arg("decoders"))?;
    let host = shell::read(Command::new("rustc").args(["--print", "host-tuple"]))?;
    Ok(target.join(host.trim()).join("debug/decoders"))
}

/// Runs a target until it uses up its CPU time or finds a bug. libFuzzer limits only wall time, so
/// on a busy machine it is restarted from its corpus.
fn fuzz(binary: &Path, target: &str, cpu: Duration) -> Result<Row> {
    let directory = paths::cache().join("fuzz").join(target);
    let corpus = directory.join("corpus");
    let log = directory.join("log");
    fs::create_dir_all(&corpus).with_context(|| format!("create {}", corpus.display()))?;
    let start = children_cpu()?;
    let mut row = Row::default();
    while row.cpu < cpu && row.finding.is_none() {
        let mut command = Command::new(binary);
        command
            .env("SKEP_FUZZ_TARGET", target)
            .env("SKEP_FUZZ_CORPUS", &corpus)
            .current_dir(&directory);
        command.args(LIMITS).arg(format!(
            "-max_total_time={}",
            cpu.saturating_sub(row.cpu).as_secs().max(5)
        ));
        let dictionary = paths::root().join(format!("tests/fuzz/dictionaries/{target}.dict"));
        command.args(
            dictionary
                .exists()
                .then(|| format!("-dict={}", dictionary.display())),
        );
        let output = File::create(&log).with_context(|| format!("create {}", log.display()))?;
        let status = command
            .arg(&corpus)
            .stderr(output)
            .status()
            .context("start the fuzzer")?;
        let text =
            String::from_utf8_lossy(&fs::read(&log).context("read the fuzzer's log")?).into_owned();
        row.cpu = children_cpu()?.saturating_sub(start);
        row.executions += last_number(&text, "stat::number_of_executed_units:").unwrap_or(0);
        row.coverage = last_number(&text, " cov:").unwrap_or(row.coverage);
        row.finding = (!status.success()).then(|| format!("{status}; see {}", log.display()));
    }
    Ok(row)
}

fn children_cpu() -> Result<Duration> {
    let usage = getrusage(UsageWho::RUSAGE_CHILDREN).context("read the CPU time")?;
    let milliseconds =
        usage.user_time().num_milliseconds() + usage.system_time().num_milliseconds();
    Ok(Duration::from_millis(milliseconds.unsigned_abs()))
}

/// The number after the last occurrence of a label.
fn last_number(log: &str, label: &str) -> Option<u64> {
    log.rsplit_once(label)?
        .1
        .split_whitespace()
        .next()?
        .parse()
        .ok()
}
