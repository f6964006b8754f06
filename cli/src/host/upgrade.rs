//! `skep upgrade`: switches the daemons to another binary, and rolls back on failure.

mod cluster;
mod remote;

use std::cell::Cell;
use std::fs;
use std::io::Write as _;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::{Context as _, Result, ensure};
use nix::fcntl::{AT_FDCWD, RenameFlags, renameat2};
use semver::Version;

use super::daemon::{Daemon, has_systemd};
use super::machine::{Server, Wait, client};
use super::plan::{Confirmation, Plan};
use super::{BINARY, Machine, OWN_BINARY, PREVIOUS, Record};
use super::{
    drain, if_found, is_installed_binary, lock, open, output, remove, skep_version, version, write,
};
use crate::settings::block_on;

/// Holds the new binary before the swap, and then the previous one that it displaces, until the new
/// one is ready.
const SPARE: &str = "/opt/skep/skep.spare";
/// Relative to the server's state directory. Only root can access `upgrade/`.
const SNAPSHOT: &str = "upgrade/before.snapshot";

const EXAMPLES: &str = "\
Examples:
  apt-get install ./skep.deb && skep upgrade      this machine; upgrade servers first
  skep upgrade --cluster --ssh 'ssh -l admin'     all machines
  skep upgrade --binary ./skep --dry-run
  skep upgrade --rollback";

#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// Path to the new binary [default: this one]. With --cluster, one for each architecture.
    #[arg(long, value_name = "FILE")]
    binary: Vec<PathBuf>,
    /// Roll back to the binary from before the last upgrade. With --cluster, on the machines that
    /// run the new binary, nodes first.
    #[arg(long)]
    rollback: bool,
    /// Drain the node first. Without this flag, its pods keep running.
    #[arg(long)]
    drain: bool,
    /// The admin kubeconfig for --drain and --cluster [default: the kubeconfig of this machine's
    /// server].
    #[arg(long, env = "KUBECONFIG", value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// Continue even if the cluster is unhealthy or its servers are older. Skips the snapshot.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    wait: Wait,
    #[command(flatten)]
    confirmation: Confirmation,
    #[command(flatten)]
    all: cluster::Args,
}

pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    if args.all.cluster {
        ensure!(
            !args.rollback || !args.drain,
            "--cluster --rollback does not support --drain"
        );
        return cluster::run(args);
    }
    let record = Record::read()?;
    let _lock = lock()?;
    let new = args.new_binary()?;
    let is_same = is_installed_binary(&new)?;
    let is_current = |daemon: Daemon| {
        daemon
            .process()
            .ok()
            .flatten()
            .is_some_and(|one| one.runs_installed_binary())
    };
    if is_same && Daemon::installed(record.has_server, record.has_node).all(is_current) {
        if !args.force {
            block_on(check_daemons(&record.machine()?))?;
        }
        println!("The daemons already run this binary.");
        return Ok(ExitCode::SUCCESS);
    }
    let machine = record.machine()?;
    let from = version(Path::new(BINARY))?;
    let to = version(&new)?;
    check_version(&from).and(check_version(&to))?;
    output(Command::new(&new).args(["config", "check"]))
        .context("the new binary rejects the settings")?;
    if !args.force && !args.rollback {
        block_on(check_cluster(&machine, &to))
            .context("nothing was changed (--force skips this check)")?;
    }

    let is_replaced = Cell::new(false);
    let timeout = args.wait.timeout;
    let mut plan = Plan::default();
    // An interrupted upgrade has saved it already.
    let needs_snapshot = !args.force && !args.rollback && !is_same;
    let server = machine
        .server
        .as_ref()
        .filter(|server| server.has_own_store() && needs_snapshot);
    if let Some(server) = server {
        let file = server.options.state_dir.join(SNAPSHOT);
        plan.add_async(
            format!("save the store to {}", file.display()),
            save_snapshot(server, file),
        );
    }
    let drained = args.plan_drain(&mut plan, &machine)?;
    if !is_same {
        plan.add(
            format!("replace {BINARY} ({from}) with {} ({to})", new.display()),
            || {
                write(SPARE, open(&new)?, 0o755)?;
                exchange(SPARE, BINARY)?;
                if Path::new(PREVIOUS).exists() {
                    exchange(SPARE, PREVIOUS)?;
                } else {
                    fs::rename(SPARE, PREVIOUS)?;
                }
                is_replaced.set(true);
                Ok(())
            },
        );
    }
    // The new binary may ship different unit files.
    if has_systemd() && args.binary.is_empty() && !args.rollback {
        plan.add("update the units", || {
            machine.daemons().try_for_each(Daemon::enable)
        });
    }
    machine.plan_restart(&mut plan, timeout);
    if !is_same || Path::new(SPARE).exists() {
        plan.add(
            "keep the old binary for --rollback; roll back immediately if a step fails",
            || remove(SPARE),
        );
    }
    if !plan.propose(&args.confirmation)? {
        return Ok(ExitCode::SUCCESS);
    }
    let mut outcome = plan.apply();
    if let (Err(error), true) = (&outcome, is_replaced.get()) {
        // Roll back even if the terminal is gone.
        let _ = writeln!(std::io::stderr(), "skep: {}", crate::describe(error));
        roll_back(&machine, args).context(
            "rollback also failed; see docs/guides/operations/upgrades.md, \"Rolling back\"",
        )?;
        outcome = Err(anyhow::anyhow!(
            "upgrade failed; rolled back to the old binary ({from})"
        ));
    }
    if let Some((kubeconfig, node)) = drained {
        block_on(async { drain::uncordon(client(kubeconfig).await?, node).await })
            .context("uncordon the node")?;
    }
    outcome
        .inspect(|()| println!("\nThe daemons run {to}."))
        .map(|()| ExitCode::SUCCESS)
}

