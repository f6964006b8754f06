//! Recalculates the usage of quotas when objects are deleted. Upstream:
//! `pkg/controller/resourcequota`.
//!
//! The API server charges a quota with each write, so this controller only has to release. A
//! measurement is valid only if nothing was charged meanwhile: the quota is read first, then the
//! objects, and the status update fails with a conflict if the quota has changed.

mod monitor;
mod plan;
mod run;

pub(crate) use run::run;
