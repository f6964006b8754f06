//! `skep upgrade`: switches the daemons to another binary, and rolls back on failure.

use std::cell::Cell;
use std::fs;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::{Context as _, Result, ensure};
use nix::fcntl::{AT_FDCWD, RenameFlags, renameat2};
use semver::Version;

use super::daemon::{Daemon, has_systemd};
use super::machine::{Server, Wait, client};
use super::plan::{Consent, Plan};
use super::{BINARY, Machine, OWN_BINARY, PREVIOUS, Record};
use super::{drain, is_installed_binary, lock, open, output, remove, skep_version, write};
use crate::settings::block_on;

/// Holds the new binary before the swap, then the old one until the new one is ready.
const SPARE: &str = "/opt/skep/skep.spare";
/// Relative to the server's state directory. Only root can access `upgrade/`.
const SNAPSHOT: &str = "upgrade/before.snapshot";

const EXAMPLES: &str = "\
Examples:
  apt-get install ./skep.deb && skep upgrade      one machine at a time, servers first
  skep upgrade --binary ./skep --dry-run
  skep upgrade --rollback";

#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// Path to the new binary [default: this one].
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
    /// Roll back to the binary from before the last upgrade.
    #[arg(long, conflicts_with = "binary")]
    rollback: bool,
    /// Drain the node first. Without this flag, its pods keep running.
    #[arg(long)]
    drain: bool,
    /// The admin kubeconfig for --drain [default: the kubeconfig of this machine's server].
    #[arg(long, env = "KUBECONFIG", value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// Continue even if the cluster is unhealthy or its servers are older. Skips the snapshot.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    wait: Wait,
    #[command(flatten)]
    consent: Consent,
}

pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    let machine = Record::read()?.machine()?;
    let _lock = lock()?;
    let new = args.new_binary()?;
    let is_same = is_installed_binary(&new)?;
    let is_current = |daemon: Daemon| daemon.process().ok().flatten().is_some_and(|one| one.runs_installed_binary());
    if is_same && machine.daemons().all(is_current) {
        println!("The daemons already run this binary.");
        return Ok(ExitCode::SUCCESS);
    }
    let (from, to) = (version(Path::new(BINARY))?, version(&new)?);
    output(Command::new(&new).args(["config", "check"])).context("the new binary rejects the settings")?;
    if !args.force && !args.rollback {
        block_on(check_cluster(&machine, &to)).context("nothing was changed (--force skips this check)")?;
    }

    let (is_replaced, timeout) = (Cell::new(false), args.wait.timeout);
    let mut plan = Plan::default();
    let server = machine.server.as_ref().filter(|server| server.has_own_store() && !args.force && !args.rollback);
    if let Some(server) = server {
        let file = server.options.state_dir.join(SNAPSHOT);
        plan.add_async(format!("save the store to {}", file.display()), save_snapshot(server, file));
    }
    let drained = args.plan_drain(&mut plan, &machine)?;
    if !is_same {
        plan.add(format!("replace {BINARY} ({from}) with {} ({to})", new.display()), || {
            write(SPARE, open(&new)?, 0o755)?;
            exchange().map(|()| is_replaced.set(true))
        });
    }
    // The new binary may ship different unit files.
    if has_systemd() && args.binary.is_none() && !args.rollback {
        plan.add("update the units", || machine.daemons().try_for_each(Daemon::enable));
    }
    machine.plan_restart(&mut plan, timeout);
    // An interrupted upgrade left the old binary there.
    if !is_same || Path::new(SPARE).exists() {
        plan.add("keep the old binary for --rollback; roll back immediately if a step fails", || {
            Ok(fs::rename(SPARE, PREVIOUS)?)
        });
    }
    if !plan.propose(&args.consent)? {
        return Ok(ExitCode::SUCCESS);
    }
    let mut outcome = plan.apply();
    if let (Err(error), true) = (&outcome, is_replaced.get()) {
        eprintln!("skep: {}", crate::describe(error));
        roll_back(&machine, args).context("rollback also failed; see docs/operate.md, \"Rolling back\"")?;
        outcome = Err(anyhow::anyhow!("upgrade failed; rolled back to the old binary ({from})"));
    }
    if let Some((kubeconfig, node)) = drained {
        block_on(async { drain::uncordon(client(kubeconfig).await?, node).await }).context("uncordon the node")?;
    }
    outcome.inspect(|()| println!("\nThe daemons run {to}.")).map(|()| ExitCode::SUCCESS)
}

