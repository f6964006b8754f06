//! Scrapes the nodes' metrics periodically, as long as clients request them.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::{StreamExt, stream};
use jiff::Timestamp;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::reading::Reading;
use super::series::{NodeSeries, Rate};
use crate::cache::Cache;
use crate::object::Served;
use crate::resource::KubeletClient;
use crate::response::status::ApiError;

/// The scrape interval, as in metrics-server.
const PERIOD: Duration = Duration::from_secs(15);

/// The delay before the second scrape. The first request waits for it.
const FIRST_PERIOD: Duration = Duration::from_secs(1);

/// How long scraping continues after the last request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);

/// How many nodes are scraped at once.
const CONCURRENCY: usize = 32;

const PATH: &str = "/metrics/resource";

/// The usage in the last interval.
#[derive(Debug, Default)]
pub(crate) struct Usage {
    /// By name.
    pub nodes: HashMap<String, Rate>,
    /// The containers of each pod, by the pod's key.
    pub pods: HashMap<String, Vec<(String, Rate)>>,
}

/// Scrapes all nodes. Its task runs only while there are requests.
pub(crate) struct Sampler {
    kubelet: KubeletClient,
    cache: Arc<Cache>,
    nodes: Served,
    /// The time of the last request. `None` while there is no task.
    asked: Mutex<Option<Instant>>,
    latest: watch::Sender<Option<Arc<Usage>>>,
    stop: CancellationToken,
}

impl Sampler {
    pub(crate) fn new(
        kubelet: KubeletClient,
        cache: &Arc<Cache>,
        nodes: Served,
        stop: &CancellationToken,
    ) -> Self {
        let (latest, _) = watch::channel(None);
        Self {
            kubelet,
            cache: Arc::clone(cache),
            nodes,
            asked: Mutex::default(),
            latest,
            stop: stop.clone(),
        }
    }

    /// The latest usage. The first request after a pause waits for two scrapes.
    pub(crate) async fn usage(self: &Arc<Self>) -> Result<Arc<Usage>, ApiError> {
        let mut latest = self.latest.subscribe();
        let is_running = self.asked.lock().replace(Instant::now()).is_some();
        if !is_running {
            let sampler = Arc::clone(self);
            crate::task::spawn("resource-metrics", &self.stop, move || {
                Arc::clone(&sampler).run()
            });
        }
        let usage = latest
            .wait_for(Option::is_some)
            .await
            .ok()
            .and_then(|usage| usage.clone());
        usage.ok_or_else(|| ApiError::unavailable("the server is stopping"))
    }

    async fn run(self: Arc<Self>) {
        let mut series = self.read(HashMap::new()).await;
        let mut wait = FIRST_PERIOD;
        loop {
            tokio::time::sleep(wait).await;
            series = self.read(series).await;
            let mut usage = Usage::default();
            for (name, node) in &series {
                usage
                    .nodes
                    .extend(node.node().map(|rate| (name.clone(), rate)));
                usage.pods.extend(node.pods());
            }
            self.latest.send_replace(Some(Arc::new(usage)));
            wait = PERIOD;
            let mut asked = self.asked.lock();
            if asked.is_none_or(|at| at.elapsed() > IDLE_TIMEOUT) {
                *asked = None;
                self.latest.send_replace(None);
                return;
            }
        }
    }

    /// Scrapes all nodes, skipping those that do not respond.
    async fn read(&self, mut previous: HashMap<String, NodeSeries>) -> HashMap<String, NodeSeries> {
        let nodes = self.cache.list(&self.nodes, "").items;
        let readings = stream::iter(nodes).map(async |node| {
            let text = self.kubelet.read(&self.nodes, &node, PATH).await;
            let reading = text.map(|text| Reading::parse(&text, Timestamp::now().as_millisecond()));
            (node.key.to_string(), reading)
        });
        let readings: Vec<_> = readings.buffer_unordered(CONCURRENCY).collect().await;
        let mut now = HashMap::with_capacity(readings.len());
        for (name, reading) in readings {
            match reading {
                Ok(reading) => {
                    let series = NodeSeries::next(previous.remove(&name).as_ref(), reading);
                    now.insert(name, series);
                }
                Err(error) => tracing::debug!(node = name, error, "failed to scrape node metrics"),
            }
        }
        now
    }
}
