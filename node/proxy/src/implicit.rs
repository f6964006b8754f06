//! What ingress-nginx does to all requests and responses. Gateways get none of it (ADR 338).

use std::hash::{BuildHasher as _, RandomState};

use http::Uri;
use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::request::Parts;
use skep_httproute::is_resolved;
use skep_ingress_annotations::{Policy, Variables};

use crate::headers::{remove_if, words};

static REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");
static SCHEMES: [HeaderName; 2] = [
    HeaderName::from_static("x-scheme"),
    HeaderName::from_static("x-forwarded-scheme"),
];
/// Headers of the client, and the names under which the backend gets them.
static KEPT: [(HeaderName, HeaderName); 3] = [
    (
        HeaderName::from_static("x-forwarded-for"),
        HeaderName::from_static("x-original-forwarded-for"),
    ),
    (
        HeaderName::from_static("x-forwarded-host"),
        HeaderName::from_static("x-original-forwarded-host"),
    ),
    (header::PROXY_AUTHORIZATION, header::PROXY_AUTHORIZATION),
];
/// Upgrades besides WebSocket, for `kubectl exec`, Docker and Headscale. nginx allows all, but with
/// h2c a client could send requests that no rule has seen.
const UPGRADES: [&str; 4] = ["spdy/3.1", "tcp", "derp", "tailscale-control-protocol"];

/// The parts of a request that the proxy changes before routing, but that the backend of an Ingress
/// gets.
pub(crate) struct Received {
    uri: Uri,
    headers: Vec<(HeaderName, HeaderValue)>,
}

impl Received {
    pub(crate) fn of(head: &Parts) -> Self {
        let mut headers = Vec::new();
        for (from, to) in &KEPT {
            headers.extend(
                head.headers
                    .get_all(from)
                    .iter()
                    .map(|value| (to.clone(), value.clone())),
            );
        }

        if let Some(protocol) = head.headers.get(header::UPGRADE)
            && UPGRADES
                .iter()
                .any(|known| protocol.as_bytes().eq_ignore_ascii_case(known.as_bytes()))
            && words(&head.headers, &header::CONNECTION)
                .any(|word| word.eq_ignore_ascii_case("upgrade"))
        {
            let upgrade = HeaderValue::from_static("upgrade");
            headers.extend([
                (header::UPGRADE, protocol.clone()),
                (header::CONNECTION, upgrade),
            ]);
        }

        Self {
            uri: head.uri.clone(),
            headers,
        }
    }

    /// Puts the saved parts back into a routed request, and adds the headers that ingress-nginx
    /// adds.
    pub(crate) fn restore(self, head: &mut Parts, scheme: &'static str, policy: Option<&Policy>) {
        // Signatures cover the spelling of a path. Without dot segments, it decodes to the path
        // that was matched.
        if self.uri.path() != head.uri.path()
            && !escapes_alphanumeric(self.uri.path())
            && let Some(target) = self
                .uri
                .path_and_query()
                .filter(|target| is_resolved(target.path()))
        {
            head.uri = target.clone().into();
        }

        let headers = &mut head.headers;
        let drops_underscores = policy.is_some_and(|policy| policy.drops_underscores);
        let is_own = |name: &str| {
            matches!(
                name,
                "x-scheme" | "x-original-forwarded-for" | "x-original-forwarded-host"
            )
        };

        // CGI does not tell `_` from `-`.
        remove_if(headers, |name| match name.as_str() {
            name if name.contains('_') => drops_underscores || is_own(&name.replace('_', "-")),
            name => is_own(name),
        });
        headers.extend(self.headers);

        for name in &SCHEMES {
            headers.insert(name, HeaderValue::from_static(scheme));
        }
        // The client's own ID is kept, so that a request can be followed through several proxies.
        if headers.get(&REQUEST_ID).is_none_or(HeaderValue::is_empty) {
            headers.insert(&REQUEST_ID, request_id());
        }
    }
}

/// Whether a path percent-encodes a letter or a digit. No client needs such escapes, and a backend
/// that routes before it decodes would misread them.
fn escapes_alphanumeric(path: &str) -> bool {
    let mut bytes = path
        .split('%')
        .skip(1)
        .filter_map(|rest| u8::from_str_radix(rest.get(..2)?, 16).ok());
    bytes.any(|byte| byte.is_ascii_alphanumeric())
}

/// 32 hexadecimal digits. Each `RandomState` has another key, and needs no system call.
fn request_id() -> HeaderValue {
    let state = RandomState::new();
    format!("{:016x}{:016x}", state.hash_one(0), state.hash_one(1))
        .try_into()
        .expect("digits are ASCII")
}

/// Removes from a response what a backend says about itself or only to nginx, and adds HSTS.
pub(crate) fn finish(headers: &mut HeaderMap, policy: Option<&Policy>, has_tls: bool) {
    remove_if(headers, |name| {
        name == header::SERVER || name.as_str().starts_with("x-accel-")
    });
    if let Some(value) = policy
        .filter(|_| has_tls)
        .and_then(|policy| policy.hsts.as_ref()?.parse().ok())
    {
        headers.insert(header::STRICT_TRANSPORT_SECURITY, value);
    }
}

/// Applies `proxy-redirect-*` and `proxy-cookie-*` to the headers of a backend's response.
pub(crate) fn rewrite(
    headers: &mut HeaderMap,
    policy: Option<&Policy>,
    variables: &Variables<'_>,
    request: &HeaderMap,
) {
    let Some(rewrites) = policy.and_then(|policy| policy.response_rewrites.as_deref()) else {
        return;
    };
    let location = |old: &str| {
        let (from, to) = rewrites.location.as_ref()?;
        Some(variables.expand(to, request)? + old.strip_prefix(&variables.expand(from, request)?)?)
    };

    let cookie = |old: &str| {
        // Each applies once, so that the header cannot grow much.
        let mut path = rewrites.cookie_path.as_ref();
        let mut domain = rewrites.cookie_domain.as_ref();
        let mut replace = |attribute: &str| {
            let (name, value) = attribute.split_once('=')?;
            if name.trim().eq_ignore_ascii_case("path") {
                let (from, to) = path.take()?;
                return Some(format!("{name}={to}{}", value.strip_prefix(from)?));
            }
            let (from, to) = domain.take_if(|_| name.trim().eq_ignore_ascii_case("domain"))?;
            let is_same = value
                .trim_start_matches('.')
                .eq_ignore_ascii_case(from.trim_start_matches('.'));
            is_same.then(|| format!("{name}={to}"))
        };
        let (pair, attributes) = old.split_once(';')?;
        let attributes = Vec::from_iter(
            attributes
                .split(';')
                .map(|it| replace(it).unwrap_or_else(|| it.to_owned())),
        );
        Some(format!("{pair};{}", attributes.join(";")))
    };

    let set = |value: &mut HeaderValue, change: &dyn Fn(&str) -> Option<String>| {
        if let Some(Ok(new)) = value
            .to_str()
            .ok()
            .and_then(change)
            .map(HeaderValue::try_from)
        {
            *value = new;
        }
    };

    if let Some(value) = headers.get_mut(header::LOCATION) {
        set(value, &location);
    }
    for (name, value) in headers.iter_mut() {
        if name == header::SET_COOKIE {
            set(value, &cookie);
        }
    }
}
