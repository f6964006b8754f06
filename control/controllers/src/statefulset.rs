//! StatefulSets: pods with fixed names, each with its own claims.
//!
//! Unlike in upstream, a pod that cannot run does not hold up the update that would repair it.

mod claims;
mod plan;
mod pods;
mod rollout;
mod run;
mod status;

pub(crate) use run::run;
