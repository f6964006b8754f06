//! `skep net`: inspects the node's datapath.

mod bugreport;
mod capture;
mod cluster;
mod conntrack;
mod events;
mod explain;
mod filter;
mod find;
mod flows;
mod live;
mod output;
mod policy;
mod preview;
mod remote;
mod source;
mod table;
mod top;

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
pub(crate) use self::preview::read as read_objects;
pub(crate) use self::table::{Text, table};

/// The polling interval of `--watch`.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

const EXAMPLES: &str = "\
Examples:
  skep net service list
  skep net service get default/web            every port of a Service
  skep net service get 10.96.0.1:443/TCP      the Service at an address
  skep net backend list --pod default/web-0
  skep net explain default/client default/web trace a connection, with the deciding map entries
  skep net explain node 10.42.0.7:80/TCP
  skep net explain --live default/client default/web    trace the next real connection
  skep net service stats                      connections, latency, refusals and retransmits
  skep net service history default/web        who changed a Service or its endpoints, and when
  skep net wait service default/web           return when the last change is in every kernel
  skep net lag                                each node's delay from a commit to its kernel
  skep net flows --verdict refused,dropped    stream failed connections
  skep net flows --cluster --service default/web
  skep net capture --service default/web --file web.pcapng
  skep net endpoint get 10.42.0.7
  skep net ipcache get 10.42.1.7              which node has an address
  skep net route list
  skep net policy get default/web             rules of a policy, or for a pod's address
  skep net policy preview -f deny.yaml        the connections that new policies would deny
  skep net policy suggest -n shop             policies for the connections that were seen
  skep net ct get 10.42.0.7
  skep net ct stats                           usage of the connection table and of source ports
  skep net ct delete 203.0.113.9              forget the connections of an address
  skep net verify --repair                    show differences, and repair them after confirmation
  skep net --node worker-2 service list       another node, through the API server
  skep net prog stats                         run count and run time of each program
  skep net service list -o 'jsonpath={[*].name}'
  skep net debug                              stream the programs' debug output

Exit codes: 0 success, 1 failed, not found, different or not forwarded, 2 usage error,
3 explain could not reach a node on the path.";

/// Arguments of `skep net`.
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct NetArgs {
    /// Path to the node's socket [default: the local node's, /var/lib/skep/NAME/run/skep.sock].
    #[arg(long, env = "SKEP_SOCKET", global = true, value_name = "FILE")]
    socket: Option<PathBuf>,
    /// The node's name, if several nodes run on this machine.
    #[arg(long, global = true)]
    name: Option<String>,
    /// Query another node through the API server. Requires access to `nodes/proxy`.
    #[arg(long, global = true, value_name = "NAME", conflicts_with = "name")]
    node: Option<String>,
    /// The kubeconfig for --node, and for commands that ask the API server [default: the one that
    /// kubectl uses].
    #[arg(long, global = true, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// The output format: table, wide, json, yaml, or jsonpath=TEMPLATE as for kubectl.
    #[arg(short, long, global = true, default_value = "table", value_name = "FORMAT")]
    output: Format,
    /// Poll every second and print changes, until interrupted.
    #[arg(short, long, global = true)]
    watch: bool,
    #[command(flatten)]
    filter: Filter,
    #[command(subcommand)]
    noun: Noun,
}

