//! The `skep` command. When invoked as `skep-cni`, it acts as the CNI plugin, as `skep-dns` as the
//! node's DNS server, as `skep-proxy` as the ingress proxy, and as `kubectl-skep` as a plugin.

// These replace the standard macros, which panic when the reader has closed the pipe.
#[macro_use(print, println)]
extern crate anstream;

mod admin;
mod bench;
mod certificate;
mod clean;
mod completion;
mod config;
mod dial;
mod health;
mod host;
mod ingress;
mod kubectl;
mod logs;
mod manual;
mod maps;
mod node;
mod pause;
mod scheduler;
mod server;
mod settings;
mod store;
mod subprocess;
mod systemd;
mod token;
mod up;
mod uplink;

use std::process::ExitCode;

use clap::{CommandFactory as _, Parser, Subcommand};
use skep_net::describe;
use skep_net::plugin::Link;

/// A Kubernetes-compatible cluster with an eBPF network.
///
/// Example: skep up --kubeconfig ~/.kube/skep
#[derive(Parser)]
#[command(name = "skep", version, propagate_version = true)]
struct Args {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Subcommand)]
enum Verb {
    /// Run a whole cluster in one process: control plane and node.
    Up(up::Args),
    /// Run only a control plane, which nodes can join.
    Server(server::Args),
    /// Run only a node, and join it to a cluster.
    Node(node::Args),
    /// Install a server or a node on this machine, as background daemons.
    Install(host::install::Args),
    /// Show the health of this machine and its cluster, and whether action is needed.
    Status(host::status::Args),
    /// Send test traffic along each network path of this node, and diagnose failures.
    Doctor(host::doctor::Args),
    /// Open this machine's firewall for the cluster, or close it again.
    Firewall(host::firewall::Args),
    /// Run kubectl with the kubeconfig of this machine's server.
    Kubectl(kubectl::Args),
    /// Validate the config and restart this machine's daemons. Pods keep running.
    Restart(host::restart::Args),
    /// Upgrade this machine's daemons to another version. Pods keep running.
    Upgrade(host::upgrade::Args),
    /// Remove daemons, pods, data and settings from this machine.
    Uninstall(host::uninstall::Args),
    /// Validate a config file.
    Config(host::check::Args),
    /// Create, list and delete the bootstrap tokens that nodes join with.
    Token(token::Args),
    /// List and revoke client certificates, and rotate the CAs.
    Certificate(certificate::CertificateArgs),
    /// Create per-user kubeconfigs.
    Kubeconfig(certificate::KubeconfigArgs),
    /// Manage the cluster's store (status, snapshots, backups), or run a standalone store.
    Store(store::Args),
    /// Inspect the network of the cluster or of one node, and find out why a connection fails.
    Net(skep_net::NetArgs),
    /// Link clusters, so that a Service can have backends in several.
    Cluster(skep_net::ClusterArgs),
    /// Check Ingresses before they are moved to Skep.
    Ingress(ingress::Args),
    /// Print the logs of many pods, merged by timestamp.
    Logs(logs::Args),
    /// Explain where a pod can run, and why.
    Scheduler(scheduler::Args),
    /// Run the dispatch lab, and compare and report benchmark results. Needs `skep-lab`.
    Bench(skep_lab_args::Args),
    /// Clean up after a node that was killed on this machine.
    Clean(clean::Args),
    /// Print a completion script, e.g. `source <(skep completion bash)`. Bash, fish and zsh also
    /// complete the names of objects.
    Completion {
        /// The shell.
        shell: clap_complete::Shell,
    },
    /// Print all commands and flags as Markdown, or write man pages.
    #[command(hide = true)]
    Manual(manual::Args),
    /// Relay stdin and stdout to a node's socket, for `skep net` through pods/exec.
    #[command(hide = true)]
    DialStdio {
        /// The node's socket.
        #[arg(long, env = "SKEP_SOCKET")]
        socket: std::path::PathBuf,
    },
}

/// Runs the command that the name and the arguments of this process select.
pub fn main() -> ExitCode {
    let called_as = std::env::args_os().next().unwrap_or_default();
    if skep_cni::is_plugin(&called_as) {
        return skep_cni::plugin_main();
    }
    if skep_noded::is_dns_server(&called_as) {
        return skep_noded::dns_server_main();
    }
    if skep_noded::is_stand_in(&called_as) {
        return skep_noded::stand_in_main();
    }
    if skep_noded::is_ingress_proxy(&called_as) {
        return skep_noded::ingress_proxy_main();
    }
    let mut words = Vec::from_iter(std::env::args_os());
    if let Some(link) = Link::of(&words) {
        words = link.expand(&Args::command(), words);
    }
    if words
        .get(1)
        .is_some_and(|verb| verb == skep_net::completion::VERB)
    {
        skep_net::completion::run(Args::command(), &words[2..]);
        return ExitCode::SUCCESS;
    }
    let outcome = config::expand(words).and_then(|words| run(Args::parse_from(words).verb));
    outcome.unwrap_or_else(|error| {
        eprintln!("skep: {}", describe(&error));
        ExitCode::FAILURE
    })
}

fn run(verb: Verb) -> anyhow::Result<ExitCode> {
    match verb {
        Verb::Up(args) => up::run(&args),
        Verb::Server(args) => server::run(&args),
        Verb::Node(args) => node::run(&args),
        Verb::Install(args) => host::install::run(&args),
        Verb::Status(args) => host::status::run(&args),
        Verb::Doctor(args) => host::doctor::run(&args),
        Verb::Firewall(args) => host::firewall::run(&args),
        Verb::Kubectl(args) => kubectl::run(&args),
        Verb::Restart(args) => host::restart::run(&args),
        Verb::Upgrade(args) => host::upgrade::run(&args),
        Verb::Uninstall(args) => host::uninstall::run(&args),
        Verb::Config(args) => host::check::run(&args),
        Verb::Manual(args) => manual::run(&args),
        Verb::Token(args) => token::run(&args),
        Verb::Certificate(args) => certificate::run_certificate(&args),
        Verb::Kubeconfig(args) => certificate::run_kubeconfig(&args),
        Verb::Store(args) => store::run(args),
        Verb::Net(args) => skep_net::run(args, Some(maps::open)),
        Verb::Cluster(args) => skep_net::run_cluster(&args),
        // One write, because the client shows only the first.
        Verb::DialStdio { socket } => dial::run(&socket).or_else(|error| {
            std::io::Write::write_all(&mut std::io::stderr(), format!("{error:#}\n").as_bytes())?;
            Ok(ExitCode::FAILURE)
        }),
        Verb::Ingress(args) => ingress::run(&args),
        Verb::Logs(args) => logs::run(&args),
        Verb::Scheduler(args) => scheduler::run(&args),
        Verb::Bench(_) => bench::run(),
        Verb::Clean(args) => clean::run(&args),
        Verb::Completion { shell } => {
            completion::print_script(shell);
            Ok(ExitCode::SUCCESS)
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    #[test]
    fn api_errors_show_only_the_message() {
        let status = kube::core::Status {
            message: "there is none".to_owned(),
            ..Default::default()
        };
        let error =
            anyhow::Error::from(kube::Error::Api(Box::new(status))).context("remove the server 3");
        assert_eq!(
            super::describe(&error),
            "remove the server 3: there is none"
        );
    }

    #[test]
    fn arguments_fit_together() {
        super::Args::command().debug_assert();
    }
}
