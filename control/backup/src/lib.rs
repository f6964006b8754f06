//! Backups of a store: snapshots on a [`Schedule`], of which the newest are kept.
//!
//! [`run`] is the entry point. It works with any store that speaks etcd's protocol, and asks one
//! member. If each member has a schedule, only the leader takes backups.
//!
//! Invariants:
//! * A backup gets its final name only when it is complete and its hash was checked.
//! * Old backups are removed only after a new one was stored.

#![forbid(unsafe_code)]

mod place;
mod s3;

use std::path::PathBuf;
use std::time::Duration;

use futures::future::BoxFuture;
use jiff::Timestamp;
use skep_etcd::etcdserverpb::StatusRequest;
use skep_etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use thiserror::Error;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

pub use self::place::Place;

/// How long to wait after a failure.
const RETRY: Duration = Duration::from_secs(60);
/// Names contain the time, so they sort by age: `store-2026-01-31T06:00:00Z.snapshot`.
const PREFIX: &str = "store-";
const SUFFIX: &str = ".snapshot";

/// When and where backups are made.
#[derive(Clone, Debug)]
pub struct Schedule {
    /// The destination.
    pub place: Place,
    /// The interval between backups.
    pub interval: Duration,
    /// The number of backups to keep.
    pub keep: usize,
    /// A staging directory with space for one backup.
    pub scratch: PathBuf,
}

/// Why a backup failed.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum BackupError {
    /// The store did not respond, or the snapshot was corrupt.
    #[error("failed to save snapshot")]
    Snapshot(#[source] std::io::Error),
    /// The destination cannot be read or written.
    #[error("failed to access {place}")]
    Place {
        /// The directory or bucket.
        place: String,
        /// The cause.
        source: std::io::Error,
    },
}

/// Takes backups until `stop`. After a start, the next one is due when the newest is old enough.
#[inline(never)]
pub fn run(member: Channel, schedule: Schedule, stop: CancellationToken) -> BoxFuture<'static, ()> {
    // Boxed, so that it is compiled in this crate (ADR 361).
    Box::pin(run_unboxed(member, schedule, stop))
}

async fn run_unboxed(member: Channel, schedule: Schedule, stop: CancellationToken) {
    stop.run_until_cancelled(async {
        loop {
            let wait = match next(&member, &schedule).await {
                Ok(wait) => wait,
                Err(error) => {
                    let cause = std::error::Error::source(&error).map(ToString::to_string);
                    tracing::error!(%error, cause, "backup failed");
                    RETRY
                }
            };
            tokio::time::sleep(wait).await;
        }
    })
    .await;
}

/// Makes a backup if one is due. Returns the time until the next one.
async fn next(member: &Channel, schedule: &Schedule) -> Result<Duration, BackupError> {
    if !leads(member).await? {
        return Ok(RETRY.min(schedule.interval));
    }
    let newest = schedule
        .place
        .names()
        .await?
        .into_iter()
        .filter_map(|name| made_at(&name))
        .max();
    let age = newest.map(|at| skep_wallclock::now().duration_since(at).unsigned_abs());
    if let Some(left) = age
        .and_then(|age| schedule.interval.checked_sub(age))
        .filter(|left| !left.is_zero())
    {
        return Ok(left);
    }
    let name = save(member, schedule).await?;
    tracing::info!(name, place = %schedule.place, "backup completed");
    Ok(schedule.interval)
}

async fn leads(member: &Channel) -> Result<bool, BackupError> {
    let status = MaintenanceClient::new(member.clone())
        .status(StatusRequest {})
        .await;
    let status = status.map_err(|status| {
        BackupError::Snapshot(std::io::Error::other(status.message().to_owned()))
    })?;
    let status = status.into_inner();
    Ok(status
        .header
        .is_some_and(|header| header.member_id == status.leader))
}

/// Takes a backup now and prunes old ones. Returns its name.
///
/// # Errors
/// The snapshot fails, or the destination cannot be read or written.
pub async fn save(member: &Channel, schedule: &Schedule) -> Result<String, BackupError> {
    // Without fractions of a second, which do not always have the same length.
    let now = Timestamp::from_second(skep_wallclock::now().as_second()).unwrap_or_default();
    let name = format!("{PREFIX}{now}{SUFFIX}");
    let path = schedule.scratch.join(&name);
    skep_etcd::snapshot::save(member.clone(), &path)
        .await
        .map_err(BackupError::Snapshot)?;
    let stored = schedule.place.put(&name, &path).await;
    // The file is moved if the destination is a directory on the same disk.
    let _ = tokio::fs::remove_file(&path).await;
    stored?;
    let mut names = schedule.place.names().await?;
    // The new backup always stays, even if a wrong clock has dated others later.
    names.retain(|other| *other != name && made_at(other).is_some());
    names.sort();
    let surplus = names.len().saturating_sub(schedule.keep.saturating_sub(1));
    for old in names.drain(..surplus) {
        schedule.place.remove(&old).await?;
    }
    Ok(name)
}

/// The timestamp in a backup's name. `None` for other files.
fn made_at(name: &str) -> Option<Timestamp> {
    name.strip_prefix(PREFIX)?
        .strip_suffix(SUFFIX)?
        .parse()
        .ok()
}

#[cfg(test)]
mod tests {
    use super::made_at;

    #[test]
    fn other_files_are_not_backups() {
        assert!(made_at("store-2026-01-31T06:00:00Z.snapshot").is_some());
        for other in [
            "store-.snapshot",
            "notes.txt",
            "store-2026-01-31T06:00:00Z.snapshot.part",
        ] {
            assert_eq!(made_at(other), None);
        }
    }
}
