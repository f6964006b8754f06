//! Commands that manage the Skep installation on this machine (ADR 285).
//!
//! The daemons run a copy of this binary, which only `skep install` and `skep upgrade` change. Each
//! command builds a [`plan::Plan`] without side effects, prints it, and then applies it.

pub(crate) mod check;
mod daemon;
pub(crate) mod doctor;
mod drain;
mod environment;
pub(crate) mod firewall;
pub(crate) mod install;
mod interfaces;
mod machine;
mod plan;
mod plugin;
pub(crate) mod restart;
pub(crate) mod status;
pub(crate) mod uninstall;
pub(crate) mod upgrade;

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use nix::fcntl::{Flock, FlockArg};
use serde::{Deserialize, Serialize};

use self::environment::load_environment;
use self::machine::Machine;
use crate::config::{self, Config};
use crate::subprocess::output;

const DIR: &str = "/opt/skep";
/// The binary that the daemons run.
const BINARY: &str = "/opt/skep/skep";
/// The binary from before the last upgrade.
const PREVIOUS: &str = "/opt/skep/skep.previous";
const RECORD: &str = "/opt/skep/installed.json";
/// Environment variables for the daemons, one `NAME=VALUE` per line.
const ENVIRONMENT: &str = "/etc/skep/environment";
/// The running binary, even if its file has been replaced.
const OWN_BINARY: &str = "/proc/self/exe";

/// The default user that the server runs as.
const USER: &str = "skep";

/// The record of the changes made by `skep install`.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Record {
    has_server: bool,
    has_node: bool,
    /// Whether the installation created [`USER`].
    #[serde(default)]
    owns_user: bool,
    /// The sysctls that a node changes, with their original values.
    sysctls: skep_cni::Sysctls,
}

impl Record {
    fn find() -> Result<Option<Self>> {
        ensure!(
            nix::unistd::geteuid().is_root(),
            "this command requires root: run it with sudo"
        );
        load_environment()?;
        let text = if_found(fs::read(RECORD)).with_context(|| format!("read {RECORD}"))?;
        text.map(|text| serde_json::from_slice(&text).with_context(|| format!("parse {RECORD}")))
            .transpose()
    }

    fn read() -> Result<Self> {
        Record::find()?.context("Skep is not installed on this machine: see `skep install --help`")
    }

    /// Returns the daemons with their current configuration.
    fn machine(&self) -> Result<Machine> {
        let config = Config::read(Path::new(config::PATH))?;
        Machine::new(&config, self.has_server, self.has_node).context(config::PATH)
    }
}

/// The admin kubeconfig of this machine's server, if it has one and the caller is root.
pub(crate) fn admin_kubeconfig() -> Result<Option<PathBuf>> {
    if !nix::unistd::geteuid().is_root() || !Path::new(RECORD).exists() {
        return Ok(None);
    }
    let server: crate::server::Args =
        Config::read(Path::new(config::PATH))?.parse("server", &[])?;
    Ok(Some(server.kubeconfig()).filter(|path| path.exists()))
}

fn user_exists() -> Result<bool> {
    Ok(nix::unistd::User::from_name(USER)
        .with_context(|| format!("look up the user {USER}"))?
        .is_some())
}

/// Locks the installation against other commands until the guard is dropped.
fn lock() -> Result<Flock<File>> {
    fs::create_dir_all(DIR).with_context(|| format!("create {DIR}"))?;
    let dir = File::open(DIR).with_context(|| format!("open {DIR}"))?;
    Flock::lock(dir, FlockArg::LockExclusiveNonblock)
        .ok()
        .context("another command is changing this installation")
}

/// Writes a file atomically.
fn write(path: impl AsRef<Path>, mut content: impl Read, mode: u32) -> Result<()> {
    let path = path.as_ref();
    let dir = path.parent().map_or(Ok(()), fs::create_dir_all);
    dir.and_then(|()| {
        skep_durable::write_with(path, mode, |file| io::copy(&mut content, file).map(drop))
    })
    .with_context(|| format!("write {}", path.display()))
}

fn open(path: impl AsRef<Path>) -> Result<File> {
    File::open(&path).with_context(|| format!("open {}", path.as_ref().display()))
}

/// Removes a file or a directory tree. A missing path is not an error.
fn remove(path: impl AsRef<Path>) -> Result<()> {
    let path = path.as_ref();
    let removed = if path.is_dir() {
        fs::remove_dir_all(path)
    } else {
        fs::remove_file(path)
    };
    if_found(removed)
        .map(drop)
        .with_context(|| format!("remove {}", path.display()))
}

fn if_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

/// Whether this file is identical to the installed binary.
fn is_installed_binary(path: impl AsRef<Path>) -> Result<bool> {
    let mut installed = open(BINARY)?;
    let mut other = open(path)?;
    let mut left = installed.metadata()?.len();
    let mut is_same = left == other.metadata()?.len();
    let mut ours = vec![0; 1 << 20];
    let mut theirs = vec![0; 1 << 20];
    while is_same && left > 0 {
        let len = left.min(1 << 20) as usize;
        installed.read_exact(&mut ours[..len])?;
        other.read_exact(&mut theirs[..len])?;
        is_same = ours[..len] == theirs[..len];
        left -= len as u64;
    }
    Ok(is_same)
}

fn version(binary: &Path) -> Result<semver::Version> {
    let text = output(std::process::Command::new(binary).arg("--version"))?;
    let version = text
        .trim()
        .strip_prefix("skep ")
        .and_then(|version| version.parse().ok());
    version.with_context(|| format!("{} is not a Skep binary", binary.display()))
}

/// Extracts Skep's version from a Kubernetes version such as `v1.37.0+skep.0.1.0`.
fn skep_version(kubernetes: &str) -> Option<semver::Version> {
    kubernetes.split_once("+skep.")?.1.parse().ok()
}
