//! Builds the workspace's binaries.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::symlink;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, ExitCode};

use anyhow::{Context, Result};

use crate::arch::Arch;
use crate::rocksdb::Library;
use crate::shell::{self, read};
use crate::steps::step;
use crate::{ebpf, paths};

/// The binaries that are released, all of which the end-to-end tests start.
pub(crate) const RELEASED: [&str; 3] = ["skep", "skep-lab", "skep-echo"];

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Build the optimized release binary.
    #[arg(long)]
    release: bool,
}

/// All arguments are passed to cargo.
#[derive(clap::Args)]
pub(crate) struct Cargo {
    /// Arguments for cargo, e.g. `test --package skep-store`.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    words: Vec<String>,
}

/// How the binaries are built.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Profile {
    /// Quick to compile.
    Dev,
    /// Quick to run, and small.
    Release,
}

impl Profile {
    /// Returns `cargo build` for this profile, after providing RocksDB and the eBPF programs.
    pub(crate) fn cargo_build(self) -> Result<Command> {
        self.cargo_build_with(if self == Profile::Release {
            Library::Released(Arch::NATIVE)
        } else {
            Library::Development
        })
    }

    fn cargo_build_with(self, rocksdb: Library) -> Result<Command> {
        ebpf::refresh()?;
        let mut command = shell::cargo();
        // With `--workspace`, features match in every build, and nothing is compiled twice.
        command
            .args(["build", "--locked", "--workspace"])
            .env("ROCKSDB_LIB_DIR", rocksdb.ensure()?);
        if self == Profile::Release {
            command.args(["--release", "--features=skep/jemalloc,skep-lab/jemalloc"]);
        }
        Ok(command)
    }

    fn directory(self) -> &'static str {
        if self == Profile::Release {
            "release"
        } else {
            "debug"
        }
    }
}

impl Args {
    pub(crate) fn profile(&self) -> Profile {
        if self.release {
            Profile::Release
        } else {
            Profile::Dev
        }
    }
}

/// The path of the `skep` binary that the other commands run.
pub(crate) fn skep(profile: Profile) -> PathBuf {
    binary("skep", profile)
}

/// The path of a workspace binary.
pub(crate) fn binary(name: &str, profile: Profile) -> PathBuf {
    paths::target().join(profile.directory()).join(name)
}

/// Builds what cargo does not: RocksDB, and the eBPF programs if their source has changed.
pub(crate) fn prepare() -> Result<()> {
    ebpf::refresh()?;
    Library::Development.ensure().map(drop)
}

/// Replaces this process with cargo.
pub(crate) fn cargo(args: &Cargo) -> Result<ExitCode> {
    prepare()?;
    Err(shell::cargo().args(&args.words).exec()).context("run cargo")
}

/// Builds `skep`, with the eBPF programs inside, and the server in the demo's images.
pub(crate) fn run(profile: Profile) -> Result<()> {
    binaries(profile, &["skep", "skep-echo"])
}

/// Builds some of the workspace's binaries.
pub(crate) fn binaries(profile: Profile, names: &[&str]) -> Result<()> {
    let mut command = profile.cargo_build()?;
    command.args(names.iter().flat_map(|name| ["--bin", name]));
    step("compile Skep and its dependencies", || {
        shell::run(&mut command)
    })
    .context("build skep")
}

/// Builds `skep`, `skep-lab` and `skep-echo` with the C and C++ libraries linked statically.
/// Returns their directory.
pub(crate) fn static_binaries(arch: Arch, profile: Profile) -> Result<PathBuf> {
    link_statically(arch, profile, &RELEASED)
}

