//! The subcommands of `skep net`, and their groups in `--help`.

use std::fmt::Write as _;
use std::path::PathBuf;

use clap::{Command, Subcommand};

use crate::command::conntrack::{Connections, Ct, CtArgs};
use crate::command::explain::ExplainArgs;
use crate::command::flows::FlowsArgs;
use crate::command::map::Map;
use crate::command::node::{List, Node, Prefix};
use crate::command::policy::Policy;
use crate::command::prog::Prog;
use crate::command::service::Service;
use crate::command::{capture, check, diff, dns, preflight, propagation, top, traffic};
use crate::query::lookup::Lookup;
use crate::query::selection::Subject;

/// The subcommands by task.
const GROUPS: [(&str, &[&str]); 6] = [
    (
        "Find a problem",
        &["check", "explain", "status", "verify", "preflight"],
    ),
    (
        "Watch traffic",
        &["flows", "drops", "dns", "traffic", "top", "capture"],
    ),
    (
        "Look up state",
        &["service", "backend", "endpoint", "policy", "ct", "node"],
    ),
    ("Follow a change", &["wait", "lag"]),
    ("Inspect eBPF", &["map", "prog"]),
    ("Save and compare", &["bugreport", "diff"]),
];

#[derive(Subcommand)]
pub(super) enum Noun {
    /// List the Services, Ingresses and policies that cannot work, with cause and remedy.
    Check(check::CheckArgs),
    /// Report whether Skep can take over from kube-proxy, and what would change.
    #[command(after_help = preflight::HELP)]
    Preflight(preflight::PreflightArgs),
    /// Node overview: counters, and the latency from an endpoint change to the kernel.
    Status,
    /// Services: frontends, stats, Maglev tables, session affinity and history.
    #[command(subcommand, visible_alias = "svc")]
    Service(Service),
    /// Backends: the entries that services point to.
    #[command(subcommand)]
    Backend(Lookup),
    /// Endpoints: the pods of a node, and their interfaces.
    #[command(subcommand, visible_alias = "ep")]
    Endpoint(Lookup),
    /// Node networking: prefixes, routes, neighbours, BGP, encryption and settings.
    #[command(subcommand)]
    Node(Node),
    /// eBPF maps.
    #[command(subcommand)]
    Map(Map),
    /// Loaded eBPF programs, and where they are attached.
    #[command(subcommand)]
    Prog(Prog),
    /// Network policy: rules, identities, domain names, previews and suggestions.
    #[command(subcommand)]
    Policy(Policy),
    /// Tracked connections: those that are translated per packet, or have a policy.
    Ct(CtArgs),
    /// Stream connections, refusals and drops, or show the recent ones.
    Flows(FlowsArgs),
    /// Capture the packets of a pod, a Service or an address on this node. Writes pcapng, with
    /// packets before and after translation. Each packet's comment has the program's verdict.
    Capture(capture::CaptureArgs),
    /// Drops: the number of dropped packets and connections, by reason.
    Drops,
    /// Bytes and round-trip times by Service, workload, zone or connection.
    Traffic(traffic::TrafficArgs),
    /// Trace a connection to a Service, name or URL, and say why it fails. The connection is
    /// simulated. With --live, trace a real one.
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
    /// Wait until the last change of a Service or policy is in every kernel. Only Ready nodes
    /// count.
    Wait(propagation::WaitArgs),
    /// The revision in each node's kernel, and the time from a commit to it. Slowest first.
    Lag,
    /// Live view of bytes, RTT and load by Service, workload, zone or connection.
    Top(top::TopArgs),
    /// Write the output of all these commands to a tar archive. It contains no secrets. Read it
    /// with --from.
    Bugreport {
        /// The archive [default: skep-net-NODE.tar].
        #[arg(long, value_name = "FILE")]
        file: Option<PathBuf>,
    },
    /// Compare the tables of two nodes or archives. Exits with 1 if they differ.
    Diff(diff::DiffArgs),
    /// DNS: live queries, totals, upstream servers and the cache.
    Dns(dns::DnsArgs),
    #[command(flatten)]
    Alias(Alias),
}

// Short spellings, which `--help` does not list.
#[derive(Subcommand)]
pub(super) enum Alias {
    #[command(subcommand, hide = true)]
    Maglev(Lookup),
    #[command(subcommand, hide = true)]
    Affinity(Lookup),
    #[command(subcommand, hide = true, alias = "id")]
    Identity(Lookup),
    #[command(subcommand, hide = true)]
    Fqdn(Lookup),
    #[command(subcommand, hide = true)]
    Nat(Connections),
    #[command(subcommand, hide = true)]
    Ipcache(Prefix),
    #[command(subcommand, hide = true)]
    Route(List),
    #[command(subcommand, hide = true)]
    Neigh(List),
    #[command(subcommand, hide = true)]
    Bgp(List),
    #[command(hide = true)]
    Encryption,
    #[command(hide = true)]
    Config,
    #[command(hide = true)]
    Debug,
}

