//! The configuration that the control plane sends to the proxies, and their reports.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::filter::Filter;
use crate::matcher::{Match, Matcher};

/// The namespace with one Secret for each [`Part`].
pub const NAMESPACE: &str = "skep-ingress";
/// The key of the part in such a Secret.
pub const PART_KEY: &str = "part.json";
/// A node with this annotation runs the proxy. The annotation gives it no permission.
pub const PROXY_ANNOTATION: &str = "ingress.skep.io/proxy";
/// The node annotation that holds its [`Report`].
pub const REPORT_ANNOTATION: &str = "ingress.skep.io/sockets";

/// A node's listen addresses for each [`Socket`], by the socket's string form.
pub type Report = BTreeMap<String, Vec<SocketAddr>>;

/// A port of a Gateway.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Socket {
    /// `namespace/name`, or a fixed name that all Ingresses share.
    pub gateway: String,
    /// The port that clients connect to.
    pub port: u16,
}

impl fmt::Display for Socket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.gateway, self.port)
    }
}

/// One object's contribution to the proxy configuration. Its references are resolved and permitted.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Part {
    /// The object's creation time and `namespace/name`. Among equal rules, the lowest rank wins.
    pub rank: (i64, String),
    /// For an Ingress, the hosts that its namespace owns. Only the control plane reads them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub owned_hosts: Vec<String>,
    /// The listeners that it opens.
    pub listeners: Vec<Listener>,
    /// Its certificates.
    pub certificates: Vec<Certificate>,
    /// Its routes.
    pub routes: Vec<Route>,
}

impl Part {
    pub(crate) fn namespace(&self) -> &str {
        self.rank.1.split('/').next().unwrap_or_default()
    }
}

/// Handles the requests on a socket for which no other listener has a more specific hostname.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Listener {
    /// The listening socket.
    pub socket: Socket,
    /// A name, a wildcard such as `*.example.com`, or empty for all.
    pub hostname: String,
    /// Whether the socket uses TLS. The same for all its listeners.
    pub tls: bool,
}

/// A certificate, and the clients that get it.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct Certificate {
    /// The sockets where it is used, each with a hostname as in a [`Listener`].
    pub hosts: Vec<(Socket, String)>,
    /// The certificate chain, in PEM.
    pub chain: String,
    /// The private key, in PEM.
    pub key: String,
}

impl fmt::Debug for Certificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Certificate({:?})", self.hosts)
    }
}

/// Rules for some hostnames.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Route {
    /// The listeners that it is attached to.
    pub listeners: Vec<Listener>,
    /// At least one hostname, as in a [`Listener`].
    pub hostnames: Vec<String>,
    /// Whether `*` stands for one label, as in an Ingress, instead of one or more.
    pub single_label: bool,
    /// The rules. Among equal ones, the first wins.
    pub rules: Vec<Rule>,
}

/// Matches requests, and says how to handle them.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Rule {
    /// One must match. A rule without matches is the fallback for its hostname.
    pub matches: Vec<Match>,
    /// Filters that run before the backend's.
    pub filters: Vec<Filter>,
    /// Without backends, the response is 500, unless a filter redirects.
    pub backends: Vec<Backend>,
    /// The timeout for the whole exchange with the backend.
    pub timeout: Option<Duration>,
}

/// A weighted destination for a rule's requests.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Backend {
    /// The share, relative to the rule's other backends.
    pub weight: u32,
    /// `None` if the reference is invalid. The response is then 500.
    pub target: Option<Target>,
    /// Filters for this backend alone.
    pub filters: Vec<Filter>,
}

/// A port of a Service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Target {
    /// `namespace/name`.
    pub service: String,
    /// The port's name, which may be empty.
    pub port: String,
    /// Whether the port speaks HTTP/2 without TLS, instead of HTTP/1.1.
    pub h2c: bool,
}

impl Rule {
    /// Checks that a proxy supports the rule.
    ///
    /// # Errors
    /// A field is invalid or unsupported. The message names the first one.
    pub fn check(&self) -> Result<(), String> {
        for (index, one) in self.matches.iter().enumerate() {
            Matcher::new(one).map_err(|why| format!("matches[{index}].{why}"))?;
        }
        let check = |filters: &[Filter]| {
            let mut all = filters.iter().enumerate();
            all.try_for_each(|(index, filter)| filter.check().map_err(|why| format!("filters[{index}].{why}")))
        };
        for (index, backend) in self.backends.iter().enumerate() {
            check(&backend.filters).map_err(|why| format!("backendRefs[{index}].{why}"))?;
        }
        check(&self.filters)?;
        if !self.backends.is_empty() && self.filters.iter().any(|filter| filter.r#type == "RequestRedirect") {
            return Err("backendRefs must be empty with a RequestRedirect filter".to_owned());
        }
        let mut filters = self.filters.iter().chain(self.backends.iter().flat_map(|backend| &backend.filters));
        let mut paths = self.matches.iter().filter_map(|one| one.path.as_ref());
        if filters.any(Filter::replaces_prefix) && paths.any(|path| path.r#type != "PathPrefix") {
            return Err("matches must have the type PathPrefix for a filter with replacePrefixMatch".to_owned());
        }
        Ok(())
    }
}
