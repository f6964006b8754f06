//! `./x sim`: seeded simulations of the replicated store, in `tests/sim`.

use std::process::ExitCode;

use anyhow::Result;

use crate::arch::Arch;
use crate::rocksdb::Library;
use crate::shell::cargo;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Number of seeds to run, from `--seed` or 0. Stops at the first failure [default: 1000].
    #[arg(long)]
    seeds: Option<u64>,
    /// Run only this seed, and print the last steps if it fails.
    #[arg(long)]
    seed: Option<u64>,
    /// The number of members. By default, even seeds have 3 and odd ones 5.
    #[arg(long, value_parser = ["3", "5"])]
    members: Option<String>,
}

pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    let mut command = cargo();
    command.env("ROCKSDB_LIB_DIR", Library::Released(Arch::NATIVE).ensure()?);
    command.args([
        "run",
        "--locked",
        "--profile",
        "sim",
        "--package",
        "skep-sim",
        "--",
    ]);
    let numbers = [("--seeds", args.seeds), ("--seed", args.seed)];
    for (name, number) in numbers
        .into_iter()
        .filter_map(|(name, number)| Some((name, number?)))
    {
        command.args([name, &number.to_string()]);
    }
    if let Some(members) = &args.members {
        command.args(["--members", members]);
    }
    Ok(if command.status()?.success() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}
