//! ReplicaSets and ReplicationControllers: keeps the desired number of pods running. Upstream:
//! `pkg/controller/replicaset`.
//!
//! There are no expectations: the cache contains the controller's own writes before the next
//! reconcile ([`crate::objects`]), so it never creates or deletes a pod twice.

mod kind;
pub(crate) mod plan;
pub(crate) mod rank;
mod run;

pub(crate) use run::run;
