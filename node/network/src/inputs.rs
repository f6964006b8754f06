//! The input of the loops that write the kernel's tables: several watches as one stream, read in
//! batches, with a pause after an error.

use std::time::Duration;

use futures::StreamExt as _;
use futures::future::OptionFuture;
use futures::stream::{BoxStream, ReadyChunks, SelectAll, select_all};
use kube::runtime::watcher::Event;
use skep_clock::InstantExt as _;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The largest number of events in a batch.
const BATCH_MAX: usize = 512;
/// The pause after a failed write, before everything is written again.
const RETRY_AFTER: Duration = Duration::from_secs(5);

/// The events of several watches.
pub(crate) struct Inputs<I> {
    events: ReadyChunks<SelectAll<BoxStream<'static, I>>>,
    retry_at: Option<Instant>,
}

impl<I> Inputs<I> {
    pub(crate) fn new(watches: impl IntoIterator<Item = BoxStream<'static, I>>) -> Self {
        Self {
            events: select_all(watches).ready_chunks(BATCH_MAX),
            retry_at: None,
        }
    }

    /// The pending events. An empty batch means that it is time to retry. `None` after `stop`.
    pub(crate) async fn next(&mut self, stop: &CancellationToken) -> Option<Vec<I>> {
        let retry = OptionFuture::from(self.retry_at.map(tokio::time::sleep_until));
        tokio::select! {
            () = stop.cancelled() => None,
            Some(()) = retry => {
                self.retry_at = None;
                Some(Vec::new())
            }
            batch = self.events.next() => batch,
        }
    }

    /// Like [`Inputs::next`], but returns an empty batch if there is no event by `due`.
    pub(crate) async fn next_until(
        &mut self,
        due: Option<std::time::Instant>,
        stop: &CancellationToken,
    ) -> Option<Vec<I>> {
        let Some(due) = due else {
            return self.next(stop).await;
        };
        tokio::time::timeout_at(due.into(), self.next(stop))
            .await
            .unwrap_or_else(|_| Some(Vec::new()))
    }

    /// A write failed. Until the retry is due, events are only recorded.
    pub(crate) fn retry_later(&mut self) {
        self.retry_at = Some(Instant::now().plus(RETRY_AFTER));
    }

    /// Whether a retry is pending.
    pub(crate) fn is_waiting(&self) -> bool {
        self.retry_at.is_some()
    }
}

/// Runs a loop on a thread of its own, where it may decode, compute and block without taking an
/// async worker. The loop ends if this future is dropped, and its panic is this future's.
pub(crate) async fn on_own_thread(run: impl Future<Output = ()> + Send + 'static) {
    let runtime = tokio::runtime::Handle::current();
    let dropped = CancellationToken::new();
    let _guard = dropped.clone().drop_guard();
    let ended =
        tokio::task::spawn_blocking(move || runtime.block_on(dropped.run_until_cancelled(run)))
            .await;
    if let Err(Ok(panic)) = ended.map_err(tokio::task::JoinError::try_into_panic) {
        std::panic::resume_unwind(panic);
    }
}

/// The change that a watch event makes.
pub(crate) enum Update<T> {
    /// An object was added or changed.
    Apply(T),
    /// An object was deleted. This is its last state.
    Delete(T),
    /// A complete list: all other objects are gone.
    Replace(Vec<T>),
}

/// Collects the objects of an initial list.
pub(crate) struct Listing<T> {
    objects: Vec<T>,
    complete: bool,
}

impl<T> Listing<T> {
    pub(crate) fn new() -> Self {
        Self {
            objects: Vec::new(),
            complete: false,
        }
    }

    /// The change that an event makes. `None` until a list is complete.
    pub(crate) fn update(&mut self, event: Event<T>) -> Option<Update<T>> {
        match event {
            Event::Apply(object) => return Some(Update::Apply(object)),
            Event::Delete(object) => return Some(Update::Delete(object)),
            Event::InitDone => return Some(Update::Replace(self.end())),
            Event::Init => self.begin(),
            Event::InitApply(object) => self.add(object),
        }
        None
    }

    pub(crate) fn begin(&mut self) {
        self.objects.clear();
    }

    pub(crate) fn add(&mut self, object: T) {
        self.objects.push(object);
    }

    /// Ends the list and returns its objects.
    pub(crate) fn end(&mut self) -> Vec<T> {
        self.complete = true;
        std::mem::take(&mut self.objects)
    }

    /// Whether a list has been completed at least once.
    pub(crate) fn is_complete(&self) -> bool {
        self.complete
    }
}
