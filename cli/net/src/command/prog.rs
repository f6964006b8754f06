//! `skep net prog`: the loaded eBPF programs, their run time and their debug output.

use std::process::ExitCode;

use anyhow::{Result, bail};
use clap::Subcommand;
use futures::StreamExt as _;

use crate::query::context::Context;
use crate::table::ebpf::{program_stats, programs};

#[derive(Subcommand)]
pub(crate) enum Prog {
    /// List all programs.
    List,
    /// Sample the run count and run time of each program.
    Stats {
        /// The sampling interval, in seconds.
        #[arg(long, default_value_t = 1.0, value_name = "SECONDS")]
        interval: f32,
    },
    /// Follow the programs' debug output until interrupted. This slows the programs down.
    Debug,
}

pub(crate) async fn run(cx: &Context, verb: &Prog) -> Result<ExitCode> {
    match verb {
        Prog::List => cx.list("prog", &[], programs).await,
        Prog::Stats { interval } => {
            let ms = format!("{:.0}", interval.max(0.0) * 1e3);
            cx.list("prog-stats", &[("interval_ms", &ms)], program_stats)
                .await
        }
        Prog::Debug => debug(cx).await,
    }
}

/// Prints lines until the node stops, the output is closed, or the user interrupts.
async fn debug(cx: &Context) -> Result<ExitCode> {
    let mut lines = cx.source().await?.debug().await?;
    loop {
        let line = tokio::select! {
            _ = tokio::signal::ctrl_c() => return Ok(ExitCode::SUCCESS),
            line = lines.next() => line.transpose()?,
        };
        let Some(line) = line else {
            bail!("the node stopped")
        };
        if !cx.out.line(&line, || line.text.clone())? {
            return Ok(ExitCode::SUCCESS);
        }
    }
}
