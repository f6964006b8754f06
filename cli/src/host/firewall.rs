//! `skep firewall`: opens the machine's firewall for the cluster, with that firewall's own tool.
//! Rules put directly into the chains of ufw or firewalld would not survive a reload. The daemon
//! never changes the firewall.

mod nftables;

use std::fs;
use std::ops::RangeInclusive;
use std::process::{Command, ExitCode};

use anyhow::{Context as _, Result};
use skep_cni::{HOST_PREFIX, OVERLAY};
use skep_httproute::PROXY_PORTS;
use skep_noded::{Encryption, RoutingMode, wireguard_ports};

use super::plan::{Confirmation, Plan};
use super::{Machine, Record, if_found, lock, output, remove, write};

/// The commands that undo the changes to ufw and firewalld, as JSON.
const UNDO: &str = "/opt/skep/firewall.json";
/// The port of single-hop BFD (RFC 5881).
const BFD_PORT: u16 = 3784;

#[derive(clap::Args)]
#[command(after_help = "Example: skep firewall open --dry-run

Supports ufw, firewalld and nftables. `skep install` opens the firewall, and `skep uninstall` closes it.")]
pub(crate) struct Args {
    #[command(subcommand)]
    verb: Verb,
    #[command(flatten)]
    confirmation: Confirmation,
}

#[derive(clap::Subcommand)]
enum Verb {
    /// Allow the cluster's ports, and traffic from pods to this machine.
    Open,
    /// Remove the rules that Skep has added.
    Close,
}

/// The traffic that a machine must accept.
#[derive(Default)]
struct Needs {
    /// TCP is open to any source. UDP is only open on `uplink`, because the tunnel is not
    /// authenticated.
    ports: Vec<Ports>,
    /// The interfaces that pods' packets arrive on. A trailing `+` matches any suffix.
    interfaces: Vec<String>,
    /// The interface that leads to the other machines.
    uplink: String,
}

/// A range of ports of one protocol.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Ports {
    first: u16,
    last: u16,
    protocol: &'static str,
}

impl Ports {
    const fn tcp(port: u16) -> Self {
        Self {
            first: port,
            last: port,
            protocol: "tcp",
        }
    }

    const fn udp(port: u16) -> Self {
        Self {
            first: port,
            last: port,
            protocol: "udp",
        }
    }

    /// A single port, or the first and the last with a firewall's separator.
    fn numbers(self, separator: char) -> String {
        if self.first == self.last {
            self.first.to_string()
        } else {
            format!("{}{separator}{}", self.first, self.last)
        }
    }
}

/// A command line that changes a firewall, and the one that undoes it. Words contain no spaces.
#[derive(Debug, PartialEq, Eq)]
struct Change {
    apply: String,
    undo: String,
}

pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    let record = Record::read()?;
    let mut plan = Plan::default();
    match args.verb {
        Verb::Open => plan_open(&mut plan, &record.machine()?)?,
        Verb::Close => plan_close(&mut plan)?,
    }
    if plan.is_empty() {
        println!("Nothing to change in ufw, firewalld or nftables.");
    } else if plan.propose(&args.confirmation)? {
        let _lock = lock()?;
        plan.apply()?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Adds a step for each rule that an active firewall lacks.
pub(super) fn plan_open(plan: &mut Plan<'_>, machine: &Machine) -> Result<()> {
    let needs = Needs::of(machine);
    for Change { apply, undo } in observe_ufw(&needs)?
        .into_iter()
        .chain(observe_firewalld(&needs)?)
    {
        plan.add(format!("open the firewall: {apply}"), move || {
            execute(&apply)?;
            let mut all = recorded()?;
            all.retain(|it| *it != undo);
            all.push(undo);
            write(UNDO, serde_json::to_vec_pretty(&all)?.as_slice(), 0o644)
        });
    }
    nftables::plan_open(plan, &needs)
}

/// Adds a step for each change that [`plan_open`] has made. The operator's own rules stay.
pub(super) fn plan_close(plan: &mut Plan<'_>) -> Result<()> {
    for (index, undo) in recorded()?.into_iter().enumerate().rev() {
        plan.add(format!("close the firewall: {undo}"), move || {
            // The firewall may have been removed or reset since.
            if let Err(error) =
                execute(&undo).or_else(|error| execute(&offline(&undo).ok_or(error)?))
            {
                eprintln!("skep: warning: {}", crate::describe(&error));
            }
            if index == 0 { remove(UNDO) } else { Ok(()) }
        });
    }
    nftables::plan_close(plan);
    Ok(())
}

/// The name of an active firewall that lacks rules for the cluster.
pub(super) fn closed(machine: &Machine) -> Result<Option<&'static str>> {
    let needs = Needs::of(machine);
    Ok(if !observe_ufw(&needs)?.is_empty() {
        Some("ufw")
    } else if !observe_firewalld(&needs)?.is_empty() {
        Some("firewalld")
    } else {
        nftables::is_closed(&needs)?.then_some("nftables")
    })
}