/// The same for any of the workspace's binaries.
pub(crate) fn link_statically(arch: Arch, profile: Profile, names: &[&str]) -> Result<PathBuf> {
    let target = arch.target();
    let sysroot = ensure_target(&target)?;
    // RocksDB's crate asks for the shared C++ library. The linker looks here first.
    let libraries = paths::cache().join("static").join(arch.name());
    fs::create_dir_all(&libraries)?;
    let _absent = fs::remove_file(libraries.join("libstdc++.a"));
    symlink(library(arch, "libstdc++.a")?, libraries.join("libstdc++.a"))?;
    let flags = [
        "-Ctarget-feature=+crt-static",
        &format!("-L{}", libraries.display()),
        // Profilers need no debug information, and the unwind tables are smaller.
        "-Cforce-frame-pointers=yes",
        // With full RELRO, rustc calls other crates through the GOT. The linker restores it.
        "-Crelro-level=partial",
        "-Clink-arg=-Wl,-z,now",
        // Rust's own lld, because it folds identical functions and packs relocations.
        &format!(
            "-Clink-arg=-B{}",
            sysroot
                .join(Arch::NATIVE.target())
                .join("bin/gcc-ld")
                .display()
        ),
        "-Clink-arg=-fuse-ld=lld",
        "-Clink-arg=-Wl,--icf=all,--pack-dyn-relocs=relr,--build-id=sha1",
    ];
    let mut command = profile.cargo_build_with(Library::Released(arch))?;
    command
        .args(["--target", &target])
        .args(names.iter().flat_map(|name| ["--bin", name]));
    command.env("CARGO_ENCODED_RUSTFLAGS", flags.join("\u{1f}"));
    // Cargo would apply a native linker to procedural macros too. Both architectures share those,
    // so each build would invalidate the other.
    if arch != Arch::NATIVE {
        command.env(
            format!(
                "CARGO_TARGET_{}_LINKER",
                target.to_uppercase().replace('-', "_")
            ),
            arch.tool("gcc"),
        );
    }
    if arch == Arch::Arm64 {
        // jemalloc aborts on a kernel with larger pages than it was built for. This covers 64 KiB.
        command.env("AARCH64_UNKNOWN_LINUX_GNU_JEMALLOC_SYS_WITH_LG_PAGE", "16");
        fs::write(libraries.join("arguments"), glibc_symbols_first()?)?;
        command.env("SKEP_LINKER_ARGUMENTS", libraries.join("arguments"));
    }
    step(
        &format!("compile static binaries for {}", arch.name()),
        || shell::run(&mut command),
    )?;
    Ok(static_dir(arch, profile))
}

/// Installs Rust's standard library for a target. Returns the directory that has all targets.
pub(crate) fn ensure_target(target: &str) -> Result<PathBuf> {
    let sysroot = PathBuf::from(read(Command::new("rustc").arg("--print=sysroot"))?.trim())
        .join("lib/rustlib");
    if !sysroot.join(target).exists() {
        shell::run(Command::new("rustup").args(["target", "add", target]))?;
    }
    Ok(sysroot)
}

fn library(arch: Arch, name: &str) -> Result<String> {
    Ok(
        read(Command::new(arch.tool("g++")).arg(format!("-print-file-name={name}")))?
            .trim()
            .to_owned(),
    )
}

/// Returns linker arguments that put glibc's symbols at the start of the GOT.
///
/// On arm64, Debian's glibc reaches only its first 32 KiB. `skep` has a larger one, and lld 22
/// truncates the offsets without an error. lld allocates entries in the order in which it first
/// sees their symbols, and `--trace-symbol` names one without linking anything.
fn glibc_symbols_first() -> Result<String> {
    let libraries = [
        library(Arch::Arm64, "libc.a")?,
        library(Arch::Arm64, "libm.a")?,
    ];
    let relocations = read(
        Command::new("readelf")
            .args(["--relocs", "--wide"])
            .args(libraries),
    )?;
    let limited = relocations
        .lines()
        .filter(|line| line.contains("R_AARCH64_LD64_GOTPAGE_LO15"));
    let symbols: BTreeSet<_> = limited
        .filter_map(|line| line.split_whitespace().nth(4))
        .collect();
    Ok(symbols
        .into_iter()
        .flat_map(|symbol| ["--trace-symbol=", symbol, "\n"])
        .collect())
}

/// The directory of [`static_binaries`].
pub(crate) fn static_dir(arch: Arch, profile: Profile) -> PathBuf {
    paths::target()
        .join(arch.target())
        .join(profile.directory())
}

/// Builds an integration test, and returns its binary.
pub(crate) fn test_binary(name: &str) -> Result<PathBuf> {
    prepare()?;
    let mut command = shell::cargo();
    command.args([
        "test",
        "--locked",
        "--workspace",
        "--no-run",
        "--message-format=json",
        "--test",
        name,
    ]);
    let messages = step("compile the tests", || read(&mut command))?;
    let mut messages = messages
        .lines()
        .filter_map(|line| serde_json::from_str::<serde_json::Value>(line).ok());
    let built = messages
        .find(|message| message["target"]["name"] == name && message["executable"].is_string());
    built
        .and_then(|built| built["executable"].as_str().map(PathBuf::from))
        .context("cargo named no test binary")
}
