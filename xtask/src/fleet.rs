//! `./x cluster`: runs a multi-node cluster on this machine, in the background.

use std::net::SocketAddr;
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::{Command, ExitCode};

use anyhow::{Context, Result, bail, ensure};
use skep_testkit::cluster::{Artifacts, kubeconfig, state_dir};
use skep_testkit::fleet::{self, Family, Fleet, Options};

use crate::build;
use crate::shell::say;
use crate::{cluster, kubectl, upstream};

const EXAMPLES: &str = "\
Examples:
  ./x cluster up --nodes 3
  export KUBECONFIG=$(./x cluster kubeconfig)
  ./x cluster cut 1 2
  ./x cluster exec 2 ip route
  ./x cluster exec 2 skep net verify
  ./x cluster down
  ./x cluster up --servers 3               # three control planes; see `skep server list`
  ./x cluster up --upstream                # upstream's binaries, to try the chart in
  ./x cluster --name b up --site 1 && ./x cluster link b

Nodes are named NAME-1, NAME-2, …; commands also accept just the number.";

#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
#[group(skip)]
pub(crate) struct Args {
    /// The cluster's name.
    #[arg(long, default_value = "cluster", global = true)]
    name: String,
    #[command(subcommand)]
    verb: Verb,
}

#[derive(clap::Subcommand)]
enum Verb {
    /// Build, start, and return when all nodes are Ready.
    Up(Up),
    /// Stop the cluster and remove everything it created, even after a crash.
    Down,
    /// Partition two nodes from each other.
    Cut { a: String, b: String },
    /// Remove all partitions.
    Heal,
    /// Connect the network to another cluster's, and run `skep cluster link` for all namespaces.
    Link {
        /// A cluster of another --site, or of upstream's binaries.
        peer: String,
        /// Use the tunnel instead of routes to pods. Both need --routing vxlan.
        #[arg(long)]
        tunnel: bool,
    },
    /// Print the path of the admin kubeconfig.
    Kubeconfig,
    /// Run a command in a node's namespace and cgroup.
    Exec {
        /// The node.
        node: String,
        /// The command and its arguments.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true, required = true)]
        words: Vec<String>,
    },
    /// Import an OCI archive on every node.
    LoadImage {
        /// The archive.
        file: PathBuf,
    },
}

#[derive(clap::Args)]
struct Up {
    /// Run upstream's etcd, control plane, kubelet, kube-proxy and CoreDNS instead of Skep. The
    /// nodes have Skep's image. Needs micromamba.
    #[arg(long, conflicts_with_all = ["servers", "family", "routing", "site", "listen", "server_args", "node_args"])]
    upstream: bool,
    #[command(flatten)]
    of_upstream: upstream::Options,
    #[command(flatten)]
    build: build::Args,
    /// Run the skep and skep-echo in this directory, such as a release's, instead of building them.
    #[arg(long, value_name = "DIR", conflicts_with_all = ["upstream", "release"])]
    binaries: Option<PathBuf>,
    /// Number of servers.
    #[arg(long, default_value_t = 1)]
    servers: u8,
    /// Number of nodes.
    #[arg(long, default_value_t = 2)]
    nodes: u8,
    /// The address families of nodes, pods and Services: ipv4, ipv6 or dual.
    #[arg(long, default_value = "ipv4", value_parser = family)]
    family: Family,
    /// The routing mode, as for `skep node --routing`.
    #[arg(long, default_value = "native")]
    routing: String,
    /// 0 to 9. Clusters at different sites have distinct addresses, and can be linked.
    #[arg(long, default_value_t = 0)]
    site: u8,
    /// The API server address for local kubectl. Port 0 selects a free one.
    #[arg(long, default_value = "127.0.0.1:0")]
    listen: SocketAddr,
    /// An extra argument for `skep server`, e.g. --server-arg=--cluster-signing-duration=1h. May be
    /// repeated.
    #[arg(long = "server-arg", value_name = "ARG", allow_hyphen_values = true)]
    server_args: Vec<String>,
    /// An extra argument for each `skep node`, e.g. --node-arg=--log=debug. May be repeated.
    #[arg(long = "node-arg", value_name = "ARG", allow_hyphen_values = true)]
    node_args: Vec<String>,
}

fn family(text: &str) -> Result<Family> {
    match text {
        "ipv4" => Ok(Family::Ipv4),
        "ipv6" => Ok(Family::Ipv6),
        "dual" => Ok(Family::Dual),
        other => bail!("{other:?} is not ipv4, ipv6 or dual"),
    }
}

pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    let name = args.name.as_str();
    if upstream::exists(name) {
        return match &args.verb {
            Verb::Up(_) => {
                bail!("cluster {name} exists: remove it with ./x cluster --name {name} down")
            }
            Verb::Down => exec(&mut upstream::script(name, "down")?),
            Verb::LoadImage { file } => exec(upstream::script(name, "load-image")?.arg(file)),
            Verb::Exec { node, words } => {
                exec(upstream::script(name, "exec")?.arg(node).args(words))
            }
            Verb::Link { peer, tunnel } => link([name, peer], *tunnel),
            Verb::Cut { .. } | Verb::Heal => bail!("a cluster with --upstream has no partitions"),
            Verb::Kubeconfig => {
                println!("{}", kubeconfig(name).display());
                Ok(ExitCode::SUCCESS)
            }
        };
    }
    let open = || Fleet::open(name, &binaries(name)?);
    match &args.verb {
        Verb::Up(up) => start(name, up)?,
        Verb::Down => fleet::remove(name, &cluster::skep_of(name))?,
        Verb::Kubeconfig => {
            open()?;
            println!("{}", kubeconfig(name).display());
        }
        Verb::Cut { a, b } => {
            let fleet = open()?;
            fleet.cut(&fleet.find(a)?, &fleet.find(b)?)?;
        }
        Verb::Heal => open()?.heal()?,
        Verb::Link { peer, tunnel } => return link([name, peer], *tunnel),
        Verb::LoadImage { file } => open()?.load_image(file)?,
        Verb::Exec { node, words } => {
            let fleet = open()?;
            let (program, args) = words.split_first().context("no command given")?;
            return exec(fleet.on_node(&fleet.find(node)?, program)?.args(args));
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// The artifacts for a cluster that runs already.
fn binaries(name: &str) -> Result<Artifacts> {
    Ok(Artifacts {
        skep: cluster::skep_of(name),
        kubectl: kubectl::path()?,
        images: Vec::new(),
    })
}

fn link(clusters: [&str; 2], tunnel: bool) -> Result<ExitCode> {
    let artifacts = binaries(clusters[0])?;
    fleet::connect(&artifacts, clusters, !tunnel)?;
    let path = if tunnel { "tunnel" } else { "routed" };
    let mut link = fleet::cluster_command(&artifacts, "link", clusters)?;
    exec(link.args(["--namespaces", "*", "--path", path]))
}

fn start(name: &str, up: &Up) -> Result<()> {
    let profile = up.build.profile();
    if up.upstream {
        fleet::remove(name, &cluster::skep_of(name))?;
        ensure!(
            !state_dir(name).exists(),
            "{} exists: choose another --name",
            state_dir(name).display()
        );
        upstream::start(name, up.nodes, &up.of_upstream, profile)?;
        println!("export KUBECONFIG={}", kubeconfig(name).display());
        return Ok(());
    }
    let artifacts = match &up.binaries {
        Some(directory) => cluster::given_artifacts(directory)?,
        None => build::run(profile).and_then(|()| cluster::artifacts(profile))?,
    };
    let mut node_args = up.node_args.clone();
    if up.routing != "native" {
        node_args.extend(["--routing".to_owned(), up.routing.clone()]);
    }
    let options = Options {
        servers: up.servers,
        nodes: up.nodes,
        family: up.family,
        site: up.site,
        listen: up.listen,
        server_args: up.server_args.clone(),
        node_args,
        ..Options::default()
    };
    let fleet = Fleet::start(name, &artifacts, options)?;
    say(&format!(
        "{} nodes are Ready after {} ms; logs and state: {}",
        up.nodes,
        fleet.ready_after.as_millis(),
        state_dir(name).display()
    ));
    println!("export KUBECONFIG={}", kubeconfig(name).display());
    fleet.keep_running();
    Ok(())
}

fn exec(command: &mut Command) -> Result<ExitCode> {
    let status = command
        .status()
        .with_context(|| format!("start {}", command.get_program().display()))?;
    // A command killed by a signal exits with 128 plus the signal number, as in a shell.
    let code = status
        .code()
        .or_else(|| Some(128 + status.signal()?))
        .unwrap_or(1);
    Ok(u8::try_from(code).map_or(ExitCode::FAILURE, ExitCode::from))
}
