//! Finds and removes what an earlier kube-proxy left in the kernel.
//!
//! Uses the command-line tools of iptables, nftables and IPVS, in the caller's network namespace. A
//! missing tool is only an error if there is something to remove with it.

mod iptables;

use std::io::Write as _;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, bail, ensure};

/// The interface that holds the Services' addresses in IPVS mode.
const IPVS_INTERFACE: &str = "kube-ipvs0";
/// Name prefixes of kube-proxy's ipsets. IPv6 names also contain `6-`.
const SETS: [&str; 8] = [
    "KUBE-LOOP-BACK",
    "KUBE-CLUSTER-IP",
    "KUBE-EXTERNAL-IP",
    "KUBE-LOAD-BALANCER",
    "KUBE-NODE-PORT",
    "KUBE-HEALTH-CHECK-NODE-PORT",
    "KUBE-IPVS-IPS",
    "KUBE-6-",
];
/// Each address family has its own binary and kernel tables.
const FAMILIES: [&str; 2] = ["iptables", "ip6tables"];

/// Removes the chains, tables, sets and the interface of an earlier kube-proxy in any mode. Returns
/// one line for each removed thing. Keeps what the kubelet and network plugins created.
///
/// # Errors
/// A required tool is missing or fails.
pub fn remove_kube_proxy() -> Result<Vec<String>> {
    let mut removed = Vec::new();
    for family in FAMILIES {
        for backend in backends(family) {
            removed.extend(
                remove_chains(&backend)
                    .with_context(|| format!("remove the chains of {backend}"))?,
            );
        }
    }
    removed.extend(remove_tables().context("remove the tables of nftables")?);
    removed.extend(remove_ipvs().context("remove the virtual servers of IPVS")?);
    removed.extend(remove_sets().context("remove the sets of IPVS mode")?);
    Ok(removed)
}

/// The binaries for the two iptables backends. Reading the legacy backend would create its tables,
/// so it is skipped if there are none.
fn backends(family: &str) -> Vec<String> {
    let legacy = format!("{family}-legacy");
    let nft = format!("{family}-nft");
    let mut backends = Vec::new();
    if is_installed(&format!("{nft}-save")) {
        backends.push(nft);
    } else if is_installed(&format!("{family}-save")) {
        backends.push(family.to_owned());
    }
    let names = if family == "iptables" {
        "ip_tables_names"
    } else {
        "ip6_tables_names"
    };
    let value =
        std::fs::read_to_string(Path::new("/proc/thread-self/net").join(names)).unwrap_or_default();
    if !value.trim().is_empty() && is_installed(&format!("{legacy}-save")) {
        backends.push(legacy);
    }
    backends
}

fn remove_chains(backend: &str) -> Result<Vec<String>> {
    let saved = run(&format!("{backend}-save"), &[], "")?;
    let removal = iptables::removal(&saved);
    if removal.script.is_empty() {
        return Ok(Vec::new());
    }
    run(
        &format!("{backend}-restore"),
        &["--noflush"],
        &removal.script,
    )?;
    let told = |(table, chains, rules): &(String, usize, usize)| {
        format!("{backend}: {chains} chains and {rules} rules that jump to them, table {table}")
    };
    Ok(removal.tables.iter().map(told).collect())
}

/// Removes the tables of nftables mode.
fn remove_tables() -> Result<Vec<String>> {
    if !is_installed("nft") {
        return Ok(Vec::new());
    }
    let tables = run("nft", &["list", "tables"], "")?;
    let own = tables
        .lines()
        .filter_map(|line| line.trim().strip_prefix("table "));
    let mut removed = Vec::new();
    for table in own.filter(|table| matches!(*table, "ip kube-proxy" | "ip6 kube-proxy")) {
        run("nft", &["-f", "-"], &format!("delete table {table}\n"))?;
        removed.push(format!("nftables: table {table}"));
    }
    Ok(removed)
}

fn remove_ipvs() -> Result<Vec<String>> {
    if nix::net::if_::if_nametoindex(IPVS_INTERFACE).is_err() {
        return Ok(Vec::new());
    }
    let mut removed = Vec::new();
    // Only if that interface shows that the sets belong to kube-proxy.
    if Path::new("/proc/thread-self/net/ip_vs").exists() {
        ensure!(
            is_installed("ipvsadm"),
            "ipvsadm is not installed: apt-get install ipvsadm"
        );
        run("ipvsadm", &["--clear"], "")?;
        removed.push("IPVS: all virtual servers".to_owned());
    }
    run("ip", &["link", "delete", IPVS_INTERFACE], "")?;
    removed.push(format!("IPVS: interface {IPVS_INTERFACE}"));
    Ok(removed)
}

fn remove_sets() -> Result<Vec<String>> {
    if !is_installed("ipset") {
        return Ok(Vec::new());
    }
    let mut removed = Vec::new();
    for set in run("ipset", &["list", "-name"], "")?.lines() {
        if SETS.iter().any(|prefix| set.starts_with(prefix)) {
            run("ipset", &["destroy", set], "")?;
            removed.push(format!("ipset: {set}"));
        }
    }
    Ok(removed)
}

fn is_installed(binary: &str) -> bool {
    crate::preflight::is_installed(binary)
}

/// Runs a tool and returns its output.
fn run(binary: &str, args: &[&str], input: &str) -> Result<String> {
    let mut child = Command::new(binary)
        .args(args)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .with_context(|| format!("start {binary}"))?;
    let written = child
        .stdin
        .take()
        .context("the child's standard input is not a pipe")?
        .write_all(input.as_bytes());
    let output = child
        .wait_with_output()
        .with_context(|| format!("wait for {binary}"))?;
    if !output.status.success() {
        bail!(
            "{binary} {}: {}",
            args.join(" "),
            String::from_utf8_lossy(&output.stderr).trim()
        );
    }
    written.with_context(|| format!("write to {binary}"))?;
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
