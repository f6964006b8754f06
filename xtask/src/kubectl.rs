//! `./x kubectl`: runs the upstream `kubectl`.

use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, ExitCode};

use anyhow::{Context, Result, bail};

use crate::cluster::UP;
use crate::tools;

/// All arguments are passed to kubectl.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Arguments for kubectl.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    words: Vec<String>,
}

/// Replaces this process with kubectl, pointed at the cluster of `./x up`.
pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    let kubeconfig = skep_testkit::cluster::kubeconfig(UP);
    if !kubeconfig.exists() {
        bail!("no cluster is up: run ./x up in another terminal");
    }
    Err(Command::new(path()?).args(&args.words).env("KUBECONFIG", kubeconfig).exec()).context("run kubectl")
}

/// Returns the path of kubectl, downloading it if necessary.
pub(crate) fn path() -> Result<PathBuf> {
    Ok(tools::KUBECTL.directory()?.join("kubectl"))
}
