//! Runs commands, with errors that name the failed command line.

use std::process::{Command, Output, Stdio};

use anyhow::{Context, Result, bail};

use crate::paths;
use crate::rocksdb::Library;

/// Returns a `cargo` command that links [`Library::Development`].
pub(crate) fn cargo() -> Command {
    let mut command = Command::new("cargo");
    command.current_dir(paths::root());
    if let Ok(directory) = Library::Development.directory() {
        command
            .env("ROCKSDB_LIB_DIR", directory)
            .env("ROCKSDB_STATIC", "1");
    }
    command
}

/// Runs a command to completion, with inherited output.
pub(crate) fn run(command: &mut Command) -> Result<()> {
    let status = command
        .status()
        .with_context(|| format!("start {}", line(command)))?;
    if !status.success() {
        bail!("{} failed with {status}", line(command));
    }
    Ok(())
}

/// Runs a command to completion, and returns its stdout.
pub(crate) fn read(command: &mut Command) -> Result<String> {
    let Output {
        status,
        stdout,
        stderr,
    } = command
        .stdin(Stdio::null())
        .output()
        .with_context(|| format!("start {}", line(command)))?;
    if !status.success() {
        bail!(
            "{} failed with {status}: {}",
            line(command),
            String::from_utf8_lossy(&stderr).trim()
        );
    }
    Ok(String::from_utf8_lossy(&stdout).into_owned())
}

/// Whether this is a run of continuous integration.
pub(crate) fn is_ci() -> bool {
    std::env::var_os("CI").is_some()
}

/// Prints a progress line.
pub(crate) fn say(text: &str) {
    eprintln!("x: {text}");
}

fn line(command: &Command) -> String {
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    words
        .map(|word| word.to_string_lossy())
        .collect::<Vec<_>>()
        .join(" ")
}
