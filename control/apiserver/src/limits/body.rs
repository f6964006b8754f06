//! Bounds the memory held by a client that does not read its responses.
//!
//! The HTTP server does not poll a body while the client's window is closed, and it keeps the
//! chunks that it has taken. So each chunk carries its permit, and slow readers are ended from
//! outside.

use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt as _};
use http_body::Body as _;
use http_body_util::BodyDataStream;
use parking_lot::Mutex;
use skep_https::count_refusal;
use tokio::time::Instant;

use super::Meter;
use crate::response::{self, Body, BoxError};

/// How long a user may take to read a list, or to catch up with a watch. Then the response is
/// aborted.
#[doc(alias = "limit")]
const READ_TIMEOUT: Duration = Duration::from_secs(60);

impl Meter {
    /// Charges the chunks of a streamed body and the CPU time for making them, and ends it if its
    /// reader is too slow.
    pub(crate) fn stream(&self, body: Body) -> Body {
        if body.size_hint().exact().is_some() {
            return body;
        }
        let quota = self.limits.responses.clone();
        let account = self.account.clone();
        let charge = move |chunk: Result<Bytes, BoxError>| {
            let chunk = chunk?;
            Ok(quota.take(&account, chunk.len())?.attach_to_chunk(chunk))
        };
        response::streamed(self.metered(self.limits.readers.add(body)).map(charge))
    }
}

/// The streamed responses in progress.
#[derive(Default)]
pub(super) struct Readers(Mutex<Vec<Weak<Mutex<Progress>>>>);

struct Progress {
    /// `None` once the reader was too slow.
    chunks: Option<BodyDataStream<Body>>,
    /// Since when the body has had a chunk ready at every poll.
    behind_since: Option<Instant>,
}

/// A body that [`Readers::end_slow`] can drop.
struct Reader(Arc<Mutex<Progress>>);

impl Readers {
    fn add(&self, body: Body) -> Reader {
        let progress = Progress {
            chunks: Some(BodyDataStream::new(body)),
            behind_since: Some(Instant::now()),
        };
        let progress = Arc::new(Mutex::new(progress));
        self.0.lock().push(Arc::downgrade(&progress));
        Reader(progress)
    }

    /// Drops the bodies of slow readers, and with them the objects that they have yet to send.
    pub(super) fn end_slow(&self, now: Instant) {
        let mut all = std::mem::take(&mut *self.0.lock());
        all.retain(|progress| {
            let Some(progress) = progress.upgrade() else {
                return false;
            };
            // The body is locked while it is polled.
            let Some(mut progress) = progress.try_lock() else {
                return true;
            };
            let is_slow = progress
                .behind_since
                .is_some_and(|since| now.duration_since(since) > READ_TIMEOUT);
            if is_slow {
                progress.chunks = None;
                count_refusal("bytes in responses", "slow");
            }
            !is_slow
        });
        self.0.lock().append(&mut all);
    }
}

impl Stream for Reader {
    type Item = Result<Bytes, BoxError>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let mut progress = self.0.lock();
        let Some(chunks) = &mut progress.chunks else {
            return Poll::Ready(Some(Err("client is too slow".into())));
        };
        let polled = chunks.poll_next_unpin(cx);
        progress.behind_since = polled
            .is_ready()
            .then(|| progress.behind_since.unwrap_or_else(Instant::now));
        polled
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use skep_clock::InstantExt as _;
    use skep_https::Account;

    use super::*;
    use crate::limits::{API_REQUEST_BYTES, API_RESPONSE_BYTES, Limits, Size};

    #[tokio::test(start_paused = true)]
    async fn a_reader_that_does_not_catch_up_is_ended() {
        let readers = Readers::default();
        let open = |chunks: usize| {
            let (sender, receiver) = futures::channel::mpsc::unbounded();
            (0..chunks).for_each(|_| sender.unbounded_send(Ok(Bytes::from_static(b"a"))).unwrap());
            (sender, readers.add(response::streamed(receiver)))
        };
        let (to_slow, mut slow) = open(3);
        let (to_idle, mut idle) = open(1);
        while idle.next().now_or_never().is_some() {}
        tokio::time::advance(READ_TIMEOUT).await;
        assert!(slow.next().await.unwrap().is_ok());
        readers.end_slow(Instant::now());
        assert!(!to_slow.is_closed());
        readers.end_slow(Instant::now().plus(Duration::from_secs(1)));
        assert!(
            to_slow.is_closed() && !to_idle.is_closed(),
            "the body is dropped without a poll"
        );
        assert_eq!(
            slow.next().await.unwrap().unwrap_err().to_string(),
            "client is too slow"
        );
    }

    #[tokio::test]
    async fn chunks_are_charged_until_they_are_dropped() {
        let limits = Arc::new(Limits::new());
        let account = Account::User("a".into());
        let chunk = Bytes::from(vec![0; API_RESPONSE_BYTES.owner / 64]);
        let endless = response::streamed(futures::stream::repeat(chunk).map(Ok));
        let mut chunks =
            BodyDataStream::new(limits.meter(account.clone(), Size::Small).stream(endless));
        let unread: Vec<Bytes> = chunks.by_ref().take(64).map(Result::unwrap).collect().await;
        assert!(
            chunks
                .next()
                .await
                .unwrap()
                .unwrap_err()
                .to_string()
                .starts_with("too many bytes in responses")
        );
        drop(unread);
        assert!(chunks.next().await.unwrap().is_ok());

        let whole = limits
            .reserve(&account, API_REQUEST_BYTES.owner)
            .unwrap()
            .attach_to_body(response::full("abc"));
        assert_eq!(whole.size_hint().exact(), Some(3));
        let unread = BodyDataStream::new(whole).next().await;
        let error = limits
            .reserve(&account, 0)
            .map(drop)
            .unwrap_err()
            .to_string();
        assert!(error.contains("too many bytes in requests"), "{error}");
        drop(unread);
        assert!(limits.reserve(&account, 0).is_ok());
    }
}
