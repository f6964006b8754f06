//! Asks another server about a request, as nginx's `auth_request` does in ingress-nginx.

use std::time::Duration;

use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::request::Parts;
use http::{Method, Response, StatusCode};
use skep_httproute::BackendTls;
use skep_ingress_annotations::{ExternalAuth, Variables};

use crate::download::Download;
use crate::endpoints::Candidates;
use crate::forward::{Local, Routed};
use crate::upload::Upload;
use crate::upstream::{Dial, Head, Tls};
use crate::{headers, tls};

/// The timeout of an ingress proxy for an authentication server. Then the response is 500.
#[doc(alias = "limit")]
const AUTH_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout for discarding the body of its response, so that the connection can be used again.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(1);

/// Marks a request to a server, which may be this proxy.
const SENT_FROM: (&str, &str) = ("x-sent-from", "skep-ingress");

/// Removes the headers that only the server may set. CGI does not tell `_` from `-`.
pub(crate) fn remove_claims(auth: &ExternalAuth, headers: &mut HeaderMap) {
    let fold = |name: &str| name.replace('_', "-");
    let own: Vec<String> = auth
        .response_headers
        .iter()
        .map(|name| fold(name))
        .collect();
    // The server needs the client's credentials, even if it replaces them.
    let is_credential = |name: &HeaderName| name == header::AUTHORIZATION || name == header::COOKIE;
    headers::remove_if(headers, |name| {
        !is_credential(name) && own.contains(&fold(name.as_str()))
    });
}

/// Replaces headers of an allowed request by those of the server, and returns its cookies.
pub(crate) fn pass_on(
    auth: &ExternalAuth,
    granted: &HeaderMap,
    headers: &mut HeaderMap,
) -> Vec<HeaderValue> {
    for name in auth
        .response_headers
        .iter()
        .filter_map(|name| name.parse::<HeaderName>().ok())
    {
        headers.remove(&name);
        headers.extend(
            granted
                .get_all(&name)
                .iter()
                .map(|value| (name.clone(), value.clone())),
        );
    }

    granted
        .get_all(header::SET_COOKIE)
        .iter()
        .cloned()
        .collect()
}

/// Returns the server's response headers if it allows the request.
pub(crate) async fn check(
    auth: &ExternalAuth,
    routed: &Routed<'_>,
    head: &Parts,
) -> Result<HeaderMap, Local> {
    let asked = tokio::time::timeout(AUTH_TIMEOUT, ask(auth, routed, head))
        .await
        .ok()
        .flatten();
    let (response, body) = asked.ok_or(StatusCode::INTERNAL_SERVER_ERROR)?.into_parts();

    // Only the status and the headers matter, so the request does not wait for the body.
    tokio::spawn(tokio::time::timeout(DISCARD_TIMEOUT, body.discard()));
    let copies = |name: HeaderName| {
        response
            .headers
            .get_all(&name)
            .iter()
            .map(move |value| (name.clone(), value.clone()))
    };

    let mut refusal = match (response.status, &auth.sign_in) {
        (status, _) if status.is_success() => return Ok(response.headers),
        (StatusCode::UNAUTHORIZED, Some(url)) => {
            Local::redirect(302, routed.original.expand(url, &head.headers))
        }
        (status @ (StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN), _) => status.into(),
        // As in nginx, any other status is a failure of the server.
        _ => return Err(StatusCode::INTERNAL_SERVER_ERROR.into()),
    };

    refusal.headers.extend(
        [header::WWW_AUTHENTICATE, header::SET_COOKIE]
            .into_iter()
            .flat_map(copies),
    );
    Err(refusal)
}

/// Sends the authentication request. `None` on any failure.
async fn ask(
    auth: &ExternalAuth,
    routed: &Routed<'_>,
    request: &Parts,
) -> Option<Response<Download>> {
    // The server has rules for paths too, and may not decode them.
    let route = routed.matched.compiled();
    let original = Variables {
        target: routed.normal_target,
        ..routed.original
    };
    let expand = |template| original.expand(template, &request.headers);

    // The authentication URL leads back to an Ingress that has it, which would loop forever.
    let sender = request.headers.get(SENT_FROM.0);
    if sender.is_some_and(|sender| sender == SENT_FROM.1) {
        return None;
    }

    let host = auth.host.as_deref().unwrap_or(original.host);
    let (dial, endpoints): (Dial, Candidates) = match &route.part.auth_target {
        Some(target) => (
            Dial::of(target, route, &routed.gateway.state)?,
            routed.proxy.endpoints.get(target).next(None),
        ),
        None => {
            let tls = if auth.tls {
                Some(public_tls(host)?)
            } else {
                None
            };
            let dial = Dial {
                tls,
                ..Dial::default()
            };
            let namespace = route.part.namespace();
            (
                dial,
                routed.proxy.names.resolve(namespace, host, auth.port).await,
            )
        }
    };

    let mut headers = request.headers.clone();
    // The server gets neither the body nor an upgrade.
    for name in [
        header::CONTENT_LENGTH,
        header::CONNECTION,
        header::UPGRADE,
        header::TE,
    ] {
        headers.remove(name);
    }

    // Some servers prefer these headers to the ones set below, so a client must not send them.
    let others = [
        "x-forwarded-uri",
        "x-forwarded-method",
        "x-original-uri",
        "x-original-url",
        "x-original-method",
    ];
    headers::remove_if(&mut headers, |name| {
        others.contains(&name.as_str().replace('_', "-").as_str())
    });
    let redirect = expand(auth.request_redirect.as_deref().unwrap_or("$request_uri"))?;

    for (name, value) in [
        ("host", host),
        SENT_FROM,
        (
            "x-original-url",
            &expand("$scheme://$http_host$request_uri")?,
        ),
        ("x-original-uri", original.target),
        ("x-original-method", request.method.as_str()),
        ("x-auth-request-redirect", &redirect),
    ] {
        headers.insert(name, value.try_into().ok()?);
    }

    let method = if auth.method.is_empty() {
        Method::GET
    } else {
        auth.method.parse().ok()?
    };

    let head = Head {
        method,
        uri: expand(&auth.target)?.parse().ok()?,
        headers,
    };

    let sent = routed
        .pool
        .send(&head, Upload::Empty, &endpoints, &dial)
        .await;
    let (response, lease) = sent
        .inspect_err(|error| tracing::debug!(host, ?error, "authentication request failed"))
        .ok()?;
    Some(response.map(|body| Download::stream(body, lease, None)))
}

/// Verifies a server by the node's CAs.
fn public_tls(host: &str) -> Option<Tls> {
    let name = host.trim_matches(['[', ']']).to_owned();
    // The ID is derived from the name, so only requests for the same server share connections.
    let digest = ring::digest::digest(&ring::digest::SHA256, name.as_bytes());
    let [first, second, ..] = digest.as_ref().as_chunks().0 else {
        return None;
    };

    // No part has the ID 0.
    let id = [0, u64::from_be_bytes(*first), u64::from_be_bytes(*second)];
    let config = tls::client_config(&BackendTls {
        hostname: name.clone(),
        ..BackendTls::default()
    })?;
    Some(Tls {
        id,
        config,
        name: Some(name.try_into().ok()?),
        identity: None,
    })
}
