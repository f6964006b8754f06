//! Asks another server about a request, as nginx's `auth_request` does in ingress-nginx.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};
use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::request::Parts;
use http::{Method, Response, StatusCode};
use skep_httproute::BackendTls;
use skep_ingress_annotations::ExternalAuth;
use tokio::sync::Semaphore;

use crate::download::Download;
use crate::endpoints::Candidates;
use crate::forward::{Local, Routed};
use crate::state::lock;
use crate::upload::Upload;
use crate::upstream::{Dial, Head, Tls};
use crate::{headers, tls};

/// The timeout of an ingress proxy for an authentication server. Then the response is 500.
#[doc(alias = "limit")]
const AUTH_TIMEOUT: Duration = Duration::from_secs(30);
/// The time for reading the body of its response, so that the connection can be used again.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(1);
const NAME_TTL: Duration = Duration::from_secs(30);
const FAILED_NAME_TTL: Duration = Duration::from_secs(2);

/// Each lookup blocks a thread.
static LOOKUPS: Semaphore = Semaphore::const_new(64);

/// Marks a request to a server, which may be this proxy.
const SENT_FROM: (&str, &str) = ("x-sent-from", "skep-ingress");

/// The addresses of the servers that are not Services. All names come from Ingresses.
pub(crate) struct Names {
    /// The node's addresses.
    own: Vec<IpAddr>,
    /// A lookup outlives the requests that wait for it, so a name never has two.
    known: Mutex<HashMap<String, (Instant, Shared<BoxFuture<'static, Vec<IpAddr>>>)>>,
}

impl Names {
    pub(crate) fn new(own: Vec<IpAddr>) -> Self {
        Self { own, known: Mutex::default() }
    }

    async fn resolve(&self, name: &str, port: u16) -> Candidates {
        let start = || (Instant::now(), look_up(name.trim_matches(['[', ']']).to_owned()).boxed().shared());
        let found = lock(&self.known).entry(name.to_owned()).or_insert_with(start).1.clone();
        // Without a load balancer, Ingresses are served at the web ports of the nodes.
        let is_allowed = |ip: &IpAddr| is_remote(ip) && (matches!(port, 80 | 443) || !self.own.contains(ip));
        found.await.into_iter().filter(is_allowed).map(|ip| SocketAddr::new(ip, port)).collect()
    }

    pub(crate) fn sweep(&self) {
        lock(&self.known).retain(|_, (since, found)| {
            let found = found.clone().now_or_never();
            found.is_none_or(|found| since.elapsed() < if found.is_empty() { FAILED_NAME_TTL } else { NAME_TTL })
        });
    }
}

fn look_up(name: String) -> impl Future<Output = Vec<IpAddr>> {
    let task = tokio::spawn(async move {
        let _permit = LOOKUPS.acquire().await;
        let found = tokio::net::lookup_host((name, 0)).await;
        found.into_iter().flatten().map(|address| address.ip().to_canonical()).collect()
    });
    task.map(Result::unwrap_or_default)
}

/// A tenant must not reach the node's local servers or a cloud's metadata, as with an
/// EndpointSlice.
fn is_remote(address: &IpAddr) -> bool {
    let is_link_local = match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    };
    !is_link_local && !address.is_loopback() && !address.is_unspecified() && !address.is_multicast()
}

/// Removes the headers that only the server may set. CGI does not tell `_` from `-`.
pub(crate) fn remove_claims(auth: &ExternalAuth, headers: &mut HeaderMap) {
    let fold = |name: &str| name.replace('_', "-");
    let own: Vec<String> = auth.response_headers.iter().map(|name| fold(name)).collect();
    headers::remove_if(headers, |name| own.contains(&fold(name.as_str())));
}

