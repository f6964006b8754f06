//! Applies the policy of an Ingress or a route: redirects, source ranges, limits and
//! authentication.

use std::net::IpAddr;
use std::time::Instant;

use http::StatusCode;
use http::header::{self, HeaderMap, HeaderValue};
use http::request::Parts;
use skep_httproute::{Matched, Socket};
use skep_ingress_annotations::{HttpsRedirect, Policy, Variables};

use crate::exchange::Exchange;
use crate::forward::{Local, Routed};
use crate::state::{Overload, Proxy, State};
use crate::{basic_auth, external_auth};

/// Runs the checks that need no I/O. Returns whether the client IP is in an allowed range. With
/// `satisfy_any`, such a client skips authentication, and any other may still authenticate.
pub(crate) fn admit(
    routed: &Routed<'_>,
    headers: &HeaderMap,
    exchange: &mut Exchange,
) -> Result<bool, Local> {
    let route = &routed.matched.compiled().state.route;
    let client = exchange.client;
    let mut is_allowed = false;
    if let Some(policy) = routed.matched.policy() {
        require_https(
            routed.proxy,
            &exchange.connection.port.socket,
            &routed.matched,
            &routed.original,
        )?;
        is_allowed = check_source(policy, client)?;
        exchange.limited = route
            .limiter
            .take(&policy.limits, client, Instant::now)
            .map_err(|_| {
                skep_https::count_refusal("ingress requests", "client");
                let status = StatusCode::from_u16(policy.limits.status);
                retry_later(status.unwrap_or(StatusCode::TOO_MANY_REQUESTS), None)
            })?;
        redirect(policy, &routed.original, headers)?;
    }

    let admission = routed
        .proxy
        .admit(client, route)
        .map_err(|overload| match overload {
            Overload::Source(refusal) => {
                retry_later(StatusCode::TOO_MANY_REQUESTS, Some(format!("{refusal}\n")))
            }
            Overload::Route => retry_later(StatusCode::SERVICE_UNAVAILABLE, None),
        })?;
    exchange.admission = Some(admission);
    Ok(is_allowed)
}

/// Runs basic and external authentication. Returns the cookies that the authentication server has
/// set.
pub(crate) async fn authenticate(
    routed: &Routed<'_>,
    head: &mut Parts,
    is_allowed: bool,
) -> Result<Vec<HeaderValue>, Local> {
    let Some(policy) = routed.matched.policy() else {
        return Ok(Vec::new());
    };
    // The backend trusts these headers, so they are removed even if the server is not asked.
    if let Some(auth) = &policy.external_auth {
        external_auth::remove_claims(auth, &mut head.headers);
    }

    let granted = if policy.satisfy_any && is_allowed {
        None
    } else {
        check(routed, policy, head).await?
    };

    // The password is for the Ingress, not for its backend.
    if policy.basic_auth.is_some() {
        head.headers.remove(header::AUTHORIZATION);
    }

    let Some(auth) = &policy.external_auth else {
        return Ok(Vec::new());
    };
    Ok(external_auth::pass_on(
        auth,
        &granted.unwrap_or_default(),
        &mut head.headers,
    ))
}

/// Returns the response headers of the authentication server, if it was asked.
async fn check(
    routed: &Routed<'_>,
    policy: &Policy,
    head: &Parts,
) -> Result<Option<HeaderMap>, Local> {
    if let Some(auth) = &policy.basic_auth {
        let route = routed.matched.compiled();
        let namespace = route.part.namespace();
        let checking = basic_auth::check(auth, namespace, &route.state.passwords, &head.headers);
        // With `satisfy_any`, one method must succeed. Otherwise both must.
        match Box::pin(checking).await {
            Ok(()) if policy.satisfy_any => return Ok(None),
            Err(refusal) if !policy.satisfy_any || policy.external_auth.is_none() => {
                return Err(refusal);
            }
            _ => {}
        }
    }

    match &policy.external_auth {
        Some(auth) => Box::pin(external_auth::check(auth, routed, head))
            .await
            .map(Some),
        None => Ok(None),
    }
}

/// Redirects to HTTPS if the policy asks for that.
pub(crate) fn require_https(
    proxy: &Proxy,
    socket: &Socket,
    matched: &Matched<State>,
    original: &Variables<'_>,
) -> Result<(), Local> {
    let Variables {
        scheme,
        host,
        target,
        ..
    } = *original;
    let is_needed = match matched.policy().map(|policy| &policy.https_redirect) {
        None | Some(HttpsRedirect::Never) => false,
        _ if scheme == "https" => false,
        Some(HttpsRedirect::Always) => true,
        Some(HttpsRedirect::WithCertificate) => {
            let https = Socket {
                gateway: socket.gateway.clone(),
                port: 443,
            };
            proxy
                .tables
                .read()
                .has_certificate(&https, host, matched.compiled().part.namespace())
        }
    };

    if is_needed {
        Err(Local::redirect(
            308,
            Some(format!("https://{host}{target}")),
        ))
    } else {
        Ok(())
    }
}

/// Returns whether the client is in an allowed range.
pub(crate) fn check_source(policy: &Policy, client: IpAddr) -> Result<bool, Local> {
    let is_in = |ranges: &[ipnet::IpNet]| ranges.iter().any(|range| range.contains(&client));
    let is_allowed = is_in(&policy.allowed);
    let may_authenticate =
        policy.satisfy_any && (policy.basic_auth.is_some() || policy.external_auth.is_some());
    // A denied range always wins. An empty list of allowed ranges allows everybody.
    if is_in(&policy.denied) || !(is_allowed || policy.allowed.is_empty() || may_authenticate) {
        return Err(StatusCode::FORBIDDEN.into());
    }
    Ok(is_allowed)
}

/// Applies the policy's own redirects.
pub(crate) fn redirect(
    policy: &Policy,
    original: &Variables<'_>,
    headers: &HeaderMap,
) -> Result<(), Local> {
    if let Some((status, location)) = &policy.redirect {
        return Err(Local::redirect(*status, original.expand(location, headers)));
    }
    if let Some(root) = policy.app_root.as_ref().filter(|_| original.path == "/") {
        let Variables {
            scheme, authority, ..
        } = original;
        return Err(Local::redirect(
            302,
            Some(format!("{scheme}://{authority}{root}")),
        ));
    }
    Ok(())
}

/// A refusal with `Retry-After`.
pub(crate) fn retry_later(status: StatusCode, text: Option<String>) -> Local {
    Local {
        status,
        headers: vec![(header::RETRY_AFTER, HeaderValue::from_static("1"))],
        text,
    }
}
