//! Backups of a store: snapshots on a [`Schedule`], of which the newest are kept.
//!
//! [`run`] is the entry. It works with any store that speaks etcd's protocol, and asks one member.
//! If each member has a schedule, only the leader's does something.
//!
//! Invariants:
//! * A backup has its name only when it is complete and its hash was checked.
//! * Old backups are removed only after a new one was stored.

#![forbid(unsafe_code)]

mod place;
mod s3;

use std::path::PathBuf;
use std::time::Duration;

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
    /// Where they are kept.
    pub place: Place,
    /// The time between two backups.
    pub interval: Duration,
    /// How many are kept.
    pub keep: usize,
    /// A directory with space for one, before it is stored.
    pub scratch: PathBuf,
}

/// Why a backup failed.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum BackupError {
    /// The store did not answer, or the snapshot was damaged.
    #[error("cannot save a snapshot")]
    Snapshot(#[source] std::io::Error),
    /// The place cannot be read or written.
    #[error("cannot use {place}")]
    Place {
        /// The directory or bucket.
        place: String,
        /// The cause.
        #[source]
        source: std::io::Error,
    },
}

/// Makes backups until `stop`. After a start, the next one is due when the newest is old enough.
pub async fn run(member: Channel, schedule: Schedule, stop: CancellationToken) {
    stop.run_until_cancelled(async {
        loop {
            let wait = match next(&member, &schedule).await {
                Ok(wait) => wait,
                Err(error) => {
                    let cause = std::error::Error::source(&error).map(ToString::to_string);
                    tracing::error!(%error, cause, "the store has no new backup");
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
    let newest = schedule.place.names().await?.into_iter().filter_map(|name| made_at(&name)).max();
    let age = newest.map(|at| Timestamp::now().duration_since(at).unsigned_abs());
    if let Some(left) = age.and_then(|age| schedule.interval.checked_sub(age)).filter(|left| !left.is_zero()) {
        return Ok(left);
    }
    let name = save(member, schedule).await?;
    tracing::info!(name, place = %schedule.place, "the store was backed up");
    Ok(schedule.interval)
}

async fn leads(member: &Channel) -> Result<bool, BackupError> {
    let status = MaintenanceClient::new(member.clone()).status(StatusRequest {}).await;
    let status = status.map_err(|status| BackupError::Snapshot(std::io::Error::other(status.message().to_owned())))?;
    let status = status.into_inner();
    Ok(status.header.is_some_and(|header| header.member_id == status.leader))
}

/// Makes a backup now, and removes those that are too many. Returns its name.
///
/// # Errors
/// The store or the place does not answer.
pub async fn save(member: &Channel, schedule: &Schedule) -> Result<String, BackupError> {
    // Without fractions of a second, which do not always have the same length.
    let now = Timestamp::from_second(Timestamp::now().as_second()).unwrap_or_default();
    let name = format!("{PREFIX}{now}{SUFFIX}");
    let path = schedule.scratch.join(&name);
    skep_etcd::snapshot::save(member.clone(), &path).await.map_err(BackupError::Snapshot)?;
    let stored = schedule.place.put(&name, &path).await;
    // Moved, if the place is a directory on the same disk.
    let _ = tokio::fs::remove_file(&path).await;
    stored?;
    let mut names = schedule.place.names().await?;
    names.retain(|name| made_at(name).is_some());
    names.sort();
    let surplus = names.len().saturating_sub(schedule.keep.max(1));
    for old in names.drain(..surplus) {
        schedule.place.remove(&old).await?;
    }
    Ok(name)
}

/// The time in the name of a backup. `None` for files of others.
fn made_at(name: &str) -> Option<Timestamp> {
    name.strip_prefix(PREFIX)?.strip_suffix(SUFFIX)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::made_at;

    #[test]
    fn files_of_others_are_no_backups() {
        assert!(made_at("store-2026-01-31T06:00:00Z.snapshot").is_some());
        for other in ["store-.snapshot", "notes.txt", "store-2026-01-31T06:00:00Z.snapshot.part"] {
            assert_eq!(made_at(other), None);
        }
    }
}
