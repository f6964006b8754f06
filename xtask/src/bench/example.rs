//! Benchmarks that need direct access to the maps. They are examples in the netns test crate, and
//! print one JSON line per result.

use std::process::Command;

use anyhow::{Context, Result};
use skep_benchmark::Results;

use crate::build::{self, Profile};
use crate::shell::{self, read};

/// Runs an example, and adds its results.
pub(super) fn run(name: &str, args: &[&str], subject: &str, profile: Profile, results: &mut Results) -> Result<()> {
    shell::run(profile.cargo_build()?.args(["--example", name])).with_context(|| format!("build {name}"))?;
    let program = build::binary(&format!("examples/{name}"), profile);
    Ok(results.add_lines(subject, &read(Command::new(program).args(args))?)?)
}
