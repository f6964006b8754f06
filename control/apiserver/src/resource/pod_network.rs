//! `pods/-/network`: the datapath's state for one namespace (ADR 347).
//!
//! A request needs the permission to get `pods/network` in the namespace. The node filters its
//! response. The namespace is a part of the node's path, so no parameter can override it, and a
//! node that cannot filter answers 404.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::StreamExt as _;
use http::{HeaderMap, Method, Response, StatusCode};
use http_body_util::{BodyDataStream, BodyExt as _};
use serde_json::json;

use super::Context;
use super::kubelet::Kubelet;
use crate::cache::NODE_NAME;
use crate::request::Call;
use crate::request::info::{RequestInfo, Verb};
use crate::response::status::ApiError;
use crate::response::{self, Body, BoxError};

/// The timeout for a node to start its response.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Without parameters, lists the nodes that have pods of the namespace. With `node` and `noun`,
/// forwards the request and its other parameters to one of them.
pub(super) async fn get(
    context: &Context<'_>,
    path: &RequestInfo,
    call: Call,
) -> Result<Response<Body>, ApiError> {
    let namespace = path
        .namespace
        .as_deref()
        .filter(|it| is_label(it))
        .ok_or_else(ApiError::no_such_path)?;
    if path.verb != Verb::Get {
        return Err(ApiError::method_not_allowed());
    }
    let pods = context.pods.map(|pods| {
        context
            .writer
            .storage
            .cache
            .list(pods, &format!("{namespace}/"))
            .items
    });
    let pods = pods.unwrap_or_default();
    let nodes: BTreeSet<&str> = pods.iter().filter_map(|pod| pod.field(NODE_NAME)).collect();
    let Some(node) = call.query.get("node") else {
        return Ok(response::with_type(
            StatusCode::OK,
            "application/json",
            response::full(json!(nodes).to_string()),
        ));
    };
    if !nodes.contains(node) {
        return Err(ApiError::bad_request(format!(
            "namespace {namespace} has no pod on that node"
        )));
    }
    drop(nodes);
    drop(pods);
    let noun = call.query.get("noun").filter(|it| is_label(it));
    let noun = noun.ok_or_else(|| {
        ApiError::bad_request("noun: expected the name of a table, such as service")
    })?;
    let path = format!(
        "/skep/namespaces/{namespace}/net/{noun}?{}",
        call.raw_query.as_deref().unwrap_or_default()
    );
    let body = tokio::time::timeout(TIMEOUT, forward(context, node, &path)).await;
    let body =
        body.map_err(|_| ApiError::unavailable(format!("node {node} is not responding")))??;
    let chunks =
        BodyDataStream::new(body.map_err(BoxError::from)).take_until(call.stop.cancelled_owned());
    Ok(response::with_type(
        StatusCode::OK,
        "application/json",
        response::streamed(chunks),
    ))
}

async fn forward(
    context: &Context<'_>,
    node: &str,
    path: &str,
) -> Result<hyper::body::Incoming, ApiError> {
    let kubelet = Kubelet::of_node(context, node).await?;
    let answer = kubelet
        .request(Method::GET, path, HeaderMap::new(), response::full(""))
        .await;
    let answer = answer
        .map_err(|error| ApiError::unavailable(format!("cannot reach node {node}: {error}")))?;
    match answer.status() {
        StatusCode::OK => Ok(answer.into_body()),
        StatusCode::TOO_MANY_REQUESTS => Err(ApiError::too_many_requests()),
        StatusCode::NOT_FOUND => Err(ApiError::unavailable(format!(
            "node {node} does not serve pods/network: it needs a newer Skep"
        ))),
        _ => Err(super::log::refused(answer).await),
    }
}

/// Whether a text is safe as a segment of a path.
fn is_label(text: &str) -> bool {
    (1..=63).contains(&text.len())
        && text
            .bytes()
            .all(|it| it.is_ascii_alphanumeric() || it == b'-')
}
