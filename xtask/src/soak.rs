//! `./x soak`: builds and runs `tests/soak`.

use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Command, ExitCode};

use anyhow::{Context as _, Result};

use crate::build::{self, Profile};
use crate::{image, kubectl, paths};

const EXAMPLES: &str = "\
Examples:
  ./x soak --release                       1,000 kills
  ./x soak --kills 50 --seed 7 -o json
  ./x soak --aged                          one node whose tables fill and whose counters wrap
  ./x soak --skep /usr/bin/skep

Exit codes: 0 every check passed, 1 a check failed or the run was interrupted. See docs/development/soak.md.";

#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// Instead of injecting faults, fill each table and wrap each counter of one node.
    #[arg(long, conflicts_with_all = ["kills", "seed"])]
    aged: bool,
    /// Stop after this many kills.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..))]
    kills: u32,
    /// The seed of the faults and the writes [default: random].
    #[arg(long)]
    seed: Option<u64>,
    /// Test the release build.
    #[arg(long, conflicts_with = "skep")]
    release: bool,
    /// Test this binary instead of building one.
    #[arg(long, value_name = "FILE")]
    skep: Option<PathBuf>,
    /// The cluster's name. Runs with different names can share a machine.
    #[arg(long, default_value = "soak")]
    name: String,
    /// The format of the result.
    #[arg(short, long, value_name = "FORMAT", default_value = "table", value_parser = ["table", "json"])]
    output: String,
}

/// Replaces this process with `skep-soak`, which then receives Ctrl-C.
pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    let profile = if args.release {
        Profile::Release
    } else {
        Profile::Dev
    };
    if args.skep.is_none() {
        build::binaries(profile, &["skep"])?;
    }
    build::binaries(Profile::Dev, &["skep-soak", "skep-echo"])?;
    let archives = image::archives(Profile::Dev)?;
    let echo = archives
        .iter()
        .find(|path| path.ends_with("skep-echo-v1.tar"))
        .context("no image of skep-echo")?;

    let mut command = Command::new(build::binary("skep-soak", Profile::Dev));
    command
        .arg("--skep")
        .arg(args.skep.clone().unwrap_or_else(|| build::skep(profile)));
    command
        .arg("--kubectl")
        .arg(kubectl::path()?)
        .arg("--image")
        .arg(echo);
    command.arg("--logs").arg(paths::cache().join("soak"));
    command.args([
        "--kills",
        &args.kills.to_string(),
        "--name",
        &args.name,
        "--output",
        &args.output,
    ]);
    command.args(args.seed.map(|seed| format!("--seed={seed}")));
    if args.aged {
        // glibc would keep over 100 MiB of freed memory, in which a leak could hide.
        command
            .arg("--aged")
            .env("MALLOC_ARENA_MAX", "1")
            .env("MALLOC_MMAP_THRESHOLD_", "65536");
    }
    Err(command.exec()).context("run skep-soak")
}
