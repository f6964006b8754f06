//! Queries with `"`, `<` or `>`, such as those of Prometheus, for Ingresses with HTTP/1.1. nginx
//! passes them on, but the `http` crate cannot hold them.
//!
//! The characters are masked before hyper reads the request line, are escaped while the proxy
//! handles the request, and are put back on the way to the backend. Masking keeps all lengths, so
//! hyper alone decides where a request begins and ends.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes};
use http::Request;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::upstream::Head;

const UNUSUAL: [char; 3] = ['"', '<', '>'];
const MASK: &str = "_";
/// The request line for an Ingress, if its query has `"`, `<` or `>`. A longer one gets 400.
#[doc(alias = "limit")]
pub(crate) const LINE_BYTES_MAX: usize = 4 << 10;

/// A query as the client sent it, in the extensions of its request.
#[derive(Clone)]
pub(crate) struct RawQuery(Arc<str>);

/// The state of one client connection.
#[derive(Default)]
pub(crate) struct Masker {
    /// The requests that hyper has parsed.
    parsed: AtomicU64,
    masked: Mutex<Option<RawQuery>>,
}

/// A backend connection that replaces the start of its first request line.
pub(crate) struct Unescaped<S> {
    stream: S,
    unwritten: Bytes,
    /// How many more of the bytes that hyper writes are dropped, because `unwritten` replaces them.
    replaced: usize,
}

impl RawQuery {
    fn escaped(&self) -> String {
        self.0
            .replace('"', "%22")
            .replace('<', "%3C")
            .replace('>', "%3E")
    }
}

impl Masker {
    /// Masks the request line at the start of `bytes`, unless a request is in progress.
    pub(crate) fn mask(&self, bytes: &mut [u8], finished: u64) {
        // While a request is in progress, the bytes may be its body, which must stay as it is.
        if self.parsed.load(Ordering::Relaxed) == finished
            && let Some((start, query)) = unusual_query(bytes)
        {
            bytes[start..][..query.0.len()]
                .copy_from_slice(query.0.replace(UNUSUAL, MASK).as_bytes());
            *self.masked.lock() = Some(query);
        }
    }

    /// Restores a masked query, in escaped form. Must be called for each request, before hyper
    /// reads the next one.
    pub(crate) fn unmask<B>(&self, request: &mut Request<B>) {
        self.parsed.fetch_add(1, Ordering::Relaxed);
        let is_own =
            |query: &RawQuery| request.uri().query() == Some(&query.0.replace(UNUSUAL, MASK));
        if let Some(query) = self.masked.lock().take().filter(is_own)
            && let Ok(uri) = format!("{}?{}", request.uri().path(), query.escaped()).parse()
        {
            *request.uri_mut() = uri;
            request.extensions_mut().insert(query);
        }
    }
}

/// The query of a complete request line and its offset, if it needs masking.
fn unusual_query(bytes: &[u8]) -> Option<(usize, RawQuery)> {
    let mut words = bytes[..bytes.len().min(LINE_BYTES_MAX)].splitn(3, |byte| *byte == b' ');
    let method = words
        .next()
        .filter(|method| method.iter().all(u8::is_ascii_uppercase))?;
    let (path, query) = std::str::from_utf8(words.next()?).ok()?.split_once('?')?;
    let is_plain = |text: &str| !text.contains(|c: char| c.is_control() || c == '#');
    let is_line = path.starts_with('/') && words.next()?.starts_with(b"HTTP/1.");
    (is_line && query.contains(UNUSUAL) && is_plain(path) && is_plain(query))
        .then(|| (method.len() + path.len() + 2, RawQuery(query.into())))
}

impl<S> Unescaped<S> {
    /// `head` is the first request. A query that was rewritten stays escaped.
    pub(crate) fn new(stream: S, head: &Head, query: Option<&RawQuery>) -> Self {
        let start = |query: &str| format!("{} {}?{query}", head.method, head.uri.path());
        let query = query.filter(|query| head.uri.query() == Some(&query.escaped()));
        let (unwritten, replaced) = query
            .map(|it| (start(&it.0).into(), start(&it.escaped()).len()))
            .unwrap_or_default();
        Self {
            stream,
            unwritten,
            replaced,
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Unescaped<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Unescaped<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let Self {
            stream,
            unwritten,
            replaced,
        } = self.get_mut();
        if *replaced == 0 {
            return Pin::new(stream).poll_write_vectored(cx, slices);
        }

        while !unwritten.is_empty() {
            match ready!(Pin::new(&mut *stream).poll_write(cx, unwritten))? {
                0 => return Poll::Ready(Ok(0)),
                len => unwritten.advance(len),
            }
        }

        // Report the escaped bytes as written.
        let len = slices
            .iter()
            .map(|slice| slice.len())
            .sum::<usize>()
            .min(*replaced);
        *replaced -= len;
        Poll::Ready(Ok(len))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
