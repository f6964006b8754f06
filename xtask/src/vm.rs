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
use crate::arch::Arch;
use crate::build::{self, Profile};
use crate::image::{self, Image, Layer};
use crate::shell::{self, read, say};
use crate::steps::step;
use crate::{kubectl, paths};

/// The network namespace of the switches and the router.
const NETNS: &str = "skep-vm";
/// The switches, with the router's address on each. `lan` is the cluster's network.
const SWITCHES: [(&str, &str); 2] = [("ssh", "203.0.113.1/24"), ("lan", "192.0.2.1/24")];
/// The scripts in `tests/vm`, in the order in which they run.
const SCENARIOS: [&str; 13] = [
    "debian-12",
    "protocols",
    "kernels",
    "datapath",
    "arm64",
    "faults",
    "firewalls",
    "interfaces",
    "encryption",
    "multicluster",
    "life",
    "upgrade",
    "uninstall",
];

const EXAMPLES: &str = "\
Examples:
  ./x package --arch amd64 --arch arm64 && ./x vm test
  ./x vm up a b                    192.0.2.10 and 192.0.2.11; the packages are in /mnt
  ./x vm ssh a 'apt-get install --yes /mnt/skep_*_amd64.deb && skep install server --yes'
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
            machines
                .iter()
                .try_for_each(|machine| machine.boot(*kernel))?;
            machines
                .iter()
                .try_for_each(|machine| machine.wait_for_ssh())?;
        }
        Verb::Ssh { machine, words } => {
            return Err(machine.ssh()?.args(words).exec()).context("start ssh");
        }
        Verb::Down {
            machines,
            keep_disks,
        } => down(machines, *keep_disks)?,
        Verb::Test { names } => return test(args, names),
    }
    Ok(ExitCode::SUCCESS)
}

/// The private SSH key of the machines' root user.
fn key() -> PathBuf {
    paths::cache().join("vm/key")
}

/// Returns the directory with the base disk and the kernels, and builds it if necessary.
fn ensure_image(arch: Arch, release: &str) -> Result<PathBuf> {
    let dir = paths::cache()
        .join("vm")
        .join(format!("{release}-{}", arch.name()));
    let script = paths::root().join("tests/vm/image.sh");
    let stamp = dir.join("image.sh");
    // Scenarios boot machines at the same time.
    let lock = fs::File::open(key())?;
    lock.lock()?;
    if fs::read(&stamp).ok() != Some(fs::read(&script)?) {
        renew(&dir)?;
        let mut build = Command::new("unshare");
        build
            .arg("--mount")
            .args([&script, &dir])
            .args([arch.name(), release])
            .arg(key().with_extension("pub"));
        step("build the machines' disk", || shell::run(&mut build))?;
        fs::copy(&script, stamp)?;
    }
    Ok(dir)
}

/// The machines' disks, consoles and PIDs.
fn run_dir() -> PathBuf {
    paths::cache().join("vm/run")
}

/// Creates what all machines share, unless it exists.
fn prepare(args: &Args) -> Result<()> {
    if !key().exists() {
        renew(&paths::cache().join("vm"))?;
        shell::run(
            Command::new("ssh-keygen")
                .args(["-q", "-t", "ed25519", "-N", "", "-C", "", "-f"])
                .arg(key()),
        )?;
    }
    if !run_dir().join("files").exists() {
        write_files_disk(
            &args
                .packages
                .clone()
                .unwrap_or_else(|| paths::cache().join("packages")),
        )?;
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
    let found = fs::read_dir(packages)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path());
    let mut files: Vec<_> = found
        .filter(|path| path.extension().is_some_and(|end| end == "deb"))
        .collect();
    let count = |arch| {
        files
            .iter()
            .filter(|path| path.to_string_lossy().ends_with(&format!("_{arch}.deb")))
            .count()
    };
    let counts = [count("amd64"), count("arm64")];
    let expected = "one Debian package for amd64, and optionally one for arm64";
    ensure!(
        matches!(counts, [1, 0 | 1]),
        "expected {expected} in {}: run ./x package",
        packages.display()
    );
    let images = ["skep-echo-v1.tar", "busybox-1.tar"].map(|name| paths::images().join(name));
    if !images.iter().all(|path| path.exists()) {
        build::binaries(Profile::Dev, &["skep-echo"])?;
        image::archives(Profile::Dev)?;
    }
    files.extend(
        images
            .into_iter()
            .chain([paths::root().join("deploy/demo/echo.yaml")]),
    );
    let dir = tempfile::tempdir_in(paths::cache())?;
    shell::run(Command::new("cp").args(files).arg(dir.path()))?;
    let built = [Profile::Release, Profile::Dev]
        .map(|profile| build::static_dir(Arch::Arm64, profile).join("skep-echo"));
    if let Some(echo) = built.iter().find(|path| path.exists()) {
        let layer = Layer::new(image::program(echo, "skep-echo", 0o755)?)?;
        let name = "docker.io/library/skep-echo:v1";
        let architecture = Some(Arch::Arm64.name());
        let image = Image {
            name,
            architecture,
            entrypoint: &["/skep-echo"],
            layers: &[&layer],
            ..Image::default()
        };
        image::write(&dir.path().join("skep-echo-arm64.tar"), &[image])?;
    }
    shell::run(
        Command::new("install")
            .arg("-D")
            .arg(kubectl::path()?)
            .arg(dir.path().join("bin/kubectl")),
    )?;
    fs::create_dir_all(run_dir())?;
    let disk = tempfile::NamedTempFile::new_in(run_dir())?;
    read(
        Command::new("mke2fs")
            .args(["-t", "ext4", "-L", "files", "-d"])
            .args([dir.path(), disk.path()])
            .arg("2G"),
    )?;
    Ok(disk.persist(run_dir().join("files")).map(drop)?)
}

fn down(machines: &[Machine], keep_disks: bool) -> Result<()> {
    let chosen = if machines.is_empty() {
        Machine::value_variants()
    } else {
        machines
    };
    chosen
        .iter()
        .try_for_each(|machine| machine.power_off(keep_disks))?;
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
    for name in SCENARIOS
        .iter()
        .filter(|name| names.is_empty() || names.iter().any(|one| one == *name))
    {
        let began = Instant::now();
        let mut script = Command::new("sh");
        script
            .arg(format!("tests/vm/{name}.sh"))
            .env("SKEP_X", std::env::current_exe()?)
            .env("SKEP_VM_DIR", run_dir());
        script
            .env("SKEP_KUBECTL", kubectl::path()?)
            .env("SKEP_VM_KEY", key());
        if *name == "datapath" {
            script.env("SKEP_TESTS", build::test_binary("netns")?);
        }
        if !script.status().context("start sh")?.success() {
            say(&format!(
                "{name} FAILED. The machines are still running: see `./x vm ssh a`, then `./x vm down`"
            ));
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
    shell::run(
        Command::new("rm")
            .args(["-rf", "--one-file-system"])
            .arg(dir),
    )?;
    fs::create_dir_all(dir).with_context(|| format!("create {}", dir.display()))
}
