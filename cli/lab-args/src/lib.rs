//! The command line of `skep-lab`, starting at [`Args`].
//!
//! `skep bench` has the same arguments. They are in a crate of their own, so that `skep` can check
//! them and generate its help, manual and completions without linking the lab.

mod forward;
mod subject;

use std::path::PathBuf;

use clap::{Parser, Subcommand, ValueEnum};

pub use forward::{Balancer, Forward, ForwardLoad};
pub use subject::{Family, Path, Routing, Subject};

/// The environment variable in which `skep` passes its own path to the lab.
pub const SKEP_BINARY: &str = "SKEP_BIN";

/// Skep's benchmark lab. Start it with `skep bench`.
#[derive(Parser)]
pub struct Args {
    /// The subcommand.
    #[command(subcommand)]
    pub verb: Verb,
}

/// The lab's subcommands.
#[derive(Subcommand)]
pub enum Verb {
    #[allow(missing_docs, reason = "the help text is that of its arguments")]
    Dispatch(Dispatch),
    #[allow(missing_docs, reason = "the help text is that of its arguments")]
    Forward(Forward),
    #[allow(missing_docs, reason = "the help text is that of its arguments")]
    Cluster(Cluster),
    /// The processes in the pods of `skep bench cluster`.
    #[command(subcommand, hide = true)]
    Pod(Pod),
    /// Compare two benchmark runs. A difference is significant if it exceeds the confidence
    /// intervals and the machine's noise.
    #[command(after_help = "Example: skep bench compare before/results.json after/results.json")]
    Compare {
        /// The results.json of the first run, or its directory.
        a: PathBuf,
        /// The results.json of the second run, or its directory.
        b: PathBuf,
        /// Show all metrics, not only those that differ.
        #[arg(long)]
        all: bool,
        /// The output format.
        #[arg(short, long, value_enum, default_value_t = Output::Table)]
        output: Output,
        /// Exit with status 3 if a measurement has this verdict, for use in CI.
        #[arg(long, value_enum, value_name = "VERDICT")]
        fail_on: Option<FailOn>,
    },
    /// Print the results of a run, and write a report with plots.
    #[command(after_help = "Example: skep bench report results.json --out report")]
    Report {
        /// The run's results.json, or its directory.
        results: PathBuf,
        /// Output directory for report.html and the plots [default: next to results.json].
        #[arg(long, value_name = "DIR")]
        out: Option<PathBuf>,
        /// How much of the results to print.
        #[arg(short, long, value_enum, default_value_t = Detail::Table)]
        output: Detail,
    },
}

/// The process of a pod.
#[derive(Subcommand)]
pub enum Pod {
    /// Answer the client.
    Serve,
    /// Measure, and print the results.
    Measure {
        /// The targets and settings, as JSON.
        job: String,
    },
}

/// The output format of a comparison.
#[derive(Clone, Copy, ValueEnum)]
pub enum Output {
    /// A table.
    Table,
    /// JSON, always with all metrics.
    Json,
}

/// The verdicts for which a comparison fails.
#[derive(Clone, Copy, ValueEnum)]
pub enum FailOn {
    /// The second run is significantly worse.
    Worse,
    /// The second run is significantly different.
    Changed,
}

/// How much of a run's results is printed.
#[derive(Clone, Copy, ValueEnum)]
pub enum Detail {
    /// The main results at the largest size, with the subjects side by side.
    Table,
    /// All measurements with their intervals.
    Wide,
}

/// Benchmark Service load balancing against kube-proxy on this machine.
///
/// All hosts are network namespaces. The machine's own network does not change.
#[derive(clap::Args)]
#[command(after_help = "\
Examples:
  skep bench dispatch --quick --latency-only --subjects direct,skep,nftables
  skep bench dispatch --services 1,10000 --subjects skep,nftables
  skep bench dispatch --resume                                    continues after an interruption")]
