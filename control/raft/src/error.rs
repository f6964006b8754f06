use std::io;
use std::path::PathBuf;

use thiserror::Error;

/// Why a store could not be opened.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum OpenError {
    /// The directory cannot be created or used.
    #[error("cannot use store directory {}: it must be a directory that this user can write", dir.display())]
    Directory {
        /// The store's directory.
        dir: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The directory already contains a store.
    #[error("directory {} already contains a store: choose another one, or move it away", dir.display())]
    Exists {
        /// The store's directory.
        dir: PathBuf,
    },
    /// Another process uses the directory.
    #[error("store directory {} is in use by another process: stop it, or choose another directory", dir.display())]
    Locked {
        /// The store's directory.
        dir: PathBuf,
    },
    /// The disk is full.
    #[error("no space left for the store in {}: free disk space and restart", dir.display())]
    DiskFull {
        /// The store's directory.
        dir: PathBuf,
    },
    /// The data is corrupt.
    #[error("the store in {} is corrupt ({reason}): restore a snapshot, or remove it to start empty", dir.display())]
    Corrupt {
        /// The store's directory.
        dir: PathBuf,
        /// A description of the corruption.
        reason: String,
    },
    /// The data belongs to another member, or a newer version wrote it.
    #[error("the store in {} does not match this member: {reason}", dir.display())]
    Mismatch {
        /// The store's directory.
        dir: PathBuf,
        /// A description of the mismatch.
        reason: String,
    },
    /// The directory cannot be read or written.
    #[error("failed to open the store in {}: {reason}", dir.display())]
    Io {
        /// The store's directory.
        dir: PathBuf,
        /// The cause.
        reason: String,
    },
    /// Raft did not start.
    #[error("the store in {} did not become ready: {reason}", dir.display())]
    NotReady {
        /// The store's directory.
        dir: PathBuf,
        /// The cause.
        reason: String,
    },
}
