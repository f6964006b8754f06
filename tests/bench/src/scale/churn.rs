//! Pod writes, and pod replacements at rising rates.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::Result;
use futures::future::try_join_all;
use http::Method;
use serde_json::{Value, json};
use skep_benchmark::Unit;
use tokio::task::JoinSet;

use super::{Run, node, revision_of};
use crate::api::{PODS, pod_spec};
use crate::report::percentile_ms;

/// The duration of each measurement.
const STEP: Duration = Duration::from_secs(10);
/// A rate is sustained if the 99th percentile from a commit to the last node is below this, and if
/// all its replacements are done within [`LATE`] of its end.
const P99_MAX_MS: f64 = 2_000.0;
const LATE: Duration = Duration::from_secs(3);
const SAMPLE_INTERVAL: Duration = Duration::from_millis(20);
/// The lowest rate that is tried, in replacements a second.
const LOW_RATE: f64 = 0.5;

/// Pod `n` is replaced by pod `n + pods`, of the same Service.
pub(super) struct Churn {
    pods: usize,
    services: usize,
    nodes: usize,
    replaced: usize,
}

/// The results of one rate.
struct Step {
    rate: f64,
    p99_ms: f64,
    is_sustained: bool,
    /// For each replacement: bytes to all nodes, and seconds of the real node's CPU beyond idle.
    bytes: f64,
    node_cpu: f64,
    slowest_lease: Duration,
}

impl Churn {
    pub(super) fn new(pods: usize, services: usize, nodes: usize) -> Self {
        Self { pods, services, nodes, replaced: 0 }
    }

    pub(super) fn pod(&self, number: usize) -> Value {
        let app = format!("app-{}", number % self.pods % self.services);
        let mut spec = pod_spec();
        spec["nodeName"] = node::name((number / self.services + number) % self.nodes).into();
        let labels = json!({"app": app, "pod-template-hash": "5d9c8b7f66"});
        json!({"metadata": {"name": format!("pod-{number}"), "labels": labels}, "spec": spec})
    }

    pub(super) async fn measure(&mut self, run: &mut Run) -> Result<()> {
        // The connection has been idle while the nodes connected.
        run.admin = run.endpoint.connect().await?;
        let before = run.cpu()?;
        tokio::time::sleep(STEP).await;
        let after = run.cpu()?;
        let idle = [0, 1].map(|at| (after[at] - before[at]) / STEP.as_secs_f64());
        run.row("server_idle_cores", Unit::Ratio, idle[0]);
        self.write_pods(run, idle).await?;

        let (mut best, mut failed) = (None::<Step>, None::<f64>);
        let mut rate = if run.shared.has_stream { 32.0 * LOW_RATE } else { LOW_RATE };
        // Doubles until a rate fails, and then halves the interval twice.
        let mut refinements = 0;
        while refinements <= 2 && rate >= LOW_RATE {
            let step = self.step(run, rate, idle[1]).await?;
            run.progress(&format!("{rate} a second: p99 {:.0} ms, sustained: {}", step.p99_ms, step.is_sustained));
            if step.is_sustained {
                best = Some(step);
            } else {
                failed = Some(rate);
            }
            refinements += usize::from(failed.is_some());
            rate = failed.map_or(2.0 * rate, |failed| (failed + best.as_ref().map_or(0.0, |best| best.rate)) / 2.0);
        }
        let Some(best) = best else {
            run.row("replacement_rate", Unit::PerSecond, 0.0);
            return Ok(());
        };
        run.row("replacement_rate", Unit::PerSecond, best.rate);
        run.row("replacement_p99", Unit::Milliseconds, best.p99_ms);
        run.row("replacement_bytes", Unit::Mebibytes, best.bytes / crate::MIB);
        run.row("replacement_node_cpu", Unit::Microseconds, best.node_cpu * 1e6);
        run.row("replacement_lease_max", Unit::Milliseconds, best.slowest_lease.as_secs_f64() * 1e3);
        Ok(())
    }

