//! A whole run, as results.json has it.

use std::path::{Path, PathBuf};
use std::{fs, io};

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use thiserror::Error;

use crate::aim::Aim;
use crate::host::Host;
use crate::plot::Plot;
use crate::row::{Row, Settings, Skipped};
use crate::turns::Turns;
use crate::world::World;

/// The version of results.json that is written and read. It changes with each change that old
/// readers would misunderstand.
pub const SCHEMA: u64 = 1;

/// Everything that a run measured, and what a reader must know to judge it. `docs/benchmarks.md`
/// describes the fields for readers of results.json.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Results {
    /// [`SCHEMA`].
    pub schema: u64,
    /// The benchmark's name.
    pub bench: String,
    /// The question that it answers.
    pub question: String,
    /// The command that made this.
    pub command: String,
    /// Skep's version.
    pub version: String,
    /// When the run started.
    pub started: Timestamp,
    /// When it ended; `None` while it runs.
    pub ended: Option<Timestamp>,
    /// The machine.
    pub host: Host,
    /// Decides the order of turns ([`Turns`]).
    pub seed: u64,
    /// What was asked for; those of a row are its own.
    pub settings: Settings,
    /// How it was measured: a paragraph each.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub method: Vec<String>,
    /// The subject that the others are compared with.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub baseline: Option<String>,
    /// The subject that never changes. What its figures move by is the machine's noise.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reference: Option<String>,
    /// What the report shows as pictures.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub plots: Vec<Plot>,
    /// What figures should be.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub aims: Vec<Aim>,
    /// What was left out.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub skipped: Vec<Skipped>,
    /// The figures.
    pub rows: Vec<Row>,
}

/// Why something is no results.json, or no figure.
#[derive(Debug, Error)]
pub enum ResultsError {
    /// It cannot be read or written.
    #[error("{}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// Why.
        #[source]
        source: io::Error,
    },
    /// It is of another version of Skep.
    #[error("{} has schema {found}, and this version of Skep reads schema {SCHEMA}: measure again", path.display())]
    Schema {
        /// The file.
        path: PathBuf,
        /// Its version.
        found: u64,
    },
    /// A program that measures printed something else.
    #[error("no figure: {line:?}")]
    Line {
        /// What it printed.
        line: String,
        /// Where it differs from a row.
        #[source]
        source: serde_json::Error,
    },
    /// It is something else.
    #[error("{} is no results.json, as `skep bench` and `./x bench` write it", path.display())]
    Malformed {
        /// The file.
        path: PathBuf,
        /// Where it differs.
        #[source]
        source: serde_json::Error,
    },
}

impl Results {
    /// The start of a run on this machine, without figures. `program` is what the user typed before
    /// the arguments, e.g. `./x`.
    pub fn begin(program: &str, bench: &str, question: &str) -> Results {
        let arguments = std::env::args().skip(1);
        let command: Vec<String> = std::iter::once(program.to_owned()).chain(arguments).collect();
        Results {
            schema: SCHEMA,
            bench: bench.to_owned(),
            question: question.to_owned(),
            command: command.join(" "),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            started: Timestamp::now(),
            ended: None,
            host: Host::read(),
            seed: Turns::seed(),
            settings: Settings::new(),
            method: Vec::new(),
            baseline: None,
            reference: None,
            plots: Vec::new(),
            aims: Vec::new(),
            skipped: Vec::new(),
            rows: Vec::new(),
        }
    }

    /// The run is over.
    pub fn end(&mut self) {
        self.ended = Some(Timestamp::now());
    }

    /// Adds what was measured at once.
    pub fn add(&mut self, world: World) {
        self.rows.extend(world.rows);
        self.skipped.extend(world.skipped);
    }

    /// Adds what a program printed with [`Row::print`]. Rows without a subject get this one.
    ///
    /// # Errors
    /// If a line is something else.
    pub fn add_lines(&mut self, subject: &str, text: &str) -> Result<(), ResultsError> {
        for line in text.lines() {
            let mut row: Row =
                serde_json::from_str(line).map_err(|source| ResultsError::Line { line: line.to_owned(), source })?;
            if row.subject.is_empty() {
                subject.clone_into(&mut row.subject);
            }
            self.rows.push(row);
        }
        Ok(())
    }

    /// Reads a results.json, or the one in a directory.
    ///
    /// # Errors
    /// If it cannot be read, or is not one of this schema.
    pub fn read(path: &Path) -> Result<Results, ResultsError> {
        let path = if path.is_dir() { path.join("results.json") } else { path.to_owned() };
        let text = fs::read_to_string(&path).map_err(|source| ResultsError::Io { path: path.clone(), source })?;
        let malformed = |source| ResultsError::Malformed { path: path.clone(), source };
        let value: Value = serde_json::from_str(&text).map_err(malformed)?;
        match value.get("schema").and_then(Value::as_u64) {
            Some(found) if found != SCHEMA => Err(ResultsError::Schema { path, found }),
            _ => serde_json::from_value(value).map_err(malformed),
        }
    }

    /// Writes results.json.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn write(&self, path: &Path) -> Result<(), ResultsError> {
        let text = serde_json::to_vec_pretty(self)
            .map_err(|source| ResultsError::Malformed { path: path.to_owned(), source })?;
        fs::write(path, text).map_err(|source| ResultsError::Io { path: path.to_owned(), source })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::fs;

    use super::{Results, ResultsError};
    use crate::{Unit, World, settings};

    #[test]
    fn what_was_written_is_read() {
        let directory = tempfile::tempdir().unwrap();
        let mut results = Results::begin("skep", "dispatch", "How fast is a Service?");
        let mut world = World::new(settings([("services", 10)]));
        world.add("skep", "connect_p50", Unit::Microseconds, 17.25);
        world.skip("ipvs", "the kernel has no IPVS");
        results.add(world);
        results.write(&directory.path().join("results.json")).unwrap();
        assert_eq!(Results::read(directory.path()).unwrap(), results);
    }

    #[test]
    fn printed_rows_are_added() {
        let mut results = Results::begin("skep", "sync", "?");
        let line = r#"{"subject": "", "metric": "cold", "unit": "ms", "settings": {"services": 9}, "samples": [1.5]}"#;
        results.add_lines("skep", line).unwrap();
        let row = crate::Row::new("skep", "cold", Unit::Milliseconds, vec![1.5]).with("services", 9);
        assert_eq!(results.rows, [row]);
        assert!(results.add_lines("skep", "done").unwrap_err().to_string().contains("done"));
    }

    #[test]
    fn other_files_are_refused_with_their_name() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("old.json");
        let read = |text: &str| {
            fs::write(&path, text).unwrap();
            let error = Results::read(&path).unwrap_err();
            assert!(error.to_string().contains("old.json"), "{error}");
            error
        };
        assert!(matches!(read(r#"{"schema": 99}"#), ResultsError::Schema { found: 99, .. }));
        assert!(matches!(read(r#"{"bench": "smoke", "rows": []}"#), ResultsError::Malformed { .. }));
        assert!(matches!(read("subject metric"), ResultsError::Malformed { .. }));
        fs::remove_file(&path).unwrap();
        assert!(matches!(Results::read(&path).unwrap_err(), ResultsError::Io { .. }));
    }
}