#[derive(Subcommand)]
enum Noun {
    /// Node overview: counters, and the latency from an endpoint change to the kernel.
    Status,
    /// Services: the frontends that the eBPF programs translate.
    #[command(subcommand, visible_alias = "svc")]
    Service(Service),
    /// Backends: the entries that services point to.
    #[command(subcommand)]
    Backend(Lookup),
    /// Maglev tables: the number of slots per backend of a Service.
    #[command(subcommand)]
    Maglev(Lookup),
    /// Session affinity: the last backend of each client.
    #[command(subcommand)]
    Affinity(Lookup),
    /// The tracked connections that are translated.
    #[command(subcommand)]
    Nat(Connections),
    /// Endpoints: the pods of this node.
    #[command(subcommand, visible_alias = "ep")]
    Endpoint(Lookup),
    /// IP cache: the cluster's prefixes, their owners, and how packets reach them.
    #[command(subcommand)]
    Ipcache(Prefix),
    /// Routes to pods in the node's routing table.
    #[command(subcommand)]
    Route(List),
    /// BGP sessions, their BFD state, and the routes that they announce.
    #[command(subcommand)]
    Bgp(List),
    /// WireGuard peers: the state of the traffic to each node, and its last handshake.
    Encryption,
    /// Neighbour table: the MAC addresses of other hosts.
    #[command(subcommand)]
    Neigh(List),
    /// eBPF maps.
    #[command(subcommand)]
    Map(Map),
    /// Loaded eBPF programs, and where they are attached.
    #[command(subcommand)]
    Prog(Prog),
    /// Datapath configuration.
    Config,
    /// Policy: the rules that allow, deny or pass connections of this node and its pods.
    #[command(subcommand)]
    Policy(Policy),
    /// Identities: the IDs that policies use for pods and address blocks.
    #[command(subcommand, visible_alias = "id")]
    Identity(Lookup),
    /// Domain names: the addresses that pods have resolved for the names in their policies.
    #[command(subcommand)]
    Fqdn(Lookup),
    /// Connection tracking: the connections that are translated per packet, or have a policy.
    #[command(subcommand)]
    Ct(Ct),
    /// Stream connections, refusals and drops until interrupted, or show the recent ones.
    Flows(FlowsArgs),
    /// Capture the packets of a pod, a Service or an address on this node as pcapng, before and
    /// after translation. Each packet's comment has the program's verdict.
    Capture(capture::CaptureArgs),
    /// Drops: the number of dropped packets and connections, by reason.
    Drops,
    /// Trace a simulated connection through the datapath, without side effects, and show each
    /// decision. With --live, trace a real one.
    Explain(ExplainArgs),
    /// Compare the kernel's maps and programs with the desired state. Exits with 1 if they differ.
    Verify {
        /// Repair the differences, after confirmation.
        #[arg(long)]
        repair: bool,
        /// Do not prompt for confirmation.
        #[arg(long, requires = "repair")]
        yes: bool,
    },
    /// Wait until the last change of a Service or policy is in the kernel of every Ready
    /// node.
    Wait(cluster::WaitArgs),
    /// The revision in each node's kernel, and the time from a commit to it. Slowest first.
    Lag,
    /// Live view of Services by connections, connection rate, refusals, retransmits and latency.
    Top,
    /// Write the output of all these commands to a tar archive. It contains no secrets.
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
    /// List all entries.
    List,
    /// Show entries by NAMESPACE/NAME, NAMESPACE/NAME:PORT, ADDRESS, ADDRESS:PORT,
    /// ADDRESS:PORT/PROTOCOL, or identity ID.
    Get {
        /// The name, address or ID to look up.
        target: String,
    },
}

#[derive(Subcommand)]
enum Policy {
    #[command(flatten)]
    Rules(Lookup),
    /// List the open and recent connections that the policies in files would deny. Changes nothing.
    /// Exits with 1 if there are any.
    Preview(preview::PreviewArgs),
    /// Print the least NetworkPolicies that allow the open and recent connections of a namespace.
    Suggest(preview::SuggestArgs),
}

#[derive(Subcommand)]
enum Service {
    /// List all Services.
    List,
    /// Show Services by NAMESPACE/NAME, NAMESPACE/NAME:PORT, ADDRESS, ADDRESS:PORT or
    /// ADDRESS:PORT/PROTOCOL.
    Get {
        /// The name or address to look up.
        target: String,
    },
    /// Show stats of the Services with clients on this node: connections, refusals for lack of a
    /// backend, retransmits, and connect latency in microseconds.
    Stats,
    /// Show the last changes of a Service and its EndpointSlices: revision, time and field manager.
    History {
        /// NAMESPACE/NAME, or NAME in the kubeconfig's namespace.
        target: String,
    },
}

