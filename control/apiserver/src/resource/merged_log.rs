//! `pods/-/log`: the logs of many pods, including deleted ones, merged by time.
//!
//! `-` is not a valid pod name. A request needs the permission to get `pods/log` in the namespace
//! or, without one, in the whole cluster. Every node sends the lines of its containers in order,
//! and, when following, sends watermarks: the time up to which its lines are complete.

use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use futures::{FutureExt, TryStreamExt};
use http::{HeaderMap, Method, Response, StatusCode};
use http_body_util::BodyDataStream;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Namespace;
use serde::Deserialize;
use serde_json::json;
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio_util::io::StreamReader;

use super::Context;
use super::kubelet::Kubelet;
use crate::object::Served;
use crate::request::Call;
use crate::request::info::{RequestInfo, Verb};
use crate::request::query::encode;
use crate::response::status::ApiError;
use crate::response::{self, Body};

/// The name that stands for many pods.
const MANY: &str = "-";

/// The timeout for a node's response, and for its next line when following.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The size of the chunks that are sent.
const CHUNK: usize = 32 * 1024;

/// The maximum length of a line from a node, in bytes.
const LINE_LEN_MAX: u64 = 8 << 20;

/// Whether a request is one for the logs of many pods.
pub(crate) fn is_requested(path: &RequestInfo) -> bool {
    path.verb == Verb::Get
        && path.name.as_deref() == Some(MANY)
        && path.subresource.as_deref() == Some("log")
        && (path.group.as_str(), path.resource.as_str()) == ("", "pods")
}

/// The parameters are `labelSelector`, `sinceTime`, `grep` (a regular expression) and `follow`.
/// Each line of the response is a JSON object with `time`, `namespace`, `pod`, `container`,
/// `stream` and `text`, or with `node` and `error`.
pub(crate) async fn stream(
    context: &Context<'_>,
    path: &RequestInfo,
    call: Call,
) -> Result<Response<Body>, ApiError> {
    let query = query(context, path.namespace.as_deref(), &call)?;
    let storage = &context.writer.storage;
    let nodes = context
        .nodes
        .map(|nodes| storage.cache.list(nodes, "").items)
        .unwrap_or_default();
    let sources = join_all(nodes.iter().map(|node| open(context, &node.key, &query))).await;
    let follows = call.query.flag("follow");
    let mut merged = Merged {
        sources: Vec::new(),
        unread: Vec::new(),
        chunk: Vec::new(),
        follows,
    };
    for (node, opened) in nodes.iter().zip(sources) {
        match opened {
            Ok(lines) => merged.unread.push(Source {
                node: node.key.to_string(),
                lines,
                head: Head::default(),
            }),
            Err(Refusal::Request(error)) => return Err(error),
            Err(Refusal::Node(why)) => merged.report(&node.key, &why),
        }
    }
    let chunks = async_stream::stream! {
        while let Some(chunk) = merged.next().await {
            yield Ok(chunk);
        }
    };
    let chunks = futures::StreamExt::take_until(chunks, call.stop.cancelled_owned());
    Ok(response::with_type(
        StatusCode::OK,
        "application/jsonl",
        response::streamed(chunks),
    ))
}

/// The query for the nodes.
fn query(context: &Context<'_>, namespace: Option<&str>, call: &Call) -> Result<String, ApiError> {
    let since = call
        .query
        .get("sinceTime")
        .filter(|text| !text.is_empty())
        .map(str::parse::<Timestamp>)
        .transpose();
    let mut since = since.map_err(|error| ApiError::bad_request(format!("sinceTime: {error}")))?;
    let mut query = format!("?follow={}", call.query.flag("follow"));
    if let Some(name) = namespace {
        // Access to a recreated namespace must not expose the logs of its predecessor.
        let created =
            created(context, name).ok_or_else(|| ApiError::not_found("namespaces", "", name))?;
        since = since.max(Some(created));
        query.push_str(&format!("&namespace={}", encode(name)));
    }
    if let Some(since) = since {
        query.push_str(&format!("&sinceTime={}", encode(&since.to_string())));
    }
    let selector = call.query.get("labelSelector").unwrap_or_default();
    let selector = skep_registry::LabelSelector::parse(selector)
        .and_then(|selector| selector.to_api())
        .map_err(|error| ApiError::bad_request(format!("unable to parse requirement: {error}")))?;
    query.push_str(&format!(
        "&selector={}",
        encode(&json!(selector).to_string())
    ));
    if let Some(pattern) = call.query.get("grep") {
        query.push_str(&format!("&grep={}", encode(pattern)));
    }
    Ok(query)
}

