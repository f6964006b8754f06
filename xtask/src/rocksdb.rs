//! Provides RocksDB as a cached static library, which `librocksdb-sys` finds in `ROCKSDB_LIB_DIR`.
//!
//! Every build has the crate's version of RocksDB (ADR 326). Development builds take conda-forge's
//! library if they can. Otherwise it is compiled as a unity build, which parses the headers of its
//! 343 files far less often than the crate's build does.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use sha2::{Digest, Sha256};

use crate::arch::Arch;
use crate::shell::{cargo, read, run, say};
use crate::steps::step;
use crate::{paths, tools};

const MAKEFILE: &str = include_str!("rocksdb.mk");
const SOURCES_PER_PART: usize = 24;
const ARCHIVE: &str = "librocksdb.a";

/// A build of RocksDB.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Library {
    /// The one that is quickest to get, for this machine.
    Development,
    /// Optimized, from the crate's source.
    Released(Arch),
}

impl Library {
    /// The library's directory, keyed by version, flags and architecture.
    pub(crate) fn directory(self) -> Result<PathBuf> {
        let flags = Sha256::digest(MAKEFILE);
        let name = match self {
            Self::Development => "dev",
            Self::Released(arch) => arch.name(),
        };
        Ok(paths::cache().join(format!(
            "rocksdb-{}-{:02x}{:02x}-{name}",
            version()?,
            flags[0],
            flags[1]
        )))
    }

    /// Provides the library unless it exists, and returns its directory. Resumes after an
    /// interruption.
    pub(crate) fn ensure(self) -> Result<PathBuf> {
        let directory = self.directory()?;
        fs::create_dir_all(&directory)
            .with_context(|| format!("create {}", directory.display()))?;
        let is_missing = || !directory.join(ARCHIVE).exists();
        if is_missing()
            && self == Self::Development
            && let Err(error) = step("look for a package of RocksDB", || unpack(&directory))
        {
            say(&format!(
                "no package of RocksDB, so it is compiled: {error:#}"
            ));
        }
        if is_missing() {
            step("compile RocksDB", || compile(self, &directory))?;
        }
        Ok(directory)
    }
}

/// The version of RocksDB in `librocksdb-sys`, such as `11.8.1`.
fn version() -> Result<String> {
    let lock = fs::read_to_string(paths::root().join("Cargo.lock")).context("read Cargo.lock")?;
    let version = lock.split_once("name = \"librocksdb-sys\"\nversion = \"");
    let version = version.and_then(|(_, rest)| rest.split(['+', '"']).nth(1));
    Ok(version
        .context("Cargo.lock has no librocksdb-sys")?
        .to_owned())
}

/// Takes conda-forge's static library, with all that it needs except LZ4, which is a crate.
/// Binaries then depend on no file of the package, and run in images and on other machines.
fn unpack(directory: &Path) -> Result<()> {
    let work = tempfile::tempdir_in(directory)?;
    let platform = if Arch::NATIVE == Arch::Arm64 {
        "aarch64"
    } else {
        "64"
    };
    let packages = [
        format!("rocksdb={}=*_default", version()?),
        format!("libstdcxx-devel_linux-{platform}=14"),
    ];
    tools::conda(
        &work.path().join("conda"),
        &packages.each_ref().map(String::as_str),
    )?;
    fs::write(work.path().join("Makefile"), MAKEFILE)?;
    read(
        Command::new("make")
            .args(["--silent", "packaged"])
            .current_dir(&work),
    )?;
    for name in ["libstdc++.a", ARCHIVE] {
        fs::rename(work.path().join(name), directory.join(name))?;
    }
    Ok(())
}

fn compile(library: Library, directory: &Path) -> Result<()> {
    let (rocksdb, lz4) = sources()?;
    let list = fs::read_to_string(rocksdb.join("rocksdb_lib_sources.txt"))
        .context("read RocksDB's list of sources")?;
    // RocksDB's build generates this file, and the crate ships its own replacement.
    let sources = list
        .lines()
        .map(str::trim)
        .filter(|name| !name.is_empty() && *name != "util/build_version.cc");
    let mut sources: Vec<_> = sources
        .map(|name| rocksdb.join("rocksdb").join(name))
        .collect();
    sources.push(rocksdb.join("build_version.cc"));
    for (index, part) in sources.chunks(SOURCES_PER_PART).enumerate() {
        let path = directory.join(format!("part-{:02}.cc", index + 1));
        let text: String = part
            .iter()
            .map(|source| format!("#include \"{}\"\n", source.display()))
            .collect();
        // Keep the mtime of unchanged parts, so that make does not recompile them.
        if fs::read_to_string(&path).ok().as_ref() != Some(&text) {
            fs::write(&path, text).with_context(|| format!("write {}", path.display()))?;
        }
    }
    fs::write(directory.join("Makefile"), MAKEFILE)?;
    let jobs = std::thread::available_parallelism().map_or(1, usize::from);
    let mut make = Command::new("make");
    make.arg("--silent")
        .arg(format!("--jobs={jobs}"))
        .arg("--directory")
        .arg(directory);
    make.arg(format!("CRATE={}", rocksdb.display()))
        .arg(format!("LZ4={}", lz4.display()));
    if let Library::Released(arch) = library {
        make.arg("OPTIMIZE=-O2");
        if arch != Arch::NATIVE {
            make.args([
                format!("CXX={}", arch.tool("g++")),
                format!("AR={}", arch.tool("ar")),
            ]);
        }
    }
    run(&mut make).context("build RocksDB")
}

/// Returns the source directories of `librocksdb-sys` and `lz4-sys`. Cargo downloads them if
/// needed.
fn sources() -> Result<(PathBuf, PathBuf)> {
    let metadata = read(cargo().args(["metadata", "--locked", "--format-version=1"]))?;
    let metadata: serde_json::Value =
        serde_json::from_str(&metadata).context("parse cargo's metadata")?;
    let directory = |name: &str| {
        let package = metadata["packages"]
            .as_array()?
            .iter()
            .find(|package| package["name"] == name)?;
        Some(
            PathBuf::from(package["manifest_path"].as_str()?)
                .parent()?
                .to_path_buf(),
        )
    };
    directory("librocksdb-sys")
        .zip(directory("lz4-sys"))
        .context("librocksdb-sys or lz4-sys not found")
}
