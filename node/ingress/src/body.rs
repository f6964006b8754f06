//! The body of a request or an answer that passes through.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body::{Frame, SizeHint};
use http_body_util::{Either, Full};
use hyper::body::Incoming;
use tokio::sync::watch;
use tokio::time::{Instant, Sleep};

/// Counts a request as in progress, until it is dropped.
pub(crate) struct Busy(watch::Sender<usize>);

impl Busy {
    pub(crate) fn new(requests: &watch::Sender<usize>) -> Self {
        requests.send_modify(|count| *count += 1);
        Self(requests.clone())
    }
}

impl Drop for Busy {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count -= 1);
    }
}

/// Streams what the other side sends, or holds a text of the proxy.
pub(crate) struct Body {
    content: Either<Incoming, Full<Bytes>>,
    deadline: Option<Pin<Box<Sleep>>>,
    guards: Vec<Box<dyn Send + Sync>>,
}

impl Body {
    pub(crate) fn text(text: impl Into<Bytes>) -> Self {
        Self { content: Either::Right(Full::new(text.into())), deadline: None, guards: Vec::new() }
    }

    /// It fails if it is not complete by the deadline.
    pub(crate) fn stream(incoming: Incoming, deadline: Option<Instant>) -> Self {
        let deadline = deadline.map(|deadline| Box::pin(tokio::time::sleep_until(deadline)));
        Self { content: Either::Left(incoming), deadline, guards: Vec::new() }
    }

    /// The guard is dropped with the body.
    pub(crate) fn holding(mut self, guard: impl Send + Sync + 'static) -> Self {
        self.guards.push(Box::new(guard));
        self
    }
}

impl http_body::Body for Body {
    type Data = Bytes;
    type Error = Box<dyn std::error::Error + Send + Sync>;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        if self.deadline.as_mut().is_some_and(|deadline| deadline.as_mut().poll(cx).is_ready()) {
            return Poll::Ready(Some(Err("the time limit of the route has passed".into())));
        }
        Pin::new(&mut self.content).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.content.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.content.size_hint()
    }
}
