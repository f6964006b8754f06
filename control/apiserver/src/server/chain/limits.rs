//! Charges a request that came over a connection to its user's account.

use std::sync::Arc;
use std::time::Instant;

use http::{Response, header};
use http_body::Body as _;
use skep_https::Account;
use tracing::Instrument as _;

use super::{Answer, Next};
use crate::limits::Size;
use crate::object::{self, Served};
use crate::request::Call;
use crate::request::info::{Path, RequestInfo, Verb};
use crate::request::input::{self, BODY_BYTES_MAX};
use crate::request::negotiate::Output;
use crate::resource::{self, encoder};
use crate::response::status::ApiError;
use crate::response::{self, Body};
use crate::server::Inner;

/// A request is large if its body and the objects that it addresses have this size together.
const LARGE_BYTES_MIN: usize = 64 << 10;

/// Error messages can quote the request. From this length on, they are charged like responses.
const CHARGED_MESSAGE_LEN_MIN: usize = 8 << 10;

pub(super) fn step(server: &Inner, call: Call, next: Next) -> Answer<'_> {
    if call.connection.is_none() {
        return next.run(server, call);
    }
    let account = call.user.account();
    match &*call.info {
        Path::Resource(info) if info.is_long_running() => {
            Box::pin(long_running(server, account, call, next))
        }
        // Anonymous clients share an account, and must not be able to fail each other's gets.
        Path::NonResource(_) if call.user.is_anonymous() => next.run(server, call),
        Path::Resource(info) if info.verb == Verb::Get && call.user.is_anonymous() => {
            next.run(server, call)
        }
        _ if account.is_system() => next.run(server, call),
        _ => Box::pin(short(server, account, call, next)),
    }
}

async fn long_running(
    server: &Inner,
    account: Account,
    mut call: Call,
    next: Next,
) -> Result<Response<Body>, ApiError> {
    let path = Arc::clone(&call.info);
    let connection = call.connection.clone();
    let (Path::Resource(info), Some(connection)) = (&*path, connection) else {
        return next.run(server, call).await;
    };
    let permit = match info.verb {
        Verb::Watch if account == Account::ControlPlane => return next.run(server, call).await,
        Verb::Watch => server.limits.watches.take(&account, 1)?,
        _ => server
            .limits
            .streams
            .take(&account, backends(server, info))?,
    };
    let meter = (info.verb == Verb::Watch && !account.is_system())
        .then(|| server.limits.meter(account, Size::Small));
    let anonymous = call.user.is_anonymous().then(|| call.user.account());
    call.meter.clone_from(&meter);
    let mut response = next.run(server, call).await?;
    if let Some(account) = anonymous.filter(|_| response.status().as_u16() < 300) {
        // An administrator has allowed this stream, so it may outlive an unauthenticated
        // connection.
        connection.authenticate(|| account)?;
    }
    if let Some(meter) = meter {
        response = response.map(|body| meter.stream(body));
    }
    Ok(permit.attach(response, &connection).map(Body::new))
}

/// The number of connections that a stream opens to other servers.
fn backends(server: &Inner, info: &RequestInfo) -> usize {
    let nodes = server
        .nodes
        .as_ref()
        .filter(|_| resource::is_merged_log(info));
    nodes.map_or(1, |nodes| {
        server
            .writer
            .storage
            .cache
            .count(nodes, "", usize::MAX)
            .max(1)
    })
}

