//! `./x fuzz objects`: builds and runs the object fuzzer in `tests/objects`.

use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Command, ExitCode};

use anyhow::{Context, Result};

use crate::build::{self, Profile};
use crate::{cluster, paths};

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Fuzz the development build, in which integer overflows panic, instead of the release build.
    #[arg(long)]
    dev: bool,
    /// Fuzz this skep binary.
    #[arg(long, conflicts_with = "dev")]
    skep: Option<PathBuf>,
    /// The fuzzer's own options.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    rest: Vec<String>,
}

pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    const FUZZER: &str = "skep-fuzz-objects";
    let is_help = args
        .rest
        .iter()
        .any(|word| word == "--help" || word == "-h");
    let profile = if args.dev || is_help || args.skep.is_some() {
        Profile::Dev
    } else {
        Profile::Release
    };
    build::binaries(Profile::Dev, &["skep-echo"])?;
    build::binaries(
        profile,
        if args.skep.is_none() && !is_help {
            &[FUZZER, "skep"]
        } else {
            &[FUZZER]
        },
    )?;
    let skep = args.skep.clone().unwrap_or_else(|| build::skep(profile));
    let mut command = Command::new(build::binary(FUZZER, profile));
    command
        .env("SKEP_KUBECTL", cluster::artifacts(Profile::Dev)?.kubectl)
        .env("SKEP_IMAGES", paths::images());
    Err(command.env("SKEP_BIN", skep).args(&args.rest).exec()).context("run the fuzzer")
}
