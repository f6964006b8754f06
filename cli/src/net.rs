//! `skep net`: shows what the node's kernel holds.

mod bugreport;
mod events;
mod explain;
mod filter;
mod find;
mod flows;
mod jsonpath;
mod live;
mod output;
mod policy;
mod remote;
mod source;
mod table;
mod top;
mod translation;

use std::io::{BufRead as _, IsTerminal as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::Subcommand;
use skep_observe::{read, v1};

use self::explain::ExplainArgs;
use self::filter::Filter;
use self::flows::FlowsArgs;
use self::remote::RemoteNode;
use self::source::Source;

pub(crate) use self::output::{Format, Printer};
pub(crate) use self::table::{Text, table};

/// How often `--watch` looks again.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

const EXAMPLES: &str = "\
Examples:
  skep net service list
  skep net service get default/web            every port of a Service
  skep net service get 10.96.0.1:443/TCP      what answers there
  skep net backend list --pod default/web-0
  skep net explain default/client default/web what a connection meets, and which entry decides
  skep net explain node 10.42.0.7:80/TCP
  skep net explain --live default/client default/web    the next real connection, as it happens
  skep net service stats                      connections, latency, refusals and retransmits
  skep net flows --verdict refused,dropped    what does not work, as it happens
  skep net flows --cluster --service default/web
  skep net endpoint get 10.42.0.7
  skep net ipcache get 10.42.1.7              which node has an address
  skep net route list
  skep net policy get default/web             rules of a policy, or about a pod's address
  skep net ct get 10.42.0.7
  skep net nat stats                          whether source ports run out
  skep net verify --repair                    show what is wrong, and put it right after a question
  skep net --node worker-2 service list       another node, through the API server
  skep net prog stats                         how often each program runs, and how long
  skep net service list -o 'jsonpath={[*].name}'
  skep net debug                              follow the programs' own lines

Exit codes: 0 done, 1 failed, not found, different or not forwarded, 2 wrong usage,
3 explain could not ask a node on the way.";

/// Arguments of `skep net`.
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct NetArgs {
    /// The node's socket [default: that of the node on this machine,
    /// /var/lib/skep/NAME/run/skep.sock].
    #[arg(long, env = "SKEP_SOCKET", global = true, value_name = "FILE")]
    socket: Option<PathBuf>,
    /// The node's name, if several nodes run on this machine.
    #[arg(long, global = true)]
    name: Option<String>,
    /// Another node of the cluster. The API server forwards the request if you may use
    /// `nodes/proxy`.
    #[arg(long, global = true, value_name = "NAME", conflicts_with = "name")]
    node: Option<String>,
    /// The kubeconfig for --node [default: that of kubectl].
    #[arg(long, global = true, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// The output format: table, wide, json, yaml, or jsonpath=TEMPLATE as for kubectl.
    #[arg(short, long, global = true, default_value = "table", value_name = "FORMAT")]
    output: Format,
    /// Look again every second, and print what has changed, until interrupted.
    #[arg(short, long, global = true)]
    watch: bool,
    #[command(flatten)]
    filter: Filter,
    #[command(subcommand)]
    noun: Noun,
}

#[derive(Subcommand)]
enum Noun {
    /// An overview of the node: counters, and how fast endpoint changes reach the kernel.
    Status,
    /// Services: the addresses that the programs translate.
    #[command(subcommand, visible_alias = "svc")]
    Service(Service),
    /// Backends: the entries that services point to.
    #[command(subcommand)]
    Backend(Lookup),
    /// Maglev tables: how many slots of a Service each backend has.
    #[command(subcommand)]
    Maglev(Lookup),
    /// Session affinity: the backend that each client had last.
    #[command(subcommand)]
    Affinity(Lookup),
    /// Translated flows: of clients of Services, and of pods that leave the cluster.
    #[command(subcommand)]
    Nat(Nat),
    /// Endpoints: the pods of this node.
    #[command(subcommand, visible_alias = "ep")]
    Endpoint(Lookup),
    /// The cluster's prefixes: whose they are, and how the programs send packets there.
    #[command(subcommand)]
    Ipcache(Prefix),
    /// Routes to pods in the node's routing table.
    #[command(subcommand)]
    Route(List),
    /// Sessions with routers, and the addresses of load balancers that they get.
    #[command(subcommand)]
    Bgp(List),
    /// Neighbours of the node: the Ethernet addresses of other hosts.
    #[command(subcommand)]
    Neigh(List),
    /// The programs' maps.
    #[command(subcommand)]
    Map(Map),
    /// Programs that are loaded, and where they are attached.
    #[command(subcommand)]
    Prog(Prog),
    /// Settings of the programs.
    Config,
    /// Policy: which connections the pods of this node may have, and the rule that allows them.
    #[command(subcommand)]
    Policy(Lookup),
    /// Identities: the IDs that policies use for pods and address blocks.
    #[command(subcommand, visible_alias = "id")]
    Identity(Lookup),
    /// Connections of pods that a policy selects.
    #[command(subcommand)]
    Ct(Lookup),
    /// Connections, refusals and drops as they happen, until interrupted.
    Flows(FlowsArgs),
    /// Drops: how many packets and connections were dropped, and why.
    Drops,
    /// Follow a connection that does not exist through the node's programs, without changing
    /// anything, and show what decides. With --live, follow a real one.
    Explain(ExplainArgs),
    /// Compare the kernel's tables and programs with what they should be. Exits with 1 if they
    /// differ.
    Verify {
        /// Put them right, after a question.
        #[arg(long)]
        repair: bool,
        /// Do not ask.
        #[arg(long, requires = "repair")]
        yes: bool,
    },
    /// Services by connections, new ones a second, refusals, retransmits and connect latency, live.
    Top,
    /// Write everything that these commands show to a tar archive, without secrets.
    Bugreport {
        /// The archive [default: skep-net-NODE.tar].
        #[arg(long, value_name = "FILE")]
        file: Option<PathBuf>,
    },
    /// Follow the programs' debug output until interrupted. This slows the programs down.
    Debug,
}

#[derive(Subcommand)]
enum Lookup {
    /// Show all.
    List,
    /// What to show: NAMESPACE/NAME, NAMESPACE/NAME:PORT, ADDRESS, ADDRESS:PORT,
    /// ADDRESS:PORT/PROTOCOL, or the ID of an identity.
    Get {
        /// What to look for.
        target: String,
    },
}

#[derive(Subcommand)]
enum Service {
    /// Show all.
    List,
    /// What to show: NAMESPACE/NAME, NAMESPACE/NAME:PORT, ADDRESS, ADDRESS:PORT or
    /// ADDRESS:PORT/PROTOCOL.
    Get {
        /// What to look for.
        target: String,
    },
    /// Figures of the Services that had clients on this node: connections, refusals for want of a
    /// backend, segments that were sent again, and microseconds until a connection was established.
    Stats,
}

#[derive(Subcommand)]
enum Prefix {
    /// Show all.
    List,
    /// What to show: ADDRESS (the longest prefix that contains it), PREFIX or NODE.
    Get {
        /// What to look for.
        target: String,
    },
}

#[derive(Subcommand)]
enum Nat {
    /// Show all.
    List,
    /// What to show: ADDRESS, ADDRESS:PORT or SERVICE.
    Get {
        /// What to look for.
        target: String,
    },
    /// How full the table is, and which destinations run out of source ports.
    Stats,
}

#[derive(Subcommand)]
enum Map {
    /// Show all.
    List,
    /// Show the elements of one map.
    Get {
        /// The map's name.
        map: String,
    },
    /// Follow changes until interrupted.
    Events {
        /// The map's name [default: all that only the daemon writes].
        map: Option<String>,
    },
}

#[derive(Subcommand)]
enum Prog {
    /// Show all.
    List,
    /// Count the runs of each program for a while.
    Stats {
        /// How long, in seconds.
        #[arg(long, default_value_t = 1.0, value_name = "SECONDS")]
        interval: f32,
    },
}

#[derive(Subcommand)]
enum List {
    /// Show all.
    List,
}

/// Prints the requested rows.
///
/// # Errors
/// No node answers, or it returns an error.
pub(crate) fn run(args: NetArgs) -> Result<ExitCode> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().context("start the runtime")?;
    runtime.block_on(answer(args))
}

