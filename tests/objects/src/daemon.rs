//! Watches the daemon from outside: its process, its memory and its log.

use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use http::Method;
use serde::Serialize;
use skep_testkit::cluster::{Cluster, log_path, log_tail};
use tokio_util::sync::CancellationToken;

use crate::api::Api;

/// The daemon's resident memory may be this much, plus [`MEMORY_PER_STORED_BYTE`] times the largest
/// size that the store has had.
pub const MEMORY_BASE_MIB: u64 = 1024;
/// See [`MEMORY_BASE_MIB`].
pub const MEMORY_PER_STORED_BYTE: u64 = 4;
/// The daemon is killed at this size, whatever the store holds.
pub(crate) const MEMORY_LIMIT_MIB: u64 = 6 << 10;
/// Log lines that show a bug.
const BUGS: [&str; 2] = ["panicked", "task ended unexpectedly"];

/// The highest memory use of a run.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct Memory {
    /// The resident memory of the process that is both server and node.
    pub resident_mib: u64,
    /// `apiserver_storage_size_bytes`: the objects, and their history since the last compaction.
    pub stored_mib: u64,
}

/// Returns at `stop`, or fails when the daemon exits, panics or uses too much memory.
pub(crate) async fn watch(
    cluster: &Cluster,
    name: &str,
    admin: &Api,
    stop: &CancellationToken,
) -> Result<Memory> {
    let stored_mib = std::cell::Cell::new(0);
    let store = async {
        loop {
            stored_mib.set(
                stored_mib
                    .get()
                    .max(stored_bytes(admin).await.unwrap_or(0) >> 20),
            );
            tokio::time::sleep(Duration::from_secs(3)).await;
        }
    };
    let process = async {
        let mut log = BufReader::new(File::open(log_path(name))?);
        let mut resident_mib = 0;
        loop {
            let is_last = stop
                .run_until_cancelled(tokio::time::sleep(Duration::from_millis(50)))
                .await
                .is_none();
            let now_mib = cluster
                .rss_mib()
                .with_context(|| format!("the daemon has exited; {}", log_tail(name)))?;
            resident_mib = resident_mib.max(now_mib);
            let memory = Memory {
                resident_mib,
                stored_mib: stored_mib.get(),
            };
            let allowed_mib = (MEMORY_BASE_MIB + MEMORY_PER_STORED_BYTE * memory.stored_mib)
                .min(MEMORY_LIMIT_MIB);
            ensure!(
                now_mib <= allowed_mib,
                "the daemon uses more than {allowed_mib} MiB: {memory:?}"
            );
            for line in (&mut log).split(b'\n') {
                check_line(&String::from_utf8_lossy(&line?))?;
            }
            if is_last {
                return Ok(memory);
            }
        }
    };
    tokio::select! {
        memory = process => memory,
        never = store => never,
    }
}

/// Fails if a line of the daemon's log shows a bug.
pub(crate) fn check_line(line: &str) -> Result<()> {
    ensure!(
        !BUGS.iter().any(|bug| line.contains(bug)),
        "the daemon logged: {line:.1000}"
    );
    Ok(())
}

async fn stored_bytes(admin: &Api) -> Option<u64> {
    let metrics = admin
        .send(Method::GET, "/metrics", "text/plain", Vec::new())
        .await
        .ok()?
        .into_body();
    let metrics = String::from_utf8_lossy(&metrics);
    let line = metrics
        .lines()
        .find(|line| line.starts_with("apiserver_storage_size_bytes"))?;
    line.rsplit(' ')
        .next()?
        .parse::<f64>()
        .ok()
        .map(|bytes| bytes as u64)
}
