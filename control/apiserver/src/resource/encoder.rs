//! Encodes responses: whole objects, tables, or metadata only.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use http::{Response, StatusCode, header};
use jiff::Timestamp;
use serde::Serialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use crate::object::watch_event::{EventKind, line};
use crate::object::{self, Cached, Served};
use crate::request::negotiate::{Encoding, Form, Output};
use crate::response::status::ApiError;
use crate::response::{self, Body};

mod protobuf;
mod table;

pub(crate) use table::{Include, head as table_head};

/// The approximate size of the chunks in which lists are sent.
const CHUNK_BYTES: usize = 64 * 1024;

/// Responses of at least this size are compressed if the client accepts gzip.
const GZIP_BYTES_MIN: usize = 128 * 1024;

/// Encodes the objects of a resource as a request wants them.
#[derive(Clone)]
pub(crate) struct ResponseEncoder {
    pub served: Served,
    pub output: Output,
    pub include: Include,
}

/// `metadata` of a list.
#[derive(Clone, Debug, Default)]
pub(crate) struct ListMeta {
    pub revision: u64,
    pub continue_token: Option<String>,
    pub remaining: Option<usize>,
}

impl ListMeta {
    fn value(&self) -> Value {
        let mut value = json!({"resourceVersion": self.revision.to_string()});
        if let Some(token) = &self.continue_token {
            value["continue"] = token.as_str().into();
        }
        if let Some(remaining) = self.remaining {
            value["remainingItemCount"] = remaining.into();
        }
        value
    }
}

impl ResponseEncoder {
    pub(crate) fn object(&self, code: StatusCode, object: &Cached) -> Response<Body> {
        match self.output {
            Output {
                encoding: Encoding::Protobuf,
                ..
            } => {
                let (version, kind) = self.type_meta();
                return match protobuf::document(&version, kind, object.bytes()) {
                    Ok(document) => chunked(code, std::iter::once(document.into()), self.output),
                    Err(error) => failed(&error, self.output),
                };
            }
            Output {
                form: Form::Object,
                encoding: Encoding::Json,
                pretty: false,
                ..
            } => {
                return chunked(code, std::iter::once(object.body()), self.output);
            }
            _ => {}
        }
        let value = match self.output.form {
            Form::Table(version) => {
                let meta = ListMeta {
                    revision: object.revision,
                    ..ListMeta::default()
                };
                let mut table = table::head(version, self.served.strategy.columns(), &meta.value());
                table["rows"] = Value::Array(vec![self.row(object, Timestamp::now())]);
                table
            }
            Form::Metadata => metadata(object),
            Form::Object | Form::Discovery => object.value(),
        };
        render(code, &value, self.output)
    }

    pub(crate) fn list(&self, meta: &ListMeta, items: Vec<Arc<Cached>>) -> Response<Body> {
        if self.output.encoding == Encoding::Protobuf {
            return match protobuf::list(self, meta, items) {
                Ok(chunks) => chunked(StatusCode::OK, chunks, self.output),
                Err(error) => failed(&error, self.output),
            };
        }
        let mut head = match self.output.form {
            Form::Table(version) => {
                table::head(version, self.served.strategy.columns(), &meta.value())
            }
            Form::Metadata => json!({
                "kind": "PartialObjectMetadataList",
                "apiVersion": "meta.k8s.io/v1",
                "metadata": meta.value(),
                "items": [],
            }),
            Form::Object | Form::Discovery => json!({
                "kind": self.served.list_kind,
                "apiVersion": object::api_version(&self.served),
                "metadata": meta.value(),
                "items": [],
            }),
        };
        // Upstream's lists of custom resources always have this field.
        if self.served.definition.is_some()
            && self.output.form == Form::Object
            && meta.continue_token.is_none()
        {
            head["metadata"]["continue"] = "".into();
        }
        if self.output.encoding == Encoding::Yaml || self.output.pretty {
            return self.rendered_list(head, items);
        }
        let mut open = serde_json::to_vec(&head).unwrap_or_default();
        // The head ends with an empty array. The items are written into it.
        open.truncate(open.len().saturating_sub(2));
        let encoder = self.clone();
        let now = Timestamp::now();
        let mut first = true;
        let chunks = chunks(open, items, b"]}", move |item, chunk| {
            if !std::mem::replace(&mut first, false) {
                chunk.push(b',');
            }
            match encoder.output.form {
                Form::Object | Form::Discovery => encoder.write_item(item, chunk),
                Form::Table(_) => chunk.extend_from_slice(&encoded(&encoder.row(item, now))),
                Form::Metadata => chunk.extend_from_slice(&encoded_metadata(item)),
            }
        });
        chunked(StatusCode::OK, chunks, self.output)
    }

