//! Scales the workloads of idle Services to zero, and back when a connection waits (ADR 354, 411).
//!
//! All state is in the Services' conditions, the workload and the nodes' reports, so another server
//! can take over between any two writes. `addon` does what Skep's API server does, in a cluster
//! that has another.

mod addon;
mod health;
mod member;
mod plan;
mod reports;
mod run;
#[cfg(test)]
mod tests;
mod workload;

pub use addon::ScaleToZeroAddon;
pub(crate) use run::run;
