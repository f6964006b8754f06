//! Deployments: rolling updates and recreation of pods. Upstream: `pkg/controller/deployment`.
//!
//! Each reconcile does one step of a rollout. It scales up the new ReplicaSet; if that is not
//! possible, it scales down old ones; if nothing is left to scale, it deletes old ReplicaSets. Each
//! change triggers the next reconcile.

mod annotations;
mod conditions;
mod hash;
mod plan;
mod proportional;
mod replica_sets;
mod rollout;
mod run;
mod settings;
mod status;

pub(crate) use annotations::{DESIRED_REPLICAS, MAX_REPLICAS};
pub(crate) use hash::POD_TEMPLATE_HASH;
pub(crate) use run::run;
pub(crate) use settings::scaled_value;
