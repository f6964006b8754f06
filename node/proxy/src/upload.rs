//! The body of a request, on its way to a backend. It is buffered, or else streamed with its start
//! kept for a retry. Trailers are dropped, as in nginx: they would pass by all rules for headers.

use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::Bytes;
use http::header::CONTENT_LENGTH;
use http::{HeaderMap, StatusCode};
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::{Instant, Sleep};

use crate::access::retry_later;
use crate::forward::Local;
use crate::spool::{Full, Spool, Spools};

/// The start of a streamed request body that an ingress proxy keeps, in up to 16 pieces. A request
/// is not retried once more of it has been sent.
#[doc(alias = "limit")]
const KEPT_BYTES_MAX: u64 = 64 << 10;
const KEPT_FRAMES_MAX: usize = 16;
/// How long the client of an ingress proxy may pause in a request body, except with gRPC. Then the
/// response is 408.
#[doc(alias = "limit")]
const CLIENT_TIMEOUT: Duration = Duration::from_secs(60);
/// The `Content-Length` up to which an ingress proxy buffers a request body. A longer one is
/// streamed.
#[doc(alias = "limit")]
const BUFFERED_LENGTH_MAX: u64 = 256 << 20;
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// A mirror that is further behind is canceled.
const MIRROR_FRAMES_MAX: usize = 32;

/// The next bytes of a body, or `None` at its end.
type Piece = Option<Bytes>;
/// The next bytes for a mirror, and whether they are the last.
type Copied = (Bytes, bool);

/// The body of a request to a backend.
pub(crate) enum Upload {
    Empty,
    Client(Reader),
    /// A copy for a mirror, and whether it has ended.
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

/// The client's body, which all attempts share.
struct Source {
    /// `None` once it is aborted.
    body: Option<Incoming>,
    is_http2: bool,
    /// The task that waits for the client, or for the spool.
    reader: Option<Waker>,
    len: Option<u64>,
    /// Readers of earlier attempts get errors.
    attempt: u32,
    /// The first `spooled` bytes. `None` once no attempt can need them.
    spool: Option<Box<Spool>>,
    spooled: u64,
    /// Whether the current attempt has yet to read some of them.
    is_replaying: bool,
    /// All frames after those. `None` if there can be no retry.
    kept: Option<Vec<Bytes>>,
    frames: usize,
    bytes: u64,
    bytes_max: u64,
    is_complete: bool,
    /// The status for the client, if its body was invalid, too large or too slow.
    failure: Option<StatusCode>,
    mirrors: Vec<mpsc::Sender<Copied>>,
    /// When the backend last took a frame. `None` while the client is awaited.
    progress: Option<Instant>,
    /// Whether [`CLIENT_TIMEOUT`] is off.
    may_pause: bool,
    pause: Option<Pin<Box<Sleep>>>,
}

/// Ends an incomplete upload when it is dropped, so that no connection outlives its request.
pub(crate) struct AbortOnDrop(Upload);

#[derive(Debug, thiserror::Error)]
#[error("the request body is incomplete")]
pub(crate) struct Incomplete;

impl Upload {
    pub(crate) fn new(
        body: Incoming,
        is_http2: bool,
        bytes_max: Option<u64>,
    ) -> Result<Self, StatusCode> {
        if body.is_end_stream() {
            return Ok(Self::Empty);
        }
        if bytes_max.is_some_and(|max| body.size_hint().lower() > max) {
            return Err(StatusCode::PAYLOAD_TOO_LARGE);
        }

        let source = Source {
            len: body.size_hint().exact(),
            body: Some(body),
            is_http2,
            reader: None,
            attempt: 0,
            spool: None,
            spooled: 0,
            is_replaying: false,
            kept: Some(Vec::new()),
            frames: 0,
            bytes: 0,
            bytes_max: bytes_max.unwrap_or(u64::MAX),
            is_complete: false,
            failure: None,
            mirrors: Vec::new(),
            progress: Some(Instant::now()),
            may_pause: false,
            pause: None,
        };

        Ok(Self::Client(Reader {
            source: Arc::new(Mutex::new(source)),
            attempt: 0,
            frames: 0,
            bytes: 0,
        }))
    }

    pub(crate) fn set_may_pause(&self, may_pause: bool) {
        self.with(|source| source.may_pause = may_pause);
    }

