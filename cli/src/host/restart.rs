//! `skep restart`: restarts the daemons with the current configuration.

use std::process::ExitCode;

use anyhow::{Context as _, Result};

use super::daemon::Daemon;
use super::machine::Wait;
use super::plan::Plan;
use super::{Record, lock, remove};

#[derive(clap::Args)]
#[command(after_help = "Example: editor /etc/skep/config.yaml && skep restart")]
pub(crate) struct Args {
    /// Restart only the node, and have it request a new serving certificate.
    #[arg(long)]
    renew_certificate: bool,
    #[command(flatten)]
    wait: Wait,
}

pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    let machine = Record::read()?.machine()?;
    machine.validate().context(crate::config::PATH)?;
    let _lock = lock()?;
    let mut plan = Plan::default();
    if args.renew_certificate {
        let node = machine.node.as_ref().context("this machine has no node")?;
        plan.add("delete the serving certificate", || {
            remove(node.identity.dir.join("serving.pem"))
        });
        plan.add_async(
            "restart skep-node, and wait until it is ready",
            machine.restart(Daemon::Node, args.wait.timeout),
        );
    } else {
        machine.plan_restart(&mut plan, args.wait.timeout);
    }
    plan.apply().map(|()| ExitCode::SUCCESS)
}
