//! Test results, persisted as one JSON line per test.
//!
//! An empty line starts a new run. Earlier lines still provide test durations.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::fs::{File, OpenOptions};
use std::io::{Read, Write};
use std::path::Path;

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

/// The expected duration of a test when no test has run yet.
const EXPECTED_S: u64 = 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Outcome {
    Pass,
    Fail,
    /// The test skipped itself.
    Skip,
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Pass => "pass",
            Self::Fail => "fail",
            Self::Skip => "skip",
        })
    }
}

/// The result of one test.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Seen {
    pub(super) test: String,
    pub(super) outcome: Outcome,
    pub(super) seconds: u64,
    /// The reason for a failure or skip.
    pub(super) reason: String,
}

pub(super) struct Record {
    file: File,
    /// This run's results, by test name.
    seen: BTreeMap<String, Seen>,
    /// The last duration of each test.
    seconds: HashMap<String, u64>,
}

impl Record {
    /// Loads the results of the last run.
    pub(super) fn open(path: &Path) -> Result<Self> {
        let file = OpenOptions::new()
            .create(true)
            .read(true)
            .append(true)
            .open(path);
        let file = file.with_context(|| format!("open {}", path.display()))?;
        let mut text = String::new();
        (&file)
            .read_to_string(&mut text)
            .with_context(|| format!("read {}", path.display()))?;
        let mut record = Self {
            file,
            seen: BTreeMap::new(),
            seconds: HashMap::new(),
        };
        for line in text.lines() {
            if line.is_empty() {
                record.seen.clear();
            } else if let Ok(seen) = serde_json::from_str(line) {
                // A killed run can leave a partial line, which is ignored.
                record.keep(seen);
            }
        }
        Ok(record)
    }

    fn keep(&mut self, seen: Seen) {
        self.seconds.insert(seen.test.clone(), seen.seconds);
        self.seen.insert(seen.test.clone(), seen);
    }

    /// Starts a new run.
    pub(super) fn clear(&mut self) -> Result<()> {
        self.seen.clear();
        self.file.write_all(b"\n").context("write the results")
    }

    pub(super) fn add(&mut self, seen: Seen) -> Result<()> {
        let line = serde_json::to_string(&seen)? + "\n";
        self.keep(seen);
        self.file
            .write_all(line.as_bytes())
            .context("write the results")
    }

    pub(super) fn find(&self, test: &str) -> Option<&Seen> {
        self.seen.get(test)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Seen> {
        self.seen.values()
    }

    /// Estimates a test's duration from its last run, or else from the other tests.
    pub(super) fn expected_s(&self, test: &str) -> u64 {
        let mean = || {
            self.seconds
                .values()
                .sum::<u64>()
                .checked_div(self.seconds.len() as u64)
        };
        self.seconds
            .get(test)
            .copied()
            .or_else(mean)
            .unwrap_or(EXPECTED_S)
    }

    /// For example `319 pass, 42 fail, 1 skip`.
    pub(super) fn summary(&self) -> String {
        let count = |outcome| self.iter().filter(|seen| seen.outcome == outcome).count();
        [Outcome::Pass, Outcome::Fail, Outcome::Skip]
            .map(|outcome| format!("{} {outcome}", count(outcome)))
            .join(", ")
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_run_resumes_after_a_kill() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let seen = |test: &str, seconds| Seen {
            test: test.into(),
            outcome: Outcome::Pass,
            seconds,
            reason: String::new(),
        };
        let mut record = Record::open(file.path()).unwrap();
        assert_eq!(record.expected_s("a"), EXPECTED_S);
        record.add(seen("a", 7)).unwrap();
        record.clear().unwrap();
        record.add(seen("b", 9)).unwrap();
        record.file.write_all(b"{\"test\":\"c\",\"outc").unwrap();

        let record = Record::open(file.path()).unwrap();
        assert_eq!(
            record
                .iter()
                .map(|seen| seen.test.as_str())
                .collect::<Vec<_>>(),
            ["b"]
        );
        assert_eq!(
            ["a", "b", "c"].map(|test| record.expected_s(test)),
            [7, 9, 8]
        );
        assert_eq!(record.summary(), "1 pass, 0 fail, 0 skip");
    }
}
