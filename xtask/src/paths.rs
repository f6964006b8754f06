//! Paths of the checkout and the cache.

use std::path::PathBuf;

/// The checkout, which `./x` makes the working directory.
pub(crate) fn root() -> PathBuf {
    std::env::current_dir().unwrap_or_else(|_| PathBuf::from("."))
}

/// The cache for build outputs and downloads, shared between checkouts.
pub(crate) fn cache() -> PathBuf {
    std::env::var_os("SKEP_CACHE_DIR").map_or_else(|| root().join("target/cache"), PathBuf::from)
}

/// Cargo's target directory.
pub(crate) fn target() -> PathBuf {
    std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| root().join("target"), PathBuf::from)
}

/// The container images, as OCI archives.
pub(crate) fn images() -> PathBuf {
    cache().join("images")
}