/// Adds the server's headers to an allowed request, and returns its cookies.
pub(crate) async fn check(
    auth: &ExternalAuth,
    routed: &Routed<'_>,
    head: &mut Parts,
) -> Result<Vec<HeaderValue>, Local> {
    let asked = tokio::time::timeout(AUTH_TIMEOUT, ask(auth, routed, head)).await.ok().flatten();
    let (response, body) = asked.ok_or(StatusCode::INTERNAL_SERVER_ERROR)?.into_parts();
    tokio::spawn(tokio::time::timeout(DISCARD_TIMEOUT, body.discard()));
    let copies =
        |name: HeaderName| response.headers.get_all(&name).iter().map(move |value| (name.clone(), value.clone()));
    let mut refusal = match (response.status, &auth.sign_in) {
        (status, _) if status.is_success() => {
            head.headers.extend(auth.response_headers.iter().filter_map(|name| name.parse().ok()).flat_map(copies));
            return Ok(copies(header::SET_COOKIE).map(|(_, value)| value).collect());
        }
        (StatusCode::UNAUTHORIZED, Some(url)) => Local::redirect(302, routed.original.expand(url)),
        (status @ (StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN), _) => status.into(),
        _ => return Err(StatusCode::INTERNAL_SERVER_ERROR.into()),
    };
    refusal.headers.extend([header::WWW_AUTHENTICATE, header::SET_COOKIE].into_iter().flat_map(copies));
    Err(refusal)
}

async fn ask(auth: &ExternalAuth, routed: &Routed<'_>, request: &Parts) -> Option<Response<Download>> {
    let (route, original) = (routed.matched.compiled(), &routed.original);
    if request.headers.get(SENT_FROM.0).is_some_and(|sender| sender == SENT_FROM.1) {
        return None;
    }
    let host = auth.host.as_deref().unwrap_or(original.host);
    let (dial, endpoints): (Dial, Candidates) = match &route.part.auth_target {
        Some(target) => {
            (Dial::of(target, route, &routed.gateway.state)?, routed.proxy.endpoints.get(target).next(None))
        }
        None => {
            let tls = if auth.tls { Some(public_tls(host)?) } else { None };
            (Dial { tls, ..Dial::default() }, routed.proxy.names.resolve(host, auth.port).await)
        }
    };
    let mut headers = request.headers.clone();
    for name in [header::CONTENT_LENGTH, header::CONNECTION, header::UPGRADE, header::TE] {
        headers.remove(name);
    }
    // Some servers prefer these to the ones below.
    let others = ["x-forwarded-uri", "x-forwarded-method", "x-original-uri", "x-original-url", "x-original-method"];
    headers::remove_if(&mut headers, |name| others.contains(&name.as_str().replace('_', "-").as_str()));
    let redirect = original.expand(auth.request_redirect.as_deref().unwrap_or("$request_uri"))?;
    for (name, value) in [
        ("host", host),
        SENT_FROM,
        ("x-original-url", &original.expand("$scheme://$http_host$request_uri")?),
        ("x-original-uri", original.target),
        ("x-original-method", request.method.as_str()),
        ("x-auth-request-redirect", &redirect),
    ] {
        headers.insert(name, value.try_into().ok()?);
    }
    let method = if auth.method.is_empty() { Method::GET } else { auth.method.parse().ok()? };
    let head = Head { method, uri: original.expand(&auth.target)?.parse().ok()?, headers };
    let sent = routed.pool.send(&head, Upload::Empty, &endpoints, &dial).await;
    let (response, lease) =
        sent.inspect_err(|error| tracing::debug!(host, ?error, "authentication request failed")).ok()?;
    Some(response.map(|body| Download::stream(body, lease, None)))
}

/// Verifies a server by the node's CAs.
fn public_tls(host: &str) -> Option<Tls> {
    let name = host.trim_matches(['[', ']']).to_owned();
    let digest = ring::digest::digest(&ring::digest::SHA256, name.as_bytes());
    let [first, second, ..] = digest.as_ref().as_chunks().0 else { return None };
    // No part has the ID 0.
    let id = [0, u64::from_be_bytes(*first), u64::from_be_bytes(*second)];
    let config = tls::client_config(&BackendTls { hostname: name.clone(), ..BackendTls::default() })?;
    Some(Tls { id, config, name: Some(name.try_into().ok()?), identity: None })
}
