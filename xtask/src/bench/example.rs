//! Measurements that need the tables themselves: examples of the netns tests, which print a line of
//! JSON for each figure.

use std::process::Command;

use anyhow::{Context, Result};
use skep_benchmark::Results;

use crate::build::Profile;
use crate::paths;
use crate::shell::{self, cargo, read};

/// Runs one, and adds its figures.
pub(super) fn run(name: &str, args: &[&str], subject: &str, profile: Profile, results: &mut Results) -> Result<()> {
    let mut build = cargo();
    // Over the whole workspace, so that features are those of every other build.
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
