//! The nodes' flow events and byte counters, shared by all viewers of the map.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures::{AsyncBufRead, AsyncBufReadExt as _, AsyncReadExt as _};
use http::Request;
use kube::Client;
use parking_lot::{Mutex, MutexGuard};
use serde_json::Value;
use tokio::task::{AbortHandle, JoinSet};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::flow::{Flow, NodeNames, Pair};
use super::graph::Graph;
use crate::api::kernel_path;
use crate::kind::NODES;

/// The retry interval for a node that did not respond.
const RETRY: Duration = Duration::from_secs(5);

/// How often the list of nodes is read.
const REFRESH: Duration = Duration::from_secs(30);

/// The maximum length of a flow line.
const LINE_LEN_MAX: u64 = 64 << 10;

/// How often the byte counters of each node are read.
const MEASURE: Duration = Duration::from_secs(5);

/// The bytes of a node's counters that the dashboard reads. A longer answer is ignored.
#[doc(alias = "limit")]
const PAIRS_LEN_MAX: u64 = 4 << 20;

/// Streams flows from the nodes while the map has a viewer.
pub(crate) struct FlowCollector {
    client: Client,
    stop: CancellationToken,
    current: Mutex<Weak<Traffic>>,
}

/// The connections of the last minute. The nodes are followed until the last viewer drops it.
pub(crate) struct Traffic {
    seen: Mutex<Seen>,
    _stop: DropGuard,
}

#[derive(Default)]
pub(crate) struct Seen {
    pub graph: Graph,
    /// Errors by node.
    pub problems: BTreeMap<String, String>,
    nodes: NodeNames,
}

impl FlowCollector {
    pub(crate) fn new(client: &Client, stop: &CancellationToken) -> Self {
        Self {
            client: client.clone(),
            stop: stop.clone(),
            current: Mutex::default(),
        }
    }

    /// The traffic, for a user who may get `nodes/proxy`.
    pub(crate) fn watch(&self) -> Arc<Traffic> {
        let mut current = self.current.lock();
        if let Some(traffic) = current.upgrade() {
            return traffic;
        }
        let stop = self.stop.child_token();
        let traffic = Arc::new(Traffic {
            seen: Mutex::default(),
            _stop: stop.clone().drop_guard(),
        });
        *current = Arc::downgrade(&traffic);
        let client = self.client.clone();
        let shared = Weak::clone(&current);
        tokio::spawn(async move {
            let follow = skep_supervisor::supervise("dashboard-traffic", &stop, || {
                follow_all(client.clone(), shared.clone())
            });
            stop.run_until_cancelled(follow).await
        });
        traffic
    }
}

impl Traffic {
    /// A snapshot of the traffic so far.
    pub(crate) fn seen(&self) -> MutexGuard<'_, Seen> {
        let mut seen = self.seen.lock();
        seen.graph.expire(Instant::now());
        seen
    }
}

/// Follows every node that the cluster has, also those that join later.
async fn follow_all(client: Client, traffic: Weak<Traffic>) {
    let mut tasks = JoinSet::new();
    let mut followed = HashMap::<String, AbortHandle>::new();
    loop {
        let request = Request::get(NODES.list_path(None)).body(Vec::new());
        let listed = match request {
            Ok(request) => client
                .request::<Value>(request)
                .await
                .map_err(|error| error.to_string()),
            Err(error) => Err(error.to_string()),
        };
        let Some(traffic) = traffic.upgrade() else {
            return;
        };
        match listed {
            Err(error) => tracing::warn!(error, "failed to list nodes for the connection map"),
            Ok(nodes) => {
                let nodes = NodeNames::new(&nodes);
                let names = nodes.all();
                followed.retain(|name, task| {
                    let is_there = names.contains(name);
                    if !is_there {
                        task.abort();
                        traffic.seen.lock().graph.measure(
                            name,
                            [&[], &[]],
                            MEASURE,
                            Instant::now(),
                        );
                    }
                    is_there
                });
                for name in names {
                    let begin = || {
                        let flows = follow(client.clone(), name.clone(), Arc::downgrade(&traffic));
                        let bytes = measure(client.clone(), name.clone(), Arc::downgrade(&traffic));
                        tasks.spawn(futures::future::join(flows, bytes))
                    };
                    followed.entry(name.clone()).or_insert_with(begin);
                }
                let mut seen = traffic.seen.lock();
                seen.problems.retain(|name, _| followed.contains_key(name));
                seen.nodes = nodes;
            }
        }
        drop(traffic);
        tokio::time::sleep(REFRESH).await;
    }
}

/// Streams a node's flows, and reconnects after its daemon restarts.
async fn follow(client: Client, node: String, traffic: Weak<Traffic>) {
    loop {
        let request = Request::get(kernel_path(&node, "flows")).body(Vec::new());
        let why = match request {
            Err(error) => error.to_string(),
            Ok(request) => match client.request_stream(request).await {
                Err(error) => skep_informer::describe(&error),
                Ok(lines) => {
                    read(lines, &node, &traffic).await;
                    "the node stopped reporting".to_owned()
                }
            },
        };
        let Some(traffic) = traffic.upgrade() else {
            return;
        };
        traffic.seen.lock().problems.insert(node.clone(), why);
        drop(traffic);
        tokio::time::sleep(RETRY).await;
    }
}

/// Polls a node's byte counters. A node without them still shows its connections.
async fn measure(client: Client, node: String, traffic: Weak<Traffic>) {
    let mut before = None::<Vec<Pair>>;
    let mut read_at = Instant::now();
    loop {
        let after = tokio::time::timeout(REFRESH, read_pairs(&client, &node))
            .await
            .ok()
            .flatten();
        let readings = before.as_deref().zip(after.as_deref()).unwrap_or_default();
        let Some(traffic) = traffic.upgrade() else {
            return;
        };
        traffic.seen.lock().graph.measure(
            &node,
            readings.into(),
            read_at.elapsed(),
            Instant::now(),
        );
        drop(traffic);
        (before, read_at) = (after, Instant::now());
        tokio::time::sleep(MEASURE).await;
    }
}

async fn read_pairs(client: &Client, node: &str) -> Option<Vec<Pair>> {
    let request = Request::get(kernel_path(node, "traffic?by=pair"))
        .body(Vec::new())
        .ok()?;
    let body = Box::pin(client.request_stream(request).await.ok()?);
    let mut json = Vec::new();
    body.take(PAIRS_LEN_MAX).read_to_end(&mut json).await.ok()?;
    serde_json::from_slice(&json).ok()
}

async fn read(lines: impl AsyncBufRead, node: &str, traffic: &Weak<Traffic>) {
    let mut lines = std::pin::pin!(lines);
    let mut line = Vec::new();
    loop {
        line.clear();
        let read = lines
            .as_mut()
            .take(LINE_LEN_MAX)
            .read_until(b'\n', &mut line)
            .await;
        if read.is_err() || !line.ends_with(b"\n") {
            return;
        }
        let Some(traffic) = traffic.upgrade() else {
            return;
        };
        let mut seen = traffic.seen.lock();
        let Seen {
            graph,
            problems,
            nodes,
        } = &mut *seen;
        problems.remove(node);
        // A newer node may report events that this version does not know.
        if let Ok(flow) = serde_json::from_slice::<Flow>(&line) {
            graph.add(flow, nodes, Instant::now());
        }
    }
}
