//! `./x bench NAME`: figures, as a table and as a report. No test depends on any.

mod api;
mod churn;
mod dns;
mod example;
mod inspect;
mod node;
mod pods;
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

/// Measures, and prints medians with their confidence intervals. `docs/benchmarks.md` explains how
/// to read them, and `skep bench compare` says which differences between two runs are real.
#[derive(clap::Args)]
#[command(after_help = "\
Examples:
  ./x bench pods --out /tmp/pods
  ./x bench dispatch --quick        takes what `skep bench dispatch --help` lists
  ./x bench scheduler --peer kube-scheduler --sizes 1000:10000        see docs/scheduling.md")]
pub(crate) struct Args {
    /// Which question.
    name: Name,
    /// Write results.json, report.html and the plots into this directory.
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
    /// Measure the development build instead of the released one, which takes long to compile.
    #[arg(long)]
    dev: bool,
    /// Measure the binary as it was built last, without a look at the sources.
    #[arg(long)]
    built: bool,
    /// `api`: in turns with this kube-apiserver, on the same disk. `scheduler`: with this
    /// kube-scheduler. `node`: with this kubelet.
    #[arg(long, value_name = "PROGRAM")]
    peer: Option<PathBuf>,
    /// `api`: the etcd for it. `store`: another etcd than Debian's.
    #[arg(long)]
    etcd: Option<PathBuf>,
    /// `dispatch` and `scheduler`: their own arguments.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, hide = true)]
    rest: Vec<OsString>,
}

/// The help text of each is the question that its report has as a title.
#[derive(Clone, Copy, ValueEnum)]
enum Name {
    /// How fast is a Service, and against whom? Beside rules of kube-proxy, for up to 100,000
    /// Services.
    Dispatch,
    /// How long do a cluster and a pod take to start, and what does a Service cost?
    Smoke,
    /// How fast is traffic between pods, beside plain veths and a bridge with iptables, and what do
    /// policies cost?
    Pods,
    /// Does traffic notice 200 changes of Services a second?
    Churn,
    /// How long do 10,000 and 40,000 Services take to be in the kernel, and what memory?
    Sync,
    /// How fast are `skep net` and the dashboard in a large cluster, and what does it cost to count
    /// and watch connections?
    Inspect,
    /// How fast are names of Services resolved, beside dnsmasq and unbound?
    Dns,
    /// How fast do controllers create pods, beside a client that creates the same ones?
    Workloads,
    /// How fast is the API server, beside its own store or a kube-apiserver, and what memory does
    /// it take?
    Api,
    /// How fast do pods start, and what do idle ones cost, beside bare CRI calls and a kubelet?
    Node,
    /// How many pods a second are scheduled on thousands of nodes, beside kube-scheduler?
    Scheduler,
    /// How fast is the store beside etcd, with one member and with three, and what memory does it
    /// take?
    Store,
}

/// All benchmarks with their questions, for `./x help`.
pub(crate) fn questions() -> String {
    let line = |value: PossibleValue| Some(format!("\n  {:<10} {}", value.get_name(), value.get_help()?));
    let lines: String = Name::value_variants().iter().filter_map(|name| line(name.to_possible_value()?)).collect();
    format!("Benchmarks (./x bench NAME):{lines}")
}

/// Runs one benchmark, and prints its figures.
pub(crate) fn run(args: &Args) -> Result<()> {
    let takes_etcd = args.peer.is_some() || matches!(args.name, Name::Store);
    ensure!(args.etcd.is_none() || takes_etcd, "--etcd is for `store`, and for `api` with --peer");
    let profile = if args.dev { Profile::Dev } else { Profile::Release };
    if !args.built {
        match args.name {
            Name::Churn => build::prepare()?,
            Name::Dispatch => build::binaries(profile, &["skep"])?,
            _ => {
                build::binaries(profile, &["skep", "skep-echo", "skep-bench"])?;
            }
        }
    }
    if let Name::Dispatch = args.name {
        return dispatch(args, profile);
    }
    ensure!(!matches!(args.name, Name::Api) || args.peer.is_some() == args.etcd.is_some(), "--peer needs --etcd");
    let has_own_args = matches!(args.name, Name::Scheduler);
    ensure!(has_own_args || args.rest.is_empty(), "unexpected arguments: {:?}; see ./x bench --help", args.rest);
    let described = args.name.to_possible_value().context("a name without a value")?;
    let question = described.get_help().map(ToString::to_string).unwrap_or_default();
    let mut results = Results::begin("./x", described.get_name(), &question);
    results.settings.insert("build".to_owned(), if args.dev { "development" } else { "release" }.into());
    match args.name {
        Name::Dispatch => {}
        Name::Smoke => smoke::run(profile, &mut results)?,
        Name::Pods => pods::run(profile, &mut results)?,
        Name::Churn => churn::run(profile, &mut results)?,
        Name::Sync => sync::run(profile, &mut results)?,
        Name::Inspect => inspect::run(profile, &mut results)?,
        Name::Dns => dns::run(profile, &mut results)?,
        Name::Workloads => workloads::run(profile, &mut results)?,
        Name::Node => node::run(profile, args.peer.as_deref(), &mut results)?,
        Name::Scheduler => scheduler::run(profile, args.peer.as_deref(), &args.rest, &mut results)?,
        Name::Api => api::run(profile, args.peer.as_deref().zip(args.etcd.as_deref()), &mut results)?,
        Name::Store => store::run(profile, args.etcd.as_deref(), &mut results)?,
    }
    results.end();
    println!("{}", table(&results));
    if let Some(directory) = &args.out {
        let page = write_report(&results, directory)?;
        results.write(&directory.join("results.json"))?;
        say(&format!("the report is {}", page.display()));
    }
    Ok(())
}

/// Runs the lab, which is a part of the binary.
fn dispatch(args: &Args, profile: Profile) -> Result<()> {
    let mut command = Command::new(build::binary("skep", profile));
    command.args(["bench", "dispatch"]).args(&args.rest);
    if let Some(directory) = &args.out {
        command.arg("--out").arg(directory);
    }
    shell::run(&mut command)
}