#[derive(Subcommand)]
enum Prefix {
    /// List all prefixes.
    List,
    /// Show prefixes by ADDRESS (longest prefix match), PREFIX or NODE.
    Get {
        /// The address, prefix or node to look up.
        target: String,
    },
}

#[derive(Subcommand)]
enum Ct {
    #[command(flatten)]
    Show(Connections),
    /// Delete connections, and print them. Translated ones may break.
    Delete {
        /// ADDRESS or ADDRESS:PORT of any end, or a Service as NAMESPACE/NAME.
        #[arg(required_unless_present = "all")]
        target: Option<String>,
        /// Delete all connections of the node.
        #[arg(long, conflicts_with = "target")]
        all: bool,
    },
}

#[derive(Subcommand)]
enum Connections {
    /// List all connections.
    List,
    /// Show connections by ADDRESS, ADDRESS:PORT or SERVICE.
    Get {
        /// The address or Service to look up.
        target: String,
    },
    /// Count connections by kind and state, and show the destinations that use most source ports.
    #[command(visible_alias = "count")]
    Stats,
}

#[derive(Subcommand)]
enum Map {
    /// List all maps.
    List,
    /// Show the entries of one map.
    Get {
        /// The map's name.
        map: String,
    },
    /// Follow changes until interrupted.
    Events {
        /// The map's name [default: all maps that only the daemon writes].
        map: Option<String>,
    },
}

#[derive(Subcommand)]
enum Prog {
    /// List all programs.
    List,
    /// Sample the run count and run time of each program.
    Stats {
        /// The sampling interval, in seconds.
        #[arg(long, default_value_t = 1.0, value_name = "SECONDS")]
        interval: f32,
    },
}

#[derive(Subcommand)]
enum List {
    /// List all entries.
    List,
}

/// Prints the requested rows.
///
/// # Errors
/// The node is unreachable or returns an error.
pub(crate) fn run(args: NetArgs) -> Result<ExitCode> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().context("start the runtime")?;
    runtime.block_on(answer(args))
}

async fn answer(args: NetArgs) -> Result<ExitCode> {
    let out = Printer::new(args.output, args.filter, args.watch);
    // `--cluster` needs no local node.
    if let Noun::Flows(flows) = &args.noun
        && flows.cluster
    {
        let nodes = RemoteNode::flows_of_all(args.kubeconfig.as_deref(), &flows.request(&out)).await?;
        return match flows.since {
            Some(_) => flows::history(nodes.into_iter().map(|(_, batches)| batches), true, &out).await,
            None => flows::merge(nodes, &out).await,
        };
    }
    let (kubeconfig, mut source) = (args.kubeconfig.as_deref(), None);
    let mut once = async || match &args.noun {
        Noun::Wait(wait) => cluster::wait(kubeconfig, &out, wait).await,
        Noun::Policy(Policy::Preview(args)) => preview::preview(kubeconfig, &out, args).await,
        Noun::Policy(Policy::Suggest(args)) => preview::suggest(kubeconfig, &out, args).await,
        Noun::Lag => cluster::lag(kubeconfig, &out).await,
        Noun::Service(Service::History { target }) => cluster::history(kubeconfig, &out, target).await,
        noun => {
            let source = match (&mut source, &args.node) {
                (Some(source), _) => source,
                (none, Some(node)) => none.insert(Source::Remote(RemoteNode::new(kubeconfig, node).await?)),
                (none, None) => none.insert(Source::open(args.socket.as_deref(), args.name.as_deref()).await?),
            };
            show(source, &out, noun, kubeconfig).await
        }
    };
    if !args.watch {
        return once().await;
    }
    loop {
        once().await?;
        tokio::select! {
            _ = tokio::signal::ctrl_c() => return Ok(ExitCode::SUCCESS),
            () = tokio::time::sleep(WATCH_INTERVAL) => {}
        }
    }
}

