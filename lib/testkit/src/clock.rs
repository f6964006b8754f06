//! A wall clock that a test sets for one daemon. `clock.c` implements it.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

/// The clock of a daemon.
pub struct Clock {
    library: PathBuf,
    offset: PathBuf,
}

impl Clock {
    /// The clock of the daemon with this name, whose files are in `dir`. It keeps its offset.
    ///
    /// # Errors
    /// There is no C compiler.
    pub fn open(dir: &Path, daemon: &str) -> Result<Clock> {
        let library = dir.join("clock.so");
        if !library.exists() {
            let source = dir.join("clock.c");
            fs::write(&source, include_str!("clock.c"))?;
            let mut compile = Command::new("cc");
            compile.args(["-shared", "-fPIC", "-o"]);
            let status = compile.arg(&library).arg(&source).status();
            ensure!(status.context("run cc")?.success(), "compile clock.c");
        }
        let offset = dir.join(format!("{daemon}.clock"));
        Ok(Clock { library, offset })
    }

    /// The environment variables with which a daemon has this clock.
    #[must_use]
    pub fn environment(&self) -> [(&'static str, &Path); 2] {
        [
            ("LD_PRELOAD", &self.library),
            ("SKEP_CLOCK_OFFSET", &self.offset),
        ]
    }

    /// Sets the clock this many seconds ahead of the machine's, or behind it.
    ///
    /// # Errors
    /// The directory cannot be written.
    pub fn set(&self, offset_s: i64) -> Result<()> {
        let next = self.offset.with_extension("next");
        symlink(offset_s.to_string(), &next)?;
        fs::rename(next, &self.offset).context("set the clock")
    }
}
