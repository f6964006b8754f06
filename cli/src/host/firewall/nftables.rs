//! Rules in the operator's nftables chains. A table of our own would not help: a packet must pass
//! every base chain of its hook.

use std::path::Path;

use anyhow::{Context as _, Result};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{Needs, Ports, execute};
use crate::host::daemon::{has_systemd, systemctl};
use crate::host::plan::Plan;
use crate::host::{remove, write};

const RULES: &str = "/etc/skep/firewall.nft";
/// Inserts the rules again after nftables.service has replaced the ruleset.
const DROP_IN: &str = "/etc/systemd/system/nftables.service.d/skep.conf";
/// Marks our rules. The rule's match follows it.
const COMMENT: &str = "skep: ";

/// The output of `nft --json list ruleset` (`libnftables-json(5)`).
#[derive(Default, Deserialize)]
struct Ruleset {
    nftables: Vec<Object>,
}

#[derive(Deserialize)]
struct Object {
    chain: Option<Chain>,
    rule: Option<Rule>,
}

#[derive(Deserialize)]
struct Chain {
    family: String,
    table: String,
    name: String,
    hook: Option<String>,
    policy: Option<String>,
}

#[derive(Deserialize)]
struct Rule {
    family: String,
    table: String,
    chain: String,
    handle: u64,
    #[serde(default)]
    comment: String,
    expr: Vec<Value>,
}

pub(super) fn plan_open(plan: &mut Plan<'_>, needs: &Needs) -> Result<()> {
    let ruleset = Ruleset::observe()?;
    if ruleset.is_closed(needs) {
        let wanted = ruleset.wanted(needs);
        let lines: Vec<String> = wanted
            .iter()
            .map(
                |(
                    Chain {
                        family,
                        table,
                        name,
                        ..
                    },
                    rule,
                )| {
                    format!(
                        "insert rule {family} {table} {name} {rule} accept comment \"{}\"",
                        comment(rule)
                    )
                },
            )
            .collect();
        plan.add(
            format!(
                "open the firewall: load these nftables rules from {RULES}\n       {}",
                lines.join("\n       ")
            ),
            move || {
                write(RULES, (lines.join("\n") + "\n").as_bytes(), 0o644)?;
                delete_rules()?;
                execute(&format!("nft --file {RULES}"))?;
                let load = format!("-nft --file {RULES}");
                write(
                    DROP_IN,
                    format!("[Service]\nExecStartPost={load}\nExecReload={load}\n").as_bytes(),
                    0o644,
                )?;
                reload_units()
            },
        );
    }
    Ok(())
}

pub(super) fn plan_close(plan: &mut Plan<'_>) {
    if Path::new(RULES).exists() {
        plan.add(
            format!("close the firewall: delete the nftables rules of {RULES}"),
            || {
                delete_rules()?;
                remove(DROP_IN)?;
                // The operator may have drop-ins too.
                let _ = Path::new(DROP_IN).parent().map(std::fs::remove_dir);
                reload_units().and_then(|()| remove(RULES))
            },
        );
    }
}

pub(super) fn is_closed(needs: &Needs) -> Result<bool> {
    Ok(Ruleset::observe()?.is_closed(needs))
}

fn delete_rules() -> Result<()> {
    for Rule {
        family,
        table,
        chain,
        handle,
        ..
    } in Ruleset::observe()?
        .rules()
        .filter(|rule| rule.comment.starts_with(COMMENT))
    {
        execute(&format!(
            "nft delete rule {family} {table} {chain} handle {handle}"
        ))?;
    }
    Ok(())
}

fn reload_units() -> Result<()> {
    if has_systemd() {
        systemctl(&["daemon-reload"]).map(drop)
    } else {
        Ok(())
    }
}

fn comment(rule: &str) -> String {
    format!("{COMMENT}{}", rule.replace('"', ""))
}

impl Ruleset {
    /// Empty if the machine has no nftables.
    fn observe() -> Result<Self> {
        let Ok(text) = execute("nft --json --terse list ruleset") else {
            return Ok(Ruleset::default());
        };
        serde_json::from_str(&text).context("parse the output of `nft --json list ruleset`")
    }

    fn rules(&self) -> impl Iterator<Item = &Rule> {
        self.nftables
            .iter()
            .filter_map(|object| object.rule.as_ref())
    }

    fn rules_of<'a>(&'a self, chain: &'a Chain) -> impl Iterator<Item = &'a Rule> {
        self.rules().filter(|rule| {
            (&rule.family, &rule.table, &rule.chain) == (&chain.family, &chain.table, &chain.name)
        })
    }

