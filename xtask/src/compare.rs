//! Compares Skep with the software that it replaces.

use std::process::Command;

use anyhow::{Context as _, Result};

use crate::{build, paths, shell};

/// The newest CoreDNS that conda-forge has.
const COREDNS: &str = "1.8.4";

#[derive(clap::Subcommand)]
pub(crate) enum Peer {
    /// Record CoreDNS's answers for every record type at every form of name, and compare Skep's
    /// with them. Needs micromamba.
    Dns,
}

pub(crate) fn run(peer: &Peer) -> Result<()> {
    match peer {
        Peer::Dns => dns(),
    }
}

fn dns() -> Result<()> {
    let prefix = paths::cache().join(format!("tools/coredns-{COREDNS}"));
    let binary = prefix.join("bin/coredns");
    if !binary.exists() {
        let mut conda = Command::new("micromamba");
        conda.args(["create", "--quiet", "--yes", "--override-channels", "--channel", "conda-forge", "--prefix"]);
        shell::run(conda.arg(&prefix).arg(format!("coredns=={COREDNS}"))).context("install CoreDNS")?;
    }
    build::prepare()?;
    let test = ["test", "--locked", "--package", "skep-dns", "--lib", "resolver::coredns"];
    shell::run(shell::cargo().args(test).env("SKEP_COREDNS", binary))
}
