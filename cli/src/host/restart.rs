//! `skep restart`: restarts the daemons with the current configuration.

use std::process::ExitCode;

use anyhow::{Context as _, Result};

use super::machine::Wait;
use super::plan::Plan;
use super::{Record, lock};

#[derive(clap::Args)]
#[command(after_help = "Example: editor /etc/skep/config.yaml && skep restart")]
pub(crate) struct Args {
    #[command(flatten)]
    wait: Wait,
}

pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    let machine = Record::read()?.machine()?;
    machine.validate().context(crate::config::PATH)?;
    let _lock = lock()?;
    let mut plan = Plan::default();
    machine.plan_restart(&mut plan, args.wait.timeout);
    plan.apply().map(|()| ExitCode::SUCCESS)
}
