//! Shared informers and the event recorder.
//!
//! [`Informers`] holds one [`Informer`] per resource. All controllers of a process share it: one
//! watch, one cache, many handlers. [`Recorder`] writes Kubernetes Events and counts repeated ones.
//!
//! The cache keeps objects as the bytes that the watch sent, and decodes them on demand (ADR 40).
//! In the API server's process these are the same bytes as in its watch cache. [`list_and_watch`]
//! is the watch without a cache. [`SharedWatch`] is one watch for several parts of a process that
//! each keep only what they need.
//!
//! Invariants:
//! * a cache never regresses: an object is only replaced by a newer resource version, or by a new
//!   list;
//! * a component's own writes are in its cache before it decides again ([`Informer::record`]). So a
//!   controller that counts objects never creates one twice. This requires resource versions that
//!   can be compared as numbers;
//! * an index always matches its cache;
//! * handlers run after the cache has changed, see every change once, and must not block;
//! * handlers see the deletion of an object even if another one has taken its name;
//! * a handler or an index function that panics misses one object, and affects nothing else.
//!
//! Tasks: one per informer, one per recorder. Channels: the recorder's queue is bounded; when it is
//! full, events are dropped. Each reader of a shared watch has a bounded queue; when one is full,
//! the watch waits.

#![forbid(unsafe_code)]
#![cfg_attr(test, allow(clippy::arithmetic_side_effects))]

mod cache;
mod correlator;
mod entry;
mod error;
mod index;
mod informer;
mod informers;
mod lenient;
mod list_watch;
mod names;
mod recorder;
mod shared_watch;

pub use cache::Change;
pub use error::describe;
pub use index::Index;
pub use informer::{Informer, Watchable};
pub use informers::Informers;
pub use lenient::Lenient;
pub use list_watch::{
    ListWatch, RawObject, Representation, WatchEvent, list_and_watch, list_and_watch_within,
};
pub use names::follow_names;
pub use recorder::{EventType, Recorder, reference};
pub use shared_watch::{Events, Feed, SharedWatch, watch};