impl Args {
    fn new_binary(&self) -> Result<PathBuf> {
        if self.rollback {
            ensure!(Path::new(PREVIOUS).exists(), "no upgrade to roll back");
            return Ok(PREVIOUS.into());
        }
        let path = self.binary.as_deref().unwrap_or(Path::new(OWN_BINARY));
        path.canonicalize().with_context(|| format!("find {}", path.display()))
    }

    /// Returns the kubeconfig and the node's name, if the node is to be uncordoned afterwards.
    fn plan_drain<'a>(&'a self, plan: &mut Plan<'a>, machine: &'a Machine) -> Result<Option<(&'a Path, &'a str)>> {
        let Some(node) = machine.node.as_ref().filter(|_| self.drain) else { return Ok(None) };
        let own = machine.server.as_ref().map(|server| server.kubeconfig.as_path());
        let kubeconfig = self.kubeconfig.as_deref().or(own).context("--drain needs an administrator's --kubeconfig")?;
        let name = node.options.name.as_str();
        let was_cordoned = block_on(async { drain::check(client(kubeconfig).await?, name).await })?;
        plan.add_async(format!("cordon {name} during the upgrade, and evict its pods"), async move {
            drain::drain(client(kubeconfig).await?, name, self.wait.timeout).await
        });
        Ok((!was_cordoned).then_some((kubeconfig, name)))
    }
}

fn version(binary: &Path) -> Result<Version> {
    let text = output(Command::new(binary).arg("--version"))?;
    let version = text.trim().strip_prefix("skep ").and_then(|version| version.parse().ok());
    version.with_context(|| format!("{} is not a Skep binary", binary.display()))
}

/// Checks cluster health. An already unhealthy daemon would make the new binary look broken, and
/// while another server is down, the store may need this one for quorum.
async fn check_cluster(machine: &Machine, new: &Version) -> Result<()> {
    for daemon in machine.daemons() {
        machine.check(daemon, None).await.with_context(|| format!("{daemon} is not ready"))?;
    }
    if let Some(server) = &machine.server {
        for other in server.members().await?.1 {
            ensure!(other.is_reachable, "the server at {} is unreachable", other.address);
        }
    } else if let Some(node) = &machine.node
        && let Some(servers) = skep_version(&node.client().await?.1)
    {
        ensure!(*new <= servers, "a node must not be newer than its servers, which run {servers}: upgrade them first");
    }
    Ok(())
}

async fn save_snapshot(server: &Server, file: PathBuf) -> Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(file.parent().unwrap_or(&file))?;
    let socket = format!("unix://{}", skep_server::store_socket(&server.options.state_dir).display());
    let member = skep_etcd::connect(&socket, &skep_etcd::Credentials::default())?;
    skep_etcd::snapshot::save(member, &file).await?;
    Ok(())
}

/// Swaps the binaries atomically, so that a crash always leaves a complete one in place.
fn exchange() -> Result<()> {
    renameat2(AT_FDCWD, SPARE, AT_FDCWD, BINARY, RenameFlags::RENAME_EXCHANGE).context("exchange the binaries")
}

fn roll_back(machine: &Machine, args: &Args) -> Result<()> {
    let mut plan = Plan::default();
    plan.add("restore the old binary", || exchange().and_then(|()| remove(SPARE)));
    machine.plan_restart(&mut plan, args.wait.timeout);
    plan.apply()
}
