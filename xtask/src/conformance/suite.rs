//! Lists and runs the tests in the Kubernetes `e2e.test` binary.

use std::fs::{self, File};
use std::io::BufReader;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::{Signal, killpg};
use nix::sys::wait::{Id, WaitPidFlag, WaitStatus, waitid};
use nix::unistd::Pid;
use serde::Deserialize;

use super::record::Outcome;
use crate::shell::read;
use crate::{paths, up};

/// Extra time after a test's timeout, for cleanup.
const CLEANUP: Duration = Duration::from_secs(60);
const REASON_MAX: usize = 300;
/// The driver that the tests named "External Storage" use.
const STORAGE_DRIVER: &str = "tests/storage-driver.yaml";
/// Ginkgo's markers for tests that did not pass.
const ENDS: [&str; 6] = [
    "FAILED",
    "SKIPPED",
    "TIMEDOUT",
    "PANICKED",
    "INTERRUPTED",
    "ABORTED",
];

pub(super) struct Suite {
    program: PathBuf,
    /// The Kubernetes release, e.g. `v1.36.2`.
    pub(super) version: String,
}

pub(super) struct Test {
    /// The full name, with all tags.
    pub(super) name: String,
    /// Whether the name matches the requested regex.
    pub(super) matches: bool,
}

/// Ginkgo's JSON report.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Report {
    spec_reports: Vec<Spec>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Spec {
    container_hierarchy_texts: Option<Vec<String>>,
    leaf_node_type: String,
    leaf_node_text: String,
    state: String,
}

impl Suite {
    pub(super) fn open(program: &Path) -> Result<Self> {
        let program =
            fs::canonicalize(program).with_context(|| format!("find {}", program.display()))?;
        let version = read(Command::new(&program).arg("--version"))?
            .trim()
            .to_owned();
        Ok(Self { program, version })
    }

    /// The names of the images that the tests use.
    pub(super) fn images(&self) -> Result<Vec<String>> {
        let names = read(Command::new(&self.program).arg("--list-images"))?;
        Ok(names.lines().map(str::to_owned).collect())
    }

    /// Lists all tests with a dry run.
    pub(super) fn tests(&self, regex: &str) -> Result<Vec<Test>> {
        let report = tempfile::NamedTempFile::new()?;
        let mut command = Command::new(&self.program);
        command
            .args(["--ginkgo.dry-run", "--provider=skeleton"])
            .arg(format!("--ginkgo.focus={regex}"));
        command.arg(storage_driver());
        read(command.arg(format!("--ginkgo.json-report={}", report.path().display())))?;
        let reports: Vec<Report> = serde_json::from_reader(BufReader::new(File::open(&report)?))
            .context("parse the suite's report")?;
        let specs = reports.into_iter().flat_map(|report| report.spec_reports);
        let tests: Vec<Test> = specs
            .filter(|spec| spec.leaf_node_type == "It")
            .map(Spec::into_test)
            .collect();
        ensure!(
            tests.iter().any(|test| test.matches),
            "no test's name matches {regex}"
        );
        Ok(tests)
    }

    /// Returns the command that runs one test, without the cluster's flags.
    pub(super) fn command(&self, test: &str, limit: Duration) -> Command {
        let mut command = Command::new(&self.program);
        command.args([
            "--provider=skeleton",
            "--ginkgo.v",
            "--ginkgo.no-color",
            "--dump-logs-on-failure=false",
        ]);
        // A concurrent test may create a Node that never becomes ready.
        command
            .arg("--allowed-not-ready-nodes=1")
            .arg(storage_driver());
        command.arg(format!("--ginkgo.timeout={}s", limit.as_secs()));
        command.arg(format!("--ginkgo.focus={}$", quote(test)));
        // Each start builds the tree of all tests. A higher `GOGC` saves a quarter of the CPU time.
        command.env("GOGC", "400");
        command
    }
}

fn storage_driver() -> String {
    format!(
        "--storage.testdriver={}",
        paths::root().join(STORAGE_DRIVER).display()
    )
}

impl Spec {
    fn into_test(self) -> Test {
        let mut texts = self.container_hierarchy_texts.unwrap_or_default();
        texts.push(self.leaf_node_text);
        texts.retain(|text| !text.is_empty());
        Test {
            name: texts.join(" "),
            matches: self.state != "skipped",
        }
    }
}

/// Escapes text for use in a regular expression.
fn quote(text: &str) -> String {
    let mut quoted = String::new();
    for char in text.chars() {
        if r"\.+*?()|[]{}^$".contains(char) {
            quoted.push('\\');
        }
        quoted.push(char);
    }
    quoted
}

