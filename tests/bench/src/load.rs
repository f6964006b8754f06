//! Sends many requests over many connections, one at a time on each.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::Result;
use bytes::Bytes;
use http::Method;

use crate::connection::Connection;
use crate::server::Measured;

/// The cost of many requests.
pub(crate) struct LoadResult {
    /// The duration of each request.
    pub each: Vec<Duration>,
    /// The time from the first to the last.
    pub all: Duration,
    /// The server's CPU time.
    pub cpu: Duration,
}

impl LoadResult {
    /// Requests per second.
    pub(crate) fn rate(&self) -> f64 {
        self.each.len() as f64 / self.all.as_secs_f64()
    }
}

/// A percentile in milliseconds.
pub(crate) fn percentile_ms(times: &mut [Duration], share: f64) -> f64 {
    times.sort_unstable();
    let at = (times.len() as f64 * share) as usize;
    times
        .get(at.min(times.len().saturating_sub(1)))
        .map_or(0.0, Duration::as_secs_f64)
        * 1e3
}

/// Sends the requests with these numbers, the last one excluded.
pub(crate) async fn run(
    server: &dyn Measured,
    connections: &[Connection],
    numbers: (usize, usize),
    request: impl Fn(usize) -> (Method, String, Bytes) + Send + Sync + 'static,
) -> Result<LoadResult> {
    let send = move |mut connection: Connection, number| {
        let (method, path, body) = request(number);
        async move {
            connection
                .send(method, &path, body)
                .await
                .map(|_| connection)
        }
    };
    run_with(server, connections.iter().cloned(), numbers, send).await
}

/// The same with any kind of client. `send` gives the client back when it has its answer.
pub(crate) async fn run_with<C: Send + 'static, F: Future<Output = Result<C>> + Send>(
    server: &dyn Measured,
    clients: impl Iterator<Item = C>,
    (from, to): (usize, usize),
    send: impl Fn(C, usize) -> F + Send + Sync + 'static,
) -> Result<LoadResult> {
    let next = Arc::new(AtomicUsize::new(from));
    let send = Arc::new(send);
    let began = Instant::now();
    let cpu = server.cpu()?;
    let tasks = clients.map(|mut client| {
        let next = Arc::clone(&next);
        let send = Arc::clone(&send);
        tokio::spawn(async move {
            let mut each = Vec::new();
            loop {
                let number = next.fetch_add(1, Ordering::Relaxed);
                if number >= to {
                    return anyhow::Ok(each);
                }
                let answered = send(client, number);
                let sent = Instant::now();
                client = answered.await?;
                each.push(sent.elapsed());
            }
        })
    });
    let mut each = Vec::with_capacity(to - from);
    for task in tasks.collect::<Vec<_>>() {
        each.extend(task.await??);
    }
    Ok(LoadResult {
        each,
        all: began.elapsed(),
        cpu: server.cpu()? - cpu,
    })
}