impl Noun {
    pub(super) fn without_aliases(self) -> Self {
        let Noun::Alias(alias) = self else {
            return self;
        };
        match alias {
            Alias::Maglev(verb) => Noun::Service(Service::Maglev(verb)),
            Alias::Affinity(verb) => Noun::Service(Service::Affinity(verb)),
            Alias::Identity(verb) => Noun::Policy(Policy::Identity(verb)),
            Alias::Fqdn(verb) => Noun::Policy(Policy::Fqdn(verb)),
            Alias::Ipcache(verb) => Noun::Node(Node::Ipcache(verb)),
            Alias::Route(verb) => Noun::Node(Node::Route(verb)),
            Alias::Neigh(verb) => Noun::Node(Node::Neigh(verb)),
            Alias::Bgp(verb) => Noun::Node(Node::Bgp(verb)),
            Alias::Encryption => Noun::Node(Node::Encryption),
            Alias::Config => Noun::Node(Node::Config),
            Alias::Nat(verb) => Noun::Ct(CtArgs {
                nat: true,
                verb: Ct::Show(verb),
            }),
            Alias::Debug => Noun::Prog(Prog::Debug),
        }
    }

    /// What `-n` and `-l` select.
    pub(super) fn subject(&self) -> Subject {
        match self {
            Noun::Service(Service::History { .. }) => Subject::Own,
            Noun::Service(_) | Noun::Top(_) | Noun::Map(Map::Browse(_)) => Subject::Services,
            Noun::Traffic(args) => {
                if args.lists_services() {
                    Subject::Services
                } else {
                    Subject::Pods
                }
            }
            Noun::Policy(Policy::Rules(_)) => Subject::Identities,
            Noun::Policy(Policy::Identity(_) | Policy::Fqdn(_))
            | Noun::Endpoint(_)
            | Noun::Flows(_) => Subject::Pods,
            Noun::Ct(CtArgs {
                verb: Ct::Show(Connections::Stats),
                ..
            }) => Subject::Nodes,
            Noun::Ct(_) | Noun::Backend(_) => Subject::Addresses,
            Noun::Status | Noun::Drops | Noun::Verify { .. } | Noun::Bugreport { .. } => {
                Subject::Nodes
            }
            Noun::Node(_) | Noun::Map(_) | Noun::Prog(_) => Subject::Nodes,
            Noun::Diff(_) => Subject::Services,
            Noun::Dns(args) => args.subject(),
            _ => Subject::Own,
        }
    }

    /// Whether `-l` has a meaning.
    pub(super) fn takes_selector(&self) -> bool {
        !matches!(
            self,
            Noun::Wait(_)
                | Noun::Lag
                | Noun::Capture(_)
                | Noun::Explain(_)
                | Noun::Service(Service::History { .. })
                | Noun::Policy(Policy::Preview(_) | Policy::Suggest(_))
        )
    }

    /// Whether the command cannot be answered from an archive.
    pub(super) fn needs_running_node(&self) -> bool {
        matches!(
            self,
            Noun::Explain(_) | Noun::Bugreport { .. } | Noun::Map(Map::Events { .. })
        )
    }

    /// The argument of `get`.
    pub(super) fn target(&self) -> Option<&str> {
        match self {
            Noun::Backend(verb)
            | Noun::Endpoint(verb)
            | Noun::Service(Service::Maglev(verb) | Service::Affinity(verb))
            | Noun::Policy(Policy::Rules(verb) | Policy::Identity(verb) | Policy::Fqdn(verb)) => {
                verb.target()
            }
            Noun::Service(Service::Get { target })
            | Noun::Node(Node::Ipcache(Prefix::Get { target }))
            | Noun::Ct(CtArgs {
                verb: Ct::Show(Connections::Get { target }),
                ..
            })
            | Noun::Ct(CtArgs {
                verb:
                    Ct::Delete {
                        target: Some(target),
                        ..
                    },
                ..
            }) => Some(target),
            _ => None,
        }
    }
}

/// The layout of `skep net --help`, because clap cannot group subcommands.
pub(super) fn help_template() -> String {
    let all = Noun::augment_subcommands(Command::new("net"));
    let mut text = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (title, names) in GROUPS {
        let _ = writeln!(text, "\n{title}:");
        for command in names.iter().filter_map(|name| all.find_subcommand(name)) {
            let about = command
                .get_about()
                .map(ToString::to_string)
                .unwrap_or_default();
            let _ = writeln!(
                text,
                "  {:10} {}",
                command.get_name(),
                about.split(". ").next().unwrap_or_default()
            );
        }
    }
    text + "\nOptions:\n{options}{after-help}"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_subcommand_is_in_one_group() {
        let all = Noun::augment_subcommands(Command::new("net"));
        let mut shown: Vec<&str> = all
            .get_subcommands()
            .filter(|it| !it.is_hide_set())
            .map(Command::get_name)
            .collect();
        let mut grouped = GROUPS.map(|(_, names)| names).concat();
        shown.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(shown, grouped);
    }
}