    /// Writes an annotation, which changes no endpoint.
    async fn write_pods(&self, run: &Run, idle: [f64; 2]) -> Result<()> {
        let (before, began) = (run.cpu()?, Instant::now());
        let write = |first: usize| async move {
            let (mut admin, mut count) = (run.admin.clone(), 0);
            while began.elapsed() < STEP {
                let path = format!("{PODS}/pod-{}", (first + 8 * count) % self.pods);
                let patch = json!({"metadata": {"annotations": {"example.com/round": format!("{first}-{count}")}}});
                let revision = revision_of(&admin.json(Method::PATCH, &path, &patch).await?)?;
                count += 1;
                // Watches would fall behind until the server ends them.
                if !run.shared.has_stream {
                    run.until("a write", || run.shared.floor(&run.nodes) >= revision).await?;
                }
            }
            anyhow::Ok(count)
        };
        let writes: usize = try_join_all((0..8).map(write)).await?.into_iter().sum();
        let (after, took) = (run.cpu()?, began.elapsed().as_secs_f64());
        for (at, metric) in ["pod_write_cpu", "pod_write_node_cpu"].into_iter().enumerate() {
            run.row(
                metric,
                Unit::Microseconds,
                (after[at] - before[at] - idle[at] * took).max(0.0) * 1e6 / writes as f64,
            );
        }
        Ok(())
    }

    /// Replaces pods at a fixed rate, whether or not the server keeps up. The latency is from the
    /// sending of a deletion until the last node has its revision. In the network stream, that is
    /// only when the EndpointSlice has changed too.
    async fn step(&mut self, run: &Run, rate: f64, idle_node: f64) -> Result<Step> {
        let count = (rate * STEP.as_secs_f64()) as usize;
        let (cpu, bytes, began) = (run.cpu()?[1], run.shared.bytes.load(Ordering::Relaxed), Instant::now());
        let (mut requests, mut commits, mut floors) = (JoinSet::new(), Vec::new(), Vec::new());
        let (first, last) = (self.replaced, self.replaced + count);
        run.shared.take_slowest_lease();
        loop {
            let shared = &run.shared;
            let started = shared.started.load(Ordering::Relaxed);
            // A pod is replaced only after it has started.
            let due = (first + (began.elapsed().as_secs_f64() * rate) as usize + 1)
                .min(last)
                .min(started.saturating_sub(self.pods / 2));
            for number in self.replaced..due {
                let (mut admin, new) = (run.admin.clone(), self.pod(number + self.pods));
                requests.spawn(async move {
                    admin.json(Method::POST, PODS, &new).await?;
                    let sent = Instant::now();
                    let deleted = admin.json(Method::DELETE, &format!("{PODS}/pod-{number}"), &Value::Null).await?;
                    anyhow::Ok((sent, revision_of(&deleted)?))
                });
            }
            self.replaced = self.replaced.max(due);
            while let Some(commit) = requests.try_join_next() {
                commits.push(commit??);
            }
            let floor = shared.floor(&run.nodes);
            floors.push((Instant::now(), floor));
            let is_done = shared.ended.load(Ordering::Relaxed) >= last && started >= self.pods + last;
            if is_done && requests.is_empty() && commits.iter().all(|(_, revision)| *revision <= floor) {
                break;
            }
            anyhow::ensure!(began.elapsed() < super::WITHIN, "timed out waiting for the replacements");
            tokio::time::sleep(SAMPLE_INTERVAL).await;
        }
        let took = began.elapsed();
        let arrival = |revision| floors[floors.partition_point(|(_, floor)| *floor < revision)].0;
        let mut latencies: Vec<Duration> = commits.iter().map(|(sent, revision)| arrival(*revision) - *sent).collect();
        let p99_ms = percentile_ms(&mut latencies, 0.99);
        // The last changes of the slices are still on their way.
        tokio::time::sleep(Duration::from_secs(1)).await;
        Ok(Step {
            rate,
            p99_ms,
            is_sustained: p99_ms < P99_MAX_MS && took < STEP + LATE,
            bytes: (run.shared.bytes.load(Ordering::Relaxed) - bytes) as f64 / count as f64,
            node_cpu: (run.cpu()?[1] - cpu - idle_node * began.elapsed().as_secs_f64()).max(0.0) / count as f64,
            slowest_lease: run.shared.take_slowest_lease(),
        })
    }
}
