//! `skep upgrade`: lets the daemons run another program, and goes back if it does not work.

use std::cell::Cell;
use std::fs;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::{Context as _, Result, ensure};
use nix::fcntl::{AT_FDCWD, RenameFlags, renameat2};
use semver::Version;

use super::daemon::{Daemon, has_systemd};
use super::machine::{Patience, Server, client};
use super::plan::{Consent, Plan};
use super::{Machine, OWN_PROGRAM, PREVIOUS, PROGRAM, Record};
use super::{drain, is_installed_program, lock, open, output, remove, skep_version, write};
use crate::settings::block_on;

/// The new program until it is in its place, and then the old one until the new one works.
const SPARE: &str = "/opt/skep/skep.spare";
/// In the server's state directory. Only root may enter its directory.
const SNAPSHOT: &str = "upgrade/before.snapshot";

const EXAMPLES: &str = "\
Examples:
  apt-get install ./skep.deb && skep upgrade      one machine after the other, servers first
  skep upgrade --binary ./skep --dry-run
  skep upgrade --rollback";

#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// The new program [default: this one].
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
    /// Go back to the program from before the last upgrade.
    #[arg(long, conflicts_with = "binary")]
    rollback: bool,
    /// Move the pods to other nodes first. Without this, they keep running here.
    #[arg(long)]
    drain: bool,
    /// An administrator's kubeconfig, for --drain [default: that of this machine's server].
    #[arg(long, env = "KUBECONFIG", value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// Go on although the cluster is not healthy, or its servers are older. Saves no snapshot.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    patience: Patience,
    #[command(flatten)]
    consent: Consent,
}

pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    let machine = Record::read()?.machine()?;
    let _lock = lock()?;
    let new = args.new_program()?;
    let is_same = is_installed_program(&new)?;
    let is_current = |daemon: Daemon| daemon.process().ok().flatten().is_some_and(|one| one.runs_installed_program());
    if is_same && machine.daemons().all(is_current) {
        println!("The daemons run this program already.");
        return Ok(ExitCode::SUCCESS);
    }
    let (from, to) = (version(Path::new(PROGRAM))?, version(&new)?);
    output(Command::new(&new).args(["config", "check"])).context("the new program refuses the settings")?;
    if !args.force && !args.rollback {
        block_on(check_cluster(&machine, &to)).context("nothing was changed (--force skips this check)")?;
    }

    let (is_replaced, timeout) = (Cell::new(false), args.patience.timeout);
    let mut plan = Plan::default();
    let server = machine.server.as_ref().filter(|server| server.has_own_store() && !args.force && !args.rollback);
    if let Some(server) = server {
        let file = server.options.state_dir.join(SNAPSHOT);
        plan.add_async(format!("save the store to {}", file.display()), save_snapshot(server, file));
    }
    let drained = args.plan_drain(&mut plan, &machine)?;
    if !is_same {
        plan.add(format!("replace {PROGRAM} ({from}) by {} ({to})", new.display()), || {
            write(SPARE, open(&new)?, 0o755)?;
            exchange().map(|()| is_replaced.set(true))
        });
    }
    // Another program may have other units.
    if has_systemd() && args.binary.is_none() && !args.rollback {
        plan.add("update the units", || machine.daemons().try_for_each(Daemon::enable));
    }
    machine.plan_restart(&mut plan, timeout);
    // An interrupted upgrade has left the old program there.
    if !is_same || Path::new(SPARE).exists() {
        plan.add("keep the old program for --rollback; if a step fails, go back to it at once", || {
            Ok(fs::rename(SPARE, PREVIOUS)?)
        });
    }
    if !plan.propose(&args.consent)? {
        return Ok(ExitCode::SUCCESS);
    }
    let mut outcome = plan.apply();
    if let (Err(error), true) = (&outcome, is_replaced.get()) {
        eprintln!("skep: {}", crate::describe(error));
        go_back(&machine, args).context("going back has failed too; see docs/operate.md, \"Going back\"")?;
        outcome = Err(anyhow::anyhow!("the upgrade has failed, and the daemons run the old program ({from}) again"));
    }
    if let Some((kubeconfig, node)) = drained {
        block_on(async { drain::uncordon(client(kubeconfig).await?, node).await }).context("uncordon the node")?;
    }
    outcome.inspect(|()| println!("\nThe daemons run {to}.")).map(|()| ExitCode::SUCCESS)
}

impl Args {
    fn new_program(&self) -> Result<PathBuf> {
        if self.rollback {
            ensure!(Path::new(PREVIOUS).exists(), "there was no upgrade to go back from");
            return Ok(PREVIOUS.into());
        }
        let path = self.binary.as_deref().unwrap_or(Path::new(OWN_PROGRAM));
        path.canonicalize().with_context(|| format!("find {}", path.display()))
    }

    /// Returns the kubeconfig and the node's name, if the node is to be uncordoned afterwards.
    fn plan_drain<'a>(&'a self, plan: &mut Plan<'a>, machine: &'a Machine) -> Result<Option<(&'a Path, &'a str)>> {
        let Some(node) = machine.node.as_ref().filter(|_| self.drain) else { return Ok(None) };
        let own = machine.server.as_ref().map(|server| server.kubeconfig.as_path());
        let kubeconfig = self.kubeconfig.as_deref().or(own).context("--drain needs an administrator's --kubeconfig")?;
        let name = node.options.name.as_str();
        let was_cordoned = block_on(async { drain::check(client(kubeconfig).await?, name).await })?;
        plan.add_async(format!("cordon {name} for the time of the upgrade, and evict its pods"), async move {
            drain::drain(client(kubeconfig).await?, name, self.patience.timeout).await
        });
        Ok((!was_cordoned).then_some((kubeconfig, name)))
    }
}

fn version(program: &Path) -> Result<Version> {
    let text = output(Command::new(program).arg("--version"))?;
    let version = text.trim().strip_prefix("skep ").and_then(|version| version.parse().ok());
    version.with_context(|| format!("{} is not Skep", program.display()))
}

/// A daemon that does not work now would make the new program look broken. And while another server
/// is away, the store may need this one for its majority.
async fn check_cluster(machine: &Machine, new: &Version) -> Result<()> {
    for daemon in machine.daemons() {
        machine.check(daemon, None).await.with_context(|| format!("{daemon} is not ready"))?;
    }
    if let Some(server) = &machine.server {
        for other in server.members().await?.1 {
            ensure!(other.is_reachable, "the server at {} does not answer", other.address);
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

/// At each moment there is a whole program in its place, also if the machine fails.
fn exchange() -> Result<()> {
    renameat2(AT_FDCWD, SPARE, AT_FDCWD, PROGRAM, RenameFlags::RENAME_EXCHANGE).context("exchange the programs")
}

fn go_back(machine: &Machine, args: &Args) -> Result<()> {
    let mut plan = Plan::default();
    plan.add("put the old program back", || exchange().and_then(|()| remove(SPARE)));
    machine.plan_restart(&mut plan, args.patience.timeout);
    plan.apply()
}
