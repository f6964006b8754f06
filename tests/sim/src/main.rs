//! Simulates the replicated store. Each member is the real store of `control/raft`, with its own
//! database. All members, their clients and the network between them run in one thread, whose clock
//! moves on when everybody waits. A seed determines everything that happens.
//!
//! * `run.rs` is what happens in a simulation: members start, clients write, faults occur, and in
//!   the end everything heals.
//! * `invariant.rs` compares the members after each step, that is, after each millisecond in which
//!   a request arrived. `linearizable.rs` checks what the clients saw.
//! * `bug.rs` lists bugs that can be planted to show that each invariant notices them.
//!
//! Each seed has its own process, because tokio and the standard library have state of the whole
//! process. `many.rs` starts these processes.

#![allow(
    clippy::arithmetic_side_effects,
    reason = "no duration comes from an object"
)]

mod bug;
mod client;
mod cluster;
mod disk;
mod fault;
mod history;
mod invariant;
mod lease;
mod linearizable;
mod many;
mod network;
mod random;
mod run;
mod trace;
mod watcher;

use std::process::ExitCode;

use anyhow::Result;
use clap::Parser;

use crate::bug::Bug;

/// Simulates a cluster of the replicated store, with faults of network, disks and processes.
///
/// Example: ./x sim --seeds 10000
#[derive(Parser)]
struct Args {
    /// Run this many seeds, starting at `--seed` or 0, and stop at the first failure.
    #[arg(long)]
    seeds: Option<u64>,
    /// Run one seed and print its last steps. With `--seeds`, the first seed.
    #[arg(long)]
    seed: Option<u64>,
    /// Number of members [default: 3 for even seeds, 5 for odd ones].
    #[arg(long, value_parser = ["3", "5"])]
    members: Option<String>,
    /// Plant a bug that an invariant must detect.
    #[arg(long)]
    bug: Option<Bug>,
}

fn main() -> Result<ExitCode> {
    let args = Args::parse();
    let members = args.members.as_deref().map(str::parse::<u64>).transpose()?;
    match (args.seeds, args.seed) {
        (None, Some(seed)) => run::one(seed, members.unwrap_or(3 + seed % 2 * 2), args.bug),
        (seeds, first) => {
            let first = first.unwrap_or(0);
            many::run(
                first..first + seeds.unwrap_or(many::SEEDS),
                members,
                args.bug,
            )
        }
    }
}
