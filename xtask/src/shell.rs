//! Running programs: one line that says what runs, an error that says what failed.

use std::process::{Command, Output, Stdio};

use anyhow::{Context, Result, bail};

use crate::{paths, rocksdb};

/// `cargo` as the caller runs it, with RocksDB as [`rocksdb::build`] makes it.
pub(crate) fn cargo() -> Command {
    let mut command = Command::new("cargo");
    command.current_dir(paths::root());
    if let Ok(directory) = rocksdb::directory() {
        command.env("ROCKSDB_LIB_DIR", directory).env("ROCKSDB_STATIC", "1");
    }
    command
}

/// Runs to its end; output goes where ours goes.
pub(crate) fn run(command: &mut Command) -> Result<()> {
    let status = command.status().with_context(|| format!("start {}", line(command)))?;
    if !status.success() {
        bail!("{} ended with {status}", line(command));
    }
    Ok(())
}

/// Runs to its end and returns what it printed.
pub(crate) fn read(command: &mut Command) -> Result<String> {
    let Output { status, stdout, stderr } =
        command.stdin(Stdio::null()).output().with_context(|| format!("start {}", line(command)))?;
    if !status.success() {
        bail!("{} ended with {status}: {}", line(command), String::from_utf8_lossy(&stderr).trim());
    }
    Ok(String::from_utf8_lossy(&stdout).into_owned())
}

/// A step's heading.
pub(crate) fn say(text: &str) {
    eprintln!("x: {text}");
}

fn line(command: &Command) -> String {
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    words.map(|word| word.to_string_lossy()).collect::<Vec<_>>().join(" ")
}
