//! Basic and external authentication.

use std::collections::BTreeMap;
use std::fmt;

use http::uri::Authority;
use serde::{Deserialize, Serialize};

use crate::value::Parsed;
use crate::variables::{template, with_variables};

/// The cost of a bcrypt hash for basic authentication. With a higher one, the Ingress is not
/// served.
#[doc(alias = "limit")]
const BCRYPT_COST_MAX: u32 = 12;
/// The rounds of a SHA-crypt hash for basic authentication. With more, the Ingress is not served.
#[doc(alias = "limit")]
const SHA_CRYPT_ROUNDS_MAX: u32 = 100_000;

/// The users of HTTP basic authentication (RFC 7617).
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct BasicAuth {
    /// Without quotes and backslashes.
    pub realm: String,
    /// The password hash of each user.
    pub users: BTreeMap<String, Hash>,
}

/// A password in an htpasswd file.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub enum Hash {
    /// Apache's MD5, bcrypt or SHA-crypt, with its prefix and a bounded cost.
    Crypt(String),
    /// SHA-1, in base64.
    Sha1(String),
}

/// A server that gets the headers of each request, and allows it with a status of 2xx.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ExternalAuth {
    /// Whether the server uses TLS.
    pub tls: bool,
    /// The server's name or address. `None` for the host of the request.
    pub host: Option<String>,
    /// The server's port.
    pub port: u16,
    /// The path and the query, with variables.
    pub target: String,
    /// `GET` if empty.
    pub method: String,
    /// The server's response headers that the backend gets.
    pub response_headers: Vec<String>,
    /// The URL to which a status of 401 redirects, with variables.
    pub sign_in: Option<String>,
    /// The value of `X-Auth-Request-Redirect`, with variables.
    pub request_redirect: Option<String>,
}

impl fmt::Debug for BasicAuth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "BasicAuth({} users)", self.users.len())
    }
}

impl BasicAuth {
    /// Adds the users of an htpasswd file.
    ///
    /// # Errors
    /// A line is malformed, or has an unsupported or too expensive hash. The message has its
    /// number.
    pub fn add_users(&mut self, htpasswd: &str) -> Parsed<()> {
        for (index, line) in htpasswd.lines().map(str::trim).enumerate() {
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            let mut fields = line.split(':');
            let user = fields.next().unwrap_or_default();
            let hash = fields.next().unwrap_or_default();
            let hash = Hash::parse(hash).map_err(|why| format!("line {}: {why}", index + 1))?;
            self.users.entry(user.to_owned()).or_insert(hash);
        }
        Ok(())
    }
}

impl Hash {
    fn parse(hash: &str) -> Parsed<Self> {
        if let Some(digest) = hash.strip_prefix("{SHA}") {
            return Ok(Self::Sha1(digest.to_owned()));
        }
        let is_within = |text: &str, max| text.parse::<u32>().is_ok_and(|number| number <= max);
        let is_usable = match hash.split('$').collect::<Vec<_>>()[..] {
            ["", "apr1", _, _] => true,
            ["", "2a" | "2b" | "2y", cost, _] => is_within(cost, BCRYPT_COST_MAX),
            ["", "5" | "6", salt, _] => !salt.contains('='),
            ["", "5" | "6", rounds, _, _] => rounds
                .strip_prefix("rounds=")
                .is_some_and(|rounds| is_within(rounds, SHA_CRYPT_ROUNDS_MAX)),
            _ => false,
        };
        (is_usable && hash.len() < 160 && hash.is_ascii())
            .then(|| Self::Crypt(hash.to_owned()))
            .ok_or_else(|| {
                format!(
                    "must be USER:HASH, with apr1, SHA-1, bcrypt up to cost {BCRYPT_COST_MAX}, or \
                     SHA-crypt up to {SHA_CRYPT_ROUNDS_MAX} rounds"
                )
            })
    }
}

impl ExternalAuth {
    pub(crate) fn of_url(url: &str) -> Parsed<Self> {
        let invalid = || "must be an http or https URL".to_owned();
        let (scheme, rest) = url
            .split_once("://")
            .filter(|it| matches!(it.0, "http" | "https"))
            .ok_or_else(invalid)?;
        let (authority, target) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
        // Only the host may be a variable.
        let is_variable = authority
            .split(':')
            .next()
            .is_some_and(|host| matches!(host, "$host" | "$http_host"));
        let parsed = authority
            .parse::<Authority>()
            .ok()
            .filter(|_| !authority.contains('@'))
            .ok_or_else(invalid)?;
        let has_port = parsed.host().len() < authority.len();
        if (!is_variable && authority.contains('$')) || (has_port && parsed.port_u16().is_none()) {
            return Err(invalid());
        }
        // Otherwise a client could choose the path of the server that decides about it.
        let is_safe = |name: &str| {
            ["scheme", "host", "request_uri", "request_method"].contains(&name)
                || [
                    "pass_access_scheme",
                    "http_host",
                    "best_http_host",
                    "escaped_request_uri",
                ]
                .contains(&name)
        };
        with_variables(target.split('?').next().unwrap_or_default(), is_safe)?;
        let tls = scheme == "https";
        Ok(Self {
            tls,
            host: (!is_variable).then(|| parsed.host().to_ascii_lowercase()),
            port: parsed.port_u16().unwrap_or(if tls { 443 } else { 80 }),
            target: template(&format!("/{}", target.strip_prefix('/').unwrap_or(target)))?,
            ..Self::default()
        })
    }

    /// Checks the hosts of an Ingress's rules.
    ///
    /// # Errors
    /// The server is the request's host, which a client could choose.
    pub fn check_hosts(&self, hosts: &[String]) -> Parsed<()> {
        let is_open = hosts.is_empty()
            || hosts
                .iter()
                .any(|host| host.is_empty() || host.starts_with('*'));
        if self.host.is_none() && is_open {
            return Err(
                "an auth-url with $host needs rules whose hosts have no wildcard".to_owned(),
            );
        }
        Ok(())
    }

    /// The name and the namespace, if the host is the DNS name of a Service.
    #[must_use]
    pub fn service(&self) -> Option<(&str, &str)> {
        match self.host.as_deref()?.splitn(4, '.').collect::<Vec<_>>()[..] {
            [name, namespace, "svc", ..] => Some((name, namespace)),
            _ => None,
        }
    }
}
