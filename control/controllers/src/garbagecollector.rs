//! Garbage collection by owner references, for every resource that the API serves. Upstream:
//! `pkg/controller/garbagecollector`.
//!
//! Metadata watches fill a graph of all objects. An object is deleted when none of its owners
//! exists. An owner in foreground deletion waits for its blocking dependents. In orphan deletion,
//! the dependents' owner references are removed first.

mod graph;
mod monitors;
mod plan;
mod run;

pub(crate) use monitors::deletable_resources;
pub(crate) use run::run;
