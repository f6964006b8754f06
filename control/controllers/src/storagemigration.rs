//! Carries out StorageVersionMigrations (KEP-4192, ADR 307). Upstream:
//! `pkg/controller/storageversionmigrator`.
//!
//! The keys are resources, as `plural.group`, so the migrations of one resource take turns.

mod plan;
mod run;

pub(crate) use run::run;
