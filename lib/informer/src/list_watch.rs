//! Lists and watches a resource. Objects are delivered as bytes; the receiver decodes them if it
//! needs to.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::Stream;
use http_body_util::{BodyExt, Limited};
use kube::Client;
use kube::client::Body;
use kube::core::Status;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::value::RawValue;
use tracing::{debug, warn};

/// `timeoutSeconds` of a watch request.
const LASTS_SECONDS: u64 = 290;
/// The server sends bookmarks, so a watch that is silent for longer has lost its connection.
const SILENCE_MAX: Duration = Duration::from_secs(LASTS_SECONDS + 30);
const GONE: u16 = 410;
/// Objects in one page of a list.
const PAGE_LEN: usize = 500;

/// An event of a watch.
pub enum WatchEvent {
    /// A new list begins: all existing objects follow.
    Init,
    /// An object exists or changed.
    Apply(RawObject),
    /// An object was deleted; this is its last state.
    Delete(RawObject),
    /// The list is complete. The number is its resource version.
    InitDone(u64),
}

/// An object as the server sent it.
pub struct RawObject {
    /// Empty for cluster-scoped objects.
    pub namespace: String,
    /// Its name.
    pub name: String,
    /// The resource version as a number; 0 if it is not a number.
    pub version: u64,
    pub(crate) json: Json,
}

impl RawObject {
    /// The bytes of its JSON.
    pub fn size(&self) -> usize {
        self.json.object.len()
    }

    /// Decodes the object without its managed fields. No controller reads them, and they are a
    /// third of its size.
    ///
    /// # Errors
    /// The bytes do not decode as this type.
    pub fn decode<K: DeserializeOwned>(&self) -> serde_json::Result<K> {
        self.json.decode()
    }
}

/// The bytes of an object. In the API server's process they are shared with its watch cache.
pub(crate) struct Json {
    object: Bytes,
    /// The position of the managed fields.
    managed: std::ops::Range<usize>,
}

impl Json {
    /// The size without the managed fields, which are never decoded.
    pub(crate) fn len(&self) -> usize {
        self.object.len() - self.managed.len()
    }

    pub(crate) fn decode<K: DeserializeOwned>(&self) -> serde_json::Result<K> {
        if self.managed.is_empty() {
            return crate::lenient::decode(&self.object);
        }
        let before = &self.object[..self.managed.start];
        let after = &self.object[self.managed.end..];
        crate::lenient::decode(&[before, b"null", after].concat())
    }
}

#[derive(Deserialize)]
struct Line<'a> {
    #[serde(rename = "type")]
    kind: &'a str,
    #[serde(borrow)]
    object: &'a RawValue,
}

#[derive(Deserialize)]
struct Object<'a> {
    #[serde(borrow, default)]
    metadata: Meta<'a>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Meta<'a> {
    #[serde(default)]
    namespace: String,
    #[serde(default)]
    name: String,
    #[serde(default)]
    resource_version: String,
    #[serde(borrow)]
    managed_fields: Option<&'a RawValue>,
}

/// Why a watch ended.
#[derive(Debug, thiserror::Error)]
enum WatchError {
    #[error("cannot open or read the watch")]
    Client(#[from] kube::Error),
    #[error("the API server rejected the watch: {why}")]
    Refused { code: u16, why: String },
    #[error("the watch sent an invalid event")]
    Malformed(#[from] serde_json::Error),
    #[error("cannot read the response")]
    Body(#[source] Box<dyn std::error::Error + Send + Sync>),
    #[error("the watch sent an event of more than {0} bytes")]
    TooLong(usize),
    #[error("the watch timed out")]
    Silent,
    #[error("the watch ended without an event")]
    Empty,
    #[error("the resource version has expired")]
    Expired,
}

/// A list, or one page of it.
#[derive(Deserialize)]
struct List<'a> {
    metadata: ListMeta,
    #[serde(borrow)]
    items: Option<Vec<&'a RawValue>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ListMeta {
    #[serde(default)]
    resource_version: String,
    /// The token of the next page. Empty on the last page.
    #[serde(default, rename = "continue")]
    next: String,
}

/// The collection to watch.
pub struct ListWatch {
    /// Path of the collection, e.g. `/api/v1/pods`.
    pub path: String,
    /// A field selector, or empty.
    pub selector: &'static str,
    /// Whole objects, or only their metadata.
    pub representation: Representation,
}

/// The representation in which the server sends objects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Representation {
    /// The whole object.
    Object,
    /// Only the metadata.
    PartialObjectMetadata,
}

impl Representation {
    /// The `Accept` header for objects of a watch, or for a list.
    fn accept(self, list: bool) -> &'static str {
        match (self, list) {
            (Self::Object, _) => "application/json",
            (Self::PartialObjectMetadata, false) => {
                "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1"
            }
            (Self::PartialObjectMetadata, true) => {
                "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1"
            }
        }
    }
}

