//! PodDisruptionBudgets: computes how many pods may be evicted. The API server decrements the count
//! with each eviction. Upstream: `pkg/controller/disruption`.

mod plan;
mod run;

pub(crate) use run::run;
