use std::net::IpAddr;
use std::path::PathBuf;

use crate::CaHash;

/// The options for joining a cluster.
#[derive(Clone)]
pub struct Options {
    /// `https://HOST:PORT` of each known API server. The node discovers the others.
    pub servers: Vec<String>,
    /// The Node object's name.
    pub node: String,
    /// The node's own addresses, for its serving certificate.
    pub addresses: Vec<IpAddr>,
    /// The directory for keys and certificates.
    pub dir: PathBuf,
    /// A bootstrap token, `ID.SECRET`. Only needed until there is a certificate.
    pub token: Option<String>,
    /// How to find the cluster's CA. Only needed until its certificate is on disk.
    pub trust: Option<Trust>,
}

/// How to find the cluster's CA.
#[derive(Clone, Debug)]
pub enum Trust {
    /// The CA's certificate, PEM.
    File(PathBuf),
    /// Accept the CA that the server publishes if its key has one of these hashes.
    Pinned(Vec<CaHash>),
}
