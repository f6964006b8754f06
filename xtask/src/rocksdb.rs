//! RocksDB as one static library in the cache, for all profiles.
//!
//! `librocksdb-sys` compiles 343 files one by one, and again for each profile. Here many of them go
//! into one compilation, so that the headers that they share are read once; the crate links the
//! library that it finds in `ROCKSDB_LIB_DIR`.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};
use sha2::{Digest, Sha256};

use crate::paths;
use crate::shell::{cargo, read, run};

const MAKEFILE: &str = include_str!("rocksdb.mk");
const SOURCES_PER_PART: usize = 24;

/// Where the library is or will be: a directory for each version and set of flags.
pub(crate) fn directory() -> Result<PathBuf> {
    let lock = fs::read_to_string(paths::root().join("Cargo.lock")).context("read Cargo.lock")?;
    let (_, rest) =
        lock.split_once("name = \"librocksdb-sys\"\nversion = \"").context("Cargo.lock has no librocksdb-sys")?;
    let version = rest.split('"').next().unwrap_or_default();
    let flags = Sha256::digest(MAKEFILE);
    Ok(paths::cache().join(format!("rocksdb-{version}-{:02x}{:02x}", flags[0], flags[1])))
}

/// Whether the library is there.
pub(crate) fn is_built() -> Result<bool> {
    Ok(directory()?.join("librocksdb.a").exists())
}

/// Builds the library. After an interruption it goes on where it stopped.
pub(crate) fn build() -> Result<()> {
    let directory = directory()?;
    fs::create_dir_all(&directory).with_context(|| format!("create {}", directory.display()))?;
    let (rocksdb, lz4) = sources()?;
    let list = fs::read_to_string(rocksdb.join("rocksdb_lib_sources.txt")).context("read RocksDB's list of sources")?;
    // The crate has a file of its own in the place of this one, which RocksDB's build generates.
    let sources = list.lines().map(str::trim).filter(|name| !name.is_empty() && *name != "util/build_version.cc");
    let mut sources: Vec<_> = sources.map(|name| rocksdb.join("rocksdb").join(name)).collect();
    sources.push(rocksdb.join("build_version.cc"));
    for (index, part) in sources.chunks(SOURCES_PER_PART).enumerate() {
        let path = directory.join(format!("part-{:02}.cc", index + 1));
        let text: String = part.iter().map(|source| format!("#include \"{}\"\n", source.display())).collect();
        // An unchanged part keeps its time, and make what it has compiled of it.
        if fs::read_to_string(&path).ok().as_ref() != Some(&text) {
            fs::write(&path, text).with_context(|| format!("write {}", path.display()))?;
        }
    }
    fs::write(directory.join("Makefile"), MAKEFILE)?;
    let jobs = std::thread::available_parallelism().map_or(1, usize::from);
    let mut make = Command::new("make");
    make.arg("--silent").arg(format!("--jobs={jobs}")).arg("--directory").arg(&directory);
    make.arg(format!("CRATE={}", rocksdb.display())).arg(format!("LZ4={}", lz4.display()));
    run(&mut make).context("build RocksDB")
}

/// The directories of `librocksdb-sys` and `lz4-sys`, which cargo downloads with all other crates if
/// need be.
fn sources() -> Result<(PathBuf, PathBuf)> {
    let metadata = read(cargo().args(["metadata", "--locked", "--format-version=1"]))?;
    let metadata: serde_json::Value = serde_json::from_str(&metadata).context("parse cargo's metadata")?;
    let directory = |name: &str| {
        let package = metadata["packages"].as_array()?.iter().find(|package| package["name"] == name)?;
        Some(PathBuf::from(package["manifest_path"].as_str()?).parent()?.to_path_buf())
    };
    directory("librocksdb-sys").zip(directory("lz4-sys")).context("cargo knows no librocksdb-sys or lz4-sys")
}
