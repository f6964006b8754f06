//! DaemonSets: one pod on each node that they select. Upstream: `pkg/controller/daemon`.

mod plan;
mod pods;
mod rollout;
mod run;
mod status;

pub(crate) use run::run;
