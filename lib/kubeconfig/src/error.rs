//! The crate's error.

use std::path::PathBuf;

use kube::config::KubeconfigError;
use tower::BoxError;

/// Why a kubeconfig cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// None of the files exists.
    #[error("no kubeconfig at {0:?}: set KUBECONFIG, or pass --kubeconfig")]
    NotFound(PathBuf),
    /// A file is unreadable or malformed.
    #[error("read {}", .0.display())]
    Read(PathBuf, #[source] BoxError),
    /// The current context is missing or incomplete.
    #[error(transparent)]
    Context(#[from] KubeconfigError),
    /// The cluster's proxy is invalid.
    #[error("proxy-url")]
    Proxy(#[from] skep_outbound::InvalidProxy),
    /// The name to verify is invalid.
    #[error("tls-server-name {0:?} must be a DNS name or an IP address")]
    ServerName(String),
    /// The credential plugin cannot be started, or has failed. Holds its command.
    #[error("run the credential plugin {0}")]
    Plugin(String, #[source] std::io::Error),
    /// The credentials or the CAs are invalid.
    #[error(transparent)]
    Client(#[from] kube::Error),
}
