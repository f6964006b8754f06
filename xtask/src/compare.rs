//! Compares Skep with the software that it replaces.

mod programs;

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context as _, Result};

use crate::{build, paths, shell};

/// The newest CoreDNS that conda-forge has.
const COREDNS: &str = "1.8.4";
const GO: &str = "1.26.3";

#[derive(clap::Subcommand)]
pub(crate) enum Peer {
    /// Record CoreDNS's answers for every record type at every form of name, and compare Skep's
    /// with them, also through glibc, musl and Go. Needs root and micromamba.
    Dns,
    /// Run statsd, syslog, QUIC and a transparent proxy from Debian's packages through rollouts of
    /// their backends.
    Programs,
}

pub(crate) fn run(peer: &Peer) -> Result<()> {
    match peer {
        Peer::Dns => dns(),
        Peer::Programs => programs::run(),
    }
}

fn dns() -> Result<()> {
    let (coredns, go) = (install("coredns", COREDNS, "coredns")?, install("go-nocgo", GO, "go")?);
    build::prepare()?;
    let test = ["test", "--locked", "--package", "skep-dns", "--lib", "resolver::coredns"];
    shell::run(shell::cargo().args(test).env("SKEP_COREDNS", coredns).env("SKEP_GO", go))
}

/// Installs a package of conda-forge, unless it is cached. Returns the path of one of its binaries.
fn install(package: &str, version: &str, binary: &str) -> Result<PathBuf> {
    let prefix = paths::cache().join(format!("tools/{package}-{version}"));
    let binary = prefix.join("bin").join(binary);
    if !binary.exists() {
        let mut conda = Command::new("micromamba");
        conda.args(["create", "--quiet", "--yes", "--override-channels", "--channel", "conda-forge", "--prefix"]);
        conda.arg(&prefix).arg(format!("{package}=={version}"));
        shell::run(&mut conda).with_context(|| format!("install {package}"))?;
    }
    Ok(binary)
}