async fn answer(args: NetArgs) -> Result<ExitCode> {
    let out = Printer::new(args.output, args.filter, args.watch);
    // This needs no node on this machine.
    if let Noun::Flows(flows) = &args.noun
        && flows.cluster
    {
        let nodes = RemoteNode::flows_of_all(args.kubeconfig.as_deref(), &out.flows(&flows.verdict)).await?;
        return flows::merge(nodes, &out).await;
    }
    let mut source = match &args.node {
        Some(node) => Source::Remote(RemoteNode::new(args.kubeconfig.as_deref(), node).await?),
        None => Source::open(args.socket.as_deref(), args.name.as_deref()).await?,
    };
    if !args.watch {
        return show(&mut source, &out, &args.noun, args.kubeconfig.as_deref()).await;
    }
    loop {
        show(&mut source, &out, &args.noun, args.kubeconfig.as_deref()).await?;
        tokio::select! {
            _ = tokio::signal::ctrl_c() => return Ok(ExitCode::SUCCESS),
            () = tokio::time::sleep(WATCH_INTERVAL) => {}
        }
    }
}

async fn show(source: &mut Source, out: &Printer, noun: &Noun, kubeconfig: Option<&Path>) -> Result<ExitCode> {
    match noun {
        Noun::Status => out.one(&source.status().await?, table::status),
        Noun::Service(Service::List) => out.rows(&source.services(out.is_table()).await?, table::services),
        Noun::Service(Service::Stats) => {
            out.rows(&source.get::<Vec<v1::ServiceStats>>("service-stats", &[]).await?, table::service_stats)
        }
        Noun::Service(Service::Get { target }) => {
            let found = find::services(source.services(false).await?, target)?;
            print_found(out, "service", target, &found, table::service_details)
        }
        Noun::Backend(Lookup::List) => out.rows(&read::backends(source.services(false).await?), table::backends),
        Noun::Backend(Lookup::Get { target }) => {
            let found = find::backends(read::backends(source.services(false).await?), target);
            print_found(out, "backend", target, &found, table::backends)
        }
        Noun::Maglev(Lookup::List) => out.rows(&source.get::<Vec<v1::Maglev>>("maglev", &[]).await?, table::maglev),
        Noun::Maglev(Lookup::Get { target }) => {
            let found = find::maglev(source.get("maglev", &[]).await?, target);
            print_found(out, "maglev", target, &found, table::maglev_details)
        }
        Noun::Affinity(Lookup::List) => {
            out.rows(&source.get::<Vec<v1::Affinity>>("affinity", &[]).await?, translation::affinity)
        }
        Noun::Affinity(Lookup::Get { target }) => {
            let found = translation::find_clients(source.get("affinity", &[]).await?, target);
            print_found(out, "affinity", target, &found, translation::affinity)
        }
        Noun::Nat(Nat::List) => out.rows(&source.get::<Vec<v1::Translation>>("nat", &[]).await?, translation::flows),
        Noun::Nat(Nat::Get { target }) => {
            let found = translation::find(source.get("nat", &[]).await?, target);
            print_found(out, "nat", target, &found, translation::flows)
        }
        Noun::Nat(Nat::Stats) => out.one(&source.get("nat-stats", &[]).await?, translation::stats),
        Noun::Endpoint(Lookup::List) => out.rows(&source.endpoints().await?, table::endpoints),
        Noun::Endpoint(Lookup::Get { target }) => {
            let found = find::endpoints(source.endpoints().await?, target);
            print_found(out, "endpoint", target, &found, table::endpoints)
        }
        Noun::Ipcache(Prefix::List) => out.rows(&source.remotes().await?, table::remotes),
        Noun::Ipcache(Prefix::Get { target }) => {
            let found = find::remotes(source.remotes().await?, target);
            print_found(out, "ipcache", target, &found, table::remotes)
        }
        Noun::Route(List::List) => out.rows(&source.routes().await?, table::routes),
        Noun::Bgp(List::List) => out.rows(&source.get::<Vec<v1::BgpSession>>("bgp", &[]).await?, table::sessions),
        Noun::Neigh(List::List) => out.rows(&source.get::<Vec<v1::Neighbour>>("neigh", &[]).await?, table::neighbours),
        Noun::Map(Map::List) => out.rows(&source.maps().await?, table::maps),
        Noun::Map(Map::Get { map }) => {
            out.rows(&source.get::<Vec<v1::Entry>>("entries", &[("map", map)]).await?, table::entries)
        }
        Noun::Map(Map::Events { map }) => events::follow(source, out, map.as_deref()).await,
        Noun::Prog(Prog::List) => out.rows(&source.programs().await?, table::programs),
        Noun::Prog(Prog::Stats { interval }) => {
            let ms = format!("{:.0}", interval.max(0.0) * 1e3);
            let rows: Vec<v1::Program> = source.get("prog-stats", &[("interval_ms", &ms)]).await?;
            out.rows(&rows, table::program_stats)
        }
        Noun::Config => out.one(&source.get("config", &[]).await?, table::config),
        Noun::Policy(Lookup::List) => out.rows(&source.policy().await?, policy::rows),
        Noun::Policy(Lookup::Get { target }) => {
            let identities = source.identities().await?;
            let found = policy::find_rows(source.policy().await?, &identities, target);
            print_found(out, "policy", target, &found, policy::rows)
        }
        Noun::Identity(Lookup::List) => out.rows(&source.identities().await?, policy::identities),
        Noun::Identity(Lookup::Get { target }) => {
            let found = policy::find_identities(source.identities().await?, target);
            print_found(out, "identity", target, &found, policy::identities)
        }
        Noun::Ct(Lookup::List) => out.rows(&source.flows().await?, policy::flows),
        Noun::Ct(Lookup::Get { target }) => {
            let found = policy::find_flows(source.flows().await?, target);
            print_found(out, "ct", target, &found, policy::flows)
        }
        Noun::Flows(flows) => flows::follow(source.watch_flows(out.flows(&flows.verdict)).await?, out).await,
        Noun::Drops => out.rows(&read::drops(source.status().await?), policy::drops),
        Noun::Explain(connection) if connection.live => live::follow(source, connection, out, kubeconfig).await,
        Noun::Explain(question) => {
            let answers = explain::ask(source, question, kubeconfig).await?;
            out.rows(&answers, explain::text)?;
            Ok(explain::exit_code(&answers))
        }
        Noun::Verify { repair, yes } => {
            let can_repair = matches!(source, Source::Daemon(_));
            ensure!(
                !repair || can_repair,
                "only the daemon on this machine puts its tables right: run this on the node"
            );
            let mut differences = source.verify().await?;
            out.rows(&differences, policy::differences)?;
            if *repair && !differences.is_empty() && (*yes || confirm()?) {
                differences = source.repair().await?;
                out.rows(&differences, policy::differences)?;
            }
            Ok(if differences.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
        }
        Noun::Bugreport { file } => {
            println!("{}", bugreport::write(source, file.as_deref()).await?.display());
            Ok(ExitCode::SUCCESS)
        }
        Noun::Top => top::run(source).await,
        Noun::Debug => source.debug(out).await,
    }
}

/// Asks on the terminal whether to go on.
fn confirm() -> Result<bool> {
    let input = std::io::stdin();
    ensure!(input.is_terminal(), "nobody can answer here: add --yes to put the tables right without a question");
    eprint!("\nPut these right? [y/N] ");
    std::io::stderr().flush().context("ask")?;
    let mut answer = String::new();
    input.lock().read_line(&mut answer).context("read the answer")?;
    Ok(matches!(answer.trim(), "y" | "Y" | "yes"))
}

fn print_found<T: serde::Serialize + Clone>(
    out: &Printer,
    noun: &str,
    target: &str,
    found: &[T],
    table: fn(&[T]) -> Text,
) -> Result<ExitCode> {
    if found.is_empty() {
        eprintln!("skep: no {noun} {target} in the kernel's tables: see skep net {noun} list");
        return Ok(ExitCode::FAILURE);
    }
    out.rows(found, table)
}
