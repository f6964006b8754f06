//! `skep status`: reports the health of this machine and its cluster, and when action is needed.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, Result};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1 as core;
use kube::api::ListParams;
use kube::{Api, ResourceExt as _};
use serde::Serialize;
use skep_join::Lifetime;
use skep_net::{Format, Printer, Text, table};
use skep_noded::CacheSummary;
use skep_server::{ServerEntry, StoreOptions};

use super::daemon::{Daemon, has_systemd};
use super::doctor;
use super::machine::{Node, Server, in_time, readiness};
use super::{BINARY, Machine, OWN_BINARY, Record, is_installed_binary, skep_version};
use crate::{config, describe};

/// How long before its expiry a CA is reported. Every machine must get the new one.
const CA_NOTICE: SignedDuration = SignedDuration::from_hours(180 * 24);
/// Default free-space thresholds for image garbage collection and for pod eviction.
const DISK_FREE_PERCENT: (u64, u64) = (15, 10);
/// A node's cache is reported as stale at this age, which is that of an expired Lease.
const CACHE_AGE_MAX: SignedDuration = SignedDuration::from_secs(40);
/// Maximum number of names in a line.
const NAMES_MAX: usize = 5;

#[derive(clap::Args)]
#[command(
    after_help = "Example: skep status -o json\n\nThe exit code is 1 if action is needed now."
)]
pub(crate) struct Args {
    /// The output format: table, wide, json, yaml, or jsonpath=TEMPLATE as for kubectl.
    #[arg(short, long, default_value = "table", value_name = "FORMAT")]
    output: Format,
    /// Show only the cache of the node with this state directory, which need not be installed.
    #[arg(long, value_name = "DIR")]
    state_dir: Option<PathBuf>,
}

/// How urgently action is needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum Need {
    No,
    /// Working, but needs attention.
    Soon,
    Now,
}

#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Finding {
    subject: String,
    action_needed: Need,
    /// The deadline for action.
    #[serde(skip_serializing_if = "Option::is_none")]
    due: Option<Timestamp>,
    detail: String,
}

pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    let findings = if let Some(dir) = &args.state_dir {
        match UnixStream::connect(dir.join("run/skep.sock")) {
            Ok(_) => vec![observe_cache(dir)],
            Err(error) => vec![finding(
                "node",
                Need::Now,
                format!("cannot reach its daemon: {error}"),
            )],
        }
    } else {
        match Record::read()?
            .machine()
            .and_then(|machine| machine.validate().map(|()| machine))
        {
            Ok(machine) => crate::settings::block_on(observe(&machine))?,
            Err(error) => vec![finding("settings", Need::Now, describe(&error))],
        }
    };
    let _success = Printer::new_plain(args.output.clone()).rows(&findings, text)?;
    Ok(
        if findings.iter().any(|one| one.action_needed == Need::Now) {
            ExitCode::FAILURE
        } else {
            ExitCode::SUCCESS
        },
    )
}

fn text(findings: &[Finding]) -> Text {
    let row = |one: &Finding| {
        let when = match (one.action_needed, one.due) {
            (Need::Now, _) => "NOW".to_owned(),
            (Need::Soon, _) => "soon".to_owned(),
            (Need::No, Some(due)) => format!("by {}", day(due)),
            (Need::No, None) => "no".to_owned(),
        };
        vec![one.subject.clone(), when, one.detail.clone()]
    };
    table(
        &["SUBJECT", "ACTION NEEDED", "DETAIL"],
        findings.iter().map(row),
    )
}

