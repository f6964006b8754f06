//! `./x up`: a cluster in the foreground.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Result, bail};
use skep_testkit::cluster::{kubeconfig, log_path, log_tail};
pub(crate) use skep_testkit::{stop_on_signals, stopping};

use crate::build::{self, Profile};
use crate::cluster::{self, UP};
use crate::shell::say;
use crate::{kubectl, steps};

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The API server address for local kubectl.
    #[arg(long, default_value = "127.0.0.1:6443")]
    listen: SocketAddr,
}

/// Builds, starts the cluster, and runs until Ctrl-C.
pub(crate) fn run(args: &Args) -> Result<()> {
    build::run(Profile::Dev)?;
    let kubectl = kubectl::path()?;
    stop_on_signals()?;
    let mut cluster = cluster::start(UP, args.listen, Profile::Dev)?;
    say(&format!(
        "the node is Ready after {} ms; its log: {}",
        cluster.ready_after.as_millis(),
        log_path(UP).display()
    ));
    steps::print_if_long();
    println!("\nexport KUBECONFIG={}", kubeconfig(UP).display());
    println!(
        "{} get nodes\n\nor: ./x kubectl get nodes\n",
        kubectl.display()
    );
    say("Ctrl-C stops the cluster");
    while !stopping() {
        if let Some(status) = cluster.process().try_wait()? {
            bail!("skep up exited with {status}:\n{}", log_tail(UP));
        }
        std::thread::sleep(Duration::from_millis(100));
    }
    say("stopping the cluster");
    cluster.stop()
}
