//! Compares Skep with the software that it replaces.

mod clients;
mod node;
mod programs;
mod services;

use std::path::PathBuf;
use std::process::Command;

use anyhow::Result;

use crate::build::Profile;
use crate::steps::step;
use crate::{build, debian, paths, shell, tools};

/// The newest CoreDNS that conda-forge has.
pub(crate) const COREDNS: &str = "1.8.4";
const GO: &str = "1.26.3";
/// The newest Kubernetes that conda-forge has.
pub(crate) const KUBERNETES: &str = "1.34.3";

#[derive(clap::Subcommand)]
pub(crate) enum Peer {
    /// Send the same requests to Skep and to kube-apiserver, and compare the responses and the
    /// stored objects. Needs root and micromamba.
    #[command(disable_help_flag = true)]
    Api {
        /// The comparison's own options.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        rest: Vec<String>,
    },
    /// Run the commands of docs/getting-started/existing-clusters.md in clusters of upstream's
    /// binaries, under load. Needs root and micromamba.
    Chart,
    /// Record CoreDNS's answers for every record type at every form of name, and compare Skep's
    /// with them, also through glibc, musl and Go. Needs root and micromamba.
    Dns,
    /// Run the client libraries of Python, Ansible, Ruby, JavaScript and Java against a cluster.
    /// Needs root, micromamba and a JDK.
    Clients(clients::Args),
    /// Run the same pods under Skep and a kubelet, and compare their OCI specs, what their
    /// containers see, their status and their events, and the nodes' files, mounts and cgroups.
    /// Then run histories of image pulls with failures, rotations, outages and restarts. Needs root
    /// and micromamba.
    Node {
        /// `layout`, `pods`, `stats`, or names from xtask/src/compare/node/histories.yaml
        /// [default: all].
        parts: Vec<String>,
    },
    /// Run statsd, syslog, QUIC and a transparent proxy from Debian's packages through rollouts of
    /// their backends.
    Programs,
    /// Record what clients and backends see behind kube-proxy, and compare what they see on Skep
    /// with it: for single connections, and in random histories of traffic and changes. Needs root,
    /// micromamba, nftables and iptables.
    Services(services::Args),
}

pub(crate) fn run(peer: &Peer) -> Result<()> {
    match peer {
        Peer::Api { rest } => api(rest),
        Peer::Chart => crate::upstream::test_chart(),
        Peer::Dns => dns(),
        Peer::Clients(args) => clients::run(args),
        Peer::Node { parts } => node::run(
            &install("kubernetes-node", KUBERNETES, "bin/kubelet")?,
            parts,
        ),
        Peer::Programs => programs::run(),
        Peer::Services(args) => services::run(args),
    }
}

fn api(rest: &[String]) -> Result<()> {
    const BINARY: &str = "skep-compare-api";
    let apiserver = install("kubernetes-server", KUBERNETES, "bin/kube-apiserver")?;
    build::binaries(Profile::Dev, &[BINARY, "skep"])?;
    let mut command = Command::new(build::binary(BINARY, Profile::Dev));
    command
        .arg("--skep")
        .arg(build::skep(Profile::Dev))
        .arg("--apiserver")
        .arg(apiserver);
    shell::run(command.arg("--etcd").arg(debian::etcd()?).args(rest))
}

fn dns() -> Result<()> {
    let coredns = install("coredns", COREDNS, "bin/coredns")?;
    let go = install("go-nocgo", GO, "bin/go")?;
    build::prepare()?;
    let test = [
        "test",
        "--locked",
        "--package",
        "skep-dns",
        "--lib",
        "resolver::coredns",
    ];
    shell::run(
        shell::cargo()
            .args(test)
            .env("SKEP_COREDNS", coredns)
            .env("SKEP_GO", go),
    )
}

/// Installs a package of conda-forge, unless it is cached. Returns the path of one of its binaries.
fn install(package: &str, version: &str, binary: &str) -> Result<PathBuf> {
    let prefix = paths::cache().join(format!("tools/{package}-{version}"));
    let binary = prefix.join(binary);
    if !binary.exists() {
        step(&format!("install {package}"), || {
            tools::conda(&prefix, &[&format!("{package}=={version}")])
        })?;
    }
    Ok(binary)
}