async fn observe(machine: &Machine) -> Result<Vec<Finding>> {
    let mut findings = vec![finding(
        "settings",
        Need::No,
        format!("{} is valid", config::PATH),
    )];
    findings.push(match is_installed_binary(OWN_BINARY)? {
        true => finding("version", Need::No, env!("CARGO_PKG_VERSION")),
        false => finding(
            "version",
            Need::Soon,
            format!("{BINARY} is not this binary: see `skep upgrade --dry-run`"),
        ),
    });
    for daemon in machine.daemons() {
        findings.push(observe_daemon(machine, daemon).await?);
    }
    if let (Some(node), Some(_)) = (&machine.node, Daemon::Node.process()?) {
        findings.push(or_failure("network", observe_network(machine, node).await));
        findings.push(observe_cache(&node.options.state_dir));
    }
    if !has_systemd() {
        findings.push(finding(
            "boot",
            Need::Soon,
            "without systemd, run `skep restart` after each boot",
        ));
    }
    let now = Timestamp::now();
    let mut certificate =
        |subject: &str, path: &Path, check: fn(&str, Lifetime, Timestamp) -> Finding| {
            let lifetime = fs::read_to_string(path)
                .map_err(anyhow::Error::from)
                .and_then(|pem| Ok(Lifetime::of(&pem)?));
            let found = lifetime
                .with_context(|| path.display().to_string())
                .map(|lifetime| check(subject, lifetime, now));
            findings.push(or_failure(subject, found));
        };
    if let Some(server) = &machine.server {
        certificate(
            "CA",
            &server.options.state_dir.join("pki/ca.crt"),
            ca_expiry,
        );
    } else if let Some(node) = &machine.node {
        certificate("CA", &node.identity.dir.join("ca.crt"), ca_expiry);
    }
    if let Some(node) = &machine.node {
        certificate(
            "node certificate",
            &node.identity.dir.join("client.pem"),
            renewable,
        );
    }
    let mut dirs = machine.state_dirs();
    dirs.dedup_by_key(|dir| fs::metadata(dir).ok().map(|dir| dir.dev()));
    findings.extend(
        dirs.into_iter()
            .map(|dir| or_failure("disk", observe_disk(dir))),
    );
    if let Some(server) = &machine.server {
        if let StoreOptions::Embedded(store) = &server.options.store {
            findings.push(or_failure(
                "servers",
                server.members().await.map(|(_, others)| servers(&others)),
            ));
            findings.push(match &store.backup {
                Some(schedule) => finding(
                    "backups",
                    Need::No,
                    format!("enabled, keeping {}", schedule.keep),
                ),
                None => finding(
                    "backups",
                    Need::Soon,
                    "not configured: set server.backup-to",
                ),
            });
        }
        findings.push(or_failure("nodes", in_time(observe_nodes(server)).await));
    }
    Ok(findings)
}

async fn observe_daemon(machine: &Machine, daemon: Daemon) -> Result<Finding> {
    let subject = daemon.to_string();
    let log = daemon.log_command();
    let Some(process) = daemon.process()? else {
        return Ok(finding(
            &subject,
            Need::Now,
            format!("not running: see `{log}`, then `skep restart`"),
        ));
    };
    Ok(match machine.check(daemon, None).await {
        Err(error) => finding(
            &subject,
            Need::Now,
            format!("not ready: {}; see `{log}`", describe(&error)),
        ),
        Ok(()) if !process.runs_installed_binary() => finding(
            &subject,
            Need::Soon,
            "running an outdated binary: run `skep restart`",
        ),
        Ok(()) => finding(&subject, Need::No, format!("ready, pid {}", process.pid)),
    })
}

async fn observe_network(machine: &Machine, node: &Node) -> Result<Finding> {
    let checks = doctor::quick(machine, node).await?;
    Ok(
        match checks
            .iter()
            .find_map(|check| Some((&check.path, check.diagnosis.as_ref()?)))
        {
            Some((path, found)) => finding(
                "network",
                Need::Now,
                format!("{path} fails: {}; see `skep doctor`", found.cause),
            ),
            None => finding(
                "network",
                Need::No,
                "pods reach each other, their node, DNS and the API",
            ),
        },
    )
}

fn observe_cache(state_dir: &Path) -> Finding {
    match CacheSummary::read(state_dir) {
        Ok(summary) => cache(&summary, Timestamp::now()),
        // The daemon may be starting, or of an older version.
        Err(error) => finding(
            "cache",
            Need::Soon,
            format!("cannot read it in {}: {error}", state_dir.display()),
        ),
    }
}

