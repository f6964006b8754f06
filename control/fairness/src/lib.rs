//! API priority and fairness (KEP-1040): request classification and fair queueing.
//!
//! [`Schemas`] finds the [`Flow`] of a request. [`Levels`] has the seats of each priority level and
//! the requests that wait for one.
//!
//! Invariants:
//! * A level always gets the seats that it does not lend, whatever the others do.
//! * Flows of a level take turns by the time that their requests have used, so a noisy one delays
//!   only itself.
//! * Nothing here reads a clock or a random source.

#![forbid(unsafe_code)]

mod levels;
mod schemas;

pub use levels::{Levels, Refusal, Ticket};
pub use schemas::{Flow, Schemas};
