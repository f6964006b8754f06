//! `skep kubectl`: runs kubectl with the kubeconfig of this machine's server.

use std::ffi::OsString;
use std::io::ErrorKind;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, ExitCode};

use anyhow::{Context as _, Result, ensure};

const NOT_FOUND: &str = "kubectl is not installed. On Debian: apt-get install kubernetes-client. \
    For other systems and versions, see https://kubernetes.io/docs/tasks/tools/";

#[derive(clap::Args)]
#[command(after_help = "Example: skep kubectl get pods --all-namespaces

kubectl is not included, and must be in PATH. KUBECONFIG and --kubeconfig take precedence.")]
pub(crate) struct Args {
    /// Arguments for kubectl.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<OsString>,
}

/// Replaces this process with kubectl.
pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    let mut command = Command::new("kubectl");
    if std::env::var_os("KUBECONFIG").is_none() {
        command.envs(crate::host::admin_kubeconfig()?.map(|path| ("KUBECONFIG", path)));
    }
    let error = command.args(&args.arguments).exec();
    ensure!(error.kind() != ErrorKind::NotFound, NOT_FOUND);
    Err(error).context("start kubectl")
}
