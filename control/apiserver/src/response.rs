//! Response bodies and headers, and the `Status` of errors.

pub(crate) mod status;
mod warning;
pub(crate) mod websocket;

use std::io::Write as _;

use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use http::{HeaderValue, Response, StatusCode, header};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, StreamBody};

pub(crate) use self::warning::Warnings;

/// An error while streaming a body, such as a closed connection.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Request and response bodies, streamed or not.
pub type Body = UnsyncBoxBody<Bytes, BoxError>;

pub(crate) const JSON: &str = "application/json";

pub(crate) fn full(bytes: impl Into<Bytes>) -> Body {
    Full::new(bytes.into())
        .map_err(|never| match never {})
        .boxed_unsync()
}

/// Boxes a body, so that all bodies have the same type.
pub(crate) fn boxed<B>(body: B) -> Body
where
    B: http_body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<BoxError>,
{
    body.map_err(Into::into).boxed_unsync()
}

/// A body that is produced while it is sent. A panic ends it with an error.
pub(crate) fn streamed<S>(stream: S) -> Body
where
    S: futures::Stream<Item = Result<Bytes, BoxError>> + Send + 'static,
{
    use futures::StreamExt;
    let chunks = std::panic::AssertUnwindSafe(stream).catch_unwind();
    let chunks = chunks
        .map(|chunk| chunk.unwrap_or_else(|panic| Err(skep_supervisor::Panic::from(panic).into())));
    StreamBody::new(chunks.map(|chunk| chunk.map(http_body::Frame::data))).boxed_unsync()
}

/// Compresses chunks as they arrive.
pub(crate) fn compressed(chunks: impl Iterator<Item = Bytes>) -> impl Iterator<Item = Bytes> {
    let mut encoder = Some(GzEncoder::new(Vec::new(), Compression::fast()));
    let mut chunks = chunks.fuse();
    std::iter::from_fn(move || {
        loop {
            let mut open = encoder.take()?;
            // Writing to memory cannot fail.
            match chunks.next() {
                None => return open.finish().ok().map(Bytes::from),
                Some(chunk) => open.write_all(&chunk).ok()?,
            }
            let made = std::mem::take(open.get_mut());
            encoder = Some(open);
            if !made.is_empty() {
                return Some(made.into());
            }
        }
    })
}

pub(crate) fn gzip(mut response: Response<Body>) -> Response<Body> {
    response
        .headers_mut()
        .insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    response
        .headers_mut()
        .insert(header::VARY, HeaderValue::from_static("Accept-Encoding"));
    response
}

pub(crate) fn with_type(
    code: StatusCode,
    content_type: &'static str,
    body: Body,
) -> Response<Body> {
    let mut response = Response::new(body);
    *response.status_mut() = code;
    response
        .headers_mut()
        .insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response.headers_mut().insert(
        header::CACHE_CONTROL,
        HeaderValue::from_static("no-cache, private"),
    );
    response
}

pub(crate) fn text(code: StatusCode, body: impl Into<Bytes>) -> Response<Body> {
    with_type(code, "text/plain; charset=utf-8", full(body))
}
