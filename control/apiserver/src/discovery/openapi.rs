//! OpenAPI documents. Each is made from the registry on the first request for it.
//!
//! A document's compressed bytes and hash are cached until its resources change. v3 has a document
//! for each group version, v2 has one in total. Clients that know the hash need not load a document
//! again.

use std::collections::HashMap;
use std::io::{Read as _, Write as _};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use http::{HeaderMap, HeaderValue, Response, StatusCode, header};
use jiff::Timestamp;
use parking_lot::Mutex;
use serde_json::{Map, Value, json};
use sha2::{Digest, Sha512};
use skep_clock::TimestampExt as _;
use skep_registry::{Registry, Resource};

use crate::aggregation::OpenApi;
use crate::discovery;
use crate::request::negotiate;
use crate::request::query::Query;
use crate::response::status::ApiError;
use crate::response::{self, Body};

mod operation;
mod v2;
mod v3;

const V2_PROTOBUF: &str = "application/com.github.proto-openapi.spec.v2.v1.0+protobuf";
/// The media type that `client-go` requests.
const V2_PROTOBUF_OLD: &str = "application/com.github.proto-openapi.spec.v2@v1.0+protobuf";

/// How long clients may cache a document that they requested by its hash.
const KEPT: Duration = Duration::from_hours(365 * 24);

/// The description of a status code.
fn meaning(code: u16) -> &'static str {
    match code {
        200 => "OK",
        201 => "Created",
        202 => "Accepted",
        _ => "Unauthorized",
    }
}

/// An encoded document.
struct Document {
    /// The slots of the resources from which it was made, and the other servers' documents.
    sources: (Vec<usize>, Vec<Arc<Value>>),
    /// The hash of the JSON.
    hash: String,
    gzip: Bytes,
}

impl Document {
    fn new(
        sources: (Vec<usize>, Vec<Arc<Value>>),
        hash: String,
        content: &[u8],
    ) -> std::io::Result<Self> {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
        encoder.write_all(content)?;
        Ok(Self {
            sources,
            hash,
            gzip: encoder.finish()?.into(),
        })
    }