/// Returns a test's log path: its sanitized name, truncated, plus a hash.
pub(super) fn log_path(directory: &Path, test: &str) -> PathBuf {
    let words = test.to_lowercase();
    let words: Vec<&str> = words
        .split(|c: char| !c.is_ascii_alphanumeric())
        .filter(|word| !word.is_empty())
        .collect();
    let hash = crate::image::digest(test.as_bytes());
    directory.join(format!(
        "{:.100}-{}.log",
        words.join("-"),
        &hash[hash.len() - 8..]
    ))
}

/// Runs a command until it exits, times out or is interrupted, then kills its process group.
/// Returns whether it succeeded.
pub(super) fn execute(command: &mut Command, log: &Path, limit: Duration) -> Result<bool> {
    let output = File::create(log).with_context(|| format!("create {}", log.display()))?;
    command
        .stdin(Stdio::null())
        .stdout(output.try_clone()?)
        .stderr(output)
        .process_group(0);
    let mut child = command.spawn().context("start the suite")?;
    let pid = Pid::from_raw(i32::try_from(child.id()).context("process id")?);
    let started = Instant::now();
    // Leave the process a zombie, so that its group ID is not reused.
    let ended = || {
        waitid(
            Id::Pid(pid),
            WaitPidFlag::WEXITED | WaitPidFlag::WNOHANG | WaitPidFlag::WNOWAIT,
        )
    };
    while ended()? == WaitStatus::StillAlive
        && !up::stopping()
        && started.elapsed() < limit + CLEANUP
    {
        thread::sleep(Duration::from_millis(50));
    }
    killpg(pid, Signal::SIGKILL).context("kill the suite")?;
    Ok(child.wait()?.success())
}

/// Extracts a test's outcome and reason from its log.
pub(super) fn parse_outcome(log: &str, ended_well: bool) -> (Outcome, String) {
    match (ended_well, log.contains("1 Passed | 0 Failed")) {
        (true, true) => (Outcome::Pass, String::new()),
        (true, false) => (Outcome::Skip, reason(log)),
        (false, _) => (Outcome::Fail, reason(log)),
    }
}

/// Returns the message after a marker such as `[FAILED]`, without the location, or the last line.
fn reason(log: &str) -> String {
    let is_message = |line: &str| {
        let parts = line
            .trim_start()
            .strip_prefix('[')
            .and_then(|line| line.split_once("] "));
        parts.is_some_and(|(mark, message)| ENDS.contains(&mark) && !message.starts_with("in ["))
    };
    let lines = log.lines().skip_while(|line| !is_message(line));
    let words: Vec<&str> = lines
        .take_while(|line| !line.trim_start().starts_with("In ["))
        .flat_map(str::split_whitespace)
        .collect();
    let last = || log.trim_end().lines().last().unwrap_or_default().to_owned();
    let text = if words.is_empty() {
        last()
    } else {
        words.join(" ")
    };
    text.chars().take(REASON_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const FAILED: &str = "\
  STEP: Creating a pod
  [FAILED] in [It] - a.go:1 @ 12/22/25 18:55:30.1
------------------------------
• [FAILED] [5.016 seconds]
[sig-node] Pods [It] should run

  [FAILED] Expected
      <int>: 1
  to equal 2
  In [It] at: a.go:1 @ 12/22/25 18:55:30.1

Ran 1 of 7906 Specs in 5.1 seconds
FAIL! -- 0 Passed | 1 Failed | 0 Pending | 7905 Skipped
";

    #[test]
    fn the_outcome_is_parsed_from_the_log() {
        assert_eq!(
            parse_outcome("SUCCESS! -- 1 Passed | 0 Failed | 0 Pending", true),
            (Outcome::Pass, String::new())
        );
        assert_eq!(
            parse_outcome(FAILED, false),
            (
                Outcome::Fail,
                "[FAILED] Expected <int>: 1 to equal 2".to_owned()
            )
        );
        let skipped = "S [SKIPPED] [0.1 seconds]\n  [SKIPPED] Only for clouds\n  In [It] at: a.go\n0 Passed | 0 Failed";
        assert_eq!(
            parse_outcome(skipped, true),
            (Outcome::Skip, "[SKIPPED] Only for clouds".to_owned())
        );
        assert_eq!(
            parse_outcome("STEP: x\npanic: y\n\n", false),
            (Outcome::Fail, "panic: y".to_owned())
        );
    }

    #[test]
    fn names_become_expressions_and_files() {
        assert_eq!(quote("[sig-a] b (c,d) *e*"), r"\[sig-a\] b \(c,d\) \*e\*");
        let path = log_path(Path::new("/l"), "[sig-a] Pods: should run [Conformance]");
        let name = path.to_string_lossy();
        assert!(
            name.starts_with("/l/sig-a-pods-should-run-conformance-") && name.ends_with(".log"),
            "{name}"
        );
    }
}