fn cache(summary: &CacheSummary, now: Timestamp) -> Finding {
    let CacheSummary {
        pods,
        secrets,
        config_maps,
        runtime_classes,
        incomplete_pods,
        ..
    } = summary;
    let current = format!(
        "pods: {pods}, Secrets: {secrets}, ConfigMaps: {config_maps}, RuntimeClasses: {runtime_classes}"
    );
    let age = SignedDuration::from_secs(now.duration_since(summary.confirmed_at).as_secs().max(0));
    let (need, detail) = match summary.is_online && age < CACHE_AGE_MAX {
        true => (Need::No, format!("up to date ({current})")),
        false => (
            Need::Soon,
            format!("serving without the API, {age:#} old ({current})"),
        ),
    };
    if incomplete_pods.is_empty() {
        return finding("cache", need, detail);
    }
    let names = format!(
        "{} ({})",
        incomplete_pods.len(),
        first_names(incomplete_pods)
    );
    finding(
        "cache",
        Need::Soon,
        format!("{detail}; full, pods that need the API to restart: {names}"),
    )
}

fn observe_disk(dir: &Path) -> Result<Finding> {
    let disk = nix::sys::statvfs::statvfs(dir).with_context(|| dir.display().to_string())?;
    let percent = disk.blocks_available() * 100 / disk.blocks().max(1);
    let need = match DISK_FREE_PERCENT {
        (_, least) if percent < least => Need::Now,
        (little, _) if percent < little => Need::Soon,
        _ => Need::No,
    };
    Ok(finding(
        "disk",
        need,
        format!("{percent}% free in {}", dir.display()),
    ))
}

async fn observe_nodes(server: &Server) -> Result<Finding> {
    let client = server.client().await?;
    let version = client.apiserver_version().await?.git_version;
    Ok(nodes(
        &Api::<core::Node>::all(client)
            .list(&ListParams::default())
            .await?
            .items,
        &version,
    ))
}

fn ca_expiry(subject: &str, lifetime: Lifetime, now: Timestamp) -> Finding {
    let need = match lifetime.ends.duration_since(now) {
        left if left < CA_NOTICE.checked_div(6).unwrap_or_default() => Need::Now,
        left if left < CA_NOTICE => Need::Soon,
        _ => Need::No,
    };
    let detail = format!(
        "expires on {}; not renewed automatically",
        day(lifetime.ends)
    );
    Finding {
        due: Some(lifetime.ends),
        ..finding(subject, need, detail)
    }
}

/// Checks a certificate that its daemon renews automatically.
fn renewable(subject: &str, lifetime: Lifetime, now: Timestamp) -> Finding {
    let latest = lifetime.renew_at(1.0);
    let ends = day(lifetime.ends);
    if now <= latest {
        return finding(
            subject,
            Need::No,
            format!("renews automatically by {}; expires on {ends}", day(latest)),
        );
    }
    let detail = format!(
        "renewal failed; after {ends}, the node needs `skep install node` with a new token"
    );
    Finding {
        due: Some(lifetime.ends),
        ..finding(subject, Need::Now, detail)
    }
}

fn servers(others: &[ServerEntry]) -> Finding {
    let away: Vec<&str> = others
        .iter()
        .filter(|one| !one.is_reachable)
        .map(|one| one.address.as_str())
        .collect();
    match others.len() + 1 {
        _ if !away.is_empty() => finding(
            "servers",
            Need::Now,
            format!("cannot reach {}: see `skep server list`", away.join(", ")),
        ),
        2 => finding(
            "servers",
            Need::Soon,
            "2, and quorum needs both: add a third",
        ),
        count => finding(
            "servers",
            Need::No,
            format!("{count}, of which {} may fail", (count - 1) / 2),
        ),
    }
}