    fn plain(&self) -> std::io::Result<Vec<u8>> {
        let mut plain = Vec::new();
        GzDecoder::new(&*self.gzip).read_to_end(&mut plain)?;
        Ok(plain)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Name {
    /// A group version, e.g. `apps`, `v1`.
    V3(String, String),
    V2,
    V2Protobuf,
}

/// The cached documents.
#[derive(Default)]
pub(crate) struct Documents {
    cache: Mutex<HashMap<Name, Arc<Document>>>,
}

impl Documents {
    /// Serves a request for a path below `/openapi`. `remotes` are the documents of other servers.
    /// May take as long as making all documents, so it must not run on an async thread.
    pub(crate) fn answer(
        &self,
        registry: &Registry,
        remotes: &[OpenApi],
        segments: &[String],
        headers: &HeaderMap,
        query: &Query,
    ) -> Result<Response<Body>, ApiError> {
        let segments: Vec<&str> = segments.iter().map(String::as_str).collect();
        let (name, content_type) = match segments.as_slice() {
            ["openapi", "v3"] => return self.index(registry, remotes, headers),
            ["openapi", "v3", "api", version] => (
                Name::V3(String::new(), (*version).to_owned()),
                v3_type(headers)?,
            ),
            ["openapi", "v3", "apis", group, version] => (
                Name::V3((*group).to_owned(), (*version).to_owned()),
                v3_type(headers)?,
            ),
            ["openapi", "v2"] => {
                match accepted(headers, &[response::JSON, V2_PROTOBUF_OLD, V2_PROTOBUF])? {
                    response::JSON => (Name::V2, response::JSON),
                    _ => (Name::V2Protobuf, V2_PROTOBUF),
                }
            }
            _ => return Err(ApiError::no_such_path()),
        };
        let document = self
            .get(registry, remotes, &name)?
            .ok_or_else(ApiError::no_such_path)?;
        let requested = query.get("hash").filter(|hash| !hash.is_empty());
        if let (Name::V3(group, version), Some(requested)) = (&name, requested)
            && requested != document.hash
        {
            let path = format!("{}?hash={}", v3_path(group, version), document.hash);
            let mut answer = response::text(StatusCode::MOVED_PERMANENTLY, "");
            answer
                .headers_mut()
                .extend(value(&path).map(|path| (header::LOCATION, path)));
            return Ok(answer);
        }
        let mut answer = send(&document, content_type, headers)?;
        if requested.is_some() && matches!(name, Name::V3(..)) {
            let until = Timestamp::now()
                .plus(KEPT)
                .strftime("%a, %d %b %Y %H:%M:%S GMT")
                .to_string();
            answer.headers_mut().insert(
                header::CACHE_CONTROL,
                HeaderValue::from_static("public, immutable"),
            );
            answer
                .headers_mut()
                .extend(value(&until).map(|until| (header::EXPIRES, until)));
        }
        Ok(answer)
    }

    /// `/openapi/v3`: the paths of the documents, and their hashes.
    fn index(
        &self,
        registry: &Registry,
        remotes: &[OpenApi],
        headers: &HeaderMap,
    ) -> Result<Response<Body>, ApiError> {
        let mut paths = Map::new();
        for (group, versions) in discovery::groups(registry, &[]) {
            for version in versions {
                let name = Name::V3(group.to_owned(), version.to_owned());
                let Some(document) = self.get(registry, remotes, &name)? else {
                    continue;
                };
                let url = format!("{}?hash={}", v3_path(group, version), document.hash);
                paths.insert(
                    operation::root(group, version),
                    json!({"serverRelativeURL": url}),
                );
            }
        }
        for remote in remotes {
            paths.extend(
                remote
                    .v3
                    .iter()
                    .map(|url| (remote.root.clone(), json!({"serverRelativeURL": url}))),
            );
        }
        paths.sort_keys();
        let content = json!({"paths": paths}).to_string();
        let hash = hash(content.as_bytes());
        let document =
            Document::new(Default::default(), hash, content.as_bytes()).map_err(internal)?;
        send(&document, response::JSON, headers)
    }

    /// The current document. Only one is made at a time.
    fn get(
        &self,
        registry: &Registry,
        remotes: &[OpenApi],
        name: &Name,
    ) -> Result<Option<Arc<Document>>, ApiError> {
        let sources = sources(registry, remotes, name);
        let mut cache = self.cache.lock();
        if let Some(document) = cache
            .get(name)
            .filter(|document| document.sources == sources)
        {
            return Ok(Some(Arc::clone(document)));
        }
        let content = match name {
            Name::V3(group, version) => v3::document(registry, group, version),
            Name::V2 | Name::V2Protobuf => Some(v2::document(registry, remotes)),
        };
        let Some(content) = content else {
            cache.remove(name);
            return Ok(None);
        };
        let json = content.to_string();
        let hash = hash(json.as_bytes());
        let bytes = if *name == Name::V2Protobuf {
            skep_schema::encode_v2(&content)
        } else {
            json.into_bytes()
        };
        let document = Arc::new(Document::new(sources, hash, &bytes).map_err(internal)?);
        cache.insert(name.clone(), Arc::clone(&document));
        Ok(Some(document))
    }
}

/// Identifies a document's inputs. The document is stale when they change.
fn sources(registry: &Registry, remotes: &[OpenApi], name: &Name) -> (Vec<usize>, Vec<Arc<Value>>) {
    let within = |resource: &Resource| match name {
        Name::V3(group, version) => resource.group == *group && resource.version == *version,
        Name::V2 | Name::V2Protobuf => true,
    };
    let slots = registry
        .resources()
        .iter()
        .filter(|resource| within(resource))
        .map(|resource| resource.slot);
    let remotes = remotes
        .iter()
        .filter(|_| !matches!(name, Name::V3(..)))
        .filter_map(|remote| remote.v2.clone());
    (slots.collect(), remotes.collect())
}

fn v3_path(group: &str, version: &str) -> String {
    format!("/openapi/v3/{}", operation::root(group, version))
}

/// Always JSON. Clients that prefer protobuf accept JSON too.
fn v3_type(headers: &HeaderMap) -> Result<&'static str, ApiError> {
    accepted(headers, &[response::JSON])
}

/// The first type that the client accepts and the server offers.
fn accepted(headers: &HeaderMap, offered: &[&'static str]) -> Result<&'static str, ApiError> {
    let accept: Vec<&str> = headers
        .get_all(header::ACCEPT)
        .iter()
        .filter_map(|v| v.to_str().ok())
        .collect();
    let accept = accept.join(",");
    let clauses = accept
        .split(',')
        .filter_map(|clause| clause.split(';').next())
        .map(str::trim);
    let mut clauses = clauses.filter(|clause| !clause.is_empty()).peekable();
    if clauses.peek().is_none() {
        return Ok(response::JSON);
    }
    clauses
        .find_map(|clause| match clause {
            "*/*" | "application/*" => Some(response::JSON),
            clause => offered.iter().copied().find(|offer| *offer == clause),
        })
        .ok_or_else(|| ApiError::not_acceptable(&offered.join(", ")))
}

fn hash(content: &[u8]) -> String {
    Sha512::digest(content)
        .iter()
        .map(|byte| format!("{byte:02X}"))
        .collect()
}

fn value(text: &str) -> Option<HeaderValue> {
    HeaderValue::from_str(text).ok()
}

fn internal(error: std::io::Error) -> ApiError {
    ApiError::internal(&format!("failed to compress the OpenAPI document: {error}"))
}

/// Adds the hash of the content as `ETag`. Returns 304 if the client already has the content.
pub(crate) fn tagged(
    content: &serde_json::Value,
    mut answer: Response<Body>,
    headers: &HeaderMap,
) -> Response<Body> {
    let tag = format!("\"{}\"", hash(content.to_string().as_bytes()));
    if is_known(&tag, headers) {
        answer = not_modified();
    }
    answer
        .headers_mut()
        .append(header::VARY, HeaderValue::from_static("Accept"));
    answer
        .headers_mut()
        .extend(value(&tag).map(|tag| (header::ETAG, tag)));
    answer
}

fn is_known(tag: &str, headers: &HeaderMap) -> bool {
    let known = headers
        .get(header::IF_NONE_MATCH)
        .and_then(|v| v.to_str().ok())
        .unwrap_or_default();
    known
        .split(',')
        .any(|known| known.trim().trim_start_matches("W/") == tag)
}

fn not_modified() -> Response<Body> {
    let mut answer = Response::new(response::full(Bytes::new()));
    *answer.status_mut() = StatusCode::NOT_MODIFIED;
    answer
}

fn send(
    document: &Document,
    content_type: &'static str,
    headers: &HeaderMap,
) -> Result<Response<Body>, ApiError> {
    let tag = format!("\"{}\"", document.hash);
    let mut answer = if is_known(&tag, headers) {
        not_modified()
    } else if negotiate::takes_gzip(headers) {
        let mut answer = response::with_type(
            StatusCode::OK,
            content_type,
            response::full(document.gzip.clone()),
        );
        answer
            .headers_mut()
            .insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        answer
    } else {
        let plain = document.plain().map_err(internal)?;
        response::with_type(StatusCode::OK, content_type, response::full(plain))
    };
    answer.headers_mut().insert(
        header::VARY,
        HeaderValue::from_static("Accept, Accept-Encoding"),
    );
    answer
        .headers_mut()
        .extend(value(&tag).map(|tag| (header::ETAG, tag)));
    Ok(answer)
}
