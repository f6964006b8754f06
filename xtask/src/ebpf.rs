//! Builds the eBPF programs, which have their own workspace, target and toolchain.
//!
//! The built object is committed in `ebpf/objects`, so the toolchain is only needed to change it.
//! The file `source` next to it has the digest of its sources.
//!
//! Two toolchains are known to work: Debian's `rustc-web` with a prebuilt `core`
//! (`libstd-rust-web-dev-bpf`), and a rustup nightly with `rust-src`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use sha2::{Digest, Sha256};

use crate::paths;
use crate::shell::{cargo, read, run, say};

const TARGET: &str = "bpfel-unknown-none";
/// The Debian releases whose kernels are booted.
const RELEASES: [&str; 2] = ["bookworm", "trixie"];
/// Separates the words of `CARGO_ENCODED_RUSTFLAGS`.
const UNIT_SEPARATOR: &str = "\u{1f}";

/// Rebuilds the programs, and writes the object into the repository.
pub(crate) fn build() -> Result<()> {
    let source = source()?;
    fs::copy(compile()?, object()).with_context(|| format!("write {}", object().display()))?;
    fs::write(object().with_file_name("source"), source)?;
    say(&format!("eBPF programs in {}", object().display()));
    Ok(())
}

/// Rebuilds the programs if their source has changed. In CI, that is an error.
pub(crate) fn refresh() -> Result<()> {
    if is_current()? {
        return Ok(());
    }
    ensure!(
        !crate::shell::is_ci(),
        "the source of the eBPF programs has changed: run ./x ebpf and commit ebpf/objects"
    );
    say("the source of the eBPF programs has changed: ./x ebpf");
    run(Command::new(paths::root().join("x")).arg("ebpf"))
}

/// Fails if the committed object does not match its source.
pub(crate) fn verify() -> Result<()> {
    const ADVICE: &str = "run ./x ebpf and commit ebpf/objects";
    ensure!(
        code(&object()).context(ADVICE)? == code(&compile()?)?,
        "the object does not match its source: {ADVICE}"
    );
    Ok(())
}

/// Fails if a call chain needs more stack or frames than the oldest kernel has.
pub(crate) fn check_stack() -> Result<()> {
    run(Command::new(checker()?).arg("stack").arg(object()))
}

/// Loads every program on the booted kernels of Debian 12 and 13.
pub(crate) fn load_on_kernels() -> Result<()> {
    let checker = checker()?;
    for release in RELEASES {
        let mut script = Command::new(paths::root().join("tests/vm/load.sh"));
        run(script
            .arg(kernels())
            .arg(release)
            .arg(&checker)
            .arg(object()))?;
    }
    Ok(fs::copy(object(), kernels().join("loaded")).map(drop)?)
}

/// Runs `tests/drivers` on the booted kernels of Debian 12 and 13.
pub(crate) fn test_drivers() -> Result<()> {
    let build = ["build", "--quiet", "--locked", "--workspace"];
    run(cargo().args(build).args(["--bin", "skep-drivers"]))?;
    for release in RELEASES {
        let mut script = Command::new(paths::root().join("tests/vm/drivers.sh"));
        run(script
            .arg(kernels())
            .arg(release)
            .arg(paths::target().join("debug/skep-drivers")))?;
    }
    Ok(())
}

/// Whether [`load_on_kernels`] has passed with this object.
pub(crate) fn has_loaded() -> bool {
    fs::read(kernels().join("loaded"))
        .is_ok_and(|loaded| fs::read(object()).is_ok_and(|object| object == loaded))
}

pub(crate) fn kernels() -> PathBuf {
    paths::cache().join("kernels")
}

/// Builds `node/bpf/examples/verify.rs`, and returns its path.
fn checker() -> Result<PathBuf> {
    run(cargo().args([
        "build",
        "--quiet",
        "--locked",
        "--workspace",
        "--example",
        "verify",
    ]))?;
    Ok(paths::target().join("debug/examples/verify"))
}

/// Runs clippy on the programs. They are checked for the host's target, which needs neither the
/// eBPF toolchain nor `bpf-linker`; none of their code depends on the target.
pub(crate) fn clippy() -> Result<()> {
    let mut command = cargo();
    command
        .current_dir(paths::root().join("ebpf/programs"))
        .env("CARGO_TARGET_DIR", paths::target().join("bpf-lint"));
    run(command.args(["clippy", "--quiet", "--locked", "--", "-D", "warnings"]))
}

/// Returns an object without its BTF, whose order differs between builds of the same source.
fn code(object: &Path) -> Result<Vec<u8>> {
    let stripped = tempfile::NamedTempFile::new()?;
    let sections = [".BTF", ".BTF.ext", ".rel.BTF", ".rel.BTF.ext"]
        .map(|section| format!("--remove-section={section}"));
    run(llvm("llvm-objcopy")
        .args(sections)
        .arg(object)
        .arg(stripped.path()))?;
    Ok(fs::read(stripped.path())?)
}

