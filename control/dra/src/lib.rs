//! Chooses the devices of ResourceClaims (KEP-4381).
//!
//! An [`Inventory`] has the cluster's DeviceClasses, the devices of its ResourceSlices, and what
//! claims have taken of them. It is updated by what changes. An [`Allocator`] has the claims of one
//! pod, and finds devices for all of them on a node.
//!
//! Invariants: an answer for one node looks only at the pools of that node and those of several
//! nodes. The same input gives the same devices. A search has a limit of steps.

#![forbid(unsafe_code)]

mod allocator;
mod capacity;
mod inventory;
mod pool;
mod request;
mod result;
mod search;
mod taint;
#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;

pub use allocator::{Allocator, Error};
pub use inventory::Inventory;
pub use taint::tolerates;
