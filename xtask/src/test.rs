//! `./x test`: runs all tests.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::process::{Command, ExitCode, Stdio};

use anyhow::{Context, Result};

use crate::build::{self, Profile};
use crate::shell::{cargo, say};
use crate::{cluster, ebpf, paths, tools};

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Only this package, e.g. `skep-store`.
    #[arg(long, short)]
    package: Option<String>,
    /// Only tests whose name contains this string.
    name: Option<String>,
    /// Arguments for the test runner, after `--`.
    #[arg(last = true)]
    rest: Vec<String>,
}

/// Maximum number of failed tests to retry. More failures mean that something is broken.
const RETRIES_MAX: usize = 5;

/// Test counts.
#[derive(Default)]
struct Tally {
    passed: u64,
    failed: u64,
    ignored: u64,
    /// Test binaries that started but printed no result.
    unfinished: u64,
    /// Tests that failed, as the runner names them.
    failures: BTreeSet<String>,
}

/// Builds the artifacts, runs the tests, and prints a summary line.
pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    if std::env::var_os("CI").is_some() {
        ebpf::verify()?;
    }
    build::run(Profile::Dev)?;
    let parts = cluster::artifacts(Profile::Dev)?;
    let command = || {
        let mut command = cargo();
        command.args(["test", "--locked", "--no-fail-fast", "--tests"]);
        match &args.package {
            Some(package) => command.args(["--package", package]),
            None => command.arg("--workspace"),
        };
        command.env("SKEP_BIN", &parts.skep).env("SKEP_KUBECTL", &parts.kubectl).env("SKEP_IMAGES", paths::images());
        if args.package.as_deref().is_none_or(|package| ["skep-e2e", "skep-etcd"].contains(&package)) {
            command.envs(tools::variables());
        }
        command
    };
    say("running the tests");
    let mut first = command();
    first.args(&args.name).arg("--").args(&args.rest);
    let (mut tally, mut well) = execute(&mut first)?;
    if (1..=RETRIES_MAX).contains(&tally.failures.len()) && tally.failed == tally.failures.len() as u64 {
        say("retrying the failed tests one at a time");
        // One at a time, since not every runner takes several names.
        for name in std::mem::take(&mut tally.failures) {
            let (again, _) = execute(command().args(["--", "--exact", &name]))?;
            if tally.amend(&again) {
                println!("\n{name} is flaky and needs a fix: it failed, then passed alone");
            }
        }
        well = tally.failed == 0 && tally.unfinished == 0;
    }
    // A killed test binary reports no counts.
    let unfinished = if well || tally.failed > 0 { "" } else { "; a test binary did not finish (see above)" };
    println!("\n{} passed, {} failed, {} skipped{unfinished}", tally.passed, tally.failed, tally.ignored);
    Ok(if well && tally.passed > 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Runs tests, echoes their output, and counts them. Returns `false` if a test or its binary
/// failed.
fn execute(command: &mut Command) -> Result<(Tally, bool)> {
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().context("start cargo test")?;
    let stdout = child.stdout.take().context("cargo test has no output")?;
    let mut tally = Tally::default();
    for line in BufReader::new(stdout).lines() {
        let line = line?;
        tally.count(&line);
        println!("{line}");
    }
    Ok((tally, child.wait()?.success()))
}

impl Tally {
    /// Adds the counts from a line such as `test result: ok. 3 passed; 0 failed; 0 ignored; …`.
    fn count(&mut self, line: &str) {
        if line.starts_with("running ") && (line.ends_with(" tests") || line.ends_with(" test")) {
            self.unfinished += 1;
            return;
        }
        let Some(result) = line.strip_prefix("test result: ") else {
            let ended = line.strip_prefix("test ").and_then(|line| line.split_once(" ... "));
            if let Some((path, "FAILED")) = ended {
                self.failures.insert(path.to_owned());
            }
            return;
        };
        self.unfinished = self.unfinished.saturating_sub(1);
        for part in result.split(['.', ';']) {
            let Some((number, what)) = part.trim().split_once(' ') else { continue };
            let Ok(number) = number.parse::<u64>() else { continue };
            match what {
                "passed" => self.passed += number,
                "failed" => self.failed += number,
                "ignored" => self.ignored += number,
                _ => {}
            }
        }
    }

    /// Replaces a failed test's result with that of its retry. Returns whether the retry passed.
    fn amend(&mut self, again: &Self) -> bool {
        let passed = again.passed > 0 && again.failed == 0;
        if passed {
            self.failed -= 1;
            self.passed += 1;
        }
        passed
    }
}

#[cfg(test)]
mod tests {
    use super::{BTreeSet, Tally};

    #[test]
    fn a_retry_replaces_the_first_result() {
        let tally = |lines: &[&str]| {
            let mut tally = Tally::default();
            lines.iter().for_each(|line| tally.count(line));
            tally
        };
        assert_eq!(tally(&["running 1 test"]).unfinished, 1);
        let end = "test result: FAILED. 7 passed; 2 failed; 1 ignored";
        let mut first = tally(&["running 10 tests", "test a::slow ... FAILED", "test a::wrong ... FAILED", end]);
        assert_eq!(first.unfinished, 0);
        assert_eq!(first.failures, BTreeSet::from(["a::slow".to_owned(), "a::wrong".to_owned()]));
        assert!(first.amend(&tally(&["test a::slow ... ok", "test result: ok. 1 passed; 0 failed; 0 ignored"])));
        assert!(
            !first.amend(&tally(&["test a::wrong ... FAILED", "test result: FAILED. 0 passed; 1 failed; 0 ignored"]))
        );
        assert!(!first.amend(&tally(&["test result: ok. 0 passed; 0 failed; 0 ignored"])), "nothing has run");
        assert_eq!((first.passed, first.failed, first.ignored), (8, 1, 1));
    }

    #[test]
    fn tally_adds_up_result_lines() {
        let mut tally = Tally::default();
        tally.count("test result: ok. 3 passed; 0 failed; 1 ignored; 0 measured; 0 filtered out; finished in 0.01s");
        tally.count("test result: FAILED. 2 passed; 4 failed; 0 ignored; 0 measured; 0 filtered out");
        assert_eq!((tally.passed, tally.failed, tally.ignored), (5, 4, 1));
    }
}
