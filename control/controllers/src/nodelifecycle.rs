//! Nodes that stop reporting: their conditions and taints, and the eviction of their pods.
//! Upstream: `pkg/controller/nodelifecycle`.

mod plan;
mod run;
mod taint_eviction;
mod zone;

pub(crate) use run::run;
