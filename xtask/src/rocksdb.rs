//! Builds RocksDB as one cached static library for all profiles.
//!
//! `librocksdb-sys` compiles 343 files separately, and again for each profile. This unity build
//! parses their shared headers far less often. The crate links the library that it finds in
//! `ROCKSDB_LIB_DIR`.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};
use sha2::{Digest, Sha256};

use crate::arch::Arch;
use crate::paths;
use crate::shell::{cargo, read, run};
use crate::steps::step;

const MAKEFILE: &str = include_str!("rocksdb.mk");
const SOURCES_PER_PART: usize = 24;

/// The library's directory, keyed by version, flags and architecture.
pub(crate) fn directory(arch: Arch) -> Result<PathBuf> {
    let lock = fs::read_to_string(paths::root().join("Cargo.lock")).context("read Cargo.lock")?;
    let (_, rest) =
        lock.split_once("name = \"librocksdb-sys\"\nversion = \"").context("Cargo.lock has no librocksdb-sys")?;
    let version = rest.split('"').next().unwrap_or_default();
    let flags = Sha256::digest(MAKEFILE);
    let suffix = if arch == Arch::NATIVE { String::new() } else { format!("-{}", arch.name()) };
    Ok(paths::cache().join(format!("rocksdb-{version}-{:02x}{:02x}{suffix}", flags[0], flags[1])))
}

/// Builds the library, unless it exists. Resumes after an interruption.
pub(crate) fn ensure(arch: Arch) -> Result<()> {
    if directory(arch)?.join("librocksdb.a").exists() { Ok(()) } else { step("compile RocksDB", || build(arch)) }
}

fn build(arch: Arch) -> Result<()> {
    let directory = directory(arch)?;
    fs::create_dir_all(&directory).with_context(|| format!("create {}", directory.display()))?;
    let (rocksdb, lz4) = sources()?;
    let list = fs::read_to_string(rocksdb.join("rocksdb_lib_sources.txt")).context("read RocksDB's list of sources")?;
    // RocksDB's build generates this file, and the crate ships its own replacement.
    let sources = list.lines().map(str::trim).filter(|name| !name.is_empty() && *name != "util/build_version.cc");
    let mut sources: Vec<_> = sources.map(|name| rocksdb.join("rocksdb").join(name)).collect();
    sources.push(rocksdb.join("build_version.cc"));
    for (index, part) in sources.chunks(SOURCES_PER_PART).enumerate() {
        let path = directory.join(format!("part-{:02}.cc", index + 1));
        let text: String = part.iter().map(|source| format!("#include \"{}\"\n", source.display())).collect();
        // Keep the mtime of unchanged parts, so that make does not recompile them.
        if fs::read_to_string(&path).ok().as_ref() != Some(&text) {
            fs::write(&path, text).with_context(|| format!("write {}", path.display()))?;
        }
    }
    fs::write(directory.join("Makefile"), MAKEFILE)?;
    let jobs = std::thread::available_parallelism().map_or(1, usize::from);
    let mut make = Command::new("make");
    make.arg("--silent").arg(format!("--jobs={jobs}")).arg("--directory").arg(&directory);
    make.arg(format!("CRATE={}", rocksdb.display())).arg(format!("LZ4={}", lz4.display()));
    if arch != Arch::NATIVE {
        make.args([format!("CXX={}", arch.tool("g++")), format!("AR={}", arch.tool("ar"))]);
    }
    run(&mut make).context("build RocksDB")
}

/// Returns the source directories of `librocksdb-sys` and `lz4-sys`. Cargo downloads them if
/// needed.
fn sources() -> Result<(PathBuf, PathBuf)> {
    let metadata = read(cargo().args(["metadata", "--locked", "--format-version=1"]))?;
    let metadata: serde_json::Value = serde_json::from_str(&metadata).context("parse cargo's metadata")?;
    let directory = |name: &str| {
        let package = metadata["packages"].as_array()?.iter().find(|package| package["name"] == name)?;
        Some(PathBuf::from(package["manifest_path"].as_str()?).parent()?.to_path_buf())
    };
    directory("librocksdb-sys").zip(directory("lz4-sys")).context("librocksdb-sys or lz4-sys not found")
}
