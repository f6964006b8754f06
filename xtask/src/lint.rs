//! `./x lint`: runs all linters.

mod layers;
mod size;

use std::path::Path;
use std::process::{Command, ExitCode};

use anyhow::{Context, Result};

use crate::shell::{self, cargo, say};
use crate::{build, paths};

/// The version of cargo-deny that deny.toml is written for.
const CARGO_DENY: &str = "0.20.2";

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Apply rustfmt's fixes.
    #[arg(long)]
    fix: bool,
}

/// Runs all linters, and lists the failed ones at the end.
pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    build::prepare()?;
    let mut failed = Vec::new();
    let mut check = |name: &str, result: Result<()>| {
        if let Err(error) = result {
            eprintln!("{error:#}\n");
            failed.push(name.to_owned());
        }
    };
    check("layers", layers::check());
    check("size", size::check());
    check("fmt", fmt(args.fix));
    check("clippy", clippy());
    check("budget", budget());
    check("deny", deny());
    if failed.is_empty() {
        say("lint: ok");
        return Ok(ExitCode::SUCCESS);
    }
    say(&format!("lint: failed: {}", failed.join(", ")));
    Ok(ExitCode::FAILURE)
}

fn fmt(fix: bool) -> Result<()> {
    for directory in [paths::root(), paths::root().join("ebpf/programs"), paths::root().join("tests/fuzz")] {
        let mut command = cargo();
        command.current_dir(directory).args(["fmt", "--all"]);
        if !fix {
            command.arg("--check");
        }
        shell::run(&mut command).context("run ./x lint --fix")?;
    }
    Ok(())
}

fn clippy() -> Result<()> {
    let mut command = cargo();
    command.args(["clippy", "--quiet", "--locked", "--workspace", "--all-targets", "--", "-D", "warnings"]);
    shell::run(&mut command)
}

/// Checks the run time of each eBPF program against `tests/netns/budget.txt`.
fn budget() -> Result<()> {
    if !nix::unistd::geteuid().is_root() {
        say("loading eBPF programs requires root; skipping the run time check");
        return Ok(());
    }
    let mut command = cargo();
    shell::run(command.args(["build", "--quiet", "--locked", "--workspace", "--example", "budget"]))?;
    shell::run(&mut Command::new(paths::target().join("debug/examples/budget")))
}

/// Checks the licences and sources of all dependencies.
fn deny() -> Result<()> {
    let installed = Command::new("cargo-deny").arg("--version").output().is_ok_and(|output| output.status.success());
    if !installed {
        say("installing cargo-deny (about five minutes)");
        let mut command = cargo();
        command.args(["install", "--quiet", "--locked", "cargo-deny", "--version", CARGO_DENY, "--root"]);
        command.arg(paths::cache().join("tools")).env("CARGO_TARGET_DIR", paths::cache().join("tools/build"));
        shell::run(&mut command)?;
        std::fs::remove_dir_all(paths::cache().join("tools/build")).context("remove cargo-deny's build directory")?;
    }
    for directory in [paths::root(), paths::root().join("ebpf/programs")] {
        let mut command = cargo();
        command
            .current_dir(directory)
            .args(["deny", "--log-level", "error", "--config"])
            .arg(paths::root().join("deny.toml"));
        shell::run(command.args(["check", "licenses", "bans", "sources"]))?;
    }
    Ok(())
}

/// Formats a path relative to the checkout.
fn relative(path: &Path) -> String {
    path.strip_prefix(paths::root()).unwrap_or(path).display().to_string()
}
