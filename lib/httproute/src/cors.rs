//! The CORS filter (GEP-1767).

use http::header::{self, HeaderName};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode};
use skep_ingress_annotations::Cors;

const MAX_AGE_DEFAULT_S: u32 = 5;

pub(crate) fn check(cors: &Cors) -> Result<(), String> {
    let lists = [
        ("allowMethods", &cors.allow_methods),
        ("allowHeaders", &cors.allow_headers),
        ("exposeHeaders", &cors.expose_headers),
    ];
    for (field, names) in lists {
        if let Some(name) = names
            .iter()
            .find(|name| name.parse::<HeaderName>().is_err())
        {
            return Err(format!("{field} has the invalid name {name:?}"));
        }
    }
    let invalid = cors
        .allow_origins
        .iter()
        .find(|origin| *origin != "*" && split(origin).is_none());
    invalid.map_or(Ok(()), |origin| {
        Err(format!(
            "allowOrigins has {origin:?}, but needs * or SCHEME://HOST[:PORT]"
        ))
    })
}

/// The response to a preflight request, except for the headers of [`on_response`].
pub(crate) fn preflight(cors: &Cors, request: &Parts) -> Option<Response<()>> {
    let method = request.headers.get(header::ACCESS_CONTROL_REQUEST_METHOD)?;
    let origin = request
        .headers
        .get(header::ORIGIN)
        .filter(|_| request.method == Method::OPTIONS)?;
    let mut response = Response::new(());
    *response.status_mut() = StatusCode::NO_CONTENT;
    if allows(cors, origin) {
        let asked = request.headers.get(header::ACCESS_CONTROL_REQUEST_HEADERS);
        let headers = response.headers_mut();
        // With credentials, browsers do not accept `*`.
        for (name, allowed, asked) in [
            (
                header::ACCESS_CONTROL_ALLOW_METHODS,
                &cors.allow_methods,
                Some(method),
            ),
            (
                header::ACCESS_CONTROL_ALLOW_HEADERS,
                &cors.allow_headers,
                asked,
            ),
        ] {
            let value = if allowed.iter().any(|one| one == "*") {
                asked.cloned()
            } else {
                joined(allowed)
            };
            headers.extend(value.map(|value| (name, value)));
        }
        headers.insert(
            header::ACCESS_CONTROL_MAX_AGE,
            cors.max_age.unwrap_or(MAX_AGE_DEFAULT_S).into(),
        );
    }
    Some(response)
}

/// The filter's decision replaces that of the backend.
pub(crate) fn on_response(cors: &Cors, headers: &mut HeaderMap, origin: Option<&HeaderValue>) {
    headers.remove(header::ACCESS_CONTROL_ALLOW_ORIGIN);
    headers.remove(header::ACCESS_CONTROL_ALLOW_CREDENTIALS);
    headers.append(header::VARY, HeaderValue::from_static("Origin"));
    let Some(origin) = origin.filter(|origin| allows(cors, origin)) else {
        return;
    };
    let is_public =
        !cors.allow_credentials && cors.allow_origins.iter().any(|allowed| allowed == "*");
    let origin = if is_public {
        HeaderValue::from_static("*")
    } else {
        origin.clone()
    };
    headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    if cors.allow_credentials {
        headers.insert(
            header::ACCESS_CONTROL_ALLOW_CREDENTIALS,
            HeaderValue::from_static("true"),
        );
    }
    if let Some(exposed) = joined(&cors.expose_headers) {
        headers.insert(header::ACCESS_CONTROL_EXPOSE_HEADERS, exposed);
    }
}

fn joined(names: &[String]) -> Option<HeaderValue> {
    HeaderValue::try_from(names.join(", "))
        .ok()
        .filter(|value| !value.is_empty())
}

fn allows(cors: &Cors, origin: &HeaderValue) -> bool {
    let origin = origin.to_str().ok().and_then(split);
    cors.allow_origins
        .iter()
        .any(|allowed| match split(allowed).zip(origin) {
            Some(((scheme, pattern, port), (own_scheme, host, own_port)))
                if (scheme, port) == (own_scheme, own_port) =>
            {
                match pattern.strip_prefix('*') {
                    Some(suffix) => host.len() > suffix.len() && host.ends_with(suffix),
                    None => pattern.eq_ignore_ascii_case(host),
                }
            }
            _ => allowed == "*",
        })
}

/// The scheme, the host and the port, which is empty if it is the scheme's default.
fn split(origin: &str) -> Option<(&str, &str, &str)> {
    let (scheme, authority) = origin
        .split_once("://")
        .filter(|(_, authority)| !authority.contains('/'))?;
    let (host, port) = authority
        .rsplit_once(':')
        .filter(|(_, port)| !port.ends_with(']'))
        .unwrap_or((authority, ""));
    let is_default = matches!((scheme, port), ("http", "80") | ("https", "443"));
    let is_valid = host
        .strip_prefix('*')
        .is_none_or(|suffix| suffix.is_empty() || suffix.starts_with('.'));
    is_valid.then_some((scheme, host, if is_default { "" } else { port }))
}
