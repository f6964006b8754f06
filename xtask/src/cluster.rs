//! Starts `skep_testkit` clusters from this checkout's build.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use skep_testkit::cluster::{Artifacts, Cluster};
use skep_testkit::fleet;

use crate::build::{self, Profile};
use crate::{image, kubectl, paths};

/// The cluster of `./x up`.
pub(crate) const UP: &str = "up";

/// The binaries and images of this checkout.
pub(crate) fn artifacts(profile: Profile) -> Result<Artifacts> {
    Ok(Artifacts {
        skep: build::skep(profile),
        kubectl: kubectl::path()?,
        images: image::archives(profile)?,
    })
}

/// The binaries in a directory, and images made of them.
pub(crate) fn given_artifacts(directory: &Path) -> Result<Artifacts> {
    let skep = directory
        .join("skep")
        .canonicalize()
        .context("--binaries must be a directory with skep in it")?;
    Ok(Artifacts {
        kubectl: kubectl::path()?,
        images: image::archives_beside(&skep)?,
        skep,
    })
}

/// The `skep` for commands on an existing cluster: the one that started it, if that is known, and
/// otherwise the development build.
pub(crate) fn skep_of(name: &str) -> PathBuf {
    fleet::binary(name).unwrap_or_else(|| build::skep(Profile::Dev))
}

/// Starts a cluster from this checkout's artifacts.
pub(crate) fn start(name: &str, listen: SocketAddr, profile: Profile) -> Result<Cluster> {
    Cluster::start(name, &artifacts(profile)?, listen)
}

/// A manifest that the demo applies.
pub(crate) fn manifest(name: &str) -> String {
    paths::root()
        .join("deploy/demo")
        .join(name)
        .display()
        .to_string()
}
