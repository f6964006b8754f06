//! `skep-bench`: benchmarks a real server from outside, over TLS. Prints one JSON line per metric,
//! which `./x bench` reads.
//!
//! The server runs in its own process, so that its memory and CPU time can be measured. It shares
//! the machine with the clients: rates depend on both, but CPU time per request is the server's
//! alone.

#![forbid(unsafe_code)]
#![allow(clippy::arithmetic_side_effects, clippy::disallowed_methods, reason = "no duration comes from an object")]

mod admission;
mod api;
mod balancing;
mod baseline;
mod connection;
mod dashboard;
mod fanout;
mod instructions;
mod load;
mod node;
mod peer;
mod proxy;
mod report;
mod revocation;
mod scale;
mod scheduler;
mod server;
mod store;
mod stores;
mod workloads;

use std::path::PathBuf;

use anyhow::Result;
use clap::Parser;

const MIB: f64 = 1024.0 * 1024.0;

/// Benchmark the API, controllers or store of `skep server`, or the memory use of a service proxy.
#[derive(Parser)]
struct Args {
    /// The binary to measure.
    #[arg(long)]
    skep: PathBuf,
    /// Number of connections, each with one request in flight.
    #[arg(long, default_value_t = 64)]
    connections: usize,
    /// Objects of each kind to create, read, update and list.
    #[arg(long, default_value_t = 10_000)]
    objects: usize,
    /// Number of pods for the memory measurement.
    #[arg(long, default_value_t = 100_000)]
    pods: usize,
    /// Number of concurrent watches of one resource.
    #[arg(long, default_value_t = 1_000)]
    watchers: usize,
    /// Number of changes to send to all watchers.
    #[arg(long, default_value_t = 100)]
    events: usize,
    /// Measure only the memory of a service proxy with this many Services.
    #[arg(long, value_name = "SERVICES")]
    proxy: Option<usize>,
    /// Number of endpoints per Service.
    #[arg(long, default_value_t = 25)]
    endpoints: usize,
    /// Measure only how fast controllers create this many pods.
    #[arg(long, value_name = "PODS", conflicts_with = "proxy")]
    workloads: Option<usize>,
    /// Measure only the dashboard, with this many pods.
    #[arg(long, value_name = "PODS", conflicts_with_all = ["proxy", "workloads"])]
    dashboard: Option<usize>,
    /// Measure only the overhead of unrelated webhooks and policies on a create request.
    #[arg(long, conflicts_with_all = ["proxy", "workloads"])]
    admission: bool,
    /// Measure only the overhead of revoked certificates on a get request.
    #[arg(long, conflicts_with_all = ["proxy", "workloads", "admission"])]
    revocation: bool,
    /// Measure only the API, alternating with this kube-apiserver.
    #[arg(long, requires = "etcd", conflicts_with_all = ["proxy", "workloads"])]
    peer: Option<PathBuf>,
    /// The etcd binary for that kube-apiserver.
    #[arg(long, requires = "peer")]
    etcd: Option<PathBuf>,
    /// Measure only `skep store serve`, alternating with this etcd.
    #[arg(long, value_name = "ETCD", conflicts_with_all = ["proxy", "workloads", "admission", "peer"])]
    stores: Option<PathBuf>,
    /// Random seed for the order of runs.
    #[arg(long, default_value_t = 0)]
    seed: u64,
    #[command(subcommand)]
    verb: Option<Verb>,
}

#[derive(clap::Subcommand)]
enum Verb {
    /// Measure only the scheduler.
    Scheduler(scheduler::Args),
    /// Count only the instructions of requests, with valgrind.
    Instructions {
        /// The directory for the profiles.
        profiles: PathBuf,
    },
    /// Measure only a node.
    Node(node::Args),
    /// Measure only a server with many nodes.
    Scale(scale::Args),
    /// Measure only the choice of backends.
    Balancing(balancing::Args),
}

fn main() -> Result<()> {
    let args = Args::parse();
    tokio::runtime::Builder::new_multi_thread().enable_all().build()?.block_on(async {
        match &args.verb {
            Some(Verb::Scheduler(own)) => return scheduler::run(&args.skep, own).await,
            Some(Verb::Instructions { profiles }) => return instructions::run(&args.skep, profiles).await,
            Some(Verb::Node(own)) => return node::run(&args.skep, own).await,
            Some(Verb::Scale(own)) => return scale::run(&args.skep, own).await,
            Some(Verb::Balancing(own)) => return tokio::task::block_in_place(|| balancing::run(&args.skep, own)),
            None => {}
        }
        if let Some((apiserver, etcd)) = args.peer.as_ref().zip(args.etcd.as_ref()) {
            return peer::run(&args, apiserver, etcd).await;
        }
        if let Some(etcd) = &args.stores {
            return stores::run(&args.skep, etcd, args.seed).await;
        }
        if let Some(pods) = args.dashboard {
            return dashboard::run(&args.skep, pods, args.connections).await;
        }
        if args.admission {
            return admission::run(&args.skep, args.connections).await;
        }
        if args.revocation {
            return revocation::run(&args.skep, args.connections).await;
        }
        match (args.proxy, args.workloads) {
            (Some(services), _) => proxy::run(&args.skep, services, args.endpoints).await,
            (None, Some(pods)) => workloads::run(&args.skep, pods, args.connections).await,
            (None, None) => api::run(&args).await,
        }
    })
}