/// The command that lets pods reach the node, if plain iptables drops their packets. Skep does not
/// run it, because there is no common way to make such a rule permanent.
pub(super) fn iptables_fix() -> Option<String> {
    let rules = execute("iptables -S INPUT").ok()?;
    let rule = format!("INPUT -i {HOST_PREFIX}+ -j ACCEPT");
    let drops = rules.lines().any(|line| {
        ["-P INPUT DROP", "-A INPUT -j DROP", "-A INPUT -j REJECT"]
            .iter()
            .any(|rule| line.starts_with(rule))
    });
    (drops && !rules.contains("ufw-") && !rules.contains(&rule))
        .then(|| format!("iptables -I {rule}"))
}

impl Needs {
    fn of(machine: &Machine) -> Self {
        let mut needs = Needs::default();
        if let Some(server) = &machine.server {
            let peer = server.options.peer.filter(|_| server.has_own_store());
            let addresses = [server.listen, server.options.advertise]
                .into_iter()
                .chain(peer);
            needs.ports.extend(
                addresses
                    .filter(|one| !one.ip().is_loopback())
                    .map(|one| Ports::tcp(one.port())),
            );
        }
        if let Some(node) = &machine.node {
            needs.ports.push(Ports::tcp(node.options.kubelet_port));
            // Any node may be chosen to run the ingress proxy, and its clients keep their
            // addresses.
            needs.ports.push(Ports {
                last: *PROXY_PORTS.end(),
                ..Ports::tcp(*PROXY_PORTS.start())
            });
            // BFD is enabled through the API, at any time. BGP needs no port: the node connects.
            needs.ports.push(Ports::udp(BFD_PORT));
            needs.interfaces.push(format!("{HOST_PREFIX}+"));
            if node.options.network.routing == RoutingMode::Vxlan
                && node.options.network.encryption != Encryption::Required
            {
                needs
                    .ports
                    .push(Ports::udp(node.options.network.tunnel_port));
            }
            needs.interfaces.extend(
                node.options
                    .network_options()
                    .has_tunnel()
                    .then(|| OVERLAY.to_owned()),
            );
            if node.options.network.encryption != Encryption::None {
                needs.ports.extend(wireguard_ports().map(Ports::udp));
                needs.interfaces.push("skep-wg+".to_owned());
            }
            needs.uplink = node.options.interfaces.first().cloned().unwrap_or_default();
        } else {
            needs.uplink = crate::uplink::default_interface().unwrap_or_default();
        }
        needs.ports.sort_unstable();
        needs.ports.dedup();
        needs
    }
}

fn observe_ufw(needs: &Needs) -> Result<Vec<Change>> {
    let is_enabled = fs::read_to_string("/etc/ufw/ufw.conf")
        .is_ok_and(|text| text.lines().any(|line| line == "ENABLED=yes"));
    // The configuration stays when the package is removed.
    if !is_enabled || !std::path::Path::new("/usr/sbin/ufw").exists() {
        return Ok(Vec::new());
    }
    Ok(ufw_changes(needs, &execute("ufw show added")?))
}

/// A rule of the operator's for a port or an interface stands, whatever it allows.
fn ufw_changes(needs: &Needs, added: &str) -> Vec<Change> {
    let ports = needs
        .ports
        .iter()
        .map(|ports| (ports.numbers(':'), ports.protocol))
        .map(|(port, protocol)| match protocol {
            "udp" => (
                port.clone(),
                "ufw",
                format!("allow in on {} to any port {port} proto udp", needs.uplink),
            ),
            _ => (port.clone(), "ufw", format!("allow {port}/{protocol}")),
        });
    let from_pods = |name: &String| {
        ["ufw", "ufw route"].map(|ufw| (name.clone(), ufw, format!("allow in on {name}")))
    };
    let is_decided = |(subject, ufw, rule): &(String, &str, String)| {
        added
            .lines()
            .any(|line| match line.strip_suffix(" comment 'skep'") {
                Some(own) => own == format!("{ufw} {rule}"),
                None => line.split([' ', '/', ',']).any(|word| word == subject),
            })
    };
    let change = |(_, ufw, rule)| Change {
        apply: format!("{ufw} {rule} comment skep"),
        undo: format!("{ufw} delete {rule}"),
    };
    ports
        .chain(needs.interfaces.iter().flat_map(from_pods))
        .filter(|one| !is_decided(one))
        .map(change)
        .collect()
}

