//! Simulated nodes. Like real kubelets, they renew their Leases, report bound pods as running, and
//! terminate deleted ones. Unlike real ones, they share one watch.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use http::{Method, StatusCode};
use http_body_util::BodyExt as _;
use parking_lot::{Mutex, MutexGuard};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use super::workload::node_name;
use crate::connection::{Connection, Endpoint};
use crate::objects::PODS;

pub(super) const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
const RENEWAL: Duration = Duration::from_secs(10);
/// Maximum number of pod requests in flight, over all kubelets.
const REQUESTS_MAX: usize = 64;

/// The pods that the watch has seen, by number.
#[derive(Default)]
pub(super) struct Seen {
    /// When a scheduler first wrote to a pending pod.
    pub(super) first_write: Option<Instant>,
    /// When each pod that was pending got its node.
    pub(super) bound: HashMap<usize, Instant>,
    /// The kubelets' requests in flight.
    pub(super) open_requests: usize,
    pending: HashSet<usize>,
    started: HashSet<usize>,
    ended: HashSet<usize>,
}

pub(super) struct Kubelets {
    seen: Arc<Mutex<Seen>>,
    tasks: JoinSet<Result<()>>,
}

#[derive(Deserialize)]
struct Event {
    object: Pod,
}

#[derive(Deserialize)]
struct Pod {
    metadata: Meta,
    spec: Spec,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Meta {
    name: String,
    deletion_timestamp: Option<IgnoredAny>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Spec {
    node_name: Option<IgnoredAny>,
}

impl Kubelets {
    /// Starts kubelets for the nodes whose Leases exist, before any pod is created.
    pub(super) async fn start(endpoint: &Endpoint, nodes: usize) -> Result<Self> {
        let seen = Arc::default();
        let mut tasks = JoinSet::new();
        let watch = endpoint
            .connect()
            .await?
            .open(Method::GET, &format!("{PODS}?watch=true"), Bytes::new())
            .await?;
        ensure!(
            watch.status() == StatusCode::OK,
            "watch pods: {}",
            watch.status()
        );
        tasks.spawn(follow(
            watch.into_body(),
            endpoint.connect().await?,
            Arc::clone(&seen),
        ));
        tasks.spawn(renew_leases(endpoint.connect().await?, nodes));
        Ok(Self { seen, tasks })
    }

    pub(super) fn seen(&self) -> MutexGuard<'_, Seen> {
        self.seen.lock()
    }

    /// Waits until something was seen, or until a deadline. Returns whether it was.
    pub(super) async fn wait(
        &mut self,
        deadline: Instant,
        holds: impl Fn(&Seen) -> bool,
    ) -> Result<bool> {
        while !holds(&self.seen()) {
            if let Some(ended) = self.tasks.try_join_next() {
                ended??;
            }
            if Instant::now() > deadline {
                return Ok(false);
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        Ok(true)
    }
}

pub(super) fn lease(node: usize) -> Value {
    let spec = json!({
        "holderIdentity": node_name(node),
        "leaseDurationSeconds": 40,
        "renewTime": format!("{:.6}", jiff::Timestamp::now()),
    });
    json!({"metadata": {"name": node_name(node)}, "spec": spec})
}

async fn renew_leases(connection: Connection, nodes: usize) -> Result<()> {
    let mut tick = tokio::time::interval(RENEWAL / nodes as u32);
    for node in (0..nodes).cycle() {
        tick.tick().await;
        let mut connection = connection.clone();
        let path = format!("{LEASES}/{}", node_name(node));
        tokio::spawn(async move {
            connection
                .send(Method::PATCH, &path, lease(node).to_string().into())
                .await
        });
    }
    Ok(())
}

async fn follow(
    mut watch: hyper::body::Incoming,
    connection: Connection,
    seen: Arc<Mutex<Seen>>,
) -> Result<()> {
    let mut rest = Vec::new();
    let requests = Arc::new(Semaphore::new(REQUESTS_MAX));
    while let Some(frame) = watch.frame().await {
        rest.extend_from_slice(frame?.data_ref().map_or(&[], |data| data));
        let mut events = serde_json::Deserializer::from_slice(&rest).into_iter::<Event>();
        for event in events.by_ref() {
            let pod = match event {
                Err(error) if error.is_eof() => break,
                event => event?.object,
            };
            let Some((method, path, body)) = seen.lock().answer(&pod)? else {
                continue;
            };
            let mut connection = connection.clone();
            let seen = Arc::clone(&seen);
            let requests = Arc::clone(&requests);
            tokio::spawn(async move {
                let _open = requests.acquire().await;
                // The pod may be gone.
                let _ = connection.send(method, &path, body).await;
                seen.lock().open_requests -= 1;
            });
        }
        let used = events.byte_offset();
        rest.drain(..used);
    }
    bail!("the watch of pods ended")
}

impl Seen {
    /// Records a version of a pod. Returns the request with which its kubelet responds.
    fn answer(&mut self, pod: &Pod) -> Result<Option<(Method, String, Bytes)>> {
        let name = &pod.metadata.name;
        let now = Instant::now();
        let number: usize = name.trim_start_matches("pod-").parse()?;
        if self.pending.contains(&number) {
            self.first_write.get_or_insert(now);
        }
        if pod.spec.node_name.is_none() {
            self.pending.insert(number);
            return Ok(None);
        }
        if self.pending.remove(&number) {
            self.bound.insert(number, now);
        }
        let request = if pod.metadata.deletion_timestamp.is_some() {
            let path = format!("{PODS}/{name}?gracePeriodSeconds=0");
            self.ended
                .insert(number)
                .then(|| (Method::DELETE, path, Bytes::new()))
        } else {
            self.started.insert(number).then(|| {
                (
                    Method::PATCH,
                    format!("{PODS}/{name}/status"),
                    running(number),
                )
            })
        };
        self.open_requests += usize::from(request.is_some());
        Ok(request)
    }
}

/// The status patch of a pod that has started.
pub(crate) fn running(number: usize) -> Bytes {
    let now = format!("{:.0}", jiff::Timestamp::now());
    let ip = std::net::Ipv4Addr::from(0x0a80_0000 + number as u32).to_string();
    let conditions = ["Initialized", "ContainersReady", "Ready"];
    let conditions =
        conditions.map(|kind| json!({"type": kind, "status": "True", "lastTransitionTime": now}));
    let container = json!({
        "name": "app",
        "image": "registry.example.com/app:v1",
        "imageID": "",
        "ready": true,
        "restartCount": 0,
        "state": {"running": {"startedAt": now}},
    });
    let status = json!({
        "phase": "Running", "startTime": now, "podIP": ip, "podIPs": [{"ip": ip}],
        "conditions": conditions, "containerStatuses": [container],
    });
    json!({"status": status}).to_string().into()
}
