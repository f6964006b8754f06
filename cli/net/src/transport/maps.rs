//! The pinned maps of a node on this machine. Only `skep` has the code to read them (ADR 415).

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Result;
use futures::future::LocalBoxFuture;
use skep_inspect::v1;

/// Opens the maps of the node with this name.
pub type OpenMaps = fn(node: &str) -> Result<Arc<dyn Maps>>;

/// A node's maps. They outlive its daemon.
pub trait Maps: Send + Sync {
    /// The rows of a noun as JSON; `None` if only the daemon has them.
    ///
    /// # Errors
    /// A map cannot be read, or the query is invalid.
    fn get(&self, noun: &str, query: &BTreeMap<String, String>) -> Result<Option<String>>;

    /// Deletes the tracked connections of a target, or all, and returns them.
    ///
    /// # Errors
    /// The table cannot be written, or the target is invalid.
    fn delete_connections(&self, target: Option<&str>) -> Result<Vec<v1::Connection>>;

    /// Writes packets as pcapng, until a signal or the count. Fails if the node has no such pod or
    /// Service, or has another capture.
    fn capture<'a>(&'a self, wanted: &'a Capture) -> LocalBoxFuture<'a, Result<()>>;
}

/// The packets to capture. Exactly one of the first three fields is set.
#[derive(Debug)]
pub struct Capture {
    /// `namespace/name`.
    pub pod: Option<String>,
    /// `namespace/name[:port]`.
    pub service: Option<String>,
    /// An address at either end.
    pub address: Option<IpAddr>,
    /// A port at either end.
    pub port: Option<u16>,
    /// `None` for standard output.
    pub file: Option<PathBuf>,
    /// The number of packets after which to stop.
    pub count: Option<u64>,
    /// The bytes to keep of each packet.
    pub snaplen: u32,
}