    /// Appends an object as an item of a list. Only custom resources repeat their type there.
    fn write_item(&self, item: &Cached, out: &mut Vec<u8>) {
        const METADATA: &[u8] = b"\"metadata\":";

        // `apiVersion` and `kind` are all that precedes the metadata.
        let json = item.bytes();
        let start = json.windows(METADATA.len()).position(|it| it == METADATA);
        match start.filter(|_| self.served.definition.is_none()) {
            Some(start) => {
                out.push(b'{');
                out.extend_from_slice(&json[start..]);
            }
            None => out.extend_from_slice(json),
        }
    }

    /// A list as YAML or indented JSON. `head` ends with its empty array. Only one item at a time
    /// is decoded.
    fn rendered_list(&self, head: Value, items: Vec<Arc<Cached>>) -> Response<Body> {
        if items.is_empty() {
            return render(StatusCode::OK, &head, self.output);
        }
        let is_yaml = self.output.encoding == Encoding::Yaml;
        let text = move |value: &Value| match is_yaml {
            true => serde_saphyr::to_string(value).unwrap_or_default(),
            false => serde_json::to_string_pretty(value).unwrap_or_default(),
        };
        let open = text(&head);
        let open = open
            .rsplit_once("[]")
            .map_or("", |(open, _)| open.trim_end());
        let (open, close): (_, &[u8]) = if is_yaml {
            (format!("{open}\n"), b"")
        } else {
            (format!("{open} ["), b"\n  ]\n}")
        };
        let encoder = self.clone();
        let now = Timestamp::now();
        let mut first = true;
        let chunks = chunks(open.into_bytes(), items, close, move |item, chunk| {
            let value = match encoder.output.form {
                Form::Table(_) => encoder.row(item, now),
                Form::Metadata => metadata(item),
                Form::Object | Form::Discovery => {
                    let mut json = Vec::new();
                    encoder.write_item(item, &mut json);
                    serde_json::from_slice(&json).unwrap_or_default()
                }
            };
            if is_yaml {
                return chunk.extend_from_slice(text(&Value::Array(vec![value])).as_bytes());
            }
            chunk.extend_from_slice(if std::mem::replace(&mut first, false) {
                b"\n    "
            } else {
                b",\n    "
            });
            chunk.extend_from_slice(text(&value).replace('\n', "\n    ").as_bytes());
        });
        chunked(StatusCode::OK, chunks, self.output)
    }

    /// The index of a form that is the same for all watchers. Tables differ by client.
    pub(crate) fn shared_form(&self) -> Option<usize> {
        let first = if self.output.encoding == Encoding::Protobuf {
            2
        } else {
            0
        };
        match self.output.form {
            Form::Object | Form::Discovery => Some(first),
            Form::Metadata => Some(first + 1),
            Form::Table(_) => None,
        }
    }

