//! Forwards a request: route matching, headers, backend selection and the response.

use std::net::IpAddr;
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use http::header::{self, HeaderMap, HeaderValue};
use http::request::Parts;
use http::uri::{Authority, PathAndQuery};
use http::{Method, Request, Response, StatusCode, Version};
use hyper::body::Incoming;
use skep_clock::InstantExt as _;
use skep_httproute::{Matched, Origin, Socket, Table, normalize};
use skep_https::{Account, Connections, Quota, within_file_limit};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::body::Body;
use crate::endpoints::Endpoints;
use crate::upstream::Upstream;

/// Client connections of an ingress proxy, for all Gateways together, and at most 1/6 of the limit
/// of open files. A new one beyond this closes an idle one, or one of the source that has the most.
#[doc(alias = "limit")]
pub(crate) const CONNECTIONS_MAX: usize = 10_000;
/// Requests of an ingress proxy to backends, and at most 1/6 of the limit of open files. One source
/// can have half of them. Further ones get 429.
#[doc(alias = "limit")]
const REQUESTS_MAX: usize = 20_000;
/// Headers that apply to one connection (RFC 9110, 7.6.1), besides those that `Connection` names.
const HOP_BY_HOP: [&str; 7] =
    ["connection", "keep-alive", "proxy-authorization", "proxy-connection", "te", "transfer-encoding", "upgrade"];

/// State shared by all connections.
pub(crate) struct Proxy {
    table: RwLock<Table>,
    endpoints: Endpoints,
    upstream: Upstream,
    pub(crate) connections: Connections,
    /// Requests to backends, since a connection with HTTP/2 makes many.
    requests: Quota,
    /// Ends all listeners and connections.
    pub(crate) stop: CancellationToken,
}

/// A connection of a client.
pub(crate) struct Connection {
    pub(crate) socket: Socket,
    pub(crate) client: IpAddr,
    /// The TLS server name (SNI), or empty. `None` without TLS.
    pub(crate) server_name: Option<String>,
    pub(crate) handle: skep_https::Connection,
}

impl Proxy {
    pub(crate) fn new(endpoints: Endpoints, stop: CancellationToken) -> Self {
        let connections = Connections::public("ingress connections", within_file_limit(CONNECTIONS_MAX, 6), &stop);
        let requests = Quota::public("ingress requests", within_file_limit(REQUESTS_MAX, 6));
        Self { table: RwLock::default(), endpoints, upstream: Upstream::new(), connections, requests, stop }
    }

    pub(crate) fn table(&self) -> RwLockReadGuard<'_, Table> {
        self.table.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn table_mut(&self) -> RwLockWriteGuard<'_, Table> {
        self.table.write().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) async fn answer(&self, request: Request<Incoming>, connection: Arc<Connection>) -> Response<Body> {
        let is_head = request.method() == Method::HEAD;
        self.route(request, connection).await.unwrap_or_else(|status| {
            let mut answer = Response::new(Body::text(if is_head { String::new() } else { format!("{status}\n") }));
            *answer.status_mut() = status;
            answer.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain"));
            answer
        })
    }

    async fn route(
        &self,
        request: Request<Incoming>,
        connection: Arc<Connection>,
    ) -> Result<Response<Body>, StatusCode> {
        let (mut head, body) = request.into_parts();
        let authority = to_origin_form(&mut head).ok_or(StatusCode::BAD_REQUEST)?;
        let host = authority.host().trim_end_matches('.').to_ascii_lowercase();
        let scheme = if connection.server_name.is_some() { "https" } else { "http" };
        let origin = Origin { scheme, host: &host, port: connection.socket.port };
        prepare_headers(&mut head, &authority, origin, connection.client);
        let matched = self.table().route(&connection.socket, connection.server_name.as_deref(), &host, &head)?;
        let mut answer = match matched.filter_request(&mut head, origin) {
            Some(answer) => answer.map(|()| Body::text("")),
            None => self.forward(head, body, &matched, connection).await?,
        };
        matched.filter_response(answer.headers_mut());
        Ok(answer)
    }

    async fn forward(
        &self,
        mut head: Parts,
        body: Incoming,
        matched: &Matched,
        connection: Arc<Connection>,
    ) -> Result<Response<Body>, StatusCode> {
        let target = matched.target().ok_or(StatusCode::INTERNAL_SERVER_ERROR)?;
        let endpoints = self.endpoints.next(target);
        if endpoints.is_empty() {
            return Err(StatusCode::SERVICE_UNAVAILABLE);
        }
        let permit = match self.requests.take(&Account::Source(connection.client.into()), 1) {
            Ok(permit) => permit,
            Err(refusal) if head.method == Method::HEAD => return Ok(refusal.response().map(|_| Body::text(""))),
            Err(refusal) => return Ok(refusal.response().map(Body::text)),
        };
        let upgrade = head.extensions.remove().filter(|_| head.headers.contains_key(header::UPGRADE));
        let deadline = matched.rule().timeout.map(|timeout| Instant::now().plus(timeout));
        let sending = self.upstream.send(head, body, &endpoints, target.h2c && upgrade.is_none());
        let sent = match deadline {
            Some(deadline) => tokio::time::timeout_at(deadline, sending).await.or(Err(StatusCode::GATEWAY_TIMEOUT))?,
            None => sending.await,
        };
        let mut answer = sent.map_err(|error| {
            tracing::debug!(service = target.service, ?endpoints, ?error, "backend request failed");
            StatusCode::BAD_GATEWAY
        })?;
        if answer.status() == StatusCode::SWITCHING_PROTOCOLS {
            let client = upgrade.ok_or(StatusCode::BAD_GATEWAY)?;
            let (stop, guard) = (connection.handle.closing(), (connection.handle.busy(), permit));
            return Ok(skep_streaming::relay(client, answer, stop, guard).map(|()| Body::text("")));
        }
        remove_hop_by_hop(answer.headers_mut());
        *answer.version_mut() = Version::default();
        Ok(answer.map(|body| Body::stream(body, deadline).holding(permit)))
    }
}