async fn show(source: &mut Source, out: &Printer, noun: &Noun, kubeconfig: Option<&Path>) -> Result<ExitCode> {
    match noun {
        Noun::Wait(_)
        | Noun::Lag
        | Noun::Service(Service::History { .. })
        | Noun::Policy(Policy::Preview(_) | Policy::Suggest(_)) => unreachable!("these need no node"),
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
            out.rows(&source.get::<Vec<v1::Affinity>>("affinity", &[]).await?, conntrack::affinity)
        }
        Noun::Affinity(Lookup::Get { target }) => {
            let found = conntrack::find_clients(source.get("affinity", &[]).await?, target);
            print_found(out, "affinity", target, &found, conntrack::affinity)
        }
        Noun::Nat(verb) => show_connections(source, out, "nat", verb).await,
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
        Noun::Encryption => out.rows(&source.get::<Vec<_>>("encryption", &[]).await?, table::encryption),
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
        Noun::Policy(Policy::Rules(Lookup::List)) => out.rows(&source.policy().await?, policy::rows),
        Noun::Policy(Policy::Rules(Lookup::Get { target })) => {
            let identities = source.identities().await?;
            let found = policy::find_rows(source.policy().await?, &identities, target);
            print_found(out, "policy", target, &found, policy::rows)
        }
        Noun::Identity(Lookup::List) => out.rows(&source.identities().await?, policy::identities),
        Noun::Identity(Lookup::Get { target }) => {
            let found = policy::find_identities(source.identities().await?, target);
            print_found(out, "identity", target, &found, policy::identities)
        }
        Noun::Fqdn(Lookup::List) => out.rows(&source.get::<Vec<_>>("fqdn", &[]).await?, policy::resolved),
        Noun::Fqdn(Lookup::Get { target }) => {
            let found = policy::find_resolved(source.get("fqdn", &[]).await?, target);
            print_found(out, "fqdn", target, &found, policy::resolved)
        }
        Noun::Ct(Ct::Show(verb)) => show_connections(source, out, "ct", verb).await,
        Noun::Ct(Ct::Delete { target, .. }) => {
            ensure!(
                out.filter().is_empty(),
                "filters do not limit what is deleted: give an address or a Service as TARGET"
            );
            let deleted = source.delete_connections(target.clone()).await?;
            match target {
                Some(target) => print_found(out, "ct", target, &deleted, conntrack::flows),
                None => out.rows(&deleted, conntrack::flows),
            }
        }
        Noun::Flows(flows) => match (source.watch_flows(flows.request(out)).await?, flows.since) {
            (batches, Some(_)) => flows::history([batches], false, out).await,
            (batches, None) => flows::follow(batches, out).await,
        },
        Noun::Capture(args) => capture::run(source, out.filter(), args).await,
        Noun::Drops => out.rows(&read::drops(source.status().await?), policy::drops),
        Noun::Explain(connection) if connection.live => live::follow(source, connection, out, kubeconfig).await,
        Noun::Explain(question) => {
            let answers = explain::ask(source, question, kubeconfig).await?;
            out.rows(&answers, explain::text)?;
            Ok(explain::exit_code(&answers))
        }
        Noun::Verify { repair, yes } => {
            let can_repair = matches!(source, Source::Daemon(_));
            ensure!(!repair || can_repair, "repair requires the local daemon: run this command on the node");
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

async fn show_connections(source: &mut Source, out: &Printer, noun: &str, verb: &Connections) -> Result<ExitCode> {
    match verb {
        Connections::List => out.rows(&source.get::<Vec<_>>(noun, &[]).await?, conntrack::flows),
        Connections::Get { target } => {
            print_found(out, noun, target, &source.get::<Vec<_>>(noun, &[("target", target)]).await?, conntrack::flows)
        }
        Connections::Stats => out.one(&source.get("ct-stats", &[]).await?, conntrack::stats),
    }
}

/// Prompts for confirmation on the terminal.
fn confirm() -> Result<bool> {
    let input = std::io::stdin();
    ensure!(input.is_terminal(), "cannot prompt without a terminal: add --yes to repair without confirmation");
    eprint!("\nRepair these entries? [y/N] ");
    std::io::stderr().flush().context("write the prompt")?;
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
