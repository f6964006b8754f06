//! The request processing of one Ingress or route, other than routing.

use std::time::Duration;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::auth::{BasicAuth, ExternalAuth};
use crate::rewrite::ResponseRewrites;

/// The default does nothing.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Policy {
    /// When requests without TLS get 308.
    pub https_redirect: HttpsRedirect,
    /// The status and the location of the response to all requests.
    pub redirect: Option<(u16, String)>,
    /// The path to which requests for `/` are redirected.
    pub app_root: Option<String>,
    /// The path that the backend gets, or a URL to redirect to. It can have variables, and `$1` to
    /// `$9` for the groups of the rule's path.
    pub rewrite_target: Option<String>,
    /// The `X-Forwarded-Prefix` header of rewritten requests, with the same variables.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub forwarded_prefix: Option<String>,
    /// Changes to the headers of responses.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub response_rewrites: Option<Box<ResponseRewrites>>,
    /// The `Strict-Transport-Security` header of responses over TLS.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hsts: Option<String>,
    /// Whether request headers with `_` in their names are removed.
    pub drops_underscores: bool,
    /// Text with variables. Requests for which it is equal go to the same endpoint.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hash_by: Option<String>,
    /// If not empty, other clients get 403.
    pub allowed: Vec<IpNet>,
    /// These clients get 403.
    pub denied: Vec<IpNet>,
    /// Whether one of `allowed`, `basic_auth` and `external_auth` is enough.
    pub satisfy_any: bool,
    /// HTTP basic authentication.
    pub basic_auth: Option<BasicAuth>,
    /// A server that decides about each request.
    pub external_auth: Option<ExternalAuth>,
    /// Limits for each client.
    pub limits: Limits,
    /// Longer request bodies get 413.
    pub body_bytes_max: Option<u64>,
    /// Whether a backend with HTTP/1.1 gets a request only when its body is complete.
    pub buffers_requests: bool,
    /// The timeout for connecting to an endpoint.
    pub connect_timeout: Option<Duration>,
    /// How long a backend may refuse to read the request.
    pub send_timeout: Option<Duration>,
    /// How long a backend may be silent.
    pub read_timeout: Option<Duration>,
    /// A cookie that keeps a client at one endpoint.
    pub affinity: Option<Affinity>,
    /// If set, the rules only offer their backends to equal rules of the same namespace.
    pub canary: Option<Canary>,
}

impl Policy {
    /// The `rewrite_target` for a rule's path. A target that equals the path rewrites nothing.
    #[must_use]
    pub fn rewrite_of(&self, path: &str) -> Option<&str> {
        self.rewrite_target
            .as_deref()
            .filter(|target| *target != if path.is_empty() { "/" } else { path })
    }
}

/// When requests without TLS are redirected.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum HttpsRedirect {
    /// Never.
    #[default]
    Never,
    /// If the host has a certificate.
    WithCertificate,
    /// Always, for TLS that ends at a load balancer.
    Always,
}

/// Limits for each client address, in each proxy. 0 is no limit.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Limits {
    /// Requests a second.
    pub per_second: u32,
    /// Requests a minute.
    pub per_minute: u32,
    /// A burst may have this many times the requests of one period.
    pub burst_multiplier: u32,
    /// Requests in progress.
    pub concurrent: u32,
    /// Clients without limits.
    pub exempt: Vec<IpNet>,
    /// The status of a refused request.
    pub status: u16,
}

/// Session affinity by a cookie.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Affinity {
    /// The cookie's name.
    pub name: String,
    /// Its path. By default that of the rule.
    pub path: Option<String>,
    /// Its other attributes, each after `; `.
    pub attributes: String,
}

/// Which requests go to a canary. The header takes precedence, then the cookie, then the weight.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Canary {
    /// A header with the value `always` or `never`, unless one of the next two is set.
    pub header: Option<String>,
    /// The header's value that selects the canary.
    pub header_value: Option<String>,
    /// A regular expression that is searched in the header's value.
    pub header_pattern: Option<String>,
    /// A cookie with the value `always` or `never`.
    pub cookie: Option<String>,
    /// The canary's share is `weight / weight_total`.
    pub weight: u32,
    /// Not 0.
    pub weight_total: u32,
}
