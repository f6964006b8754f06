//! A journal of completed measurements, from which an interrupted run resumes.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use thiserror::Error;

use crate::results::{Results, ResultsError};
use crate::row::{Settings, describe};
use crate::world::World;

const FILE: &str = "journal.jsonl";

/// A file in the output directory: the run's header, then a line of JSON for each world. When the
/// run ends, results.json replaces it.
#[derive(Debug)]
pub struct Journal {
    directory: PathBuf,
    file: File,
    results: Results,
    done: Vec<Settings>,
}

/// Why a run cannot start or resume.
#[derive(Debug, Error)]
pub enum JournalError {
    /// A file cannot be read or written.
    #[error("{}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// An interrupted run would be lost.
    #[error("{} is from an interrupted run: continue it with --resume, or delete it", path.display())]
    Exists {
        /// The journal.
        path: PathBuf,
    },
    /// There is no run to resume.
    #[error("{} does not exist, so there is no run to continue: omit --resume", path.display())]
    Missing {
        /// The expected path of the journal.
        path: PathBuf,
    },
    /// A line is not valid JSON, or has the wrong schema.
    #[error("{}, line {line}, is corrupt: delete the line, or the file to start again", path.display())]
    Damaged {
        /// The journal.
        path: PathBuf,
        /// The line's number, from 1.
        line: usize,
        /// The parse error.
        source: serde_json::Error,
    },
    /// The runs' results would not be comparable.
    #[error("{} is from a run with {theirs}, not {ours}: continue it with its settings, or delete it", path.display())]
    Differs {
        /// The journal.
        path: PathBuf,
        /// The interrupted run's value.
        theirs: String,
        /// This run's value.
        ours: String,
    },
    /// The results cannot be written.
    #[error(transparent)]
    Results(#[from] ResultsError),
}

impl Journal {
    /// Starts a run in a directory, which is created if necessary.
    ///
    /// # Errors
    /// [`JournalError`] if the directory contains an interrupted run, or cannot be written.
    pub fn create(directory: &Path, start: Results) -> Result<Journal, JournalError> {
        let path = directory.join(FILE);
        if path.exists() {
            return Err(JournalError::Exists { path });
        }
        let failed = |source| JournalError::Io {
            path: path.clone(),
            source,
        };
        fs::create_dir_all(directory).map_err(failed)?;
        let file = OpenOptions::new()
            .create_new(true)
            .append(true)
            .open(&path)
            .map_err(failed)?;
        let mut journal = Journal {
            directory: directory.to_owned(),
            file,
            results: start,
            done: Vec::new(),
        };
        let line = serde_json::to_string(&journal.results);
        journal.append(&path, line)?;
        Ok(journal)
    }

    /// Resumes the interrupted run in a directory. `start` is as for [`Journal::create`], and is
    /// replaced by the interrupted run's. A partial last line is removed.
    ///
    /// # Errors
    /// [`JournalError`] if there is no such run, it had another host or other settings, or its file
    /// is corrupt.
    pub fn resume(directory: &Path, start: &Results) -> Result<Journal, JournalError> {
        let path = directory.join(FILE);
        let failed = |source| JournalError::Io {
            path: path.clone(),
            source,
        };
        let text = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(JournalError::Missing { path });
            }
            read => read.map_err(failed)?,
        };
        let whole = text
            .iter()
            .rposition(|byte| *byte == b'\n')
            .map_or(0, |last| last + 1);
        let mut lines = text[..whole]
            .split_inclusive(|byte| *byte == b'\n')
            .zip(1..);
        let damaged = |line, source| JournalError::Damaged {
            path: path.clone(),
            line,
            source,
        };
        let first = lines.next().map_or(&b""[..], |(line, _)| line);
        let mut results: Results =
            serde_json::from_slice(first).map_err(|source| damaged(1, source))?;
        if let Some((theirs, ours)) = difference(&results, start) {
            return Err(JournalError::Differs { path, theirs, ours });
        }
        let mut done = Vec::new();
        for (line, number) in lines {
            let world: World =
                serde_json::from_slice(line).map_err(|source| damaged(number, source))?;
            done.push(world.settings.clone());
            results.add(world);
        }
        let file = OpenOptions::new()
            .append(true)
            .open(&path)
            .map_err(failed)?;
        file.set_len(whole as u64).map_err(failed)?;
        Ok(Journal {
            directory: directory.to_owned(),
            file,
            results,
            done,
        })
    }

    /// Whether the world with these settings was measured.
    pub fn has(&self, world: &Settings) -> bool {
        self.done.contains(world)
    }

    /// Records a fully measured world.
    ///
    /// # Errors
    /// [`JournalError::Io`] if the file cannot be written.
    pub fn add(&mut self, world: World) -> Result<(), JournalError> {
        let path = self.directory.join(FILE);
        self.append(&path, serde_json::to_string(&world))?;
        self.done.push(world.settings.clone());
        self.results.add(world);
        Ok(())
    }

    /// The results so far.
    pub fn results(&self) -> &Results {
        &self.results
    }

    /// Ends the run: writes results.json, and removes the journal.
    ///
    /// # Errors
    /// A file cannot be written. The journal is then kept.
    pub fn finish(mut self) -> Result<Results, JournalError> {
        self.results.end();
        self.results.write(&self.directory.join("results.json"))?;
        let path = self.directory.join(FILE);
        fs::remove_file(&path).map_err(|source| JournalError::Io { path, source })?;
        Ok(self.results)
    }

    fn append(
        &mut self,
        path: &Path,
        line: serde_json::Result<String>,
    ) -> Result<(), JournalError> {
        let line = line.map_err(io::Error::from);
        let written = line.and_then(|line| {
            self.file.write_all(format!("{line}\n").as_bytes())?;
            self.file.sync_data()
        });
        written.map_err(|source| JournalError::Io {
            path: path.to_owned(),
            source,
        })
    }
}

