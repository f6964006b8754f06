//! Scales the workloads of idle Services to zero, and back when a connection waits (ADR 354).
//!
//! All state is in the Services' conditions and the workload's replicas, so another server can take
//! over between any two writes.

mod health;
mod plan;
mod poll;
mod run;
#[cfg(test)]
mod tests;

pub(crate) use run::run;