    /// Reads the whole body from the client, and sets its length in `headers`. Without room, the
    /// rest of a body that has a length is streamed. Any other is refused, because a backend may
    /// take it for empty. Not for rules with mirrors.
    pub(crate) async fn buffer(
        &self,
        spools: &'static Spools,
        namespace: &str,
        client: IpAddr,
        headers: &mut HeaderMap,
    ) -> Result<(), Local> {
        let Self::Client(Reader { source, .. }) = self else {
            return Ok(());
        };
        let len = self.size_hint().exact();
        if len.is_some_and(|len| len > BUFFERED_LENGTH_MAX) {
            return Ok(());
        }

        let spool = spools.start(namespace, client.into(), len);
        let mut spool = Box::new(spool.map_err(|full| refuse(&full, namespace))?);
        // The spool has the frames, so they need not be kept a second time.
        source.lock().kept = None;
        while !self.is_complete() {
            let data = std::future::poll_fn(|cx| source.lock().poll_client(cx)).await?;
            match spool.push(data.unwrap_or_default()).await {
                Ok(()) => {}
                Err(full) if len.is_none() => return Err(refuse(&full, namespace)),
                Err(_) => {
                    skep_https::count_refusal("ingress bodies", "streamed");
                    break;
                }
            }
        }

        let source = &mut *source.lock();
        headers.insert(
            CONTENT_LENGTH,
            (*source.len.get_or_insert(spool.len())).into(),
        );
        source.spooled = spool.len();
        source.is_replaying = spool.len() > 0;
        source.spool = Some(spool);

        // Whatever is still to be streamed is kept for a retry from here on.
        source.kept = Some(Vec::new());
        source.frames = 0;
        Ok(())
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
        let Self::Client(reader) = self else {
            return Self::Empty;
        };
        let (sender, receiver) = mpsc::channel(MIRROR_FRAMES_MAX);
        reader.source.lock().mirrors.push(sender);
        Self::Mirror(Arc::new(Mutex::new((receiver, false))))
    }

    /// Ends the current attempt. Returns whether the next handle can read the whole body.
    pub(crate) fn rewind(&mut self) -> bool {
        let Self::Client(reader) = self else {
            return matches!(self, Self::Empty);
        };
        let mut source = reader.source.lock();
        source.attempt += 1;
        source.is_replaying = source.spooled > 0;
        reader.attempt = source.attempt;
        source.kept.is_some() && source.failure.is_none()
    }

    /// Frees what was kept for a retry, because there will be none.
    pub(crate) fn commit(&self) {
        // A backend may respond before it has read the frames of an earlier attempt.
        self.with(|source| {
            (
                source.kept.take_if(|_| source.attempt == 0),
                source.spool.take_if(|_| !source.is_replaying),
            )
        });
    }

    pub(crate) fn is_complete(&self) -> bool {
        match self {
            Self::Mirror(shared) => shared.lock().1,
            _ => self
                .with(|source| source.is_complete && !source.is_replaying)
                .unwrap_or(true),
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
        let Self::Client(reader) = self else {
            return None;
        };
        Some(read(&mut reader.source.lock()))
    }
}

fn refuse(full: &Full, namespace: &str) -> Local {
    static WARNED: Mutex<Option<Instant>> = Mutex::new(None);
    let reason = match full {
        Full::Size => "size",
        Full::Budget => "full",
        Full::Memory => "memory",
        Full::Disk(_) => "disk",
    };

    skep_https::count_refusal("ingress bodies", reason);
    if WARNED
        .lock()
        .is_none_or(|at| at.elapsed() > WARNING_INTERVAL)
    {
        *WARNED.lock() = Some(Instant::now());
        tracing::warn!(namespace, cause = ?full, "no room to buffer a request body; refusing it");
    }

    let text = Some(format!(
        "{full}; send Content-Length, or turn off proxy-request-buffering\n"
    ));
    match full {
        Full::Size => Local {
            text,
            ..StatusCode::PAYLOAD_TOO_LARGE.into()
        },
        Full::Memory => retry_later(StatusCode::SERVICE_UNAVAILABLE, Some(format!("{full}\n"))),
        _ => retry_later(StatusCode::SERVICE_UNAVAILABLE, text),
    }
}

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        // The body is dropped, and its reader woken, only after the lock is released.
        let taken = self.0.with(|source| {
            source.mirrors.clear();
            source.spool = None;
            let reader = source
                .reader
                .take()
                .filter(|_| !source.is_complete || source.is_replaying);
            (source.body.take_if(|_| !source.is_complete), reader)
        });
        if let Some(reader) = taken.and_then(|(_, reader)| reader) {
            reader.wake();
        }
    }
}