/// The difference that prevents resuming a run: theirs, then ours.
fn difference(theirs: &Results, ours: &Results) -> Option<(String, String)> {
    let pairs = [theirs, ours].map(|run| {
        let settings = format!("the settings {}", describe(&run.settings));
        let host = format!("kernel {} and {} CPUs", run.host.kernel, run.host.cpus);
        let version = format!("Skep {}", run.version);
        [
            format!("schema {}", run.schema),
            version,
            format!("the bench {}", run.bench),
            settings,
            host,
        ]
    });
    let [theirs, ours] = pairs;
    theirs
        .into_iter()
        .zip(ours)
        .find(|(theirs, ours)| theirs != ours)
}

#[cfg(test)]
mod tests {
    use std::fs::{self, OpenOptions};
    use std::io::Write as _;

    use super::{FILE, Journal, JournalError};
    use crate::{Results, Unit, World, settings};

    fn start(rounds: u32) -> Results {
        let mut results = Results::begin("skep", "dispatch", "How fast is a Service?");
        results.settings = settings([("rounds", rounds)]);
        results
    }

    fn world(services: u32) -> World {
        let mut world = World::new(settings([("services", services)]));
        world.add("skep", "connect_p50", Unit::Microseconds, 17.0);
        world
    }

    #[test]
    fn a_cut_line_is_measured_again() {
        let directory = tempfile::tempdir().unwrap();
        let mut journal = Journal::create(directory.path(), start(5)).unwrap();
        journal.add(world(1)).unwrap();
        let seed = journal.results().seed;
        drop(journal);
        let line = serde_json::to_string(&world(100)).unwrap();
        let path = directory.path().join(FILE);
        let mut file = OpenOptions::new().append(true).open(&path).unwrap();
        file.write_all(&line.as_bytes()[..line.len() / 2]).unwrap();

        assert!(matches!(
            Journal::create(directory.path(), start(5)),
            Err(JournalError::Exists { .. })
        ));
        let mut journal = Journal::resume(directory.path(), &start(5)).unwrap();
        assert!(
            journal.has(&settings([("services", 1)]))
                && !journal.has(&settings([("services", 100)]))
        );
        assert_eq!(journal.results().seed, seed);
        journal.add(world(100)).unwrap();
        // The truncated line does not corrupt later ones.
        drop(journal);
        let results = Journal::resume(directory.path(), &start(5))
            .unwrap()
            .finish()
            .unwrap();
        assert_eq!(results.rows.len(), 2);
        assert_eq!(Results::read(directory.path()).unwrap(), results);
        assert!(!path.exists());
    }

    #[test]
    fn another_run_is_not_continued() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join(FILE);
        let resume = |run: &Results| {
            Journal::resume(directory.path(), run)
                .unwrap_err()
                .to_string()
        };
        assert!(resume(&start(5)).contains("does not exist"));
        drop(Journal::create(directory.path(), start(5)).unwrap());
        let error = resume(&start(7));
        assert!(
            error.contains("rounds=5") && error.contains("rounds=7") && error.contains(FILE),
            "{error}"
        );
        let mut other = start(5);
        other.host.kernel = "2.4".to_owned();
        assert!(resume(&other).contains("kernel 2.4"));
        let text = fs::read_to_string(&path).unwrap();
        fs::write(&path, format!("{text}nonsense\n")).unwrap();
        assert!(resume(&start(5)).contains("line 2"));
    }
}
