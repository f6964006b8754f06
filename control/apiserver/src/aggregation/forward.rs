//! Forwards requests to extension API servers. They trust this server's client certificate, and
//! learn the user from headers.

use std::fmt::Write as _;
use std::time::Duration;

use futures::StreamExt;
use http::header::{self, HeaderName};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::{BodyDataStream, BodyExt};
use hyper::body::Incoming;

use super::{AGGREGATOR, Aggregator, Remote};
use crate::extension::Http;
use crate::request::info::Path;
use crate::request::{Call, UserInfo};
use crate::resource::{HOP_BY_HOP, relay_upgrade};
use crate::response::status::ApiError;
use crate::response::{self, Body, BoxError};

/// The timeout for requests other than watches and streams.
const TIMEOUT: Duration = Duration::from_secs(60);

const USER: HeaderName = HeaderName::from_static("x-remote-user");
const UID: HeaderName = HeaderName::from_static("x-remote-uid");
const GROUP: HeaderName = HeaderName::from_static("x-remote-group");
const EXTRA_PREFIX: &str = "x-remote-extra-";

/// Headers that clients may not send, or that are for this server only.
const REMOVED_PREFIXES: [&str; 2] = ["x-remote-", "impersonate-"];

/// Forwards an authorized request.
pub(crate) async fn forward(
    aggregator: &Aggregator,
    remote: &Remote,
    mut call: Call,
) -> Result<Response<Body>, ApiError> {
    if !remote.available {
        return Ok(unavailable("service unavailable"));
    }
    let long = matches!(&*call.info, Path::Resource(info) if info.is_long_running());
    let upgrade = call
        .upgrade
        .take()
        .filter(|_| skep_streaming::is_upgrade(&call.headers));
    let query = call
        .raw_query
        .as_deref()
        .map(|query| format!("?{query}"))
        .unwrap_or_default();
    let mut request = Request::new(call.body);
    *request.method_mut() = call.method;
    *request.uri_mut() = format!("{}{query}", call.path)
        .parse()
        .map_err(|error| ApiError::bad_request(format!("{}: {error}", call.path)))?;
    *request.headers_mut() = headers(&call.headers);
    identify(request.headers_mut(), &call.user);
    if let Some(client) = upgrade {
        request
            .headers_mut()
            .extend(skep_streaming::headers_to_pass(&call.headers));
        let answer = aggregator
            .clients
            .send(&remote.server, request, Http::V1)
            .await;
        return relay_upgrade(client, answer.map_err(BoxError::from), call.stop);
    }
    let sent = aggregator
        .clients
        .send(&remote.server, request, Http::V1OrV2);
    let answer = match tokio::time::timeout(if long { Duration::MAX } else { TIMEOUT }, sent).await
    {
        Ok(Ok(answer)) => answer,
        Ok(Err(why)) => return Ok(unavailable(&why)),
        Err(_) => {
            return Err(ApiError::timeout(
                "request did not complete within the allotted timeout",
            ));
        }
    };
    if let Some(refusal) = refuse_redirect(&answer) {
        return Ok(refusal);
    }
    let (mut head, body) = answer.into_parts();
    HOP_BY_HOP
        .iter()
        .for_each(|name| while head.headers.remove(name).is_some() {});
    if !long {
        return Ok(Response::from_parts(head, response::boxed(body)));
    }
    let chunks = BodyDataStream::new(body).map(|chunk| chunk.map_err(BoxError::from));
    let body = response::streamed(chunks.take_until(call.stop.cancelled_owned()));
    Ok(Response::from_parts(head, body))
}

/// Some clients follow a redirect with their credentials (CVE-2022-3172).
fn refuse_redirect<B>(answer: &Response<B>) -> Option<Response<Body>> {
    let is_redirect =
        answer.status().is_redirection() && answer.headers().contains_key(http::header::LOCATION);
    let why = "the backend attempted to redirect this request, which is not permitted\n";
    is_redirect.then(|| response::text(StatusCode::BAD_GATEWAY, why.to_owned()))
}

/// As upstream, this is plain text.
fn unavailable(why: &str) -> Response<Body> {
    response::text(StatusCode::SERVICE_UNAVAILABLE, format!("{why}\n"))
}

/// The client's headers without credentials and identity headers.
fn headers(from: &HeaderMap) -> HeaderMap {
    let mut to = HeaderMap::new();
    for (name, value) in from {
        let own =
            HOP_BY_HOP.contains(name) || *name == header::AUTHORIZATION || *name == header::HOST;
        if !own
            && !REMOVED_PREFIXES
                .iter()
                .any(|prefix| name.as_str().starts_with(prefix))
        {
            to.append(name.clone(), value.clone());
        }
    }
    to
}

