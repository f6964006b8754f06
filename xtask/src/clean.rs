//! `./x clean`: cleans up after killed runs.

use std::fs;

use anyhow::Result;
use skep_testkit::cluster::{remove, state_dir};
use skep_testkit::fleet;

use crate::build::{self, Profile};
use crate::shell::{self, say};
use crate::{cluster, upstream};

/// Removes every cluster that has state on this machine.
pub(crate) fn run() -> Result<()> {
    let mut names = vec![cluster::UP.to_owned()];
    if let Ok(entries) = fs::read_dir("/var/lib/skep") {
        names.extend(
            entries
                .flatten()
                .filter_map(|entry| entry.file_name().into_string().ok()),
        );
    }
    names.sort();
    names.dedup();
    for name in names {
        if state_dir(&name).exists() {
            say(&format!("removing cluster {name}"));
        }
        if upstream::exists(&name) {
            shell::run(&mut upstream::script(&name, "down")?)?;
        }
        fleet::remove(&name, &cluster::skep_of(&name))?;
        remove(&name, &build::skep(Profile::Dev))?;
    }
    crate::test::remove_program_pool()
}
