//! Upgrade requests, as received and as forwarded.

use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, header};
use hyper::body::{Body, Incoming};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};

/// The SPDY stream protocols, as Kubernetes' clients name them.
const STREAM_PROTOCOL: HeaderName = HeaderName::from_static("x-stream-protocol-version");

/// Browsers send a bearer token as a subprotocol, since they cannot set other headers.
const BEARER_PREFIX: &str = "base64url.bearer.authorization.k8s.io.";

/// The headers of an upgrade request, besides `Sec-WebSocket-Protocol`.
const PASSED: [HeaderName; 6] = [
    header::UPGRADE,
    STREAM_PROTOCOL,
    header::SEC_WEBSOCKET_KEY,
    header::SEC_WEBSOCKET_VERSION,
    header::SEC_WEBSOCKET_EXTENSIONS,
    header::USER_AGENT,
];

/// Whether a request asks for a protocol upgrade.
#[must_use]
pub fn is_upgrade(headers: &HeaderMap) -> bool {
    headers.contains_key(header::UPGRADE)
        && connection_tokens(headers).any(|token| token.contains("upgrade"))
}

/// Kubernetes searches for the word anywhere in the header, because some proxies change the header.
fn connection_tokens(headers: &HeaderMap) -> impl Iterator<Item = String> + '_ {
    headers
        .get_all(header::CONNECTION)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .map(str::to_lowercase)
}

/// The connection after a 101 response. `None` if it cannot be upgraded, as in HTTP/2.
pub fn take_upgrade<B>(request: &mut Request<B>) -> Option<OnUpgrade> {
    request.extensions_mut().remove::<OnUpgrade>()
}

/// The headers for forwarding an upgrade request. Removes a bearer token from the subprotocols.
#[must_use]
pub fn headers_to_pass(from: &HeaderMap) -> HeaderMap {
    let mut to = HeaderMap::new();
    to.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    for name in PASSED {
        for value in from.get_all(&name) {
            to.append(name.clone(), value.clone());
        }
    }
    let protocols = protocols(from);
    let joined = Some(protocols.join(", ")).filter(|joined| !joined.is_empty());
    if let Some(Ok(value)) = joined.map(|joined| HeaderValue::from_str(&joined)) {
        to.insert(header::SEC_WEBSOCKET_PROTOCOL, value);
    }
    to
}

/// The WebSocket subprotocols that a client offers, in its order of preference, without a token.
pub(crate) fn protocols(headers: &HeaderMap) -> Vec<String> {
    let lists = headers
        .get_all(header::SEC_WEBSOCKET_PROTOCOL)
        .iter()
        .filter_map(|value| value.to_str().ok());
    let all = lists.flat_map(|list| list.split(',')).map(str::trim);
    all.filter(|one| !one.is_empty() && !one.starts_with(BEARER_PREFIX))
        .map(str::to_owned)
        .collect()
}

/// Sends one request over a new HTTP/1.1 connection. If the response is 101, the connection can be
/// upgraded.
///
/// # Errors
/// The connection failed before the response.
pub async fn send<S, B>(stream: S, request: Request<B>) -> Result<Response<Incoming>, hyper::Error>
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    B: Body + Send + 'static,
    B::Data: Send,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    // Ends when the response body ends or is dropped, or when the connection is upgraded.
    tokio::spawn(async move {
        if let Err(error) = connection.with_upgrades().await {
            tracing::debug!(%error, "the connection for an upgrade request failed");
        }
    });
    sender.send_request(request).await
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for (name, value) in pairs {
            headers.append(*name, HeaderValue::from_static(value));
        }
        headers
    }

    #[test]
    fn an_upgrade_needs_both_headers() {
        assert!(is_upgrade(&headers(&[
            ("connection", "keep-alive, Upgrade"),
            ("upgrade", "SPDY/3.1")
        ])));
        assert!(!is_upgrade(&headers(&[
            ("connection", "close"),
            ("upgrade", "SPDY/3.1")
        ])));
        assert!(!is_upgrade(&headers(&[("connection", "Upgrade")])));
    }

    #[test]
    fn credentials_are_not_passed_on() {
        let given = headers(&[
            ("connection", "Upgrade"),
            ("upgrade", "websocket"),
            ("authorization", "Bearer x"),
            ("cookie", "a=b"),
            ("sec-websocket-key", "dGhlIHNhbXBsZSBub25jZQ=="),
            (
                "sec-websocket-protocol",
                "base64url.bearer.authorization.k8s.io.eA, v5.channel.k8s.io",
            ),
            ("sec-websocket-protocol", "v4.channel.k8s.io"),
        ]);
        let passed = headers_to_pass(&given);
        assert!(passed.get("authorization").is_none() && passed.get("cookie").is_none());
        assert_eq!(
            passed["sec-websocket-protocol"],
            "v5.channel.k8s.io, v4.channel.k8s.io"
        );
        assert_eq!(passed["upgrade"], "websocket");
        let spdy = headers(&[
            ("upgrade", "SPDY/3.1"),
            ("x-stream-protocol-version", "v4.channel.k8s.io"),
            ("x-stream-protocol-version", "channel.k8s.io"),
        ]);
        assert_eq!(
            headers_to_pass(&spdy)
                .get_all("x-stream-protocol-version")
                .iter()
                .count(),
            2
        );
    }
}
