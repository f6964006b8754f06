//! The node's part in scaling Services to zero.
//!
//! The service loop keeps the [`Sleepers`]. `activity` measures the use of their local pods, and
//! `report` tells the controller. `waiting` keeps their new connections while they sleep.

pub(crate) mod activity;
mod herd;
mod queue;
pub(crate) mod report;
mod sleepers;
pub(crate) mod waiting;
mod waker;

pub(crate) use self::sleepers::{SleeperTracker, Sleepers};
