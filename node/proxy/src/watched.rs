//! Two things that hyper does not do for an HTTP/1.1 connection of a client: notice its end behind
//! bytes that it has not parsed yet, and close it without losing an early response.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Sleep;

use crate::connection::Connection;
use crate::raw_query::LINE_BYTES_MAX;

/// How long an ingress proxy discards a request body after it has responded and closed its side, so
/// that the client gets the response instead of a reset (RFC 9112, 9.6).
#[doc(alias = "limit")]
const LINGER_TIMEOUT: Duration = Duration::from_secs(30);
const AHEAD_BYTES_MAX: usize = 4 << 10;

pub(crate) struct Watched<S> {
    stream: S,
    connection: Arc<Connection>,
    /// Bytes read while looking for the end.
    ahead: Vec<u8>,
    linger: Option<Pin<Box<Sleep>>>,
    is_new: bool,
}

impl<S: AsyncRead + Unpin> Watched<S> {
    pub(crate) fn new(stream: S, connection: Arc<Connection>) -> Self {
        Self {
            stream,
            connection,
            ahead: Vec::new(),
            linger: None,
            is_new: true,
        }
    }

    fn read_masked(
        &mut self,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let start = buffer.filled().len();
        let Connection {
            masker,
            is_http2,
            finished,
            ..
        } = &*self.connection;
        ready!(Pin::new(&mut self.stream).poll_read(cx, buffer))?;
        if let Some(masker) = masker
            .as_ref()
            .filter(|_| !is_http2.load(Ordering::Relaxed))
        {
            masker.mask(
                &mut buffer.filled_mut()[start..],
                finished.load(Ordering::Relaxed),
            );
        }
        Poll::Ready(Ok(()))
    }

    /// Reads ahead to detect a client that has disconnected, which is an error.
    fn look_ahead(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        let mut bytes = [0; AHEAD_BYTES_MAX];
        while self.ahead.len() < AHEAD_BYTES_MAX {
            let mut buffer = ReadBuf::new(&mut bytes);
            match Pin::new(&mut self.stream).poll_read(cx, &mut buffer)? {
                Poll::Pending => break,
                Poll::Ready(()) if buffer.filled().is_empty() => {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
                Poll::Ready(()) => self.ahead.extend_from_slice(buffer.filled()),
            }
            // hyper may be waiting for these bytes.
            cx.waker().wake_by_ref();
        }
        Ok(())
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Watched<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        // hyper's first read is too short for a request line.
        if self.is_new && self.connection.masker.is_some() {
            let mut bytes = [0; LINE_BYTES_MAX];
            let mut first = ReadBuf::new(&mut bytes);
            ready!(self.read_masked(cx, &mut first))?;
            self.ahead = first.filled().to_vec();
            self.is_new = false;
        } else if self.ahead.is_empty() {
            return self.read_masked(cx, buffer);
        }
        let len = self.ahead.len().min(buffer.remaining());
        buffer.put_slice(self.ahead.drain(..len).as_slice());
        self.ahead.shrink_to_fit();
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Watched<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    /// hyper calls this each time it is polled.
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.connection.is_overdue.load(Ordering::Relaxed) {
            self.connection.is_overdue.store(false, Ordering::Relaxed);
            self.look_ahead(cx)?;
        }
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Self {
            stream,
            connection,
            linger,
            ..
        } = self.get_mut();
        if linger.is_none() {
            ready!(Pin::new(&mut *stream).poll_shutdown(cx))?;
        }

        // Closing with unread data would send a reset. Without a request body there is none.
        if !connection.has_body.load(Ordering::Relaxed) {
            return Poll::Ready(Ok(()));
        }

        let linger = linger.get_or_insert_with(|| Box::pin(tokio::time::sleep(LINGER_TIMEOUT)));
        let mut bytes = [0; 16 << 10];
        while linger.as_mut().poll(cx).is_pending() {
            let mut buffer = ReadBuf::new(&mut bytes);
            if ready!(Pin::new(&mut *stream).poll_read(cx, &mut buffer)).is_err()
                || buffer.filled().is_empty()
            {
                break;
            }
        }
        Poll::Ready(Ok(()))
    }
}
