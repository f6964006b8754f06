//! Allocates devices to ResourceClaims (KEP-4381), like
//! `k8s.io/dynamic-resource-allocation/structured`.
//!
//! An [`Inventory`] holds the cluster's DeviceClasses, the devices of its ResourceSlices, their
//! allocations, and the DeviceTaintRules. It is updated incrementally. An [`Allocator`] holds the
//! claims of one pod, and finds devices for all of them on a node.
//!
//! Invariants: allocation for a node reads only that node's pools and the multi-node pools. The
//! same input gives the same devices. A search has a step limit, and all searches of an allocator
//! share one budget.

#![forbid(unsafe_code)]

mod allocator;
mod budget;
mod capacity;
mod inventory;
mod pool;
mod request;
mod result;
mod search;
mod selector;
mod taint;
#[cfg(test)]
mod tests;

pub use allocator::{Allocator, Error};
pub use inventory::Inventory;
pub use taint::{rule_pool, selects, tolerates};