async fn short(
    server: &Inner,
    account: Account,
    mut call: Call,
    next: Next,
) -> Result<Response<Body>, ApiError> {
    let body_bytes = body_bytes(&call);
    let stored_bytes = stored_bytes(server, &call.info);
    let permit = server.limits.reserve(&account, body_bytes + stored_bytes)?;
    let is_get = matches!(&*call.info, Path::Resource(info) if info.verb == Verb::Get);
    let is_remote = || server.aggregator.remote(&call.info).is_some();
    if is_get && body_bytes == 0 && stored_bytes < LARGE_BYTES_MIN {
        return Ok(next
            .run(server, call)
            .await?
            .map(|body| Body::new(permit.attach_to_body(body))));
    }
    // A body is read first: a slow one must not hold a seat, and one that waits for its turn must
    // not fill the HTTP/2 window of its connection. Extension API servers have limits of their own.
    let bytes = match body_bytes {
        0 => stored_bytes,
        _ if is_remote() => LARGE_BYTES_MIN,
        _ => {
            let body = input::read_in_time(std::mem::take(&mut call.body)).await?;
            let bytes = body.len() + stored_bytes;
            call.body = response::full(body);
            bytes
        }
    };
    let size = match bytes {
        LARGE_BYTES_MIN.. => Size::Large,
        _ if body_bytes > 0 && has_expressions(server, &call.info) => Size::Unpredictable,
        _ => Size::Small,
    };
    let meter = server.limits.meter(account, size);
    let began = Instant::now();
    let paced = server.writer.pacing.admit(&mut call).await?;
    let turn = meter.turn().await?;
    let output = Output::of_error(&call.headers);
    call.queued = began.elapsed();
    let owned = server
        .shared
        .upgrade()
        .ok_or_else(|| ApiError::unavailable("the server is stopping"))?;
    let work = async move {
        let _turns = (paced, turn);
        match next.run(&owned, call).await {
            Err(error)
                if error
                    .status()
                    .message
                    .as_ref()
                    .is_some_and(|text| text.len() >= CHARGED_MESSAGE_LEN_MIN) =>
            {
                Ok(encoder::failed(&error, output))
            }
            answer => answer,
        }
    };
    let response = meter.run(work.in_current_span()).await?;
    Ok(response.map(|body| Body::new(permit.attach_to_body(meter.stream(body)))))
}

/// Whether writing the resource compiles or evaluates CEL or regular expressions.
fn has_expressions(server: &Inner, path: &Path) -> bool {
    let Path::Resource(info) = path else {
        return false;
    };
    let served = || {
        Served::find(
            &server.registry(),
            &info.group,
            &info.version,
            &info.resource,
        )
    };
    matches!(
        &*info.group,
        "apiextensions.k8s.io" | "admissionregistration.k8s.io" | "resource.k8s.io"
    ) || info.resource == "ingresses"
        || served().is_some_and(|served| served.definition.is_some())
}

/// The size of a request's body, or the largest size if it is unknown. The header is used because
/// the audit step hides the body's own length.
fn body_bytes(call: &Call) -> usize {
    let declared = call
        .headers
        .get(header::CONTENT_LENGTH)
        .and_then(|len| len.to_str().ok()?.parse().ok());
    let declared = declared.filter(|_| !call.headers.contains_key(header::TRANSFER_ENCODING));
    if call.body.is_end_stream() {
        0
    } else {
        declared.unwrap_or(BODY_BYTES_MAX).clamp(1, BODY_BYTES_MAX)
    }
}

/// The size of the object that a request addresses. For a collection, counting stops once it is
/// large, because lists are streamed.
fn stored_bytes(server: &Inner, path: &Path) -> usize {
    let Path::Resource(info) = path else { return 0 };
    let Some(served) = Served::find(
        &server.registry(),
        &info.group,
        &info.version,
        &info.resource,
    ) else {
        return 0;
    };
    let cache = &server.writer.storage.cache;
    match &info.name {
        Some(name) => {
            let key = object::relative_key(info.namespace.as_deref(), name);
            cache
                .get(&served, &key)
                .map_or(0, |object| object.bytes().len())
        }
        None if info.verb == Verb::Create => 0,
        None => {
            let prefix = info
                .namespace
                .as_ref()
                .map(|namespace| format!("{namespace}/"))
                .unwrap_or_default();
            cache.bytes(&served, &prefix, LARGE_BYTES_MIN)
        }
    }
}
