//! `skep restart`: starts the daemons again, with the settings as they are now.

use std::process::ExitCode;

use anyhow::{Context as _, Result};

use super::machine::Patience;
use super::plan::Plan;
use super::{Record, lock};

#[derive(clap::Args)]
#[command(after_help = "Example: editor /etc/skep/config.yaml && skep restart")]
pub(crate) struct Args {
    #[command(flatten)]
    patience: Patience,
}

pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    let machine = Record::read()?.machine()?;
    machine.validate().context(crate::config::PATH)?;
    let _lock = lock()?;
    let mut plan = Plan::default();
    machine.plan_restart(&mut plan, args.patience.timeout);
    plan.apply().map(|()| ExitCode::SUCCESS)
}
