//! Benchmarks that need direct access to the maps. They are examples in the netns test crate, and
//! print one JSON line per result.

use std::process::Command;

use anyhow::{Context, Result};
use skep_benchmark::Results;

use crate::build::Profile;
use crate::paths;
use crate::shell::{self, cargo, read};

/// Runs an example, and adds its results.
pub(super) fn run(name: &str, args: &[&str], subject: &str, profile: Profile, results: &mut Results) -> Result<()> {
    let mut build = cargo();
    // Build with `--workspace`, so that features match every other build.
    build.args(["build", "--locked", "--workspace", "--example", name]);
    let directory = match profile {
        Profile::Dev => "debug/examples",
        Profile::Release => {
            build.arg("--release");
            "release/examples"
        }
    };
    shell::run(&mut build).with_context(|| format!("build {name}"))?;
    let program = paths::target().join(directory).join(name);
    Ok(results.add_lines(subject, &read(Command::new(program).args(args))?)?)
}