/// Lists and watches a resource for as long as the stream is polled. It reconnects when the API is
/// not reachable, and lists again when the resource version has expired.
///
/// The watch streams the initial list (KEP-3157). For servers that reject this, such as older ones
/// and many extension API servers, it falls back to a paginated list.
pub fn list_and_watch(client: Client, watch: ListWatch) -> impl Stream<Item = WatchEvent> + Send {
    list_and_watch_within(client, watch, usize::MAX)
}

/// As [`list_and_watch`], for a server that is not trusted. An event or a page of more than
/// `len_max` bytes fails the request.
pub fn list_and_watch_within(
    client: Client,
    watch: ListWatch,
    len_max: usize,
) -> impl Stream<Item = WatchEvent> + Send {
    async_stream::stream! {
        // The version to continue from; none until the list is complete.
        let mut version = None::<String>;
        let mut failures = 0;
        let mut in_pages = false;
        loop {
            let mut broken = None;
            if version.is_none() && in_pages {
                yield WatchEvent::Init;
                let mut token = String::new();
                while version.is_none() && broken.is_none() {
                    match page(&client, &watch, &token, len_max).await {
                        Ok((objects, ListMeta { resource_version, next })) => {
                            for object in objects {
                                yield WatchEvent::Apply(object);
                            }
                            if next.is_empty() {
                                yield WatchEvent::InitDone(resource_version.parse().unwrap_or(0));
                                version = Some(resource_version);
                            }
                            token = next;
                        }
                        Err(error) => broken = Some(error),
                    }
                }
            }
            let opened = match broken.take() {
                Some(error) => Err(error),
                None => open(&client, &watch, version.as_deref(), len_max).await,
            };
            match opened {
                Err(error) => broken = Some(error),
                Ok(body) => {
                    if version.is_none() {
                        yield WatchEvent::Init;
                    }
                    let mut lines = Lines { body, rest: BytesMut::new(), len_max };
                    let mut heard = false;
                    loop {
                        let parsed = match lines.next().await {
                            Ok(Some(line)) => parse_line(&line),
                            Ok(None) if heard => break,
                            Ok(None) => Err(WatchError::Empty),
                            Err(error) => Err(error),
                        };
                        heard = true;
                        match parsed {
                            Ok(ParsedLine { event, version: reached }) => {
                                if version.is_some() || matches!(event, Some(WatchEvent::InitDone(_))) {
                                    version = Some(reached);
                                }
                                failures = 0;
                                if let Some(event) = event {
                                    yield event;
                                }
                            }
                            Err(error) => {
                                broken = Some(error);
                                break;
                            }
                        }
                    }
                }
            }
            let Some(error) = broken else { continue };
            match error {
                WatchError::Expired => version = None,
                WatchError::Refused { code: 400 | 422 | 500, .. } if version.is_none() => in_pages = !in_pages,
                _ => {}
            }
            report(&watch.path, &error, failures);
            tokio::time::sleep(retry_after(failures)).await;
            failures += 1;
        }
    }
}

fn report(path: &str, error: &WatchError, failures: u32) {
    let source = std::error::Error::source(error).map(tracing::field::display);
    if failures == 0 {
        warn!(path, %error, source, "watch failed, retrying");
    } else {
        debug!(path, %error, source, "watch failed again, retrying");
    }
}

/// Starts at 100 ms, because an API server in the same process is ready soon, and doubles up to
/// 5 s.
fn retry_after(failures: u32) -> Duration {
    Duration::from_millis(100 << failures.min(6)).min(Duration::from_secs(5))
}

async fn open(
    client: &Client,
    watch: &ListWatch,
    version: Option<&str>,
    len_max: usize,
) -> Result<Body, WatchError> {
    let ListWatch {
        path,
        selector,
        representation,
    } = watch;
    let begin = match version {
        Some(version) => format!("resourceVersion={version}"),
        None => "sendInitialEvents=true&resourceVersionMatch=NotOlderThan".to_owned(),
    };
    let select = if selector.is_empty() {
        String::new()
    } else {
        format!("&fieldSelector={selector}")
    };
    let uri = format!(
        "{path}?watch=true&allowWatchBookmarks=true&timeoutSeconds={LASTS_SECONDS}&{begin}{select}"
    );
    get(client, uri, representation.accept(false), len_max).await
}

