//! Runs many seeds, each in its own process, on all CPUs.

use std::ops::Range;
use std::process::{Command, ExitCode, Output};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use clap::ValueEnum;

use crate::bug::Bug;

/// How many seeds run by default.
pub(crate) const SEEDS: u64 = 1000;
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// Runs the seeds, and stops at the first one that fails.
pub(crate) fn run(seeds: Range<u64>, members: Option<u64>, bug: Option<Bug>) -> Result<ExitCode> {
    let began = Instant::now();
    let next = AtomicU64::new(seeds.start);
    let stop = AtomicBool::new(false);
    let (done, results) = mpsc::channel();
    let workers = thread::available_parallelism().map_or(1, usize::from);
    thread::scope(|scope| {
        for _ in 0..workers {
            let next = &next;
            let stop = &stop;
            let done = done.clone();
            scope.spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= seeds.end || done.send(simulate(seed, members, bug)).is_err() {
                        return;
                    }
                }
            });
        }
        drop(done);
        let mut passed = 0;
        let mut reported = began;
        for result in results {
            let failed = result
                .as_ref()
                .map_or(true, |output| !output.status.success());
            if failed && !stop.swap(true, Ordering::Relaxed) {
                let output = result?;
                println!(
                    "{}{}",
                    String::from_utf8_lossy(&output.stderr),
                    String::from_utf8_lossy(&output.stdout)
                );
                println!("{passed} seeds passed before");
            }
            passed += u64::from(!failed);
            if reported.elapsed() >= REPORT_INTERVAL {
                reported = Instant::now();
                println!("{passed} of {} seeds passed", seeds.end - seeds.start);
            }
        }
        if stop.load(Ordering::Relaxed) {
            return Ok(ExitCode::FAILURE);
        }
        println!("{passed} seeds passed in {} s", began.elapsed().as_secs());
        Ok(ExitCode::SUCCESS)
    })
}

/// Runs a seed in a process of its own.
fn simulate(seed: u64, members: Option<u64>, bug: Option<Bug>) -> Result<Output> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args(["--seed", &seed.to_string()]);
    if let Some(members) = members {
        command.args(["--members", &members.to_string()]);
    }
    if let Some(bug) = bug.and_then(|bug| bug.to_possible_value()) {
        command.args(["--bug", bug.get_name()]);
    }
    command
        .output()
        .with_context(|| format!("start the simulation of seed {seed}"))
}
