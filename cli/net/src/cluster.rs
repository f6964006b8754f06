//! `skep cluster`: links clusters, so that they serve each other's Services (ADR 425).

mod access;
mod link;
mod member;
mod probe;
mod status;
mod unlink;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context as _, Result, anyhow};
use clap::Subcommand;

use crate::output::text::printable_lines;

const EXAMPLES: &str = "\
Examples:
  skep cluster link new old --namespaces shop      the contexts new and old, with routed pods
  skep cluster link a b --namespaces '*' --path tunnel
  skep cluster link a b --namespaces shop --path load-balancer \\
      --addresses a=192.0.2.0/28 --addresses b=198.51.100.0/28
  skep cluster status --context new
  skep cluster unlink new old

Exit codes: 0 success, 1 a check has failed or a link is unhealthy, 2 usage error.";

/// Arguments of `skep cluster`.
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct ClusterArgs {
    /// The kubeconfig that has the contexts [default: those that kubectl uses].
    #[arg(long, global = true, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Subcommand)]
enum Verb {
    /// Check the network between two clusters, and let each that runs Skep import the other's
    /// exported Services. Run it again to change a setting; the others stay.
    Link(link::Args),
    /// Show the links of a cluster: their API servers, imports, and which nodes reach them.
    Status(status::Args),
    /// Remove the link between two clusters, and its accounts.
    Unlink(unlink::Args),
}

/// Runs a command of `skep cluster`.
///
/// # Errors
/// A cluster is unreachable or refuses a request, or a check fails.
pub fn run_cluster(args: &ClusterArgs) -> Result<ExitCode> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("start the runtime")?;
    let kubeconfig = args.kubeconfig.as_deref();
    let run = async {
        match &args.verb {
            Verb::Link(args) => Box::pin(link::run(kubeconfig, args)).await,
            Verb::Status(args) => Box::pin(status::run(kubeconfig, args)).await,
            Verb::Unlink(args) => Box::pin(unlink::run(kubeconfig, args)).await,
        }
    };
    // An error may quote the other cluster.
    let outcome = runtime.block_on(run);
    outcome.map_err(|error| anyhow!(printable_lines(&skep_informer::describe(error.as_ref()))))
}