    /// The matches to accept, in each chain that drops by default.
    fn wanted(&self, needs: &Needs) -> Vec<(&Chain, String)> {
        let mut wanted = Vec::new();
        for chain in self
            .nftables
            .iter()
            .filter_map(|object| object.chain.as_ref())
            .filter(|chain| self.drops(chain))
        {
            let from_pods = needs
                .interfaces
                .iter()
                .map(|name| format!("iifname \"{}\"", name.replace('+', "*")));
            let ports = needs
                .ports
                .iter()
                .filter(|ports| !self.has_rule_for(chain, **ports));
            let ports = ports.map(|ports| match ports.protocol {
                "udp" => format!(
                    "iifname \"{}\" udp dport {}",
                    needs.uplink,
                    ports.numbers('-')
                ),
                protocol => format!("{protocol} dport {}", ports.numbers('-')),
            });
            let rules: Vec<String> = match chain.hook.as_deref() {
                Some("input") => from_pods.chain(ports).collect(),
                Some("forward") => from_pods.collect(),
                _ => continue,
            };
            wanted.extend(rules.into_iter().map(|rule| (chain, rule)));
        }
        wanted
    }

    /// Whether the operator has a rule for exactly these ports. It stands, whatever it allows.
    fn has_rule_for(&self, chain: &Chain, Ports { first, last, .. }: Ports) -> bool {
        let port = if first == last {
            json!(first)
        } else {
            json!({"range": [first, last]})
        };
        let statements = self
            .rules_of(chain)
            .filter(|rule| !rule.comment.starts_with(COMMENT))
            .flat_map(|rule| &rule.expr);
        statements
            .map(|statement| &statement["match"])
            .filter(|test| test["left"]["payload"]["field"] == "dport")
            .any(|test| {
                test["right"] == port
                    || test["right"]["set"]
                        .as_array()
                        .is_some_and(|set| set.contains(&port))
            })
    }

    fn is_closed(&self, needs: &Needs) -> bool {
        self.wanted(needs)
            .iter()
            .any(|(chain, rule)| self.rules_of(chain).all(|it| it.comment != comment(rule)))
    }

    /// Whether a chain of the operator's drops what no rule accepts. The chains of iptables, and so
    /// of ufw and Docker, and those of firewalld must be changed with these tools.
    fn drops(&self, chain: &Chain) -> bool {
        let is_of_iptables =
            chain.family != "inet" && matches!(chain.name.as_str(), "INPUT" | "FORWARD");
        if is_of_iptables
            || chain.table == "firewalld"
            || chain.hook.is_none()
            || !matches!(chain.family.as_str(), "inet" | "ip" | "ip6")
        {
            return false;
        }
        let is = |names: &[&str], statement: &Value| {
            names.iter().any(|name| statement.get(name).is_some())
        };
        let drops_all = |rule: &Rule| {
            let first = rule
                .expr
                .iter()
                .find(|statement| !is(&["counter", "log"], statement));
            first.is_some_and(|statement| is(&["drop", "reject"], statement))
        };
        chain.policy.as_deref() == Some("drop") || self.rules_of(chain).any(drops_all)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn only_the_operators_dropping_chains_get_rules() {
        let chain = |family, table, name, hook, policy| {
            json!({
                "chain": {
                    "family": family,
                    "table": table,
                    "name": name,
                    "hook": hook,
                    "policy": policy,
                },
            })
        };
        let rule = |chain, expr| {
            json!({
                "rule": {"family": "inet", "table": "a", "chain": chain, "handle": 1, "expr": expr},
            })
        };
        let ruleset: Ruleset = serde_json::from_value(json!({
            "nftables": [
                {"metainfo": {}},
                chain("inet", "a", "policy", "input", "drop"),
                rule(
                    "policy",
                    json!([{
                        "match": {
                            "left": {"payload": {"field": "dport"}},
                            "right": {"set": [22, 2380, {"range": [1, 9]}]},
                        },
                    }])
                ),
                chain("inet", "a", "last-rule", "forward", "accept"),
                rule("last-rule", json!([{"counter": null}, {"reject": null}])),
                chain("inet", "a", "blocklist", "input", "accept"),
                rule("blocklist", json!([{"match": {}}, {"drop": null}])),
                chain("inet", "a", "out", "output", "drop"),
                chain("ip", "filter", "FORWARD", "forward", "drop"),
                chain("inet", "firewalld", "filter_INPUT", "input", "drop"),
                chain("bridge", "b", "input", "input", "drop"),
            ],
        }))
        .unwrap();
        let ports = vec![
            Ports::tcp(2380),
            Ports::tcp(6443),
            Ports {
                last: 9,
                ..Ports::tcp(1)
            },
            Ports {
                last: 8,
                ..Ports::tcp(1)
            },
        ];
        let needs = Needs {
            ports,
            interfaces: vec!["skp+".into()],
            ..Needs::default()
        };
        let wanted: Vec<_> = ruleset
            .wanted(&needs)
            .iter()
            .map(|(chain, rule)| format!("{} {rule}", chain.name))
            .collect();
        assert_eq!(
            wanted,
            [
                "policy iifname \"skp*\"",
                "policy tcp dport 6443",
                "policy tcp dport 1-8",
                "last-rule iifname \"skp*\""
            ]
        );
        assert!(ruleset.is_closed(&needs) && !Ruleset::default().is_closed(&needs));
    }
}