/// Adds the user's identity headers.
fn identify(headers: &mut HeaderMap, user: &UserInfo) {
    let mut add = |name: HeaderName, text: &str| {
        if let Ok(value) = HeaderValue::from_bytes(text.as_bytes()) {
            headers.append(name, value);
        }
    };
    add(USER, &user.name);
    if !user.uid.is_empty() {
        add(UID, &user.uid);
    }
    user.groups.iter().for_each(|group| add(GROUP, group));
    for (key, values) in &user.extra {
        if let Ok(name) = HeaderName::try_from(format!("{EXTRA_PREFIX}{}", escaped(key))) {
            values.iter().for_each(|value| add(name.clone(), value));
        }
    }
}

/// Percent-encodes the bytes that a header name cannot contain.
fn escaped(key: &str) -> String {
    let mut text = String::with_capacity(key.len());
    for byte in key.bytes() {
        match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' => text.push(byte.into()),
            b'!' | b'#' | b'$' | b'&' | b'\'' | b'*' | b'+' | b'-' | b'.' | b'^' | b'_' | b'`'
            | b'|' | b'~' => {
                text.push(byte.into());
            }
            // Writing to a string cannot fail.
            byte => drop(write!(text, "%{byte:02X}")),
        }
    }
    text
}

/// Fetches a document with this server's own identity.
pub(super) async fn read(
    aggregator: &Aggregator,
    remote: &Remote,
    path: &str,
) -> Result<Response<Incoming>, String> {
    let mut request = Request::new(response::full(""));
    *request.method_mut() = Method::GET;
    *request.uri_mut() = path.parse().map_err(|error| format!("{path}: {error}"))?;
    request
        .headers_mut()
        .insert(header::ACCEPT, HeaderValue::from_static(response::JSON));
    identify(
        request.headers_mut(),
        &UserInfo::authenticated(AGGREGATOR, &["system:masters"]),
    );
    aggregator
        .clients
        .send(&remote.server, request, Http::V1OrV2)
        .await
}

/// The OpenAPI v3 document of a group version. Anyone who may read local documents may read it.
pub(crate) async fn document_of_v3(
    aggregator: &Aggregator,
    remote: &Remote,
    query: Option<&str>,
) -> Result<Response<Body>, ApiError> {
    let query = query.map(|query| format!("?{query}")).unwrap_or_default();
    let path = format!("/openapi/v3{}{query}", remote.root());
    let answer = match tokio::time::timeout(TIMEOUT, read(aggregator, remote, &path)).await {
        Ok(Ok(answer)) if remote.available => answer,
        _ => return Ok(unavailable("service unavailable")),
    };
    let (mut head, body) = answer.into_parts();
    // Upstream's servers redirect to the document's current hash, which is a path of this server
    // too.
    let is_local = |location: &http::HeaderValue| location.as_bytes().starts_with(b"/openapi/v3/");
    if head
        .headers
        .get_all(http::header::LOCATION)
        .iter()
        .any(|location| !is_local(location))
    {
        return Ok(unavailable("service unavailable"));
    }
    HOP_BY_HOP
        .iter()
        .for_each(|name| while head.headers.remove(name).is_some() {});
    Ok(Response::from_parts(
        head,
        body.map_err(BoxError::from).boxed_unsync(),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_user_is_in_headers_that_clients_cannot_set() {
        let mut given = HeaderMap::new();
        for name in [
            "authorization",
            "x-remote-user",
            "x-remote-extra-a",
            "impersonate-user",
            "connection",
            "host",
        ] {
            given.insert(name, HeaderValue::from_static("root"));
        }
        given.insert("accept", HeaderValue::from_static("a"));
        let mut sent = headers(&given);
        assert_eq!(sent.len(), 1);
        let mut user = UserInfo::authenticated("jo", &["dev"]);
        user.extra.insert(
            "example.com/Scope s".to_owned(),
            vec!["x".to_owned(), "y".to_owned()],
        );
        identify(&mut sent, &user);
        assert_eq!(sent["x-remote-user"], "jo");
        assert_eq!(
            sent.get_all("x-remote-group").iter().collect::<Vec<_>>(),
            ["dev", "system:authenticated"]
        );
        assert_eq!(
            sent.get_all("x-remote-extra-example.com%2fscope%20s")
                .iter()
                .count(),
            2
        );
        assert!(!sent.contains_key("x-remote-uid"));
    }

    #[test]
    fn redirects_are_not_forwarded() {
        let answer = |code: u16| {
            Response::builder()
                .status(code)
                .header("location", "/a")
                .body(())
                .unwrap()
        };
        let codes = [201, 302, 307]
            .map(|code| refuse_redirect(&answer(code)).map(|refusal| refusal.status().as_u16()));
        assert_eq!(codes, [None, Some(502), Some(502)]);
    }
}
