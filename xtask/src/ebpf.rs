//! Builds the eBPF programs, which have their own workspace, target and toolchain.
//!
//! The built objects are committed in `ebpf/objects`, so the toolchain is only needed to change
//! them. The file `source` next to them has the digest of their sources.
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
/// Separates the words of `CARGO_ENCODED_RUSTFLAGS`.
const UNIT_SEPARATOR: &str = "\u{1f}";

/// Rebuilds all programs, and writes the objects into the repository.
pub(crate) fn build() -> Result<()> {
    let (source, built) = (source()?, compile()?);
    let objects = objects();
    if objects.exists() {
        fs::remove_dir_all(&objects).with_context(|| format!("remove {}", objects.display()))?;
    }
    fs::create_dir_all(&objects).with_context(|| format!("create {}", objects.display()))?;
    for (name, object) in built {
        fs::copy(object, objects.join(&name)).with_context(|| format!("write the object of {name}"))?;
    }
    fs::write(objects.join("source"), source)?;
    say(&format!("eBPF programs in {}", objects.display()));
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

/// Fails if a committed object does not match its source.
pub(crate) fn verify() -> Result<()> {
    const ADVICE: &str = "run ./x ebpf and commit ebpf/objects";
    for (name, object) in compile()? {
        let held = code(&objects().join(&name)).context(ADVICE)?;
        ensure!(held == code(&object)?, "the object of {name} does not match its source: {ADVICE}");
    }
    Ok(())
}

/// Runs clippy on the programs. They are checked for the host's target, which needs neither the
/// eBPF toolchain nor `bpf-linker`; none of their code depends on the target.
pub(crate) fn clippy() -> Result<()> {
    let mut command = cargo();
    command.current_dir(paths::root().join("ebpf/programs")).env("CARGO_TARGET_DIR", paths::target().join("bpf-lint"));
    run(command.args(["clippy", "--quiet", "--locked", "--", "-D", "warnings"]))
}

/// Returns an object without its BTF, whose order differs between builds of the same source.
fn code(object: &Path) -> Result<Vec<u8>> {
    let stripped = tempfile::NamedTempFile::new()?;
    let sections =
        [".BTF", ".BTF.ext", ".rel.BTF", ".rel.BTF.ext"].map(|section| format!("--remove-section={section}"));
    run(llvm("llvm-objcopy").args(sections).arg(object).arg(stripped.path()))?;
    Ok(fs::read(stripped.path())?)
}

/// Returns the command for an LLVM tool.
fn llvm(name: &str) -> Command {
    Command::new(std::env::var_os("LLVM_PREFIX").map_or_else(PathBuf::new, PathBuf::from).join("bin").join(name))
}

fn objects() -> PathBuf {
    paths::root().join("ebpf/objects")
}

fn is_current() -> Result<bool> {
    let source = source()?;
    Ok(fs::read_to_string(objects().join("source")).is_ok_and(|held| held == source))
}

/// Returns the digest of all sources, in `sha256sum` format.
fn source() -> Result<String> {
    let directory = paths::root().join("ebpf");
    let files = read(Command::new("find").arg(directory).args(["-name", "*.rs", "-o", "-name", "Cargo.*"]))?;
    let mut files: Vec<_> = files.lines().collect();
    files.sort_unstable();
    let mut hash = Sha256::new();
    for file in files {
        hash.update(fs::read(file).with_context(|| format!("read {file}"))?);
    }
    Ok(format!("{:x}\n", hash.finalize()))
}

/// Compiles all programs. Returns their names and object paths.
fn compile() -> Result<Vec<(String, PathBuf)>> {
    let target_dir = paths::target().join("bpf-build");
    let mut command = toolchain()?;
    let home = std::env::var("CARGO_HOME").or_else(|_| std::env::var("HOME").map(|home| format!("{home}/.cargo")))?;
    let flags = [
        "--cfg=bpf_target_arch=\"x86_64\"",
        "-Clinker=bpf-linker",
        "-Clink-arg=--btf",
        // With in-order expansion, LLVM calls memset, which loops byte by byte.
        "-Clink-arg=--disable-expand-memcpy-in-order",
        "-Cdebuginfo=2",
        // Make the objects independent of the checkout's path.
        &format!("--remap-path-prefix={}/=", paths::root().display()),
        &format!("--remap-path-prefix={home}/="),
    ];
    command
        .args(["build", "--quiet", "--release", "--locked", "--target", TARGET])
        .current_dir(paths::root().join("ebpf/programs"))
        .env("CARGO_TARGET_DIR", &target_dir)
        .env("CARGO_ENCODED_RUSTFLAGS", flags.join(UNIT_SEPARATOR));
    run(&mut command).context("build the eBPF programs")?;
    let built = target_dir.join(TARGET).join("release");
    let object = |name: String| {
        // The kernel needs only BTF, not DWARF.
        let stripped = built.join(format!("{name}.stripped"));
        run(llvm("llvm-strip").args(["--strip-debug", "-o"]).args([&stripped, &built.join(&name)]))?;
        Ok((name, stripped))
    };
    programs()?.into_iter().map(object).collect()
}

/// Returns a cargo that can build for the BPF target.
fn toolchain() -> Result<Command> {
    let debian = Path::new("/usr/bin/rustc");
    if debian.exists() && has_core(debian) {
        let mut command = Command::new("/usr/bin/cargo");
        command.env("RUSTC", debian).env("RUSTC_BOOTSTRAP", "1").env_remove("RUSTUP_TOOLCHAIN");
        return Ok(command);
    }
    let nightly = read(Command::new("rustup").args(["component", "list", "--installed", "--toolchain", "nightly"]));
    if nightly.is_ok_and(|components| components.lines().any(|name| name.starts_with("rust-src"))) {
        let mut command = Command::new("rustup");
        command.args(["run", "nightly", "cargo", "-Z", "build-std=core"]);
        command.env_remove("RUSTUP_TOOLCHAIN").env_remove("RUSTC").env_remove("CARGO");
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

/// The programs: one for each `src/bin/NAME.rs`.
fn programs() -> Result<Vec<String>> {
    let directory: PathBuf = paths::root().join("ebpf/programs/src/bin");
    let mut names = Vec::new();
    for entry in fs::read_dir(&directory).with_context(|| format!("read {}", directory.display()))? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "rs") {
            names.extend(path.file_stem().map(|name| name.to_string_lossy().into_owned()));
        }
    }
    names.sort();
    Ok(names)
}
