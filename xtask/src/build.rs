//! Builds the workspace's binaries.

use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result};

use crate::shell;
use crate::steps::step;
use crate::{ebpf, paths, rocksdb};

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Build the optimized release binary.
    #[arg(long)]
    release: bool,
}

/// All arguments are passed to cargo.
#[derive(clap::Args)]
pub(crate) struct Cargo {
    /// Arguments for cargo, e.g. `test --package skep-store`.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    words: Vec<String>,
}

/// How the binaries are built.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Profile {
    /// Quick to compile.
    Dev,
    /// Quick to run, and small.
    Release,
}

impl Args {
    pub(crate) fn profile(&self) -> Profile {
        if self.release { Profile::Release } else { Profile::Dev }
    }
}

/// The path of the `skep` binary that the other commands run.
pub(crate) fn skep(profile: Profile) -> PathBuf {
    binary("skep", profile)
}

/// The path of a workspace binary.
pub(crate) fn binary(name: &str, profile: Profile) -> PathBuf {
    paths::target().join(if profile == Profile::Release { "release" } else { "debug" }).join(name)
}

/// Builds what cargo does not: RocksDB, and the eBPF programs if their source has changed.
pub(crate) fn prepare() -> Result<()> {
    ebpf::refresh()?;
    if rocksdb::is_built()? { Ok(()) } else { step("compile RocksDB", rocksdb::build) }
}

/// Replaces this process with cargo.
pub(crate) fn cargo(args: &Cargo) -> Result<ExitCode> {
    prepare()?;
    Err(shell::cargo().args(&args.words).exec()).context("run cargo")
}

/// Builds `skep`, with the eBPF programs inside, and the server in the demo's images.
pub(crate) fn run(profile: Profile) -> Result<()> {
    binaries(profile, &["skep", "skep-echo"])
}

/// Builds some of the workspace's binaries.
pub(crate) fn binaries(profile: Profile, names: &[&str]) -> Result<()> {
    prepare()?;
    let mut command = shell::cargo();
    // Build with `--workspace`, so that features match in every build and nothing is compiled
    // twice.
    command.args(["build", "--locked", "--workspace"]);
    command.args(names.iter().flat_map(|name| ["--bin", name]));
    if profile == Profile::Release {
        command.arg("--release");
    }
    step("compile Skep and its dependencies", || shell::run(&mut command)).context("build skep")
}
