//! The traits that a controller implements.

use std::fmt::{Debug, Display};
use std::hash::Hash;
use std::time::Duration;

use k8s_openapi::api::core::v1::ObjectReference;

/// The identity of a reconciled object. A controller gets no other input.
pub trait Key: Clone + Debug + Display + Eq + Hash + Send + Sync + 'static {
    /// The key's namespace, for fair queueing. Keys without one share a queue.
    fn namespace(&self) -> &str {
        ""
    }
}

impl Key for String {}

impl Key for &'static str {}

/// When a key is reconciled again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Requeue {
    /// When something adds it to the queue.
    No,
    /// After this delay, or when something adds it earlier. Delays are capped at an hour.
    After(Duration),
    /// After the backoff. The reason is not an error, e.g. a name that is already taken.
    RateLimited(&'static str),
}

/// Why a reconcile failed.
pub trait ReconcileError: std::error::Error + Send + Sync + 'static {
    /// Whether the error is expected and temporary, e.g. a write conflict. It is retried without a
    /// warning.
    fn is_transient(&self) -> bool;
}

/// A controller. Its four functions are called in this order for a key.
pub trait Reconciler: Send + Sync + 'static {
    /// E.g. a namespace and a name.
    type Key: Key;
    /// Everything that the decision depends on, including the time.
    type Observed: Send + Sync;
    /// The changes to make.
    type Plan: Send + Sync;
    /// The result of `apply`.
    type Applied: Send + Sync;
    /// The error of a failed reconcile.
    type Error: ReconcileError;

    /// All keys, for a resync. Includes keys of deleted objects if this controller has to clean up
    /// after them.
    fn keys(&self) -> Vec<Self::Key>;

    /// The object that gets an Event if the key keeps failing. `None` if it does not exist, or if
    /// the key stands for many objects.
    fn regarding(&self, key: &Self::Key) -> Option<ObjectReference>;

    /// Reads the current state. `None` ends the reconcile: there is nothing to do.
    fn observe(
        &self,
        key: &Self::Key,
    ) -> impl Future<Output = Result<Option<Self::Observed>, Self::Error>> + Send;

    /// Decides what to change. It is pure, and has no `self`, so its only input is `observed`.
    fn plan(observed: &Self::Observed) -> Self::Plan;

    /// Makes the changes.
    fn apply(
        &self,
        key: &Self::Key,
        observed: &Self::Observed,
        plan: &Self::Plan,
    ) -> impl Future<Output = Result<Self::Applied, Self::Error>> + Send;

    /// Writes status and conditions. It also runs after `apply` failed; the reconcile then counts
    /// as failed in any case. The default does nothing.
    fn report(
        &self,
        _key: &Self::Key,
        _observed: &Self::Observed,
        _plan: &Self::Plan,
        _applied: &Result<Self::Applied, Self::Error>,
    ) -> impl Future<Output = Result<Requeue, Self::Error>> + Send {
        std::future::ready(Ok(Requeue::No))
    }
}
