//! The lookup of a name on behalf of a pod.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// A DNS server's answer for one full name.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Resolution {
    /// The targets of CNAME records, without the final dot.
    pub aliases: Vec<String>,
    /// The addresses, IPv4 first. None if the name does not exist.
    pub addresses: Vec<IpAddr>,
    /// Why the server gave no answer.
    pub error: Option<String>,
}
