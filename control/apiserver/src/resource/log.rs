//! Container logs, streamed from the container's node.

use std::time::Duration;

use http::{HeaderMap, Method, Response, StatusCode};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use serde_json::Value;
use skep_registry::{FieldError, FieldErrorKind};

use super::Context;
use super::kubelet::{Kubelet, container};
use crate::request::Call;
use crate::request::query::encode;
use crate::response::status::ApiError;
use crate::response::{self, Body, BoxError};
use crate::storage::Target;

/// The booleans of `PodLogOptions`.
const FLAGS: [&str; 3] = ["follow", "timestamps", "previous"];

/// The other `PodLogOptions` that are forwarded to the node.
const OPTIONS: [&str; 5] = [
    "tailLines",
    "sinceSeconds",
    "sinceTime",
    "limitBytes",
    "stream",
];

/// The timeout for a kubelet to open a log.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) async fn stream(
    context: &Context<'_>,
    target: &Target,
    call: Call,
) -> Result<Response<Body>, ApiError> {
    check(target, &call)?;
    let pod = context.writer.storage.current(target).await?.value();
    let container = container(&target.name, &pod, call.query.get("container"))?;
    if pod
        .pointer("/spec/nodeName")
        .and_then(Value::as_str)
        .is_none_or(str::is_empty)
    {
        let mut nothing = Response::new(response::full(""));
        *nothing.status_mut() = StatusCode::NO_CONTENT;
        return Ok(nothing);
    }
    let node = Kubelet::of_pod(context, &target.name, &pod).await?;
    let path = path(target, &container, &call);
    let request = node.request(Method::GET, &path, HeaderMap::new(), response::full(""));
    let answer = match tokio::time::timeout(ANSWER_TIMEOUT, request).await {
        Ok(Ok(answer)) => answer,
        Ok(Err(error)) => return Err(node.unreachable("Get", &path, &error)),
        Err(_) => return Err(node.unreachable("Get", &path, &"timed out waiting for the node")),
    };
    if answer.status() != StatusCode::OK {
        return Err(refused(answer).await);
    }
    let stop = call.stop.clone();
    let body = answer.into_body().map_err(BoxError::from);
    let chunks =
        futures::StreamExt::take_until(http_body_util::BodyDataStream::new(body), async move {
            stop.cancelled().await;
        });
    Ok(response::with_type(
        StatusCode::OK,
        "text/plain",
        response::streamed(chunks),
    ))
}

/// Upstream's validation of `PodLogOptions`.
fn check(target: &Target, call: &Call) -> Result<(), ApiError> {
    let mut errors = Vec::new();
    let mut add_error = |kind, field: &str, message: String| {
        errors.push(FieldError {
            kind,
            field: field.to_owned(),
            message,
        });
    };
    for (field, least, rule) in [
        ("tailLines", 0, "greater than or equal to 0"),
        ("limitBytes", 1, "greater than 0"),
        ("sinceSeconds", 1, "greater than 0"),
    ] {
        if let Some(value) = call.query.integer(field)?.filter(|value| *value < least) {
            add_error(
                FieldErrorKind::Invalid,
                field,
                format!("Invalid value: {value}: must be {rule}"),
            );
        }
    }
    if call
        .query
        .get("sinceSeconds")
        .and(call.query.get("sinceTime"))
        .is_some()
    {
        let message = "Forbidden: at most one of `sinceTime` or `sinceSeconds` may be specified";
        add_error(FieldErrorKind::Forbidden, "", message.to_owned());
    }
    let stream = call.query.get("stream").unwrap_or("All");
    if !matches!(stream, "All" | "Stdout" | "Stderr") {
        let message = format!(
            "Unsupported value: {stream:?}: supported values: \"All\", \"Stderr\", \"Stdout\""
        );
        add_error(FieldErrorKind::NotSupported, "stream", message);
    } else if stream != "All" && call.query.get("tailLines").is_some() {
        let message = "Forbidden: `tailLines` and specific `stream` are mutually exclusive for now";
        add_error(FieldErrorKind::Forbidden, "", message.to_owned());
    }
    if errors.is_empty() {
        Ok(())
    } else {
        Err(ApiError::invalid(
            "PodLogOptions",
            "",
            &target.name,
            &errors,
        ))
    }
}

/// The node's error.
pub(super) async fn refused(answer: Response<Incoming>) -> ApiError {
    const MESSAGE_BYTES_MAX: usize = 4_096;
    let code = answer.status();
    let body = http_body_util::Limited::new(answer.into_body(), MESSAGE_BYTES_MAX)
        .collect()
        .await;
    let text = body
        .map(|b| String::from_utf8_lossy(&b.to_bytes()).trim().to_owned())
        .unwrap_or_default();
    match code {
        StatusCode::BAD_REQUEST => ApiError::bad_request(text),
        StatusCode::NOT_FOUND => ApiError::new(code, "NotFound", text),
        _ => ApiError::internal(&format!("the node returned {code}: {text}")),
    }
}

fn path(target: &Target, container: &str, call: &Call) -> String {
    let namespace = target.namespace.as_deref().unwrap_or_default();
    // Names of namespaces, pods and containers need no escaping in a path.
    let mut path = format!("/containerLogs/{namespace}/{}/{container}", target.name);
    let mut separator = '?';
    let flags = FLAGS
        .into_iter()
        .filter(|flag| call.query.flag(flag))
        .map(|flag| (flag, "true"));
    let options = OPTIONS
        .into_iter()
        .filter_map(|option| Some((option, call.query.get(option)?)));
    // Clients that build the query from JSON send a missing time as `null`.
    for (option, value) in flags
        .chain(options)
        .filter(|pair| *pair != ("sinceTime", "null"))
    {
        path.push_str(&format!("{separator}{option}={}", encode(value)));
        separator = '&';
    }
    path
}
