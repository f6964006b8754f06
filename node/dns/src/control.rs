//! The socket at which the daemon reads the server's stats, and flushes its caches (ADR 343).
//!
//! A connection carries one [`Request`] as JSON, and its answer as a line-terminated text. The
//! server may be of another version. If it does not know the request, it closes the connection.

use std::io::{self, Read as _, Write as _};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use skep_telemetry::{Sample, write_metric};
use tokio::net::UnixListener;
use tokio::sync::Semaphore;

use crate::query_log::QueryLogs;
use crate::resolver::Resolver;
use crate::{health, metrics};

const SOCKET_FILE: &str = "stats.sock";
const TIMEOUT: Duration = Duration::from_secs(10);
/// Short, so that a server that hangs does not fail the scrape of the whole node.
const METRICS_TIMEOUT: Duration = Duration::from_secs(2);
const REQUEST_LEN_MAX: u64 = 4_096;
/// The requests that are answered at once. Further ones wait in the socket's backlog.
const REQUESTS_MAX: usize = 4;
/// The cached DNS answers that a node lists at once. If there are more, each namespace gets an
/// equal share of the rows.
#[doc(alias = "limit")]
const CACHE_ROWS_MAX: usize = 32_768;

/// A request to the server.
#[derive(Debug, Serialize, Deserialize)]
pub struct Request {
    /// The data to return, or the action.
    pub verb: Verb,
    /// Limits the request to the pods and the cache of one namespace.
    pub namespace: Option<String>,
}

/// The kinds of requests. The rows are those of [`skep_netreport::dns`], as JSON.
#[derive(Debug, Serialize, Deserialize)]
pub enum Verb {
    /// Totals by pod.
    Pods,
    /// Totals by pod and name.
    Names,
    /// The recent queries after a cursor.
    Queries(u64),
    /// The upstream servers of all namespaces.
    Upstreams,
    /// The cached answers of upstream servers.
    Cache,
    /// Drops those answers, and returns their number.
    Flush,
    /// The metrics of all namespaces, in Prometheus' text format.
    Metrics,
}

/// Sends a request to the server that uses `dir`. Blocks.
///
/// # Errors
/// The server is not running, hangs, or is too old for the request.
pub fn ask(dir: &Path, request: &Request) -> io::Result<String> {
    let absent = || io::Error::other("it is not running, or is being upgraded");
    let mut stream = skep_handover::connect(&dir.join(SOCKET_FILE))?.ok_or_else(absent)?;
    let timeout = match request.verb {
        Verb::Metrics => METRICS_TIMEOUT,
        _ => TIMEOUT,
    };
    set_timeouts(&stream, timeout)?;

    stream.write_all(&serde_json::to_vec(request)?)?;
    // The server reads until the end of the stream.
    stream.shutdown(Shutdown::Write)?;

    let answer = io::read_to_string(stream)?;
    // The server exited while it wrote, or does not know the request.
    if !answer.ends_with('\n') {
        return Err(absent());
    }
    Ok(answer)
}

/// Writes the metrics of the server that uses `dir`. Blocks.
pub fn write_metrics(text: &mut String, dir: &Path) {
    let request = Request {
        verb: Verb::Metrics,
        namespace: None,
    };
    let answer = ask(dir, &request);

    let up = Sample::new("", u8::from(answer.is_ok()).into());
    write_metric(
        text,
        "skep_dns_up",
        "gauge",
        "Whether the node's DNS server responds to the daemon",
        [up],
    );
    text.extend(answer);
}

/// Replaces the predecessor's socket, and answers on other threads, so that no query waits.
///
/// # Errors
/// The socket cannot be created.
pub(crate) fn start(dir: &Path, logs: Arc<QueryLogs>, resolver: Arc<Resolver>) -> io::Result<()> {
    let path = dir.join(SOCKET_FILE);
    let _missing = std::fs::remove_file(&path);
    let listener = UnixListener::bind(path)?;

    let permits = Arc::new(Semaphore::new(REQUESTS_MAX));
    tokio::spawn(async move {
        while let Ok(permit) = Arc::clone(&permits).acquire_owned().await {
            let accepted = listener.accept().await;
            let Ok(stream) = accepted.and_then(|(stream, _)| stream.into_std()) else {
                // There are too many open files.
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            };

            let logs = Arc::clone(&logs);
            let resolver = Arc::clone(&resolver);
            tokio::task::spawn_blocking(move || {
                if let Err(error) = answer(&stream, &logs, &resolver) {
                    tracing::debug!(%error, "failed to answer a request of the daemon");
                }
                drop(permit);
            });
        }
    });
    Ok(())
}

fn answer(mut stream: &UnixStream, logs: &QueryLogs, resolver: &Resolver) -> io::Result<()> {
    stream.set_nonblocking(false)?;
    set_timeouts(stream, TIMEOUT)?;
    let request = io::read_to_string(stream.take(REQUEST_LEN_MAX))?;
    let Request { verb, namespace } = serde_json::from_str(&request)?;

    let namespace = namespace.as_deref();
    let resolvers = resolver.children(namespace);
    let cached = || {
        resolvers
            .iter()
            .filter_map(|it| it.caches())
            .map(|caches| caches.sweep().sum::<usize>())
            .sum::<usize>()
    };

    let text = match verb {
        Verb::Pods => json(logs.of(namespace).iter().filter_map(|log| log.total()))?,
        Verb::Names => json(logs.of(namespace).iter().flat_map(|log| log.names()))?,
        Verb::Queries(after) => json(logs.queries(namespace, after))?,
        Verb::Upstreams => json(health::report())?,
        Verb::Cache => {
            // One namespace's full caches must not push the others out of the list.
            let share = if cached() > CACHE_ROWS_MAX {
                CACHE_ROWS_MAX / resolvers.len()
            } else {
                CACHE_ROWS_MAX
            };
            let rows = resolvers
                .iter()
                .filter_map(|it| Some(it.caches()?.list(&it.namespace, share)));
            json(rows.flatten())?
        }
        Verb::Flush => {
            let entries = cached();
            resolvers.iter().for_each(|it| it.flush());
            tracing::info!(namespace, entries, "DNS cache flushed");
            format!("{entries}\n")
        }
        Verb::Metrics => metrics::encode(&logs.sums(), cached()),
    };
    stream.write_all(text.as_bytes())
}

fn json<T: Serialize>(rows: impl IntoIterator<Item = T>) -> serde_json::Result<String> {
    serde_json::to_string(&Vec::from_iter(rows)).map(|text| text + "\n")
}

fn set_timeouts(stream: &UnixStream, timeout: Duration) -> io::Result<()> {
    stream.set_read_timeout(Some(timeout))?;
    stream.set_write_timeout(Some(timeout))
}