impl Source {
    fn poll_client(&mut self, cx: &mut Context<'_>) -> Poll<Result<Piece, StatusCode>> {
        let body = self.body.as_mut().ok_or(StatusCode::BAD_GATEWAY)?;
        let Poll::Ready(frame) = Pin::new(&mut *body).poll_frame(cx) else {
            self.progress = None;
            self.reader = Some(cx.waker().clone());
            if self.may_pause {
                return Poll::Pending;
            }
            let pause = self
                .pause
                .get_or_insert_with(|| Box::pin(tokio::time::sleep(CLIENT_TIMEOUT)));
            return pause
                .as_mut()
                .poll(cx)
                .map(|()| Err(StatusCode::REQUEST_TIMEOUT));
        };

        self.progress = Some(Instant::now());
        self.pause = None;
        let data = match frame.transpose().map_err(|_| StatusCode::BAD_REQUEST)? {
            // hyper ends a body without an error when its stream is reset with NO_ERROR.
            None if self.is_http2 && !body.is_end_stream() => {
                return Poll::Ready(Err(StatusCode::BAD_REQUEST));
            }
            frame => frame.and_then(|frame| frame.into_data().ok()),
        };

        if let Some(data) = &data {
            self.frames += 1;
            self.bytes += data.len() as u64;
            if self.bytes > KEPT_BYTES_MAX || self.frames > KEPT_FRAMES_MAX {
                self.kept = None;
            }
            if let Some(kept) = &mut self.kept {
                kept.push(data.clone());
            }
        }

        if self.bytes > self.bytes_max {
            return Poll::Ready(Err(StatusCode::PAYLOAD_TOO_LARGE));
        }
        // The reader does not ask again after the last byte of a known length.
        self.is_complete = data.is_none() || body.is_end_stream() || self.len == Some(self.bytes);

        // A mirror that falls behind is dropped, so that it never slows the request.
        self.mirrors.retain(|mirror| {
            mirror
                .try_send((data.clone().unwrap_or_default(), self.is_complete))
                .is_ok()
        });
        Poll::Ready(Ok(data))
    }
}

impl Reader {
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<Piece, Incomplete>> {
        let mut source = self.source.lock();
        // The connection of an earlier attempt may still poll, and must not take frames from this
        // one.
        if source.attempt != self.attempt || source.failure.is_some() {
            return Poll::Ready(Err(Incomplete));
        }

        // An attempt reads the spool first, then the kept frames, then the client.
        if self.bytes < source.spooled {
            source.reader = Some(cx.waker().clone());
            let spool = source.spool.as_mut().ok_or(Incomplete)?;
            let data = ready!(spool.poll_read(self.bytes, cx)).map_err(|_| Incomplete)?;
            self.bytes += data.len() as u64;
            source.progress = Some(Instant::now());
            source.is_replaying = self.bytes < source.spooled;
            return Poll::Ready(Ok(Some(data)));
        }

        let data = if self.frames < source.frames {
            let kept = source.kept.as_ref().ok_or(Incomplete)?;
            Some(kept.get(self.frames).ok_or(Incomplete)?.clone())
        } else if source.is_complete {
            None
        } else {
            ready!(source.poll_client(cx))
                .map_err(|status| source.failure = Some(status))
                .map_err(|()| Incomplete)?
        };

        if let Some(data) = &data {
            self.frames += 1;
            self.bytes += data.len() as u64;
        }
        Poll::Ready(Ok(data))
    }
}

impl Body for Upload {
    type Data = Bytes;
    type Error = Incomplete;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Incomplete>>> {
        let data = match self.get_mut() {
            Self::Empty => None,
            Self::Client(reader) => ready!(reader.poll(cx))?,
            Self::Mirror(shared) => match &mut *shared.lock() {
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
                self.with(|source| {
                    source.is_complete && !source.is_replaying && source.frames == reader.frames
                }) == Some(true)
            }
            Self::Mirror(shared) => shared.lock().1,
        }
    }

    fn size_hint(&self) -> SizeHint {
        let left = match self {
            Self::Empty => Some(0),
            Self::Client(reader) => reader
                .source
                .lock()
                .len
                .map(|len| len.saturating_sub(reader.bytes)),
            Self::Mirror(_) => None,
        };
        left.map_or_else(SizeHint::default, SizeHint::with_exact)
    }
}