fn nodes(nodes: &[core::Node], server_version: &str) -> Finding {
    let named = |wanted: &dyn Fn(&core::Node) -> bool| {
        let names: Vec<String> = nodes
            .iter()
            .filter(|node| wanted(node))
            .map(|node| node.name_any())
            .collect();
        (!names.is_empty()).then(|| {
            format!(
                "{} of {} ({})",
                names.len(),
                nodes.len(),
                first_names(&names)
            )
        })
    };
    let version = |node: &core::Node| {
        skep_version(&node.status.as_ref()?.node_info.as_ref()?.kubelet_version)
    };
    let own = skep_version(server_version);
    if let Some(names) = named(&|node| readiness(node).is_err()) {
        finding("nodes", Need::Now, format!("not ready: {names}"))
    } else if let Some(names) =
        named(&|node| version(node).is_some_and(|version| Some(version) != own))
    {
        finding(
            "nodes",
            Need::Soon,
            format!("version differs from this server: {names}"),
        )
    } else {
        finding(
            "nodes",
            Need::No,
            format!("{} of {0} are ready", nodes.len()),
        )
    }
}

fn first_names(names: &[String]) -> String {
    let more = if names.len() > NAMES_MAX { ", …" } else { "" };
    format!("{}{more}", names[..names.len().min(NAMES_MAX)].join(", "))
}

fn finding(subject: &str, action_needed: Need, detail: impl Into<String>) -> Finding {
    Finding {
        subject: subject.to_owned(),
        action_needed,
        due: None,
        detail: detail.into(),
    }
}

fn or_failure(subject: &str, found: Result<Finding>) -> Finding {
    found.unwrap_or_else(|error| finding(subject, Need::Now, describe(&error)))
}

fn day(time: Timestamp) -> String {
    time.strftime("%Y-%m-%d").to_string()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::json;

    use super::*;

    fn at(day: &str) -> Timestamp {
        format!("{day}T00:00:00Z").parse().unwrap()
    }

    #[test]
    fn certificates_need_action_only_if_nothing_renews_them() {
        let year = Lifetime {
            begins: at("2030-01-01"),
            ends: at("2031-01-01"),
        };
        for (today, for_ca, for_node) in [
            ("2030-06-01", Need::No, Need::No),
            ("2030-11-01", Need::Soon, Need::No),
            ("2030-12-15", Need::Now, Need::Now),
            ("2031-06-01", Need::Now, Need::Now),
        ] {
            assert_eq!(
                ca_expiry("", year, at(today)).action_needed,
                for_ca,
                "{today}"
            );
            assert_eq!(
                renewable("", year, at(today)).action_needed,
                for_node,
                "{today}"
            );
        }
        assert!(
            text(&[ca_expiry("", year, year.begins)])
                .render(false)
                .contains("by 2031-01-01")
        );
    }

    #[test]
    fn server_count_is_checked_against_quorum() {
        let other = |is_reachable| ServerEntry {
            id: "2".into(),
            address: "a:1".into(),
            role: "voter".into(),
            is_reachable,
        };
        assert_eq!(servers(&[]).detail, "1, of which 0 may fail");
        assert_eq!(servers(&[other(true)]).action_needed, Need::Soon);
        assert_eq!(
            servers(&[other(true), other(true)]).detail,
            "3, of which 1 may fail"
        );
        assert_eq!(
            servers(&[other(true), other(false)]).action_needed,
            Need::Now
        );
    }

    #[test]
    fn nodes_that_are_not_ready_or_behind_are_named() {
        let node = |name: &str, ready: &str, version: &str| -> core::Node {
            let info = json!({"kubeletVersion": format!("v1.37.0+skep.{version}")});
            let status =
                json!({"conditions": [{"type": "Ready", "status": ready}], "nodeInfo": info});
            skep_codec::from_value(json!({"metadata": {"name": name}, "status": status})).unwrap()
        };
        let check =
            |second| nodes(&[node("a", "True", "0.2.0"), second], "v1.37.0+skep.0.2.0").detail;
        assert_eq!(check(node("b", "True", "0.2.0")), "2 of 2 are ready");
        assert_eq!(
            check(node("b", "True", "0.1.0")),
            "version differs from this server: 1 of 2 (b)"
        );
        assert_eq!(
            check(node("b", "Unknown", "0.2.0")),
            "not ready: 1 of 2 (b)"
        );
    }
}