/// A page of the list. `token` is empty for the first one.
async fn page(
    client: &Client,
    watch: &ListWatch,
    token: &str,
    len_max: usize,
) -> Result<(Vec<RawObject>, ListMeta), WatchError> {
    let ListWatch {
        path,
        selector,
        representation,
    } = watch;
    let mut uri = format!("{path}?limit={PAGE_LEN}");
    for (name, value) in [("continue", token), ("fieldSelector", selector)] {
        if !value.is_empty() {
            uri = format!(
                "{uri}&{name}={}",
                utf8_percent_encode(value, NON_ALPHANUMERIC)
            );
        }
    }
    let body = get(client, uri, representation.accept(true), len_max).await?;
    let body = collect(body, len_max).await?;
    let List { metadata, items } = serde_json::from_slice(&body)?;
    // Copied, so that an object does not keep the page in memory.
    let object =
        |item: &RawValue| Ok(read_object(&Bytes::copy_from_slice(item.get().as_bytes()))?.0);
    let objects = items
        .into_iter()
        .flatten()
        .map(object)
        .collect::<serde_json::Result<_>>()?;
    Ok((objects, metadata))
}

async fn get(
    client: &Client,
    uri: String,
    accept: &str,
    len_max: usize,
) -> Result<Body, WatchError> {
    let request = http::Request::get(uri)
        .header(http::header::ACCEPT, accept)
        .body(Body::empty());
    let answer = client
        .send(request.map_err(kube::Error::HttpError)?)
        .await?;
    if answer.status().is_success() {
        return Ok(answer.into_body());
    }
    let code = answer.status().as_u16();
    let why = collect(answer.into_body(), len_max).await?;
    let status = skep_codec::from_slice::<Status>(&why).ok();
    Err(refused(
        code,
        status.map_or_else(|| code.to_string(), |status| status.message),
    ))
}

async fn collect(body: Body, len_max: usize) -> Result<Bytes, WatchError> {
    let collected = Limited::new(body, len_max).collect().await;
    Ok(collected.map_err(WatchError::Body)?.to_bytes())
}

fn refused(code: u16, why: String) -> WatchError {
    if code == GONE {
        WatchError::Expired
    } else {
        WatchError::Refused { code, why }
    }
}

struct Lines<B> {
    body: B,
    rest: BytesMut,
    len_max: usize,
}

impl<B: http_body::Body<Data = Bytes, Error = kube::Error> + Unpin> Lines<B> {
    /// The next line. If a frame is exactly one line, it is returned without a copy. Other lines
    /// are copied, so that a small line does not keep a large frame in memory.
    async fn next(&mut self) -> Result<Option<Bytes>, WatchError> {
        let mut searched = 0;
        loop {
            if let Some(end) = self.rest[searched..].iter().position(|byte| *byte == b'\n') {
                return Ok(Some(Bytes::copy_from_slice(
                    &self.rest.split_to(searched + end + 1),
                )));
            }
            searched = self.rest.len();
            if searched > self.len_max {
                return Err(WatchError::TooLong(self.len_max));
            }
            let frame = tokio::time::timeout(SILENCE_MAX, self.body.frame())
                .await
                .map_err(|_| WatchError::Silent)?;
            let Some(frame) = frame else { return Ok(None) };
            let Ok(data) = frame?.into_data() else {
                continue;
            };
            // A frame keeps its whole read buffer in memory, whose size the server can choose.
            if self.rest.is_empty()
                && self.len_max == usize::MAX
                && let Some((b'\n', line)) = data.split_last()
                && !line.contains(&b'\n')
            {
                return Ok(Some(data));
            }
            self.rest.extend_from_slice(&data);
        }
    }
}

/// The event of a line, if any, and the resource version after it.
struct ParsedLine {
    event: Option<WatchEvent>,
    version: String,
}

