//! `./x vm`: boots Debian machines under QEMU, and runs the scenarios in `tests/vm` on them.

mod machine;

use std::fs;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use clap::ValueEnum as _;
use skep_testkit::Netns;

use self::machine::{Kernel, Machine};
use crate::shell::{self, read, say};
use crate::steps::step;
use crate::{image, kubectl, paths};

/// The network namespace of the switches and the router.
const NETNS: &str = "skep-vm";
/// The switches, with the router's address on each. `lan` is the cluster's network.
const SWITCHES: [(&str, &str); 2] = [("ssh", "203.0.113.1/24"), ("lan", "192.0.2.1/24")];
/// The scripts in `tests/vm`, in the order in which they run.
const SCENARIOS: [&str; 6] = ["kernels", "faults", "firewalls", "interfaces", "life", "uninstall"];

const EXAMPLES: &str = "\
Examples:
  ./x package && ./x vm test
  ./x vm up a b                    192.0.2.10 and 192.0.2.11; the packages are in /mnt
  ./x vm ssh a 'apt-get install --yes /mnt/skep_*.deb && skep install server --yes'
  ./x vm up c --kernel newest
  ./x vm test firewalls            uses the running machines, and leaves them running
  ./x vm down

Uses KVM if there is one. Emulation is slow, and says nothing about speed.";

#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// The output directory of `./x package` [default: packages in the build cache].
    #[arg(long, value_name = "DIR", global = true)]
    packages: Option<PathBuf>,
    #[command(subcommand)]
    verb: Verb,
}

#[derive(clap::Subcommand)]
enum Verb {
    /// Boot machines that are not running, and return when they accept SSH.
    Up {
        /// The machines.
        #[arg(default_values = ["a", "b"])]
        machines: Vec<Machine>,
        /// The kernel to boot.
        #[arg(long, default_value = "debian-13")]
        kernel: Kernel,
    },
    /// Run a command or a shell on a machine, as root.
    Ssh {
        /// The machine.
        machine: Machine,
        /// The command [default: a shell].
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        words: Vec<String>,
    },
    /// Cut the power of machines, and delete their disks.
    Down {
        /// The machines [default: all].
        machines: Vec<Machine>,
        /// Keep the disks for the next `up`.
        #[arg(long)]
        keep_disks: bool,
    },
    /// Install Skep from the package, and run scenarios.
    Test {
        /// The scenarios [default: all].
        #[arg(value_parser = SCENARIOS)]
        names: Vec<String>,
    },
}

pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    ensure!(nix::unistd::geteuid().is_root(), "./x vm needs root");
    match &args.verb {
        Verb::Up { machines, kernel } => {
            prepare(args)?;
            machines.iter().try_for_each(|machine| machine.boot(*kernel))?;
            machines.iter().try_for_each(|machine| machine.wait_for_ssh())?;
        }
        Verb::Ssh { machine, words } => return Err(machine.ssh()?.args(words).exec()).context("start ssh"),
        Verb::Down { machines, keep_disks } => down(machines, *keep_disks)?,
        Verb::Test { names } => return test(args, names),
    }
    Ok(ExitCode::SUCCESS)
}

/// The base disk, the kernels and the SSH key.
fn image_dir() -> PathBuf {
    paths::cache().join("vm/image")
}

/// The machines' disks, consoles and PIDs.
fn run_dir() -> PathBuf {
    paths::cache().join("vm/run")
}

/// Creates what all machines share, unless it exists.
fn prepare(args: &Args) -> Result<()> {
    let (script, stamp) = (paths::root().join("tests/vm/image.sh"), image_dir().join("image.sh"));
    if fs::read(&stamp).ok() != Some(fs::read(&script)?) {
        renew(&image_dir())?;
        step("build the machines' disk", || shell::run(Command::new(&script).arg(image_dir())))?;
        fs::copy(&script, stamp)?;
    }
    if !run_dir().join("files").exists() {
        write_files_disk(&args.packages.clone().unwrap_or_else(|| paths::cache().join("packages")))?;
    }
    let netns = Netns::existing(NETNS);
    if !netns.path().exists() {
        Netns::make(NETNS)?;
        for (switch, address) in SWITCHES {
            netns.ip(&["link", "add", switch, "up", "mtu", "1500", "type", "bridge"])?;
            netns.ip(&["address", "add", address, "dev", switch])?;
        }
    }
    Ok(())
}

/// Writes the disk that the machines mount at `/mnt`.
fn write_files_disk(packages: &Path) -> Result<()> {
    let found = fs::read_dir(packages).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut files: Vec<_> = found.filter(|path| path.extension().is_some_and(|end| end == "deb")).collect();
    ensure!(files.len() == 1, "expected one Debian package in {}: run ./x package", packages.display());
    let images = ["skep-echo-v1.tar", "busybox-1.tar"].map(|name| paths::images().join(name));
    if !images.iter().all(|path| path.exists()) {
        crate::build::binaries(crate::build::Profile::Dev, &["skep-echo"])?;
        image::archives(crate::build::Profile::Dev)?;
    }
    files.extend(images.into_iter().chain([paths::root().join("deploy/demo/echo.yaml")]));
    let dir = tempfile::tempdir_in(paths::cache())?;
    shell::run(Command::new("cp").args(files).arg(dir.path()))?;
    shell::run(Command::new("install").arg("-D").arg(kubectl::path()?).arg(dir.path().join("bin/kubectl")))?;
    fs::create_dir_all(run_dir())?;
    let disk = tempfile::NamedTempFile::new_in(run_dir())?;
    read(Command::new("mke2fs").args(["-t", "ext4", "-L", "files", "-d"]).args([dir.path(), disk.path()]).arg("2G"))?;
    Ok(disk.persist(run_dir().join("files")).map(drop)?)
}

fn down(machines: &[Machine], keep_disks: bool) -> Result<()> {
    let chosen = if machines.is_empty() { Machine::value_variants() } else { machines };
    chosen.iter().try_for_each(|machine| machine.power_off(keep_disks))?;
    if machines.is_empty() && !keep_disks {
        Netns::remove_stale(NETNS)?;
        renew(&run_dir())?;
    }
    Ok(())
}

/// Stops at the first failure, because a failed scenario leaves its faults behind.
fn test(args: &Args, names: &[String]) -> Result<ExitCode> {
    let was_up = Netns::existing(NETNS).path().exists();
    prepare(args)?;
    for name in SCENARIOS.iter().filter(|name| names.is_empty() || names.iter().any(|one| one == *name)) {
        let began = Instant::now();
        let mut script = Command::new("sh");
        script.arg(format!("tests/vm/{name}.sh")).env("SKEP_X", std::env::current_exe()?).env("SKEP_VM_DIR", run_dir());
        if !script.status().context("start sh")?.success() {
            say(&format!("{name} FAILED. The machines are still running: see `./x vm ssh a`, then `./x vm down`"));
            return Ok(ExitCode::FAILURE);
        }
        say(&format!("{name} passed in {} s", began.elapsed().as_secs()));
    }
    if !was_up {
        down(&[], false)?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Replaces a directory with an empty one.
fn renew(dir: &Path) -> Result<()> {
    shell::run(Command::new("rm").args(["-rf", "--one-file-system"]).arg(dir))?;
    fs::create_dir_all(dir).with_context(|| format!("create {}", dir.display()))
}
