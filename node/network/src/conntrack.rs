//! Removes expired connections, those whose backend is gone, and the counters of deleted Services.
//! Reports a full connection table.

use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::ObjectReference;
use skep_bpf::{CheckedOrphans, Datapath, Error, Metric};
use skep_informer::{EventType, Recorder};
use tokio_util::sync::CancellationToken;

const SWEEP_INTERVAL: Duration = Duration::from_secs(5);
/// The time in which a backend must answer a probe. The next sweep then sees it as missed.
const PROBE_TIMEOUT: Duration = Duration::from_secs(4);
/// Listing the counters of all Services costs more, and few are left over.
const COUNTERS_SWEEP_INTERVAL: Duration = Duration::from_mins(1);
/// Minimum interval between two reports.
const REPORT_INTERVAL: Duration = Duration::from_mins(1);
const ADVICE: &str = "New connections were refused, because the connection table or their sender's share of it is full. \
    Find the sender with `skep net flows --since 10m --verdict dropped`, or raise --conntrack-max.";

/// Sweeps the table until `stop`. `node` gets an Event when connections were refused.
pub(crate) async fn run(
    datapath: Arc<Datapath>,
    recorder: Recorder,
    node: ObjectReference,
    stop: CancellationToken,
) {
    // Refusals from before this daemon's start are not reported.
    let mut reported = refusals(&datapath).unwrap_or(0);
    let mut reported_at = None::<Instant>;
    let mut counters_swept_at = Instant::now();
    while stop
        .run_until_cancelled(tokio::time::sleep(SWEEP_INTERVAL))
        .await
        .is_some()
    {
        let datapath = Arc::clone(&datapath);
        let sweeps_counters = counters_swept_at.elapsed() >= COUNTERS_SWEEP_INTERVAL;
        if sweeps_counters {
            counters_swept_at = Instant::now();
        }
        let sweep = move || {
            reset_orphans(&datapath);
            datapath.sweep_connections(None)?;
            if sweeps_counters {
                datapath.sweep_deleted_services()?;
            }
            refusals(&datapath)
        };
        match tokio::task::spawn_blocking(sweep).await {
            Ok(Ok(refused))
                if refused > reported
                    && reported_at.is_none_or(|at| at.elapsed() > REPORT_INTERVAL) =>
            {
                tracing::warn!(
                    packets = refused - reported,
                    "connection table or a share of it is full; refusing new connections"
                );
                recorder.event(EventType::Warning, node.clone(), "ConntrackFull", ADVICE);
                reported = refused;
                reported_at = Some(Instant::now());
            }
            Ok(Ok(_)) => {}
            Ok(Err(error)) => {
                tracing::warn!(
                    error = &error as &dyn std::error::Error,
                    "failed to remove expired connections"
                );
            }
            // The sweep panicked. The supervisor restarts the loop.
            Err(_) => return,
        }
    }
}

/// A failure is only logged, so that the sweep still runs.
fn reset_orphans(datapath: &Datapath) {
    match datapath.check_orphans(PROBE_TIMEOUT) {
        Ok(CheckedOrphans { reset: 0, .. }) => {}
        Ok(CheckedOrphans { reset, .. }) => {
            tracing::info!(reset, "reset TCP connections whose backend is gone");
        }
        Err(error) => tracing::warn!(
            error = &error as &dyn std::error::Error,
            "failed to check connections to removed backends; they may stay open"
        ),
    }
}

/// The number of packets that were dropped because the table or a share of it was full.
fn refusals(datapath: &Datapath) -> Result<u64, Error> {
    let counters = datapath.inspect().counters()?;
    Ok(counters
        .iter()
        .filter(|row| row.metric == Metric::DropTableFull)
        .map(|row| row.packets)
        .sum())
}