fn created(context: &Context<'_>, namespace: &str) -> Option<Timestamp> {
    let cache = &context.writer.storage.cache;
    let namespaces = Served::find(&cache.registry(), "", "v1", "namespaces")?;
    let object = cache.get(&namespaces, namespace)?;
    Some(
        object
            .typed::<Namespace>()?
            .metadata
            .creation_timestamp
            .as_ref()?
            .0,
    )
}

/// Why a node's logs are unavailable.
enum Refusal {
    /// The request is invalid.
    Request(ApiError),
    Node(String),
}

type Lines = Box<dyn AsyncBufRead + Send + Unpin>;

async fn open(context: &Context<'_>, node: &str, query: &str) -> Result<Lines, Refusal> {
    let kubelet = Kubelet::of_node(context, node)
        .await
        .map_err(|error| Refusal::Node(error.to_string()))?;
    let path = format!("/skep/logs{query}");
    let request = kubelet.request(Method::GET, &path, HeaderMap::new(), response::full(""));
    let answer = match tokio::time::timeout(TIMEOUT, request).await {
        Ok(Ok(answer)) => answer,
        Ok(Err(error)) => return Err(Refusal::Node(error.to_string())),
        Err(_) => return Err(Refusal::Node("timed out waiting for the node".to_owned())),
    };
    match answer.status() {
        StatusCode::OK => {
            let body = BodyDataStream::new(answer.into_body()).map_err(std::io::Error::other);
            Ok(Box::new(BufReader::new(StreamReader::new(body))))
        }
        StatusCode::BAD_REQUEST => Err(Refusal::Request(super::log::refused(answer).await)),
        code => Err(Refusal::Node(format!("the node returned {code}"))),
    }
}

/// The next line of a node, which is the oldest that it has.
#[derive(Default)]
struct Head {
    time: Timestamp,
    line: Vec<u8>,
    /// Whether the line is only a watermark.
    is_mark: bool,
}

struct Source {
    node: String,
    lines: Lines,
    head: Head,
}

#[derive(Deserialize)]
struct Line {
    time: Timestamp,
    pod: Option<serde::de::IgnoredAny>,
}

impl Source {
    /// Reads the next line to `head`, which must be empty. `false` at the end. Cancelling it loses
    /// nothing.
    async fn advance(&mut self) -> std::io::Result<bool> {
        (&mut self.lines)
            .take(LINE_LEN_MAX)
            .read_until(b'\n', &mut self.head.line)
            .await?;
        if self.head.line.is_empty() {
            return Ok(false);
        }
        let line: Line = serde_json::from_slice(&self.head.line).map_err(std::io::Error::other)?;
        (self.head.time, self.head.is_mark) = (line.time, line.pod.is_none());
        Ok(true)
    }
}

/// The lines of all nodes in order.
struct Merged {
    /// Sources with a line in `head`.
    sources: Vec<Source>,
    /// Sources whose next line has yet to be read.
    unread: Vec<Source>,
    chunk: Vec<u8>,
    follows: bool,
}

impl Merged {
    /// The next chunk. Waits for nodes only if there is nothing to send.
    async fn next(&mut self) -> Option<Bytes> {
        while self.chunk.len() < CHUNK {
            if let Some(mut source) = self.unread.pop() {
                let limit = if self.follows { TIMEOUT } else { Duration::MAX };
                let read = match source.advance().now_or_never() {
                    Some(read) => read,
                    None if !self.chunk.is_empty() => {
                        self.unread.push(source);
                        break;
                    }
                    None => tokio::time::timeout(limit, source.advance())
                        .await
                        .unwrap_or_else(|_| {
                            Err(std::io::Error::other("the node stopped responding"))
                        }),
                };
                match read {
                    Ok(true) => self.sources.push(source),
                    Ok(false) => {}
                    Err(error) => self.report(&source.node, &error.to_string()),
                }
                continue;
            }
            let oldest = self
                .sources
                .iter()
                .enumerate()
                .min_by_key(|(_, source)| source.head.time);
            let Some((index, _)) = oldest else { break };
            let mut source = self.sources.swap_remove(index);
            let line = std::mem::take(&mut source.head.line);
            if !source.head.is_mark {
                self.chunk.extend_from_slice(&line);
            }
            self.unread.push(source);
        }
        Some(std::mem::take(&mut self.chunk))
            .filter(|chunk| !chunk.is_empty())
            .map(Bytes::from)
    }

    /// Tells the client that lines of a node are missing.
    fn report(&mut self, node: &str, why: &str) {
        let line = json!({"time": Timestamp::now(), "node": node, "error": why});
        self.chunk.extend_from_slice(format!("{line}\n").as_bytes());
    }
}
