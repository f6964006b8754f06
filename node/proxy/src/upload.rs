//! The body of a request, on its way to a backend. It is streamed, and its start is kept for a
//! retry. Trailers are dropped, as in nginx: they would pass by all rules for headers.

use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::Bytes;
use http::StatusCode;
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use tokio::sync::mpsc;
use tokio::time::{Instant, Sleep};

use crate::state::lock;

/// The start of a request body that an ingress proxy keeps, in up to 16 pieces. A request is not
/// retried once more of it has been sent.
#[doc(alias = "limit")]
const KEPT_BYTES_MAX: u64 = 64 << 10;
const KEPT_FRAMES_MAX: usize = 16;
/// How long the client of an ingress proxy may pause in a request body, except with gRPC. Then the
/// response is 408.
#[doc(alias = "limit")]
const CLIENT_TIMEOUT: Duration = Duration::from_secs(60);
/// A mirror that is further behind is canceled.
const MIRROR_FRAMES_MAX: usize = 32;

/// `None` is the end.
type Piece = Option<Bytes>;
/// The next bytes for a mirror, and whether they are the last.
type Copied = (Bytes, bool);

pub(crate) enum Upload {
    Empty,
    Client(Reader),
    /// With whether it has ended.
    Mirror(Arc<Mutex<(mpsc::Receiver<Copied>, bool)>>),
}

/// One attempt's position in the client's body.
#[derive(Clone)]
pub(crate) struct Reader {
    source: Arc<Mutex<Source>>,
    attempt: u32,
    frames: usize,
    bytes: u64,
}

struct Source {
    /// `None` once it is aborted.
    body: Option<Incoming>,
    is_http2: bool,
    /// The task that waits for the client.
    reader: Option<Waker>,
    len: Option<u64>,
    /// Readers of earlier attempts get errors.
    attempt: u32,
    /// All frames so far. `None` if there can be no retry.
    kept: Option<Vec<Bytes>>,
    frames: usize,
    bytes: u64,
    bytes_max: u64,
    is_complete: bool,
    /// The client's fault.
    failure: Option<StatusCode>,
    mirrors: Vec<mpsc::Sender<Copied>>,
    /// When the backend last took a frame. `None` while the client is awaited.
    progress: Option<Instant>,
    may_pause: bool,
    pause: Option<Pin<Box<Sleep>>>,
}

/// Ends an incomplete upload when it is dropped, so that no connection outlives its request.
pub(crate) struct AbortOnDrop(Upload);

#[derive(Debug, thiserror::Error)]
#[error("the request body is incomplete")]
pub(crate) struct Incomplete;

impl Upload {
    pub(crate) fn new(body: Incoming, is_http2: bool, bytes_max: Option<u64>, may_pause: bool) -> Self {
        if body.is_end_stream() {
            return Self::Empty;
        }
        let source = Source {
            len: body.size_hint().exact(),
            body: Some(body),
            is_http2,
            reader: None,
            attempt: 0,
            kept: Some(Vec::new()),
            frames: 0,
            bytes: 0,
            bytes_max: bytes_max.unwrap_or(u64::MAX),
            is_complete: false,
            failure: None,
            mirrors: Vec::new(),
            progress: Some(Instant::now()),
            may_pause,
            pause: None,
        };
        Self::Client(Reader { source: Arc::new(Mutex::new(source)), attempt: 0, frames: 0, bytes: 0 })
    }

    /// Another handle. Only one may be read.
    pub(crate) fn share(&self) -> Self {
        match self {
            Self::Empty => Self::Empty,
            Self::Client(reader) => Self::Client(reader.clone()),
            Self::Mirror(shared) => Self::Mirror(Arc::clone(shared)),
        }
    }

    pub(crate) fn abort_on_drop(&self) -> AbortOnDrop {
        AbortOnDrop(self.share())
    }

    /// A copy that gets what this body reads from now on.
    pub(crate) fn mirror(&self) -> Self {
        let Self::Client(reader) = self else { return Self::Empty };
        let (sender, receiver) = mpsc::channel(MIRROR_FRAMES_MAX);
        lock(&reader.source).mirrors.push(sender);
        Self::Mirror(Arc::new(Mutex::new((receiver, false))))
    }

    /// Ends the current attempt. Returns whether the next handle can read the whole body.
    pub(crate) fn rewind(&mut self) -> bool {
        let Self::Client(reader) = self else { return matches!(self, Self::Empty) };
        let mut source = lock(&reader.source);
        source.attempt += 1;
        reader.attempt = source.attempt;
        source.kept.is_some() && source.failure.is_none()
    }

    /// There will be no retry.
    pub(crate) fn commit(&self) {
        // A backend may respond before it has read the frames of an earlier attempt.
        self.with(|source| source.kept.take_if(|_| source.attempt == 0));
    }

    pub(crate) fn is_complete(&self) -> bool {
        match self {
            Self::Mirror(shared) => lock(shared).1,
            _ => self.with(|source| source.is_complete).unwrap_or(true),
        }
    }

