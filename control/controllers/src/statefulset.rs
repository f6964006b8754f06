//! StatefulSets: pods with fixed names, each with its own claims. Upstream:
//! `pkg/controller/statefulset`.
//!
//! Unlike upstream, a pod that cannot run does not block the update that would fix it.

mod claims;
mod plan;
mod pods;
mod rollout;
mod run;
mod status;

pub(crate) use run::run;
