//! `./x bench NAME`: runs a benchmark, and prints a table and a report. No test depends on it.

mod api;
mod balancing;
mod boot;
mod churn;
mod conntrack;
mod dns;
mod example;
mod ingress;
mod inspect;
mod node;
mod pods;
mod scale;
mod scheduler;
mod smoke;
mod store;
mod sync;
mod workloads;

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use clap::builder::PossibleValue;
use skep_benchmark::{Results, table, write_report};

use crate::build::{self, Profile};
use crate::shell::{self, say};

/// Run a benchmark, and print medians with confidence intervals. See `docs/development/benchmarks.md` for how
/// to read them, and `skep bench compare` to compare two runs.
#[derive(clap::Args)]
#[command(after_help = "\
Examples:
  ./x bench pods --out /tmp/pods
  ./x bench dispatch --quick        for its flags, see `skep bench dispatch --help`
  ./x bench ingress --quick         for its flags, see `./x bench ingress --built -- --help`
  ./x bench scheduler --peer kube-scheduler --sizes 1000:10000        see docs/guides/workloads/scheduling.md")]
pub(crate) struct Args {
    /// The benchmark to run.
    name: Name,
    /// Write results.json, report.html and the plots into this directory.
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
    /// Measure the development build instead of the release build, which is slow to compile.
    #[arg(long)]
    dev: bool,
    /// Measure the existing binary without rebuilding it.
    #[arg(long)]
    built: bool,
    /// The upstream binary to compare with, in alternating runs: kube-apiserver for `api`,
    /// kube-scheduler for `scheduler`, kubelet for `node`, an earlier `skep` for `scale` and
    /// `boot`, kube-proxy for `balancing`, any proxy that takes LISTEN_ADDR BACKEND_ADDR for
    /// `ingress`.
    #[arg(long, value_name = "BINARY")]
    peer: Option<PathBuf>,
    /// The etcd binary: for the peer of `api`, or to replace Debian's in `store`.
    #[arg(long)]
    etcd: Option<PathBuf>,
    /// Extra arguments for `dispatch`, `ingress`, `scale` and `scheduler`.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, hide = true)]
    rest: Vec<OsString>,
}

/// The benchmarks. Each help text is also the title of the report.
#[derive(Clone, Copy, ValueEnum)]
enum Name {
    /// Service load balancing with up to 100,000 Services, compared with kube-proxy's rules.
    Dispatch,
    /// The algorithms with a slow backend, and a dead node compared with kube-proxy.
    Balancing,
    /// Cluster and pod startup time, and the overhead of a Service.
    Smoke,
    /// Time from a start after a power cut until a Service answers, compared with an earlier
    /// release.
    Boot,
    /// Pod-to-pod traffic, compared with plain veths and a bridge with iptables, and policy
    /// overhead.
    Pods,
    /// Traffic disruption during 200 Service changes per second.
    Churn,
    /// A pod's new flows per second to the outside, also with a full table, compared with
    /// netfilter.
    Conntrack,
    /// Time and memory to program 10,000 and 40,000 Services into the kernel.
    Sync,
    /// Latency of `skep net` and the dashboard in a large cluster, and the overhead of Service
    /// stats and flow events.
    Inspect,
    /// DNS lookups of Services, compared with dnsmasq and unbound.
    Dns,
    /// The ingress proxy, compared with nginx and HAProxy, and the time until a route changes.
    Ingress,
    /// Pod creation rate of controllers, compared with a client that creates the same pods.
    Workloads,
    /// API server throughput and memory, compared with its own store or with kube-apiserver.
    Api,
    /// Instructions of the API server for a get, a create and a bind. Needs valgrind.
    Instructions,
    /// Pod startup time and idle overhead, compared with bare CRI calls and the upstream kubelet.
    Node,
    /// Scheduling throughput on thousands of nodes, compared with kube-scheduler.
    Scheduler,
    /// A server with up to 5,000 simulated nodes and a real one, compared with an earlier release.
    Scale,
    /// Store throughput and memory with one and three members, compared with etcd.
    Store,
}