    /// The status for the client, if the body failed by its fault.
    pub(crate) fn failure(&self) -> Option<StatusCode> {
        self.with(|source| source.failure)?
    }

    /// When the backend last took a part of the body, or now if it waits for the client.
    pub(crate) fn progress(&self) -> Option<Instant> {
        self.with(|source| source.progress.unwrap_or_else(Instant::now))
    }

    fn with<T>(&self, read: impl FnOnce(&mut Source) -> T) -> Option<T> {
        let Self::Client(reader) = self else { return None };
        Some(read(&mut lock(&reader.source)))
    }
}

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        let taken = self.0.with(|source| {
            source.mirrors.clear();
            (source.body.take_if(|_| !source.is_complete), source.reader.take())
        });
        taken.and_then(|(body, reader)| body.and(reader)).into_iter().for_each(Waker::wake);
    }
}

impl Source {
    fn poll_client(&mut self, cx: &mut Context<'_>) -> Poll<Result<Piece, StatusCode>> {
        let body = self.body.as_mut().ok_or(StatusCode::BAD_GATEWAY)?;
        let Poll::Ready(frame) = Pin::new(&mut *body).poll_frame(cx) else {
            (self.progress, self.reader) = (None, Some(cx.waker().clone()));
            if self.may_pause {
                return Poll::Pending;
            }
            let pause = self.pause.get_or_insert_with(|| Box::pin(tokio::time::sleep(CLIENT_TIMEOUT)));
            return pause.as_mut().poll(cx).map(|()| Err(StatusCode::REQUEST_TIMEOUT));
        };
        (self.progress, self.pause) = (Some(Instant::now()), None);
        let data = match frame.transpose().map_err(|_| StatusCode::BAD_REQUEST)? {
            // hyper ends a body without an error when its stream is reset with NO_ERROR.
            None if self.is_http2 && !body.is_end_stream() => return Poll::Ready(Err(StatusCode::BAD_REQUEST)),
            frame => frame.and_then(|frame| frame.into_data().ok()),
        };
        if let Some(data) = &data {
            (self.frames, self.bytes) = (self.frames + 1, self.bytes + data.len() as u64);
            self.kept.take_if(|_| self.bytes > KEPT_BYTES_MAX || self.frames > KEPT_FRAMES_MAX);
            self.kept.iter_mut().for_each(|kept| kept.push(data.clone()));
        }
        if self.bytes > self.bytes_max {
            return Poll::Ready(Err(StatusCode::PAYLOAD_TOO_LARGE));
        }
        // The reader does not ask again after the last byte of a known length.
        self.is_complete = data.is_none() || body.is_end_stream() || self.len == Some(self.bytes);
        self.mirrors.retain(|mirror| mirror.try_send((data.clone().unwrap_or_default(), self.is_complete)).is_ok());
        Poll::Ready(Ok(data))
    }
}

impl Reader {
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<Piece, Incomplete>> {
        let mut source = lock(&self.source);
        if source.attempt != self.attempt || source.failure.is_some() {
            return Poll::Ready(Err(Incomplete));
        }
        let data = if self.frames < source.frames {
            Some(source.kept.as_ref().and_then(|kept| kept.get(self.frames)).ok_or(Incomplete)?.clone())
        } else if source.is_complete {
            None
        } else {
            ready!(source.poll_client(cx)).map_err(|status| source.failure = Some(status)).map_err(|()| Incomplete)?
        };
        if let Some(data) = &data {
            (self.frames, self.bytes) = (self.frames + 1, self.bytes + data.len() as u64);
        }
        Poll::Ready(Ok(data))
    }
}

impl Body for Upload {
    type Data = Bytes;
    type Error = Incomplete;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Incomplete>>> {
        let data = match self.get_mut() {
            Self::Empty => None,
            Self::Client(reader) => ready!(reader.poll(cx))?,
            Self::Mirror(shared) => match &mut *lock(shared) {
                (_, true) => None,
                (receiver, has_ended) => {
                    let (data, is_last) = ready!(receiver.poll_recv(cx)).ok_or(Incomplete)?;
                    *has_ended = is_last;
                    Some(data).filter(|data| !is_last || !data.is_empty())
                }
            },
        };
        Poll::Ready(data.map(|data| Ok(Frame::data(data))))
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Empty => true,
            Self::Client(reader) => {
                self.with(|source| source.is_complete && source.frames == reader.frames) == Some(true)
            }
            Self::Mirror(shared) => lock(shared).1,
        }
    }

    fn size_hint(&self) -> SizeHint {
        let left = match self {
            Self::Empty => Some(0),
            Self::Client(reader) => lock(&reader.source).len.map(|len| len.saturating_sub(reader.bytes)),
            Self::Mirror(_) => None,
        };
        left.map_or_else(SizeHint::default, SizeHint::with_exact)
    }
}
