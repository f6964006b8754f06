//! One control loop for all controllers: a work queue, one worker per key, backoff and resync.
//!
//! A controller implements [`Reconciler`]: four functions, always in this order: `observe`, `plan`
//! (pure), `apply`, `report`. [`run`] calls them for the keys of a [`WorkQueue`].
//!
//! Invariants:
//! * a key is never processed twice at the same time; a key that is added meanwhile is processed
//!   again afterwards;
//! * the controller gets only the key; the cause is only logged;
//! * the queue holds each key at most once, and at most [`Options::queue_len_max`] keys of a
//!   namespace; an overflow causes a resync of its [`Reconciler::keys`];
//! * namespaces get equal time, and one cannot occupy all of several workers;
//! * a failed key is retried after a delay that doubles from [`Options::backoff_min`] to
//!   [`Options::backoff_max`]. After a panic or a timeout it is set aside: changes do not cut the
//!   delay short.
//!
//! Tasks: [`run`] dispatches keys and spawns a task for each reconcile, at most
//! [`Options::workers`] at once for a namespace. When its token is cancelled, it waits for them or
//! aborts them, and ends. [`WorkQueue::add_selecting`] spawns a task for a large search.

#![forbid(unsafe_code)]
#![cfg_attr(test, allow(clippy::arithmetic_side_effects))]

mod metrics;
mod offload;
mod options;
mod reconciler;
mod run;
mod state;
mod work_queue;

pub use options::Options;
pub use reconciler::{Key, ReconcileError, Reconciler, Requeue};
pub use run::run;
pub use tokio_util::sync::CancellationToken;
pub use work_queue::WorkQueue;