/// Changes the permanent and the runtime configuration alike. A reload would discard the operator's
/// runtime rules.
fn observe_firewalld(needs: &Needs) -> Result<Vec<Change>> {
    if !super::daemon::is_active("firewalld") {
        return Ok(Vec::new());
    }
    let of_uplink = execute(&format!(
        "firewall-cmd --get-zone-of-interface={}",
        needs.uplink
    ));
    let zone = of_uplink.or_else(|_| execute("firewall-cmd --get-default-zone"))?;
    let mut changes = Vec::new();
    for (zone, noun) in [(zone.trim(), "port"), ("trusted", "interface")] {
        for command in ["firewall-cmd --permanent", "firewall-cmd"]
            .map(|command| format!("{command} --zone={zone}"))
        {
            let listed = execute(&format!("{command} --list-{noun}s"))?;
            let is_missing = |name: &&String| !listed.split_whitespace().any(|it| it == *name);
            let missing: Vec<String> = match noun {
                "port" => needs
                    .ports
                    .iter()
                    .flat_map(|ports| firewalld_lacks(*ports, &listed))
                    .collect(),
                _ => needs
                    .interfaces
                    .iter()
                    .filter(is_missing)
                    .cloned()
                    .collect(),
            };
            let line = |verb| {
                missing.iter().fold(command.clone(), |line, one| {
                    format!("{line} --{verb}-{noun}={one}")
                })
            };
            changes.extend((!missing.is_empty()).then(|| Change {
                apply: line("add"),
                undo: line("remove"),
            }));
        }
    }
    Ok(changes)
}

/// The parts of `ports` that are not in `listed`, such as `22/tcp 1025-65535/udp`. firewalld merges
/// ranges, so adding and removing one that overlaps would close the operator's ports.
fn firewalld_lacks(ports: Ports, listed: &str) -> Vec<String> {
    let parse = |word: &str| -> Option<RangeInclusive<u16>> {
        let numbers = word.strip_suffix(ports.protocol)?.strip_suffix('/')?;
        let (first, last) = numbers.split_once('-').unwrap_or((numbers, numbers));
        Some(first.parse().ok()?..=last.parse().ok()?)
    };
    let listed: Vec<_> = listed.split_whitespace().filter_map(parse).collect();
    let missing: Vec<u16> = (ports.first..=ports.last)
        .filter(|port| !listed.iter().any(|one| one.contains(port)))
        .collect();
    let runs = missing.chunk_by(|port, next| port + 1 == *next);
    let runs = runs.filter_map(|run| {
        Some(Ports {
            first: *run.first()?,
            last: *run.last()?,
            ..ports
        })
    });
    runs.map(|run| format!("{}/{}", run.numbers('-'), run.protocol))
        .collect()
}

/// The equivalent of a permanent change for a firewalld that is stopped.
fn offline(line: &str) -> Option<String> {
    line.strip_prefix("firewall-cmd --permanent")
        .map(|flags| format!("firewall-offline-cmd{flags}"))
}

fn recorded() -> Result<Vec<String>> {
    let text = if_found(fs::read(UNDO)).with_context(|| format!("read {UNDO}"))?;
    text.map_or(Ok(Vec::new()), |text| {
        serde_json::from_slice(&text).with_context(|| format!("parse {UNDO}"))
    })
}

fn execute(line: &str) -> Result<String> {
    let mut words = line.split(' ');
    output(
        Command::new(words.next().unwrap_or_default())
            .args(words)
            .env("LC_ALL", "C"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_accepts_bfd() {
        let mut config = crate::config::Config::default();
        let node = [
            ("name", "a"),
            ("server", "https://192.0.2.1:6443"),
            ("node-ip", "192.0.2.2"),
            ("interface", "lo"),
        ];
        for (key, value) in node {
            config.set("node", key, &[value.to_owned()]).unwrap();
        }
        let machine = Machine::new(&config, false, true).unwrap();
        assert!(Needs::of(&machine).ports.contains(&Ports::udp(3784)));
    }

    #[test]
    fn ports_that_firewalld_has_are_neither_added_nor_undone() {
        let ports = Ports {
            last: 20,
            ..Ports::tcp(10)
        };
        assert_eq!(
            firewalld_lacks(ports, "1-10/tcp 12/tcp 13/udp\n"),
            ["11/tcp", "13-20/tcp"]
        );
        assert_eq!(firewalld_lacks(ports, "1-65535/tcp"), [""; 0]);
    }

    #[test]
    fn rules_that_ufw_has_are_neither_added_nor_undone() {
        let ports = vec![
            Ports::tcp(6443),
            Ports::udp(8472),
            Ports {
                last: 62_999,
                ..Ports::tcp(62_000)
            },
        ];
        let needs = Needs {
            ports,
            interfaces: vec!["skp+".into()],
            uplink: "wg0".into(),
        };
        let added = "Added user rules (see 'ufw status' for running firewall):\nufw limit 6443/tcp\n\
                     ufw allow in on skp+ comment 'skep'\nufw allow 18472/udp\n";
        let change = |apply: &str, undo: &str| Change {
            apply: apply.into(),
            undo: undo.into(),
        };
        assert_eq!(
            ufw_changes(&needs, added),
            [
                change(
                    "ufw allow in on wg0 to any port 8472 proto udp comment skep",
                    "ufw delete allow in on wg0 to any port 8472 proto udp"
                ),
                change(
                    "ufw allow 62000:62999/tcp comment skep",
                    "ufw delete allow 62000:62999/tcp"
                ),
                change(
                    "ufw route allow in on skp+ comment skep",
                    "ufw route delete allow in on skp+"
                ),
            ]
        );
    }
}
