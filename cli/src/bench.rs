//! `skep bench`: starts `skep-lab`. The lab is a separate binary, so that the daemons do not
//! contain it.

use std::env;
use std::io::ErrorKind;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::{Context as _, Result, ensure};
use skep_lab_args::SKEP_BINARY;

const LAB: &str = "skep-lab";

/// Replaces this process with the lab, and passes on the arguments after `skep bench`.
pub(crate) fn run() -> Result<ExitCode> {
    let skep = env::current_exe().context("find this binary")?;
    let lab = lab(&skep);
    let error = Command::new(&lab)
        .args(env::args_os().skip(2))
        .env(SKEP_BINARY, &skep)
        .exec();
    ensure!(
        error.kind() != ErrorKind::NotFound,
        "{LAB} is neither next to {} nor on PATH: install Skep's package or archive, or build it with `./x build`",
        skep.display()
    );
    Err(error).with_context(|| format!("start {}", lab.display()))
}

/// The lab next to `skep`, or else its bare name, which is looked up on `PATH`.
fn lab(skep: &Path) -> PathBuf {
    let beside = skep.with_file_name(LAB);
    if beside.is_file() { beside } else { LAB.into() }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn the_lab_next_to_the_binary_comes_before_the_one_on_path() {
        let dir = tempfile::tempdir().unwrap();
        let skep = dir.path().join("skep");
        let beside = dir.path().join(LAB);
        assert_eq!(lab(&skep), Path::new(LAB));
        std::fs::write(&beside, "").unwrap();
        assert_eq!(lab(&skep), beside);
    }
}