/// Returns the command for an LLVM tool.
fn llvm(name: &str) -> Command {
    Command::new(
        std::env::var_os("LLVM_PREFIX")
            .map_or_else(PathBuf::new, PathBuf::from)
            .join("bin")
            .join(name),
    )
}

fn object() -> PathBuf {
    paths::root().join("ebpf/objects/datapath")
}

fn is_current() -> Result<bool> {
    let source = source()?;
    Ok(fs::read_to_string(object().with_file_name("source")).is_ok_and(|it| it == source))
}

/// Returns the digest of all sources, in `sha256sum` format.
fn source() -> Result<String> {
    let directory = paths::root().join("ebpf");
    let files = read(
        Command::new("find")
            .arg(directory)
            .args(["-name", "*.rs", "-o", "-name", "Cargo.*"]),
    )?;
    let mut files: Vec<_> = files.lines().collect();
    files.sort_unstable();
    let mut hash = Sha256::new();
    for file in files {
        hash.update(fs::read(file).with_context(|| format!("read {file}"))?);
    }
    let digest = hash.finalize();
    let hex = String::from_iter(digest.iter().map(|byte| format!("{byte:02x}")));
    Ok(hex + "\n")
}

/// Compiles all programs. Returns the object's path.
fn compile() -> Result<PathBuf> {
    let target_dir = paths::target().join("bpf-build");
    let mut command = toolchain()?;
    let home = std::env::var("CARGO_HOME")
        .or_else(|_| std::env::var("HOME").map(|home| format!("{home}/.cargo")))?;
    let flags = [
        "--cfg=bpf_target_arch=\"x86_64\"",
        "-Clinker=bpf-linker",
        // 32-bit jumps, and atomic operations that return a value.
        "-Ctarget-cpu=v3",
        "-Clink-arg=--btf",
        // With in-order expansion, LLVM calls memset, which loops byte by byte.
        "-Clink-arg=--disable-expand-memcpy-in-order",
        "-Cdebuginfo=2",
        // Make the objects independent of the checkout's path.
        &format!("--remap-path-prefix={}/=", paths::root().display()),
        &format!("--remap-path-prefix={home}/="),
    ];
    command
        .args([
            "build",
            "--quiet",
            "--release",
            "--locked",
            "--target",
            TARGET,
        ])
        .current_dir(paths::root().join("ebpf/programs"))
        .env("CARGO_TARGET_DIR", &target_dir)
        // An incremental build optimizes differently, and has given code that the verifier refuses.
        .env("CARGO_INCREMENTAL", "0")
        .env("CARGO_ENCODED_RUSTFLAGS", flags.join(UNIT_SEPARATOR));
    run(&mut command).context("build the eBPF programs")?;
    let built = target_dir.join(TARGET).join("release/datapath");
    // The kernel needs only BTF, not DWARF.
    let stripped = built.with_extension("stripped");
    run(llvm("llvm-strip")
        .args(["--strip-debug", "-o"])
        .args([&stripped, &built]))?;
    Ok(stripped)
}

/// Returns a cargo that can build for the BPF target.
fn toolchain() -> Result<Command> {
    let debian = Path::new("/usr/bin/rustc");
    if debian.exists() && has_core(debian) {
        let mut command = Command::new("/usr/bin/cargo");
        command
            .env("RUSTC", debian)
            .env("RUSTC_BOOTSTRAP", "1")
            .env_remove("RUSTUP_TOOLCHAIN");
        return Ok(command);
    }
    let nightly = read(Command::new("rustup").args([
        "component",
        "list",
        "--installed",
        "--toolchain",
        "nightly",
    ]));
    if nightly.is_ok_and(|components| components.lines().any(|name| name.starts_with("rust-src"))) {
        let mut command = Command::new("rustup");
        command.args(["run", "nightly", "cargo", "-Z", "build-std=core"]);
        command
            .env_remove("RUSTUP_TOOLCHAIN")
            .env_remove("RUSTC")
            .env_remove("CARGO");
        return Ok(command);
    }
    bail!(
        "no toolchain for the eBPF programs: apt-get install rustc-web cargo-web libstd-rust-web-dev-bpf, \
         or rustup toolchain install nightly --component rust-src"
    )
}

fn has_core(rustc: &Path) -> bool {
    let sysroot = read(Command::new(rustc).args(["--print", "target-libdir", "--target", TARGET]));
    sysroot.is_ok_and(|path| Path::new(path.trim()).is_dir())
}
