//! `skep-bench`: the driver of all benchmarks that are not part of the lab. It measures a `skep`
//! binary from outside, in turns with a peer. `./x bench` provides both.
//!
//! Each benchmark is a module whose `run` adds rows, plots and its method to the [`Results`].
//! Servers run in their own processes, but share the machine with the clients: rates depend on
//! both, and CPU time per request is the server's alone.

#![forbid(unsafe_code)]
#![allow(
    clippy::arithmetic_side_effects,
    clippy::disallowed_methods,
    reason = "no duration comes from an object"
)]

mod api;
mod balancing;
mod connection;
mod dns;
mod ingress;
mod instructions;
mod load;
mod multicluster;
mod node;
mod objects;
mod scheduler;
mod scrape;
mod server;
mod store;

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};
use clap::{CommandFactory as _, FromArgMatches as _, Parser};
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use skep_benchmark::{Results, table, write_report};
use skep_testkit::cluster::Artifacts;

/// Benchmark a `skep` binary. Start this with `./x bench`.
#[derive(Parser)]
struct Args {
    /// The binary to measure.
    #[arg(long)]
    skep: PathBuf,
    /// The binary to compare with.
    #[arg(long)]
    peer: Option<PathBuf>,
    /// The kubectl binary, for benchmarks that start a cluster.
    #[arg(long, default_value = "kubectl")]
    kubectl: PathBuf,
    /// An image archive for that cluster. May be repeated.
    #[arg(long = "image")]
    images: Vec<PathBuf>,
    /// The directory for results.json and the report.
    #[arg(long)]
    out: PathBuf,
    #[command(subcommand)]
    benchmark: Benchmark,
}

#[derive(clap::Subcommand)]
enum Benchmark {
    /// API server throughput and memory, compared with kube-apiserver.
    Api {
        /// The etcd binary for kube-apiserver.
        #[arg(long)]
        etcd: PathBuf,
    },
    /// Connections that fail when a node dies, compared with kube-proxy.
    Balancing,
    /// DNS lookups of Services, compared with dnsmasq and Unbound.
    Dns,
    /// The ingress proxy, compared with nginx and HAProxy.
    Ingress(ingress::Flags),
    /// Instructions of the API server for each request.
    Instructions,
    /// Backends in a linked cluster, compared with those on another node.
    Multicluster(multicluster::Args),
    /// Pod startup time and idle overhead, compared with the kubelet.
    Node,
    /// Scheduling throughput, compared with kube-scheduler.
    Scheduler(scheduler::Args),
    /// CPU time of scraping a node's stats, compared with the kubelet.
    Scrape,
    /// Store throughput and memory, compared with etcd.
    Store,
}

impl Args {
    /// The binaries whose processes are measured.
    fn binaries(&self) -> impl Iterator<Item = &PathBuf> {
        let etcd = match &self.benchmark {
            Benchmark::Api { etcd } => Some(etcd),
            _ => None,
        };
        [&self.skep].into_iter().chain(&self.peer).chain(etcd)
    }
}

fn main() -> Result<()> {
    let matches = Args::command().get_matches();
    let command = Args::command();
    let args = Args::from_arg_matches(&matches)?;
    let name = matches
        .subcommand_name()
        .context("no benchmark was named")?;
    let about = command
        .find_subcommand(name)
        .and_then(clap::Command::get_about)
        .map(ToString::to_string);
    let mut results = Results::begin("skep-bench", name, &about.unwrap_or_default());
    let version = Command::new(&args.skep)
        .arg("--version")
        .output()
        .context("start --skep")?
        .stdout;
    results.version = String::from_utf8(version)?
        .trim()
        .trim_start_matches("skep ")
        .to_owned();
    // A slow client takes CPU time from the servers.
    results.settings.insert(
        "driver".to_owned(),
        if cfg!(debug_assertions) {
            "development"
        } else {
            "release"
        }
        .into(),
    );
    if let Some(peer) = &args.peer {
        results.host.add_tool(&peer.to_string_lossy(), "--version");
    }
    for binary in args.binaries() {
        evict(binary).with_context(|| format!("evict {} from the page cache", binary.display()))?;
    }

    measure(&args, &mut results)?;
    results.end();
    println!(
        "{}\n\n{}",
        table(&results),
        write_report(&results, &args.out)?.display()
    );
    Ok(results.write(&args.out.join("results.json"))?)
}

/// Removes a binary from the page cache, as a reboot would.
///
/// A page fault maps the whole folio around the page, so the RSS of a process depends on the sizes
/// of the reads and writes that have brought its binary into the cache.
fn evict(binary: &Path) -> Result<()> {
    let file = File::open(binary)?;
    // Dirty pages would stay.
    file.sync_data()?;
    posix_fadvise(&file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED)?;
    Ok(())
}

fn measure(args: &Args, results: &mut Results) -> Result<()> {
    let skep = &args.skep;
    let peer = args.peer.as_deref().context("this benchmark needs --peer");
    let artifacts = Artifacts {
        skep: skep.clone(),
        kubectl: args.kubectl.clone(),
        images: args.images.clone(),
    };
    let runtime = tokio::runtime::Runtime::new()?;
    match &args.benchmark {
        Benchmark::Api { etcd } => runtime.block_on(api::run(skep, peer?, etcd, results)),
        Benchmark::Balancing => balancing::run(&artifacts, peer?, results),
        Benchmark::Dns => dns::run(&artifacts, results),
        Benchmark::Ingress(flags) => ingress::run(skep, flags, results),
        Benchmark::Instructions => runtime.block_on(instructions::run(
            skep,
            &args.out.join("callgrind"),
            results,
        )),
        Benchmark::Multicluster(flags) => {
            runtime.block_on(multicluster::run(&artifacts, flags, results))
        }
        Benchmark::Node => runtime.block_on(node::run(&artifacts, peer?, results)),
        Benchmark::Scheduler(flags) => {
            runtime.block_on(scheduler::run(skep, peer?, flags, results))
        }
        Benchmark::Scrape => scrape::run(&artifacts, peer?, results),
        Benchmark::Store => runtime.block_on(store::run(skep, peer?, results)),
    }
}