/// Leaves only the normalized path and the query in the URI, and returns the host. `None` if the
/// request is ambiguous, or asks for a tunnel.
fn to_origin_form(head: &mut Parts) -> Option<Authority> {
    let mut hosts = head.headers.get_all(header::HOST).iter();
    let authority = match (head.uri.authority(), hosts.next(), hosts.next()) {
        (Some(authority), _, None) => authority.clone(),
        (None, Some(host), None) => Authority::try_from(host.as_bytes()).ok()?,
        _ => return None,
    };
    let path = normalize(head.uri.path())?;
    let target = head.uri.query().map_or_else(|| path.clone(), |query| format!("{path}?{query}"));
    head.uri = target.parse::<PathAndQuery>().ok()?.into();
    // The second check rejects userinfo before the host.
    (head.method != Method::CONNECT && !authority.as_str().contains('@')).then_some(authority)
}

/// Rewrites the headers for the backend. The client's claims about its own address are not trusted.
fn prepare_headers(head: &mut Parts, authority: &Authority, origin: Origin<'_>, client: IpAddr) {
    let headers = &mut head.headers;
    let is = |name, word: &str| {
        headers.get(name).is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(word.as_bytes()))
    };
    // With another protocol, such as h2c, a client could send requests that no rule has seen.
    let is_websocket = skep_streaming::is_upgrade(headers) && is(header::UPGRADE, "websocket");
    let takes_trailers = is(header::TE, "trailers");
    remove_hop_by_hop(headers);
    headers.remove(header::FORWARDED);
    // HTTP/2 sends each cookie alone (RFC 9113, 8.2.3).
    let cookies: Vec<&[u8]> = headers.get_all(header::COOKIE).iter().map(HeaderValue::as_bytes).collect();
    let cookies = (cookies.len() > 1).then(|| cookies.join(&b"; "[..]));
    let (client, port) = (client.to_string(), origin.port.to_string());
    let own: [(&'static str, Option<&[u8]>); 10] = [
        ("host", Some(authority.as_str().as_bytes())),
        ("x-forwarded-for", Some(client.as_bytes())),
        ("x-real-ip", Some(client.as_bytes())),
        ("x-forwarded-host", Some(authority.as_str().as_bytes())),
        ("x-forwarded-port", Some(port.as_bytes())),
        ("x-forwarded-proto", Some(origin.scheme.as_bytes())),
        ("connection", is_websocket.then_some(b"upgrade")),
        ("upgrade", is_websocket.then_some(b"websocket")),
        ("te", takes_trailers.then_some(b"trailers")),
        ("cookie", cookies.as_deref()),
    ];
    for (name, value) in own {
        if let Some(Ok(value)) = value.map(HeaderValue::from_bytes) {
            headers.insert(name, value);
        }
    }
}

fn remove_hop_by_hop(headers: &mut HeaderMap) {
    // The length of a chunked message is not in its header (RFC 9112, 6.3).
    if headers.contains_key(header::TRANSFER_ENCODING) {
        headers.remove(header::CONTENT_LENGTH);
    }
    let lists = headers.get_all(header::CONNECTION).iter().filter_map(|list| list.to_str().ok());
    let named: Vec<String> = lists.flat_map(|list| list.split(',')).map(|name| name.trim().to_owned()).collect();
    for name in named.iter().map(String::as_str).chain(HOP_BY_HOP) {
        headers.remove(name);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn head(target: &str, headers: &[(&str, &str)]) -> Parts {
        let request = headers.iter().fold(Request::get(target), |request, (name, value)| request.header(*name, *value));
        request.body(()).unwrap().into_parts().0
    }

    #[test]
    fn a_request_has_one_host() {
        let mut absolute = head("http://a.test:81/x/../y?q", &[("host", "b.test")]);
        assert_eq!(to_origin_form(&mut absolute).unwrap(), "a.test:81");
        assert_eq!(absolute.uri, "/y?q");
        for hosts in [&[][..], &[("host", "a"), ("host", "b")], &[("host", "a@b")], &[("host", "a/b")]] {
            assert_eq!(to_origin_form(&mut head("/", hosts)), None, "{hosts:?}");
        }
    }

    #[test]
    fn hop_by_hop_headers_are_not_forwarded() {
        let sent = [
            ("connection", "Upgrade, X-Hop, X-Forwarded-For"),
            ("upgrade", "h2c"),
            ("x-hop", "1"),
            ("x-forwarded-for", "10.0.0.1"),
            ("forwarded", "for=10.0.0.1"),
            ("cookie", "a=1"),
            ("cookie", "b=2"),
        ];
        let (mut request, origin) = (head("/", &sent), Origin { scheme: "https", host: "a.test", port: 443 });
        prepare_headers(&mut request, &Authority::from_static("a.test"), origin, [192, 0, 2, 1].into());
        let expected = [
            ("host", "a.test"),
            ("x-forwarded-for", "192.0.2.1"),
            ("x-real-ip", "192.0.2.1"),
            ("x-forwarded-host", "a.test"),
            ("x-forwarded-port", "443"),
            ("x-forwarded-proto", "https"),
            ("cookie", "a=1; b=2"),
        ];
        assert_eq!(request.headers, head("/", &expected).headers);
    }
}