pub struct Dispatch {
    /// Numbers of Services [default: 10000].
    #[arg(long, value_delimiter = ',', value_name = "N,…", value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub services: Vec<u32>,
    /// Numbers of endpoints per Service [default: 4].
    #[arg(long, value_delimiter = ',', value_name = "N,…", value_parser = clap::value_parser!(u32).range(1..=64))]
    pub endpoints: Vec<u32>,
    /// Implementations to compare [default: all that this machine can run].
    #[arg(long, value_enum, value_delimiter = ',', value_name = "NAME,…")]
    pub subjects: Vec<Subject>,
    /// Traffic paths to measure [default: all].
    #[arg(long, value_enum, value_delimiter = ',', value_name = "NAME,…")]
    pub paths: Vec<Path>,
    /// IP families to measure, one after the other [default: both].
    #[arg(long, value_enum, value_delimiter = ',', value_name = "NAME,…")]
    pub families: Vec<Family>,
    /// How pods' packets reach the other node.
    #[arg(long, value_enum, default_value_t = Routing::Native)]
    pub routing: Routing,
    /// Protect all pods with a NetworkPolicy. Only Skep's pod network and Cilium enforce it, and
    /// the other implementations run without.
    #[arg(long)]
    pub policy: bool,
    /// TCP connections that each implementation keeps open during the measurements.
    #[arg(long, default_value_t = 8_000, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=14_000))]
    pub flows: u32,
    /// Endpoint changes per second during the measurements.
    #[arg(long, default_value_t = 10, value_name = "N", value_parser = clap::value_parser!(u32).range(..=1_000))]
    pub churn: u32,
    /// Run only the loads that time connects and round trips.
    #[arg(long)]
    pub latency_only: bool,
    /// Measure the limits of source ports even with --quick or --latency-only. This takes at least
    /// two minutes for each family.
    #[arg(long)]
    pub ports: bool,
    /// New connections per second in the open loop.
    #[arg(long, default_value_t = 1_000, value_name = "N", value_parser = clap::value_parser!(u32).range(10..=100_000))]
    pub rate: u32,
    /// Use fewer metrics and rounds.
    #[arg(long)]
    pub quick: bool,
    /// Skip an implementation that takes more seconds than this to program all Services [default:
    /// 600; with --quick 90].
    #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(1..=86_400))]
    pub timeout: Option<u64>,
    /// Resume the interrupted run in the output directory. Pass the same arguments.
    #[arg(long)]
    pub resume: bool,
    /// A kube-proxy binary to measure as well. It gets the Services from a Skep API server.
    #[arg(long, value_name = "FILE")]
    pub kube_proxy: Option<PathBuf>,
    /// A directory with cilium-agent, cilium-cni and bpf/ of one version of Cilium, to measure it
    /// as well.
    #[arg(long, value_name = "DIR")]
    pub cilium: Option<PathBuf>,
    /// The `skep` binary whose daemons are measured. `skep bench` sets the variable to itself.
    #[arg(long, env = SKEP_BINARY, value_name = "FILE", hide = true)]
    pub skep: Option<PathBuf>,
    /// The directory for results.json and the report.
    #[arg(long, default_value = "dispatch", value_name = "DIR")]
    pub out: PathBuf,
    /// How much of the results to print.
    #[arg(short, long, value_enum, default_value_t = Detail::Table)]
    pub output: Detail,
}

/// Benchmark the Services of any Kubernetes cluster, whatever implements them.
///
/// Measures latency, rates, throughput, the time until a change takes effect, and failures during a
/// rollout. It asks before it creates a namespace with pods and Services, and deletes it at the
/// end. The pods need IPv4, and access to the API server.
#[derive(clap::Args)]
#[command(after_help = "\
Examples:
  skep bench cluster --kubeconfig a.yaml --image registry.example.com/skep:0.4.0 --out a
  skep bench cluster --kubeconfig b.yaml --image registry.example.com/skep:0.4.0 --out b
  skep bench compare a b --all")]
pub struct Cluster {
    /// The cluster's kubeconfig [default: the one that kubectl uses].
    #[arg(long, value_name = "FILE")]
    pub kubeconfig: Option<PathBuf>,
    /// The context in the kubeconfig [default: its current one].
    #[arg(long, value_name = "NAME")]
    pub context: Option<String>,
    /// Skep's image of this version, where the nodes can pull it.
    #[arg(long, required_unless_present = "cleanup")]
    pub image: Option<String>,
    /// Numbers of Services to add to the cluster, one measurement for each.
    #[arg(long, value_delimiter = ',', value_name = "N,…", default_value = "0,1000",
        value_parser = clap::value_parser!(u32).range(..=100_000))]
    pub services: Vec<u32>,
    /// Endpoints of each of these Services.
    #[arg(long, default_value_t = 4, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=64))]
    pub endpoints: u32,
    /// The client's node, and another one [default: the first two that are Ready and have no
    /// taints].
    #[arg(long, value_delimiter = ',', value_name = "NAME,NAME")]
    pub nodes: Vec<String>,
    /// Samples of each measurement. A verdict needs at least 6, and comparing two runs 4.
    #[arg(long, default_value_t = 11, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=100))]
    pub rounds: u32,
    /// New connections per second in the open loop.
    #[arg(long, default_value_t = 1_000, value_name = "N", value_parser = clap::value_parser!(u32).range(10..=100_000))]
    pub rate: u32,
    /// Seconds to wait for the servers, for each measurement, and for the namespace's removal.
    #[arg(long, default_value_t = 900, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(1..=86_400))]
    pub timeout: u64,
    /// Do not prompt for confirmation.
    #[arg(long)]
    pub yes: bool,
    /// Only delete the namespaces of runs that were killed.
    #[arg(long, conflicts_with = "image")]
    pub cleanup: bool,
    /// The directory for results.json and the report.
    #[arg(long, default_value = "cluster", value_name = "DIR")]
    pub out: PathBuf,
    /// How much of the results to print.
    #[arg(short, long, value_enum, default_value_t = Detail::Table)]
    pub output: Detail,
}
