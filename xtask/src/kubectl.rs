//! `./x kubectl`: runs the upstream `kubectl`.

use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, ExitCode};

use anyhow::{Context, Result, bail};
use skep_testkit::cluster;

use crate::cluster::UP;
use crate::tools;

/// All arguments are passed to kubectl.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Arguments for kubectl.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    words: Vec<String>,
}

/// Replaces this process with kubectl, pointed at a local cluster.
pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    let kubeconfig = kubeconfig(std::env::var_os("KUBECONFIG").map(PathBuf::from));
    if !kubeconfig.exists() {
        bail!(
            "{} does not exist: run ./x up in another terminal, or ./x cluster up and export the KUBECONFIG that it prints",
            kubeconfig.display()
        );
    }
    Err(Command::new(path()?)
        .args(&args.words)
        .env("KUBECONFIG", kubeconfig)
        .exec())
    .context("run kubectl")
}

/// Returns the path of kubectl, downloading it if necessary.
pub(crate) fn path() -> Result<PathBuf> {
    Ok(tools::KUBECTL.directory()?.join("kubectl"))
}

/// Returns `exported` if it is a local cluster's kubeconfig, and otherwise that of `./x up`, so
/// that a command for a development cluster never reaches a remote one.
fn kubeconfig(exported: Option<PathBuf>) -> PathBuf {
    exported
        .filter(|path| path.starts_with(cluster::state_dir("")))
        .unwrap_or_else(|| cluster::kubeconfig(UP))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_local_kubeconfig_selects_the_cluster() {
        assert_eq!(
            kubeconfig(Some(cluster::kubeconfig("cluster"))),
            cluster::kubeconfig("cluster")
        );
        assert_eq!(
            kubeconfig(Some("/root/.kube/config".into())),
            cluster::kubeconfig(UP)
        );
        assert_eq!(kubeconfig(None), cluster::kubeconfig(UP));
    }
}
