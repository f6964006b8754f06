//! `skep-lab`, which `skep bench` starts: benchmarks Skep's Services against other implementations,
//! and compares and reports the results of all benchmarks.
//!
//! [`dispatch::run`] creates hosts for each subject as network namespaces, gives all of them the
//! same Services, and sends the same load to all in turns.
//!
//! Invariants: the machine's own network does not change. Only the loads of one subject run at a
//! time. Measurements that this machine cannot run are skipped, with the reason in the results.
//!
//! Threads: each pod with a server has one for it. Clients run in threads of their own.

#![allow(clippy::arithmetic_side_effects, clippy::disallowed_methods, reason = "no duration comes from an object")]

mod catalog;
mod daemon;
mod dispatch;
mod feed;
mod hosts;
mod lab;
mod load;
mod machine;
mod plan;
mod programs;
mod rules;
mod site;
mod subject;
mod tool;

use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context as _, Result};
use clap::Parser as _;
use skep_benchmark::{Results, compare, table, write_report};
use skep_lab_args::{Args, Output, Verb};
use tikv_jemallocator::Jemalloc;

/// The allocator of `skep`, because the lab measures the daemon's code in its own process.
#[global_allocator]
static ALLOCATOR: Jemalloc = Jemalloc;

/// The same options as in `skep`.
#[unsafe(export_name = "malloc_conf")]
static ALLOCATOR_OPTIONS: &[u8; 36] = b"dirty_decay_ms:250,muzzy_decay_ms:0\0";

fn main() -> ExitCode {
    if let Err(error) = run(&Args::parse()) {
        eprintln!("skep-lab: {error:#}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

fn run(args: &Args) -> Result<()> {
    match &args.verb {
        Verb::Dispatch(lab) => {
            let results = dispatch::run(lab)?;
            println!("{}", table(&results));
            println!("\n{}", write_report(&results, &lab.out)?.display());
        }
        Verb::Compare { a, b, all, output } => {
            let (first, second) = (Results::read(a)?, Results::read(b)?);
            let comparison = compare(&first, &second)
                .with_context(|| format!("{} and {} cannot be compared", a.display(), b.display()))?;
            match output {
                Output::Table => println!("{}", comparison.table(*all)),
                Output::Json => println!("{}", serde_json::to_string_pretty(&comparison)?),
            }
        }
        Verb::Report { results: path, out } => {
            let results = Results::read(path)?;
            let beside = if path.is_dir() { path } else { path.parent().unwrap_or(Path::new(".")) };
            println!("{}", table(&results));
            println!("\n{}", write_report(&results, out.as_deref().unwrap_or(beside))?.display());
        }
    }
    Ok(())
}