/// Refuses the builds before the first release, which all have one version (ADR 362).
fn check_version(version: &Version) -> Result<()> {
    ensure!(
        *version > Version::new(0, 1, 0),
        "Skep {version} is too old: use Skep 0.2 to upgrade from it or roll back to it"
    );
    Ok(())
}

impl Args {
    fn new_binary(&self) -> Result<PathBuf> {
        ensure!(
            self.binary.len() <= 1,
            "more than one --binary needs --cluster"
        );
        if self.rollback {
            ensure!(self.binary.is_empty(), "--rollback takes no --binary");
            ensure!(Path::new(PREVIOUS).exists(), "no upgrade to roll back");
            return Ok(PREVIOUS.into());
        }
        let path = self
            .binary
            .first()
            .map_or(Path::new(OWN_BINARY), PathBuf::as_path);
        path.canonicalize()
            .with_context(|| format!("find {}", path.display()))
    }

    /// Returns the kubeconfig and the node's name, if the node is to be uncordoned afterwards.
    fn plan_drain<'a>(
        &'a self,
        plan: &mut Plan<'a>,
        machine: &'a Machine,
    ) -> Result<Option<(&'a Path, &'a str)>> {
        let Some(node) = machine.node.as_ref().filter(|_| self.drain) else {
            return Ok(None);
        };
        let own = machine
            .server
            .as_ref()
            .map(|server| server.kubeconfig.as_path());
        let kubeconfig = self
            .kubeconfig
            .as_deref()
            .or(own)
            .context("--drain needs an administrator's --kubeconfig")?;
        let name = node.options.name.as_str();
        let was_cordoned = block_on(async { drain::check(client(kubeconfig).await?, name).await })?;
        plan.add_async(
            format!("cordon {name} during the upgrade, and evict its pods"),
            async move { drain::drain(client(kubeconfig).await?, name, self.wait.timeout).await },
        );
        Ok((!was_cordoned).then_some((kubeconfig, name)))
    }
}

/// Checks cluster health. An already unhealthy daemon would make the new binary look broken, and
/// while another server is down, the store may need this one for quorum.
async fn check_cluster(machine: &Machine, new: &Version) -> Result<()> {
    check_daemons(machine).await?;
    if let Some(server) = &machine.server {
        for other in server.members().await?.1 {
            ensure!(
                other.is_reachable,
                "the server at {} is unreachable",
                other.address
            );
        }
    } else if let Some(node) = &machine.node
        && let Some(servers) = skep_version(&node.client().await?.1)
    {
        ensure!(
            *new <= servers,
            "a node must not be newer than its servers, which run {servers}: upgrade them first"
        );
    }
    Ok(())
}

async fn check_daemons(machine: &Machine) -> Result<()> {
    for daemon in machine.daemons() {
        machine
            .check(daemon, None)
            .await
            .with_context(|| format!("{daemon} is not ready"))?;
    }
    Ok(())
}

async fn save_snapshot(server: &Server, file: PathBuf) -> Result<()> {
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(file.parent().unwrap_or(&file))?;
    let socket = format!(
        "unix://{}",
        skep_server::store_socket(&server.options.state_dir).display()
    );
    let member = skep_etcd::connect(&socket, &skep_etcd::Credentials::default())?;
    skep_etcd::snapshot::save(member, &file).await?;
    Ok(())
}

/// Swaps the binaries atomically, so that a crash always leaves a complete one in place.
fn exchange(one: &str, other: &str) -> Result<()> {
    renameat2(AT_FDCWD, one, AT_FDCWD, other, RenameFlags::RENAME_EXCHANGE)
        .context("exchange the binaries")
}

fn roll_back(machine: &Machine, args: &Args) -> Result<()> {
    let mut plan = Plan::default();
    plan.add("restore the old binary", || {
        fs::rename(PREVIOUS, BINARY)?;
        Ok(if_found(fs::rename(SPARE, PREVIOUS)).map(drop)?)
    });
    machine.plan_restart(&mut plan, args.wait.timeout);
    plan.apply()
}
