//! Creates a span for each request if tracing is enabled. The span ends when the response begins.

use std::fmt;

use http::Response;
use tracing::field::Empty;
use tracing::{Instrument as _, trace_span};

use super::{Answer, Next};
use crate::request::info::Path;
use crate::request::{Call, UserInfo};
use crate::response::status::ApiError;
use crate::server::Inner;

/// Groups whose trace context is continued. Others must not control how much the collector gets.
const TRUSTED: [&str; 3] = ["system:masters", "system:monitoring", "system:nodes"];

pub(super) fn step(server: &Inner, call: Call, next: Next) -> Answer<'_> {
    let span = trace_span!(
        "request",
        otel.kind = "server",
        otel.name = %SpanName(&call),
        otel.status_code = Empty,
        http.request.method = call.method.as_str(),
        http.response.status_code = Empty,
        url.path = call.path,
        user_agent.original = call.headers.get(http::header::USER_AGENT).and_then(|agent| agent.to_str().ok()),
    );
    if span.is_disabled() {
        return next.run(server, call);
    }
    skep_telemetry::receive_span(&span, &call.headers, is_trusted(&call.user));
    Box::pin(async move {
        let answer = next.run(server, call).instrument(span.clone()).await;
        let code = answer
            .as_ref()
            .map_or_else(ApiError::code, Response::status);
        span.record("http.response.status_code", code.as_u16());
        if code.is_server_error() {
            span.record("otel.status_code", "ERROR");
        }
        answer
    })
}

fn is_trusted(user: &UserInfo) -> bool {
    // The scheduler and the controllers have no group.
    user.name.starts_with("system:kube-")
        || user
            .groups
            .iter()
            .any(|group| TRUSTED.contains(&group.as_str()))
}

/// The method and the path without object names, as upstream names its spans.
struct SpanName<'a>(&'a Call);

impl fmt::Display for SpanName<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(call) = self;
        write!(f, "{} ", call.method)?;
        let Path::Resource(info) = &*call.info else {
            return f.write_str(&call.path);
        };
        match info.group.as_str() {
            "" => write!(f, "/api/{}", info.version)?,
            group => write!(f, "/apis/{group}/{}", info.version)?,
        }
        if info.namespace.is_some() {
            f.write_str("/namespaces/{:namespace}")?;
        }
        write!(f, "/{}", info.resource)?;
        if info.name.is_some() {
            f.write_str("/{:name}")?;
        }
        info.subresource
            .as_ref()
            .map_or(Ok(()), |subresource| write!(f, "/{subresource}"))
    }
}