/// Lists the benchmarks with their descriptions, for `./x help`.
pub(crate) fn questions() -> String {
    let line = |value: PossibleValue| Some(format!("\n  {:<10} {}", value.get_name(), value.get_help()?));
    let lines: String = Name::value_variants().iter().filter_map(|name| line(name.to_possible_value()?)).collect();
    format!("Benchmarks (./x bench NAME):{lines}")
}

/// Runs one benchmark, and prints its results.
pub(crate) fn run(args: &Args) -> Result<()> {
    let takes_etcd = args.peer.is_some() || matches!(args.name, Name::Store);
    ensure!(args.etcd.is_none() || takes_etcd, "--etcd is for `store`, and for `api` with --peer");
    let profile = if args.dev { Profile::Dev } else { Profile::Release };
    if !args.built {
        match args.name {
            Name::Churn | Name::Conntrack => {}
            Name::Dispatch => build::binaries(profile, &["skep", "skep-lab"])?,
            _ => {
                build::binaries(profile, &["skep", "skep-lab", "skep-echo", "skep-bench"])?;
            }
        }
    }
    if let Name::Dispatch = args.name {
        return dispatch(args, profile);
    }
    ensure!(!matches!(args.name, Name::Api) || args.peer.is_some() == args.etcd.is_some(), "--peer needs --etcd");
    let has_own_args = matches!(args.name, Name::Ingress | Name::Scheduler | Name::Scale);
    ensure!(has_own_args || args.rest.is_empty(), "unexpected arguments: {:?}; see ./x bench --help", args.rest);
    let described = args.name.to_possible_value().context("a name without a value")?;
    let question = described.get_help().map(ToString::to_string).unwrap_or_default();
    let mut results = Results::begin("./x", described.get_name(), &question);
    results.settings.insert("build".to_owned(), if args.dev { "development" } else { "release" }.into());
    match args.name {
        Name::Dispatch => {}
        Name::Balancing => balancing::run(profile, args.peer.as_deref(), &mut results)?,
        Name::Smoke => smoke::run(profile, &mut results)?,
        Name::Boot => boot::run(profile, args.peer.as_deref(), &mut results)?,
        Name::Pods => pods::run(profile, &mut results)?,
        Name::Churn => churn::run(profile, &mut results)?,
        Name::Conntrack => conntrack::run(profile, &mut results)?,
        Name::Sync => sync::run(profile, &mut results)?,
        Name::Inspect => inspect::run(profile, &mut results)?,
        Name::Dns => dns::run(profile, &mut results)?,
        Name::Ingress => ingress::run(profile, args.peer.as_deref(), &args.rest, &mut results)?,
        Name::Workloads => workloads::run(profile, &mut results)?,
        Name::Node => node::run(profile, args.peer.as_deref(), &mut results)?,
        Name::Scheduler => scheduler::run(profile, args.peer.as_deref(), &args.rest, &mut results)?,
        Name::Scale => scale::run(profile, args.peer.as_deref(), &args.rest, &mut results)?,
        Name::Api => api::run(profile, args.peer.as_deref().zip(args.etcd.as_deref()), &mut results)?,
        Name::Instructions => api::count_instructions(profile, &mut results)?,
        Name::Store => store::run(profile, args.etcd.as_deref(), &mut results)?,
    }
    results.end();
    println!("{}", table(&results));
    if let Some(directory) = &args.out {
        let page = write_report(&results, directory)?;
        results.write(&directory.join("results.json"))?;
        say(&format!("report written to {}", page.display()));
    }
    Ok(())
}

/// Runs the dispatch lab, which `skep` finds next to itself.
fn dispatch(args: &Args, profile: Profile) -> Result<()> {
    let mut command = Command::new(build::binary("skep", profile));
    command.args(["bench", "dispatch"]).args(&args.rest);
    if let Some(directory) = &args.out {
        command.arg("--out").arg(directory);
    }
    shell::run(&mut command)
}