fn parse_line(line: &Bytes) -> Result<ParsedLine, WatchError> {
    if let Some(parsed) = parse_own_line(line) {
        return Ok(parsed);
    }
    let Line { kind, object } = serde_json::from_slice(line)?;
    if kind == "ERROR" {
        let status: Status = serde_json::from_str(object.get())?;
        return Err(refused(status.code, status.message));
    }
    if kind == "BOOKMARK" {
        let Object { metadata } = serde_json::from_str(object.get())?;
        let version = metadata.resource_version;
        // A bookmark with this annotation marks the end of the initial list.
        let ends = object.get().contains("\"k8s.io/initial-events-end\"");
        return Ok(ParsedLine {
            event: ends.then(|| WatchEvent::InitDone(version.parse().unwrap_or(0))),
            version,
        });
    }
    let (object, version) = read_object(&line.slice_ref(object.get().as_bytes()))?;
    Ok(ParsedLine {
        event: Some(if kind == "DELETED" {
            WatchEvent::Delete(object)
        } else {
            WatchEvent::Apply(object)
        }),
        version,
    })
}

/// A new or changed object as Skep's API server writes it. Only its metadata is read.
fn parse_own_line(line: &Bytes) -> Option<ParsedLine> {
    let rest = line.strip_prefix(br#"{"type":""#)?;
    let rest = rest
        .strip_prefix(b"MODIFIED")
        .or_else(|| rest.strip_prefix(b"ADDED"))?;
    let json = rest.strip_prefix(br#"","object":"#)?.strip_suffix(b"}\n")?;
    let (object, version) = with_metadata(skep_json::leading_metadata(json)?, line.slice_ref(json));
    Some(ParsedLine {
        event: Some(WatchEvent::Apply(object)),
        version,
    })
}

/// An object and its resource version.
pub(crate) fn read_object(json: &Bytes) -> serde_json::Result<(RawObject, String)> {
    let Object { metadata } = serde_json::from_slice(json)?;
    Ok(with_metadata(metadata, json.clone()))
}

/// `metadata` borrows from the memory of `json`.
fn with_metadata(metadata: Meta<'_>, json: Bytes) -> (RawObject, String) {
    let Meta {
        namespace,
        name,
        resource_version,
        managed_fields,
    } = metadata;
    let managed = managed_fields.map_or(0..0, |managed| byte_range(&json, managed.get()));
    let version = resource_version.parse().unwrap_or(0);
    let json = Json {
        object: json,
        managed,
    };
    (
        RawObject {
            namespace,
            name,
            version,
            json,
        },
        resource_version,
    )
}

/// The byte range of `part` in `whole`.
fn byte_range(whole: &[u8], part: &str) -> std::ops::Range<usize> {
    let start = part.as_ptr().addr() - whole.as_ptr().addr();
    start..start + part.len()
}

#[cfg(test)]
pub(crate) mod tests {
    use futures::StreamExt;
    use k8s_openapi::api::core::v1::ConfigMap;
    use serde_json::json;

    use super::*;

    /// An object as a watch sends it.
    pub(crate) fn raw(object: &ConfigMap) -> RawObject {
        let line = Bytes::from(format!("{}\n", json!({"type": "ADDED", "object": object})));
        match parse_line(&line).unwrap().event {
            Some(WatchEvent::Apply(sent)) => sent,
            _ => panic!("an object that was added is there"),
        }
    }

    #[test]
    fn an_object_is_decoded_without_its_managed_fields() {
        let object = json!({
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "data": {"managedFields": "mine"},
            "metadata": {
                "name": "a",
                "namespace": "b",
                "resourceVersion": "7",
                "managedFields": [{"manager": "x", "fieldsV1": {"f:data": {}}}],
                "labels": {"c": "d"},
            },
        });
        let line = Bytes::from(json!({"type": "MODIFIED", "object": object}).to_string());
        let ParsedLine {
            event: Some(WatchEvent::Apply(sent)),
            version,
        } = parse_line(&line).unwrap()
        else {
            panic!("it is there")
        };
        assert_eq!(
            (&*sent.namespace, &*sent.name, sent.version, &*version),
            ("b", "a", 7, "7")
        );
        let decoded: ConfigMap = sent.decode().unwrap();
        assert_eq!(
            (
                &decoded.metadata.managed_fields,
                decoded.data.unwrap().len()
            ),
            (&None, 1)
        );
        assert_eq!(decoded.metadata.labels.unwrap()["c"], "d");
    }

    #[test]
    fn bookmarks_and_errors_are_told_apart() {
        let line = |value: serde_json::Value| Bytes::from(value.to_string());
        let bookmark = |annotations| {
            let meta = json!({"resourceVersion": "9", "annotations": annotations});
            parse_line(&line(
                json!({"type": "BOOKMARK", "object": {"metadata": meta}}),
            ))
            .unwrap()
        };
        assert!(matches!(
            bookmark(json!({"k8s.io/initial-events-end": "true"})).event,
            Some(WatchEvent::InitDone(9))
        ));
        assert!(bookmark(json!({})).event.is_none());
        let error = |code| {
            parse_line(&line(
                json!({"type": "ERROR", "object": {"code": code, "message": "no"}}),
            ))
            .err()
        };
        assert!(matches!(error(410), Some(WatchError::Expired)));
        assert!(matches!(error(500), Some(WatchError::Refused { why, .. }) if why == "no"));
    }

    /// Responds like an older API server, which has no streaming lists.
    fn answer(uri: &str) -> (u16, serde_json::Value) {
        let object = |name: &str| json!({"metadata": {"name": name, "resourceVersion": "3"}});
        if uri.contains("sendInitialEvents") {
            return (
                422,
                json!({"kind": "Status", "message": "sendInitialEvents: Forbidden", "code": 422}),
            );
        }
        if uri.contains("watch=true") {
            assert!(uri.contains("resourceVersion=7"), "{uri}");
            return (200, json!({"type": "ADDED", "object": object("c")}));
        }
        let (item, next) = if uri.contains("continue=a%2Fb") {
            ("b", "")
        } else {
            ("a", "a/b")
        };
        (
            200,
            json!({
                "metadata": {"resourceVersion": "7", "continue": next},
                "items": [object(item)],
            }),
        )
    }

    #[tokio::test]
    async fn servers_without_streaming_lists_are_asked_for_pages() {
        let service = tower::service_fn(|request: http::Request<Body>| async move {
            let (code, body) = answer(&request.uri().to_string());
            http::Response::builder()
                .status(code)
                .body(Body::from(format!("{body}\n").into_bytes()))
        });
        let watch = ListWatch {
            path: "/api/v1/x".to_owned(),
            selector: "",
            representation: Representation::Object,
        };
        let events = list_and_watch(Client::new(service, "default"), watch)
            .take(5)
            .map(|event| match event {
                WatchEvent::Init => "init".to_owned(),
                WatchEvent::Apply(object) => object.name,
                WatchEvent::Delete(object) => format!("no {}", object.name),
                WatchEvent::InitDone(version) => version.to_string(),
            });
        assert_eq!(
            events.collect::<Vec<_>>().await,
            ["init", "a", "b", "7", "c"]
        );
    }

    #[tokio::test]
    async fn lines_are_reassembled_across_frames() {
        let whole = Bytes::from_static(b"one\n");
        let frames = [&whole[..], b"tw", b"o\nthree\nfo", b"ur\n"].map(Bytes::copy_from_slice);
        let frames = [whole.clone()]
            .into_iter()
            .chain(frames)
            .map(|data| Ok(http_body::Frame::data(data)));
        let body = http_body_util::StreamBody::new(futures::stream::iter(frames));
        let mut lines = Lines {
            len_max: usize::MAX,
            body,
            rest: BytesMut::new(),
        };
        let first = lines.next().await.unwrap().unwrap();
        assert_eq!(
            first.as_ptr(),
            whole.as_ptr(),
            "a line in a frame of its own is not copied"
        );
        let mut rest = Vec::new();
        while let Some(line) = lines.next().await.unwrap() {
            rest.push(line);
        }
        assert_eq!(rest, ["one\n", "two\n", "three\n", "four\n"]);
    }

    #[test]
    fn a_line_of_skep_gives_the_same_object_on_both_paths() {
        let metadata =
            json!({"resourceVersion": "7", "managedFields": [{}], "name": "a", "namespace": "b"});
        let object =
            json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {}});
        let line = |kind| Bytes::from(format!("{}\n", json!({"type": kind, "object": object})));
        let Some(WatchEvent::Apply(own)) = parse_own_line(&line("ADDED")).unwrap().event else {
            panic!("not added")
        };
        let Some(WatchEvent::Delete(other)) = parse_line(&line("DELETED")).unwrap().event else {
            panic!("not deleted")
        };
        let parts = |it: RawObject| {
            (
                it.namespace,
                it.name,
                it.version,
                it.json.object,
                it.json.managed,
            )
        };
        assert_eq!(parts(own), parts(other));
    }
}
