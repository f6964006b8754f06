//! Jobs: runs pods until enough of them have succeeded. Upstream: `pkg/controller/job`.
//!
//! Each pod has a finalizer, so that it is counted exactly once (KEP-2307). The status first
//! records the UID of a finished pod, then the finalizer is removed, then the UID moves into the
//! counters. Each step depends only on stored state, so the controller may crash after any write.

mod backoff;
mod condition;
mod count;
mod ending;
mod orphan;
mod plan;
mod policy;
mod run;
mod scale;
mod tally;
mod template;

pub(crate) use condition::finished;
pub(crate) use run::run;
