//! `./x lint`: runs all linters.

mod cycles;
mod layers;
mod layout;
mod slices;

use std::process::{Command, ExitCode};

use anyhow::{Context, Result};

use crate::shell::{self, cargo, say};
use crate::steps::step;
use crate::{build, docs, ebpf, paths, tools};

/// The oldest version of cargo-deny that is known to read deny.toml.
const CARGO_DENY: &str = "0.19.0";
/// Keep these versions equal to those in `.github/workflows/test.yaml`.
const ACTIONLINT: &str = "1.7.12";
const SHELLCHECK: &str = "0.11.0";

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Apply rustfmt's fixes.
    #[arg(long)]
    fix: bool,
    /// Skip the run time check of the eBPF programs, which needs an idle machine.
    #[arg(long)]
    untimed: bool,
}

/// Runs all linters, and lists the failed ones at the end.
pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    build::prepare()?;
    let mut failed = Vec::new();
    let mut check = |name: &str, linter: &dyn Fn() -> Result<()>| {
        if let Err(error) = step(&format!("lint: {name}"), linter) {
            eprintln!("{error:#}\n");
            failed.push(name.to_owned());
        }
    };
    check("layers", &layers::check);
    check("import cycles", &|| cycles::check(&paths::root()));
    check("slices", &|| slices::check(&paths::root()));
    check("fmt", &|| fmt(args.fix));
    check("layout", &layout::check);
    check("docs", &|| docs::check(&paths::root()));
    check("workflows", &workflows);
    if shell::is_ci() {
        check("eBPF objects", &ebpf::verify);
    }
    check("eBPF stack", &ebpf::check_stack);
    if !ebpf::has_loaded() {
        check("eBPF on older kernels", &ebpf::load_on_kernels);
    }
    check("clippy", &clippy);
    check("eBPF clippy", &ebpf::clippy);
    check("rustdoc", &rustdoc);
    if !args.untimed {
        check("budget", &budget);
    }
    check("deny", &deny);
    if failed.is_empty() {
        say("lint: ok");
        return Ok(ExitCode::SUCCESS);
    }
    say(&format!("lint: failed: {}", failed.join(", ")));
    Ok(ExitCode::FAILURE)
}

fn fmt(fix: bool) -> Result<()> {
    for directory in [
        paths::root(),
        paths::root().join("ebpf/programs"),
        paths::root().join("tests/fuzz"),
    ] {
        let mut command = cargo();
        command.current_dir(directory).args(["fmt", "--all"]);
        if !fix {
            command.arg("--check");
        }
        shell::run(&mut command).context("run ./x lint --fix")?;
    }
    Ok(())
}

/// Checks the GitHub workflows, and the scripts of a release.
fn workflows() -> Result<()> {
    if shell::read(Command::new("micromamba").arg("--version")).is_err() {
        say("installing actionlint requires micromamba; skipping the workflows");
        return Ok(());
    }
    let prefix = paths::cache().join(format!("tools/actionlint-{ACTIONLINT}-{SHELLCHECK}"));
    let actionlint = prefix.join("bin/actionlint");
    let shellcheck = prefix.join("bin/shellcheck");
    if !actionlint.exists() {
        let packages = [
            format!("actionlint=={ACTIONLINT}"),
            format!("shellcheck=={SHELLCHECK}"),
        ];
        tools::conda(&prefix, &packages.each_ref().map(String::as_str))?;
    }

    shell::run(Command::new(actionlint).arg("-shellcheck").arg(&shellcheck))?;
    let scripts = ["deploy/release/install.sh", "deploy/release/publish.sh"];
    shell::run(Command::new(shellcheck).args(scripts))
}

fn clippy() -> Result<()> {
    let mut command = cargo();
    command.args([
        "clippy",
        "--quiet",
        "--locked",
        "--workspace",
        "--all-targets",
        "--",
        "-D",
        "warnings",
    ]);
    shell::run(&mut command)
}

fn rustdoc() -> Result<()> {
    let mut command = cargo();
    command.args([
        "doc",
        "--quiet",
        "--locked",
        "--workspace",
        "--no-deps",
        "--keep-going",
    ]);
    shell::run(command.env("RUSTDOCFLAGS", "-D warnings"))
}

/// Checks the run time of each eBPF program against `tests/netns/budget.txt`.
fn budget() -> Result<()> {
    if !nix::unistd::geteuid().is_root() {
        say("loading eBPF programs requires root; skipping the run time check");
        return Ok(());
    }
    let mut command = cargo();
    shell::run(command.args([
        "build",
        "--quiet",
        "--locked",
        "--workspace",
        "--example",
        "budget",
    ]))?;
    shell::run(&mut Command::new(
        paths::target().join("debug/examples/budget"),
    ))
}

/// Checks the licences and sources of all dependencies.
fn deny() -> Result<()> {
    tools::ensure_subcommand("cargo-deny", CARGO_DENY)?;
    for directory in [paths::root(), paths::root().join("ebpf/programs")] {
        let mut command = cargo();
        command
            .current_dir(directory)
            .args(["deny", "--log-level", "error"]);
        shell::run(command.args(["check", "licenses", "bans", "sources"]))?;
    }
    Ok(())
}