    /// `apiVersion` and `kind` of the objects in the response.
    fn type_meta(&self) -> (Cow<'static, str>, &str) {
        match self.output.form {
            Form::Object | Form::Discovery => {
                (object::api_version(&self.served).into(), &self.served.kind)
            }
            Form::Metadata => ("meta.k8s.io/v1".into(), "PartialObjectMetadata"),
            Form::Table(version) => (version.into(), "Table"),
        }
    }

    /// An event of a watch. `first` says whether a table needs its column definitions.
    pub(crate) fn event(&self, kind: EventKind, object: &Cached, first: bool) -> Bytes {
        match self.output.form {
            _ if self.output.encoding == Encoding::Protobuf => {
                self.protobuf_event(kind.name(), object.bytes())
            }
            Form::Object | Form::Discovery => object.line(kind),
            Form::Metadata => line(kind.name(), &[&encoded_metadata(object)]),
            Form::Table(version) => {
                let meta = ListMeta {
                    revision: object.revision,
                    ..ListMeta::default()
                };
                let mut table = table::head(version, self.served.strategy.columns(), &meta.value());
                if !first {
                    table["columnDefinitions"] = Value::Null;
                }
                table["rows"] = Value::Array(vec![self.row(object, Timestamp::now())]);
                line(kind.name(), &[&encoded(&table)])
            }
        }
    }

    /// A bookmark with a revision. `initial_events_end` marks the end of the initial events.
    pub(crate) fn bookmark(&self, revision: u64, initial_events_end: bool) -> Bytes {
        let (version, kind) = self.type_meta();
        let mut value = json!({
            "kind": kind,
            "apiVersion": version,
            "metadata": {"resourceVersion": revision.to_string()},
        });
        if initial_events_end {
            value["metadata"]["annotations"] = json!({"k8s.io/initial-events-end": "true"});
        }
        if matches!(self.output.form, Form::Table(_)) {
            // As upstream's, the only row has the metadata too.
            let object = json!({
                "kind": "PartialObjectMetadata",
                "apiVersion": "meta.k8s.io/v1",
                "metadata": value["metadata"].clone(),
            });
            value["columnDefinitions"] = Value::Null;
            value["rows"] = json!([{"cells": [], "object": object}]);
        }
        match self.output.encoding {
            Encoding::Protobuf => self.protobuf_event("BOOKMARK", &encoded(&value)),
            Encoding::Json | Encoding::Yaml => line("BOOKMARK", &[&encoded(&value)]),
        }
    }

    /// The last event of a watch that failed.
    pub(crate) fn error(&self, error: &ApiError) -> Bytes {
        match self.output.encoding {
            Encoding::Protobuf => protobuf::error(error),
            Encoding::Json | Encoding::Yaml => line("ERROR", &[&encoded(error.status())]),
        }
    }

    fn protobuf_event(&self, event: &str, object: &[u8]) -> Bytes {
        let (version, kind) = self.type_meta();
        match protobuf::document(&version, kind, object) {
            Ok(document) => skep_protobuf::event(event, &document).into(),
            Err(error) => protobuf::error(&error),
        }
    }

    fn row(&self, object: &Cached, now: Timestamp) -> Value {
        table::row(&self.served, object, self.include, now)
    }
}

/// A list in chunks: `open`, the items that `write` appends, and `close`. Each chunk is made when
/// it is needed.
fn chunks(
    open: Vec<u8>,
    items: Vec<Arc<Cached>>,
    close: &'static [u8],
    mut write: impl FnMut(&Cached, &mut Vec<u8>),
) -> impl Iterator<Item = Bytes> {
    let mut items = items.into_iter();
    let mut chunk = Some(open);
    std::iter::from_fn(move || {
        let mut made = chunk.take()?;
        while made.len() < CHUNK_BYTES {
            let Some(item) = items.next() else {
                made.extend_from_slice(close);
                return Some(made.into());
            };
            write(&item, &mut made);
        }
        chunk = Some(Vec::with_capacity(CHUNK_BYTES + CHUNK_BYTES / 4));
        Some(made.into())
    })
}

