//! Carries out StorageVersionMigrations (KEP-4192). Upstream:
//! `pkg/controller/storageversionmigrator`.
//!
//! The keys are resources, as `plural.group`, so the migrations of one resource take turns. Objects
//! get an empty patch, because upstream's server-side apply needs the permission to create any
//! object.

mod plan;
mod run;

pub(crate) use run::run;
