//! `proxy` of pods, services and nodes: forwards a request with its method, path, query, headers
//! and body.

mod location;
mod page;

use http::header::{self, HeaderName};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode};

use self::location::Location;
use super::Context;
use super::stream::relay_upgrade;
use crate::request::Call;
use crate::response::status::ApiError;
use crate::response::{self, Body};
use crate::storage::Target;

/// Headers that belong to one connection (RFC 9110, 7.6.1), or to this server.
pub(crate) const HOP_BY_HOP: [HeaderName; 9] = [
    header::CONNECTION,
    HeaderName::from_static("keep-alive"),
    HeaderName::from_static("proxy-connection"),
    header::PROXY_AUTHENTICATE,
    header::PROXY_AUTHORIZATION,
    header::TE,
    header::TRAILER,
    header::TRANSFER_ENCODING,
    header::UPGRADE,
];

/// Removed from responses: a proxied page must not set this server's CORS policy.
const CORS: [HeaderName; 4] = [
    header::ACCESS_CONTROL_ALLOW_CREDENTIALS,
    header::ACCESS_CONTROL_ALLOW_HEADERS,
    header::ACCESS_CONTROL_ALLOW_METHODS,
    header::ACCESS_CONTROL_ALLOW_ORIGIN,
];

/// A proxied page gets an origin of its own. On this server's origin its scripts could use the API
/// and the dashboard with the credentials of whoever opens it.
const SANDBOX: HeaderValue = HeaderValue::from_static(
    "sandbox allow-downloads allow-forms allow-modals allow-popups allow-scripts",
);
/// The name prefix of the dashboard's cookies.
const OWN_COOKIES: &[u8] = b"skep-";

const FORWARDED_URI: HeaderName = HeaderName::from_static("x-forwarded-uri");
const IMPERSONATION_PREFIX: &str = "impersonate-";

/// `tail` is the path after `/proxy`.
pub(super) async fn forward(
    context: &Context<'_>,
    target: &Target,
    tail: &str,
    mut call: Call,
) -> Result<Response<Body>, ApiError> {
    let location = Location::of(context, target).await?;
    let upgrade = call
        .upgrade
        .take()
        .filter(|_| skep_streaming::is_upgrade(&call.headers));
    if tail.is_empty() && upgrade.is_none() && matches!(call.method, Method::GET | Method::HEAD) {
        return Ok(with_slash(&call));
    }
    let query = call
        .raw_query
        .as_deref()
        .map(|query| format!("?{query}"))
        .unwrap_or_default();
    let path = format!("{}{query}", if tail.is_empty() { "/" } else { tail });
    let method = call.method.clone();
    let mut request = Request::new(call.body);
    *request.method_mut() = call.method;
    *request.uri_mut() = path
        .parse()
        .map_err(|error| ApiError::bad_request(format!("{path}: {error}")))?;
    *request.headers_mut() = headers(&call.headers, &call.path, &location);
    let Some(client) = upgrade else {
        let mut answer = location.send(request).await.map_err(|error| {
            ApiError::unavailable(format!("error trying to reach service: {error}"))
        })?;
        HOP_BY_HOP
            .iter()
            .for_each(|name| drop(answer.headers_mut().remove(name)));
        confine(answer.headers_mut());
        let prefix = call.path.strip_suffix(tail).unwrap_or(&call.path);
        let host = call
            .headers
            .get(header::HOST)
            .and_then(|host| host.to_str().ok())
            .unwrap_or_default();
        let hosts = [location.host(), host.to_owned()];
        let link = |text: &str| through_proxy(text, prefix, &hosts);
        if let Some(moved) = answer
            .headers()
            .get(header::LOCATION)
            .and_then(|value| link(value.to_str().ok()?))
        {
            if let Ok(value) = HeaderValue::from_str(&moved) {
                answer.headers_mut().insert(header::LOCATION, value);
            }
            return Ok(answer.map(response::boxed));
        }
        if page::is_page(&answer) && method != Method::HEAD {
            return page::rewritten(answer, link).await.map_err(|error| {
                ApiError::unavailable(format!("error trying to reach service: {error}"))
            });
        }
        return Ok(answer.map(response::boxed));
    };
    request
        .headers_mut()
        .extend(skep_streaming::headers_to_pass(&call.headers));
    relay_upgrade(client, location.send(request).await, call.stop)
}

