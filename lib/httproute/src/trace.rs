//! A question to a proxy about a request that is not sent, and its answer.

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

/// A `GET` request without headers.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TraceRequest {
    /// The port that the proxy listens on.
    pub port: u16,
    /// The client's address, as the proxy sees it.
    pub client: IpAddr,
    /// An `http` or `https` URL. With another scheme, the listener's is assumed.
    pub url: String,
}

/// The proxy's handling of a [`TraceRequest`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Trace {
    /// The object with the matching rule, as `Kind namespace/name`. Empty if there is none.
    pub object: String,
    /// The decisions, in order.
    pub decisions: Vec<String>,
    /// The status, if the proxy responds itself.
    pub status: Option<u16>,
    /// The rule's backends. With neither backends nor a status, the connection fails.
    pub backends: Vec<TracedBackend>,
}

/// A port of a Service that gets requests of a rule.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct TracedBackend {
    /// `namespace/name`.
    pub service: String,
    /// The first few of the endpoints that the proxy uses.
    pub endpoints: Vec<SocketAddr>,
}
