//! The configuration that the control plane sends to the proxies, and their reports.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use skep_ingress_annotations::{Edge, Policy};
use skep_regex::Budget;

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

/// The ports that a node's proxy listens on, so that a host firewall can allow them. IANA assigns
/// none of them, and they are above Linux's ephemeral ports. If all are taken, the proxy uses
/// ephemeral ports.
pub const PROXY_PORTS: RangeInclusive<u16> = 62_000..=62_999;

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

impl Socket {
    /// The `gateway` of all Ingresses.
    pub const INGRESSES: &str = "ingresses";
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
    /// The settings of its listeners.
    #[serde(skip_serializing_if = "is_default")]
    pub frontend: Frontend,
    /// The policy for the requests of all its rules.
    #[serde(skip_serializing_if = "is_default")]
    pub policy: Policy,
    /// Whether its Ingress keeps some clients out. Older proxies close only such parts.
    #[serde(skip_serializing_if = "is_default")]
    pub is_restricted: bool,
    /// Whether its rules come from [`Part::close_hosts`].
    #[serde(skip_serializing_if = "is_default")]
    pub is_merged: bool,
    /// The server of `policy.external_auth`, if it is a Service.
    #[serde(skip_serializing_if = "is_default")]
    pub auth_target: Option<Target>,
    /// The TLS settings of its targets.
    #[serde(skip_serializing_if = "is_default")]
    pub backend_tls: Vec<BackendTls>,
}

/// Defaults are left out, because a part must fit into a Secret.
fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl Part {
    /// The object's namespace.
    #[must_use]
    pub fn namespace(&self) -> &str {
        self.rank.1.split('/').next().unwrap_or_default()
    }

    /// All targets, with repetitions.
    pub fn targets(&self) -> impl Iterator<Item = &Target> {
        let rules = || self.routes.iter().flat_map(|route| &route.rules);
        let backends = || rules().flat_map(|rule| &rule.backends);
        let mirrors = rules()
            .flat_map(|rule| &rule.mirrors)
            .chain(backends().flat_map(|backend| &backend.mirrors));
        let targets = backends().filter_map(|backend| backend.target.as_ref());
        targets
            .chain(mirrors.map(|mirror| &mirror.target))
            .chain(&self.auth_target)
    }
}

/// The settings of a Gateway that apply to its listeners, and to those of its ListenerSets.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Frontend {
    /// From its annotations.
    pub edge: Edge,
    /// For HTTPS listeners. A port is in at most one.
    pub validations: Vec<ClientValidation>,
    /// The certificate that the proxy presents to backends. It has no hosts.
    pub client_certificate: Option<Certificate>,
    /// Whether names without a certificate get a self-signed one. Otherwise the handshake fails.
    #[serde(skip_serializing_if = "is_default")]
    pub has_self_signed: bool,
}

/// The validation of client certificates.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ClientValidation {
    /// The listeners' ports.
    pub ports: Vec<u16>,
    /// The CA certificates, in PEM.
    pub ca: String,
    /// Whether clients without a valid certificate are also served.
    pub is_optional: bool,
}

/// How the certificate of a backend is verified.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackendTls {
    /// The server name (SNI). If it is empty, any certificate is accepted.
    pub hostname: String,
    /// The CA certificates, in PEM. If it is empty, those of the node.
    pub ca: String,
    /// DNS names and URIs. If there are any, the certificate needs one, instead of `hostname`.
    pub subject_alt_names: Vec<String>,
}

/// Handles the connections on a socket for which no other listener has a more specific hostname.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Listener {
    /// The listening socket.
    pub socket: Socket,
    /// A name, a wildcard such as `*.example.com`, or empty for all.
    pub hostname: String,
    /// Whether the socket uses TLS. The same for all its listeners.
    pub tls: bool,
    /// Only `Http` without TLS.
    #[serde(default, skip_serializing_if = "is_default")]
    pub mode: Mode,
    /// The ListenerSet, as `namespace/name`, or empty. So the routes of a listener that has lost a
    /// conflict get no requests of the winner.
    #[serde(default, skip_serializing_if = "is_default")]
    pub owner: String,
}

/// A listener's mode of handling connections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Mode {
    /// Routes each request.
    #[default]
    Http,
    /// Decrypts it, and forwards the bytes by the server name.
    Terminate,
    /// Forwards it by the server name, still encrypted.
    Passthrough,
}

/// A certificate, and the clients that get it.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Certificate {
    /// The sockets where it is used, each with a hostname as in a [`Listener`].
    pub hosts: Vec<(Socket, String)>,
    /// The certificate chain, in PEM.
    pub chain: String,
    /// The private key, in PEM.
    pub key: String,
}

impl Certificate {
    /// Whether it only says that its hosts use the default certificate of the Ingresses.
    #[must_use]
    pub fn is_default(&self) -> bool {
        self.chain.is_empty()
    }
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
    /// Further destinations, whose responses are ignored.
    #[serde(skip_serializing_if = "is_default")]
    pub mirrors: Vec<Mirror>,
    /// Whether the part's policy does not apply.
    #[serde(skip_serializing_if = "is_default")]
    pub is_exempt: bool,
}

/// A destination for copies of requests.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Mirror {
    /// The destination.
    pub target: Target,
    /// The share of the requests, as a numerator and a denominator.
    pub fraction: (u32, u32),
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
    /// Mirrors for this backend alone.
    #[serde(skip_serializing_if = "is_default")]
    pub mirrors: Vec<Mirror>,
}

/// A port of a Service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Target {
    /// `namespace/name`.
    pub service: String,
    /// The port's name, which may be empty.
    pub port: String,
    /// Whether the port speaks HTTP/2, instead of HTTP/1.1.
    #[serde(rename = "h2c")]
    pub http2: bool,
    /// An index into the part's `backend_tls`, if the port speaks TLS.
    #[serde(default, skip_serializing_if = "is_default")]
    pub tls: Option<usize>,
}

impl Rule {
    /// Checks that a proxy supports the rule.
    ///
    /// # Errors
    /// A field is invalid, unsupported or beyond the budget. The message names the first one.
    pub fn check(&self, budget: &mut Budget) -> Result<(), String> {
        for (index, one) in self.matches.iter().enumerate() {
            Matcher::new(one, budget).map_err(|why| format!("matches[{index}].{why}"))?;
        }
        let check = |filters: &[Filter]| {
            let mut all = filters.iter().enumerate();
            all.try_for_each(|(index, filter)| {
                filter
                    .check()
                    .map_err(|why| format!("filters[{index}].{why}"))
            })
        };
        for (index, backend) in self.backends.iter().enumerate() {
            check(&backend.filters).map_err(|why| format!("backendRefs[{index}].{why}"))?;
        }
        check(&self.filters)?;
        if !self.backends.is_empty()
            && self
                .filters
                .iter()
                .any(|filter| filter.r#type == "RequestRedirect")
        {
            return Err("backendRefs must be empty with a RequestRedirect filter".to_owned());
        }
        let mut filters = self
            .filters
            .iter()
            .chain(self.backends.iter().flat_map(|backend| &backend.filters));
        let mut paths = self.matches.iter().filter_map(|one| one.path.as_ref());
        if filters.any(Filter::replaces_prefix) && paths.any(|path| path.r#type != "PathPrefix") {
            return Err(
                "matches must have the type PathPrefix for a filter with replacePrefixMatch"
                    .to_owned(),
            );
        }
        Ok(())
    }
}