/// Prevents a response from acting with this server's origin.
pub(super) fn confine(headers: &mut HeaderMap) {
    let is_own = |cookie: &HeaderValue| {
        // A browser sends a cookie without a name as its value alone.
        let cookie = cookie.as_bytes().trim_ascii_start();
        cookie.starts_with(OWN_COOKIES) || cookie.starts_with(b"=")
    };
    let cookies: Vec<HeaderValue> = headers
        .get_all(header::SET_COOKIE)
        .iter()
        .filter(|it| !is_own(it))
        .cloned()
        .collect();
    let others = [
        header::SET_COOKIE,
        HeaderName::from_static("service-worker-allowed"),
    ];
    CORS.iter()
        .chain(&others)
        .for_each(|name| drop(headers.remove(name)));
    headers.extend(
        cookies
            .into_iter()
            .map(|cookie| (header::SET_COOKIE, cookie)),
    );
    // Browsers enforce all policies of a response.
    headers.append(header::CONTENT_SECURITY_POLICY, SANDBOX);
}

/// Redirects to the path with a final slash. Relative links on the page need it.
fn with_slash(call: &Call) -> Response<Body> {
    let query = call
        .raw_query
        .as_deref()
        .map(|query| format!("?{query}"))
        .unwrap_or_default();
    let mut response = Response::new(response::full(""));
    *response.status_mut() = StatusCode::MOVED_PERMANENTLY;
    if let Ok(location) = HeaderValue::from_str(&format!("{}/{query}", call.path)) {
        response.headers_mut().insert(header::LOCATION, location);
    }
    response
}

/// The client's headers without its credentials, and with `X-Forwarded-…`.
fn headers(from: &HeaderMap, path: &str, location: &Location<'_>) -> HeaderMap {
    let mut to = HeaderMap::new();
    for (name, value) in from {
        let own = HOP_BY_HOP.contains(name) || *name == header::AUTHORIZATION;
        if !own && !name.as_str().starts_with(IMPERSONATION_PREFIX) {
            to.append(name.clone(), value.clone());
        }
    }
    if let Ok(value) = HeaderValue::from_str(path) {
        to.insert(FORWARDED_URI, value);
    }
    if let Ok(value) = HeaderValue::from_str(&location.host()) {
        to.entry(header::HOST).or_insert(value);
    }
    to
}

/// Rewrites a link to the object's host, or to the host that the client used, so that it leads
/// through the proxy. `None` leaves the link unchanged.
fn through_proxy(link: &str, prefix: &str, hosts: &[String]) -> Option<String> {
    let own = hosts
        .iter()
        .filter(|host| !host.is_empty())
        .find_map(|host| {
            let rest = link
                .strip_prefix("http:")
                .or_else(|| link.strip_prefix("https:"))
                .unwrap_or(link);
            let rest = rest.strip_prefix("//")?.strip_prefix(host.as_str())?;
            (rest.is_empty() || rest.starts_with('/')).then_some(rest)
        });
    let path = match own {
        Some("") => "/",
        Some(path) => path,
        None if link.starts_with('/') && !link.starts_with("//") => link,
        None => return None,
    };
    (!path.starts_with(prefix)).then(|| format!("{prefix}{path}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_to_the_objects_host_lead_through_the_proxy() {
        let hosts = ["10.0.0.1:80".to_owned(), "cluster".to_owned()];
        for (link, expected) in [
            ("/x/?a", Some("/p/x/?a")),
            ("http://10.0.0.1:80/x", Some("/p/x")),
            ("https://cluster", Some("/p/")),
            ("//cluster/x", Some("/p/x")),
            ("/p/x", None),
            ("x", None),
            ("../x", None),
            ("http://10.0.0.1:8080/x", None),
            ("//other/x", None),
        ] {
            assert_eq!(
                through_proxy(link, "/p", &hosts).as_deref(),
                expected,
                "{link}"
            );
        }
    }

    #[test]
    fn a_proxied_page_is_sandboxed_and_sets_no_cookie_of_the_dashboard() {
        let given = [
            ("set-cookie", "skep-token-0=a"),
            ("set-cookie", "own=b"),
            ("content-security-policy", "img-src *"),
        ];
        let mut headers: HeaderMap = given
            .into_iter()
            .map(|(name, value)| {
                (
                    HeaderName::from_static(name),
                    HeaderValue::from_static(value),
                )
            })
            .collect();
        confine(&mut headers);
        assert_eq!(
            headers
                .get_all(header::SET_COOKIE)
                .iter()
                .collect::<Vec<_>>(),
            ["own=b"]
        );
        let policies: Vec<_> = headers
            .get_all(header::CONTENT_SECURITY_POLICY)
            .iter()
            .cloned()
            .collect();
        assert_eq!(policies, [HeaderValue::from_static("img-src *"), SANDBOX]);
    }
}
