//! Ties a permit to a response.

use std::pin::Pin;
use std::task::{Context, Poll};

use http::{Response, StatusCode};
use http_body::{Body, Frame, SizeHint};
use hyper::body::Bytes;

use crate::connection::Connection;
use crate::quota::Permit;

/// A body that holds a permit until it is dropped and its last chunk has been sent.
pub struct Holding<B>(B, Option<Permit>);

struct Chunk {
    bytes: Bytes,
    _permit: Permit,
}

impl AsRef<[u8]> for Chunk {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Permit {
    /// Keeps the permit as long as the bytes, which the HTTP server holds until they are sent.
    #[must_use]
    pub fn attach_to_chunk(self, bytes: Bytes) -> Bytes {
        Bytes::from_owner(Chunk {
            bytes,
            _permit: self,
        })
    }

    /// Keeps the permit until the body has been sent.
    pub fn attach_to_body<B>(self, body: B) -> Holding<B> {
        Holding(body, Some(self))
    }

    /// Keeps the permit until the response has been sent, or after an upgrade until the connection
    /// is closed.
    pub fn attach<B>(self, response: Response<B>, connection: &Connection) -> Response<Holding<B>> {
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            return response.map(|body| self.attach_to_body(body));
        }
        connection.hold(self);
        response.map(|body| Holding(body, None))
    }
}

impl<B: Body<Data = Bytes> + Unpin> Body for Holding<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let Self(body, permit) = self.get_mut();
        let polled = Pin::new(&mut *body).poll_frame(cx);
        match permit.take_if(|_| body.is_end_stream()) {
            Some(permit) => {
                polled.map_ok(|frame| frame.map_data(|chunk| permit.attach_to_chunk(chunk)))
            }
            None => polled,
        }
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.0.size_hint()
    }
}
