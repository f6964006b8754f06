//! Where TLS ends, and with which certificate.

use std::collections::BTreeMap;

use crate::policy::Policy;
use crate::value::{Parsed, boolean};

/// On an IngressClass: the Secret for hosts without a certificate of their own.
pub const DEFAULT_CERTIFICATE: &str = "ingress.skep.io/default-certificate";

/// The namespace and the name in [`DEFAULT_CERTIFICATE`], if it is set.
#[must_use]
pub fn default_certificate(all: &BTreeMap<String, String>) -> Option<Parsed<(&str, &str)>> {
    let secret = all.get(DEFAULT_CERTIFICATE)?.trim();
    Some(
        secret
            .split_once('/')
            .ok_or_else(|| "must be NAMESPACE/NAME".to_owned()),
    )
}

/// The backend that gets the TLS connections of a host with `ssl-passthrough`. `paths` are all that
/// the Ingress has for the host.
///
/// # Errors
/// The annotation does not apply to the host, as in ingress-nginx.
pub fn passthrough_backend<'a, B>(
    host: &str,
    mut paths: impl Iterator<Item = (Option<&'a str>, B)>,
    default: Option<B>,
) -> Parsed<B> {
    if host.is_empty() || host.starts_with('*') {
        return Err("ssl-passthrough needs a host without a wildcard".to_owned());
    }
    let root = paths
        .find(|(path, _)| matches!(path, None | Some("" | "/")))
        .map(|(_, backend)| backend);
    root.or(default)
        .ok_or_else(|| "ssl-passthrough needs the path / or a default backend".to_owned())
}

/// Parses `ssl-passthrough`. ingress-nginx would skip the authentication.
pub(crate) fn ssl_passthrough(value: &str, policy: &Policy) -> Parsed<bool> {
    match boolean(value)? {
        true if policy.basic_auth.is_some() || policy.external_auth.is_some() => Err(
            "cannot be combined with auth-type or auth-url, since the proxy sees no requests"
                .to_owned(),
        ),
        is_on => Ok(is_on && policy.canary.is_none()),
    }
}
