//! CronJobs: creates Jobs on a schedule. Upstream: `pkg/controller/cronjob`.
//!
//! A Job's name and an annotation contain its scheduled time. No scheduled time can therefore start
//! two Jobs, and the status can be rebuilt from the Jobs after a crash.

mod plan;
mod run;

pub(crate) use run::run;