/// Encodes a document as the client asked. Falls back to JSON if it has no protobuf form.
pub(crate) fn render(
    code: StatusCode,
    value: &impl Serialize,
    mut output: Output,
) -> Response<Body> {
    let bytes = match output.encoding {
        Encoding::Protobuf => protobuf::of_json(&encoded(value)).unwrap_or_else(|| {
            output.encoding = Encoding::Json;
            encoded(value)
        }),
        Encoding::Yaml => serde_saphyr::to_string(value)
            .map(String::into_bytes)
            .unwrap_or_default(),
        Encoding::Json if output.pretty => serde_json::to_vec_pretty(value).unwrap_or_default(),
        Encoding::Json => encoded(value),
    };
    chunked(code, std::iter::once(bytes.into()), output)
}

/// Like [`render`], for an object of a built-in kind that is not stored.
pub(crate) fn render_object(code: StatusCode, mut object: Value, output: Output) -> Response<Body> {
    object.sort_all_objects();
    let text = |field: &str| object[field].as_str().unwrap_or_default();
    let marshaled = skep_protobuf::marshal(text("apiVersion"), text("kind"), &encoded(&object));
    let marshaled = marshaled.and_then(|json| serde_json::from_slice(&json).ok());
    render(code, &marshaled.unwrap_or(object), output)
}

/// The response to a request that failed.
pub(crate) fn failed(error: &ApiError, output: Output) -> Response<Body> {
    let mut response = render(error.code(), error.status(), output);
    if let Some(seconds) = error.retry_after_seconds() {
        response
            .headers_mut()
            .insert(header::RETRY_AFTER, seconds.into());
    }
    response
}

/// Streams chunks, compressed if they are large enough.
fn chunked(
    code: StatusCode,
    mut chunks: impl Iterator<Item = Bytes> + Send + 'static,
    output: Output,
) -> Response<Body> {
    let mut first = Vec::new();
    let mut len = 0;
    while len < GZIP_BYTES_MIN
        && let Some(chunk) = chunks.next()
    {
        len += chunk.len();
        first.push(chunk);
    }
    if len < GZIP_BYTES_MIN {
        // The first chunk is the whole body.
        let body = match first.len() {
            1 => first.pop().unwrap_or_default(),
            _ => first.concat().into(),
        };
        return response::with_type(code, output.content_type(), response::full(body));
    }
    let all = first.into_iter().chain(chunks);
    if output.gzip {
        let body = response::streamed(futures::stream::iter(response::compressed(all).map(Ok)));
        return response::gzip(response::with_type(code, output.content_type(), body));
    }
    let body = response::streamed(futures::stream::iter(all.map(Ok)));
    response::with_type(code, output.content_type(), body)
}

fn encoded(value: &impl Serialize) -> Vec<u8> {
    // Values and Kubernetes' types have string keys and finite numbers, so encoding cannot fail.
    serde_json::to_vec(value).unwrap_or_default()
}

pub(crate) fn metadata(object: &Cached) -> Value {
    metadata_of(object.value())
}

/// An object's metadata as a PartialObjectMetadata.
pub(crate) fn metadata_of(mut object: Value) -> Value {
    json!({
        "kind": "PartialObjectMetadata",
        "apiVersion": "meta.k8s.io/v1",
        "metadata": object.get_mut("metadata").map(Value::take).unwrap_or_default(),
    })
}

/// Like [`metadata_of`], from encoded bytes: copies the metadata and skips the rest.
fn encoded_metadata(object: &Cached) -> Vec<u8> {
    let head: &[u8] =
        br#"{"apiVersion":"meta.k8s.io/v1","kind":"PartialObjectMetadata","metadata":"#;
    match skep_json::leading_metadata::<&RawValue>(object.bytes()) {
        Some(metadata) => [head, metadata.get().as_bytes(), b"}"].concat(),
        None => encoded(&metadata(object)),
    }
}
