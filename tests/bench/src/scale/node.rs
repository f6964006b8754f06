//! A simulated node. It joins with a token, and has its own certificate and connection, by the real
//! node's code. It renews its Lease, watches its pods and reports them, but runs nothing.

use std::collections::HashSet;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::join_all;
use http_body_util::BodyExt as _;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{self as core, Pod};
use kube::api::{Api, DeleteParams, Patch, PatchParams, PostParams};
use kube::runtime::watcher::{Config, Event};
use kube::{Client, ResourceExt as _};
use serde_json::json;
use skep_codec::from_value;
use skep_netstream::v1::{Commit, Phase};
use skep_netstream::{Diverged, NODE_FEATURE, Sink, WAIT_MAX};
use tempfile::TempDir;
use tokio::sync::watch;

const RENEWAL: Duration = Duration::from_secs(10);
/// The bounds of the backoff after a failed renewal, as on a real node.
const RETRY_MIN: Duration = Duration::from_millis(200);
const RETRY_MAX: Duration = Duration::from_secs(7);
/// The resources that each node of Skep 0.2 watches, besides pods.
const WATCHED: [&str; 5] = [
    "/api/v1/services",
    "/apis/discovery.k8s.io/v1/endpointslices",
    "/api/v1/nodes",
    "/api/v1/namespaces",
    "/apis/networking.k8s.io/v1/networkpolicies",
];

/// The settings and the counters of all nodes.
pub(super) struct Shared {
    server: String,
    token: String,
    /// Has `ca.crt`, and a directory for each node.
    dir: TempDir,
    pub(super) has_stream: bool,
    /// Whether pods wait for acknowledgements.
    pub(super) waits: AtomicBool,
    /// Pods that were reported as available, and that were removed.
    pub(super) started: AtomicUsize,
    pub(super) ended: AtomicUsize,
    /// The size of the network's state that the nodes have received.
    pub(super) bytes: AtomicU64,
    /// Renewals that the server has refused.
    pub(super) refused_leases: AtomicUsize,
    /// The longest renewal of a Lease since an instant.
    slowest_lease: Mutex<(Instant, Duration)>,
}

pub(super) struct Node {
    name: String,
    shared: Arc<Shared>,
    client: Client,
    stream: skep_netstream::Client,
    /// The first address of its pod CIDR, and the offsets that its pods have.
    cidr: u32,
    used: Mutex<HashSet<u32>>,
    /// The revision that it has received.
    pub(super) revision: AtomicU64,
    position: Mutex<(u64, u64)>,
    marked: watch::Sender<u64>,
}

pub(super) fn name(number: usize) -> String {
    format!("node-{number}")
}

impl Shared {
    pub(super) fn new(server: String, token: String, dir: TempDir, has_stream: bool) -> Self {
        let (waits, started, ended, bytes, refused_leases) = Default::default();
        let slowest_lease = Mutex::new((Instant::now(), Duration::ZERO));
        Self { server, token, dir, has_stream, waits, started, ended, bytes, refused_leases, slowest_lease }
    }

    /// The revision that all nodes have received.
    pub(super) fn floor(&self, nodes: &[Arc<Node>]) -> u64 {
        nodes.iter().map(|node| node.revision.load(Ordering::Relaxed)).min().unwrap_or(0)
    }

    /// The longest successful renewal of a Lease, counting only the time since the last call.
    pub(super) fn take_slowest_lease(&self) -> Duration {
        std::mem::replace(&mut *self.slowest_lease(), (Instant::now(), Duration::ZERO)).1
    }

    fn slowest_lease(&self) -> std::sync::MutexGuard<'_, (Instant, Duration)> {
        self.slowest_lease.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Node {
    pub(super) async fn join(number: usize, shared: Arc<Shared>) -> Result<Arc<Self>> {
        let (name, address) = (name(number), Ipv4Addr::from(0xc613_0001 + number as u32));
        let identity = skep_join::Identity::join(skep_join::Options {
            servers: vec![shared.server.clone()],
            node: name.clone(),
            addresses: vec![address.into()],
            dir: shared.dir.path().join(&name),
            token: Some(shared.token.clone()),
            trust: Some(skep_join::Trust::File(shared.dir.path().join("ca.crt"))),
        })
        .await?;
        let (client, stream) = (identity.client(), skep_netstream::Client::new(identity.transport()));
        let now = format!("{:.0}", jiff::Timestamp::now());
        let status = json!({
            "addresses": [{"type": "InternalIP", "address": address}],
            "conditions": [{"type": "Ready", "status": "True", "lastHeartbeatTime": now, "lastTransitionTime": now}],
            "capacity": {"cpu": "16", "memory": "64Gi", "pods": "110"}, "declaredFeatures": [NODE_FEATURE],
        });
        let nodes = Api::<core::Node>::all(client.clone());
        let mut node = nodes
            .create(&PostParams::default(), &from_value(json!({"metadata": {"name": name}, "status": status}))?)
            .await?;
        let cidr = loop {
            match node.spec.and_then(|spec| spec.pod_cidr) {
                Some(cidr) => break cidr.split('/').next().context("a CIDR")?.parse::<Ipv4Addr>()?.into(),
                None => tokio::time::sleep(Duration::from_millis(100)).await,
            }
            node = nodes.get(&name).await?;
        };
        let (used, revision, position, marked) = Default::default();
        Ok(Arc::new(Self { name, shared, client, stream, cidr, used, revision, position, marked }))
    }

    pub(super) async fn run_kubelet(self: Arc<Self>) {
        let own = |field: &str| Config::default().fields(&format!("{field}={}", self.name));
        let node = skep_informer::watch::<core::Node>(&self.client, own("metadata.name")).count();
        tokio::join!(self.renew_lease(), self.run_pods(own("spec.nodeName")), node);
    }

    /// Follows the network. Watches begin at `revision`, without the list that a real node needs.
    pub(super) async fn follow(self: Arc<Self>, revision: u64) {
        if self.shared.has_stream {
            return self.stream.follow(&*self).await;
        }
        let others = join_all(WATCHED.map(|path| self.watch(path, revision, false)));
        tokio::join!(self.watch("/api/v1/pods", revision, true), others);
    }

    /// Counts a watch's bytes without decoding them. The pods' watch gives the node's revision.
    async fn watch(&self, path: &str, mut revision: u64, is_pods: bool) {
        const VERSION: &str = r#""metadata":{"resourceVersion":""#;
        loop {
            let request = http::Request::get(format!("{path}?watch=true&resourceVersion={revision}"));
            let Ok(request) = request.body(kube::client::Body::empty()) else { return };
            let Ok(mut body) = self.client.send(request).await.map(http::Response::into_body) else { return };
            self.revision.fetch_max(if is_pods { revision } else { 0 }, Ordering::Relaxed);
            while let Some(Ok(Ok(data))) = body.frame().await.map(|frame| frame.map(|it| it.into_data())) {
                self.shared.bytes.fetch_add(data.len() as u64, Ordering::Relaxed);
                let text = std::str::from_utf8(&data).unwrap_or_default();
                let last = text.rsplit_once(VERSION).and_then(|(_, rest)| rest.split_once('"')?.0.parse().ok());
                revision = last.unwrap_or(revision);
                self.revision.fetch_max(if is_pods { revision } else { 0 }, Ordering::Relaxed);
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }

    async fn renew_lease(&self) {
        let leases = Api::<Lease>::namespaced(self.client.clone(), "kube-node-lease");
        let lease = || {
            let now = format!("{:.6}", jiff::Timestamp::now());
            json!({"metadata": {"name": self.name}, "spec": {"holderIdentity": self.name, "leaseDurationSeconds": 40, "renewTime": now}})
        };
        if let Ok(first) = from_value(lease()) {
            let _exists = leases.create(&PostParams::default(), &first).await;
        }
        tokio::time::sleep(RENEWAL.mul_f64(rand::random())).await;
        let mut backoff = RETRY_MIN;
        loop {
            let began = Instant::now();
            let renewed = leases.patch_metadata(&self.name, &PatchParams::default(), &Patch::Merge(lease())).await;
            {
                let (since, slowest) = &mut *self.shared.slowest_lease();
                *slowest = began.max(*since).elapsed().max(*slowest);
            }
            let is_refused = matches!(renewed, Err(kube::Error::Api(_)));
            self.shared.refused_leases.fetch_add(is_refused.into(), Ordering::Relaxed);
            backoff = if renewed.is_ok() { RETRY_MIN } else { (backoff * 2).min(RETRY_MAX) };
            tokio::time::sleep(if renewed.is_ok() { RENEWAL } else { backoff }).await;
        }
    }

    async fn run_pods(self: &Arc<Self>, own: Config) {
        let (mut events, mut handled) = (skep_informer::watch::<Pod>(&self.client, own), HashSet::new());
        while let Some(event) = events.next().await {
            let (Event::Apply(pod) | Event::InitApply(pod)) = event else { continue };
            let is_deleted = pod.metadata.deletion_timestamp.is_some();
            if handled.insert((pod.name_any(), is_deleted)) {
                let node = Arc::clone(self);
                tokio::spawn(async move {
                    let done = if is_deleted { node.stop(&pod).await } else { node.start(&pod).await };
                    done.unwrap_or_else(|error| eprintln!("{}: {error:#}", pod.name_any()));
                });
            }
        }
    }

    /// Writes the status as often as a real node: pending, running, and ready.
    async fn start(&self, pod: &Pod) -> Result<()> {
        let offset = (2..255).find(|offset| self.used().insert(*offset)).context("no free address")?;
        let (ip, now) = (IpAddr::from(Ipv4Addr::from(self.cidr + offset)), format!("{:.0}", jiff::Timestamp::now()));
        let condition = |kind: &str, status: &str| json!({"type": kind, "status": status, "lastTransitionTime": now});
        let container = json!({"name": "app", "image": "registry.example.com/app:v1", "imageID": "", "ready": true,
            "restartCount": 0, "state": {"running": {"startedAt": now}}});
        let has_service = self.wait(Phase::Start, pod).await;
        let mut ready = ["Initialized", "ContainersReady", "Ready"].map(|kind| condition(kind, "True")).to_vec();
        ready.extend(has_service.then(|| condition(skep_netmodel::REACHABLE, "False")));
        // While the cluster is filled, one write is enough.
        if self.revision.load(Ordering::Relaxed) > 0 {
            self.report(pod, json!({"startTime": now, "conditions": [condition("Ready", "False")]})).await?;
            self.report(pod, json!({"phase": "Running", "podIP": ip, "podIPs": [{"ip": ip}]})).await?;
        }
        let status = json!({"phase": "Running", "podIP": ip, "podIPs": [{"ip": ip}], "conditions": ready,
            "containerStatuses": [container]});
        let pod = self.report(pod, status).await?;
        if has_service {
            self.wait(Phase::Ready, &pod).await;
            self.report(&pod, json!({"conditions": [condition(skep_netmodel::REACHABLE, "True")]})).await?;
        }
        self.shared.started.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    async fn stop(&self, pod: &Pod) -> Result<()> {
        self.wait(Phase::Stop, pod).await;
        self.report(pod, json!({"phase": "Succeeded", "conditions": [{"type": "Ready", "status": "False"}]})).await?;
        self.pods().delete(&pod.name_any(), &DeleteParams::default().grace_period(0)).await?;
        let ip = pod.status.as_ref().and_then(|status| status.pod_ip.as_ref()?.parse::<Ipv4Addr>().ok());
        if let Some(ip) = ip {
            self.used().remove(&(u32::from(ip) - self.cidr));
        }
        self.shared.ended.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    /// Returns whether a Service selects the pod.
    async fn wait(&self, phase: Phase, pod: &Pod) -> bool {
        self.shared.waits.load(Ordering::Relaxed) && self.stream.wait(phase, pod, &[], WAIT_MAX).await.has_service
    }

    async fn report(&self, pod: &Pod, status: serde_json::Value) -> Result<Pod> {
        let patch = Patch::Strategic(json!({"status": status}));
        Ok(self.pods().patch_status(&pod.name_any(), &PatchParams::default(), &patch).await?)
    }

    fn pods(&self) -> Api<Pod> {
        Api::default_namespaced(self.client.clone())
    }

    fn used(&self) -> std::sync::MutexGuard<'_, HashSet<u32>> {
        self.used.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Keeps no entries, because thousands of replicas would not fit into memory.
impl Sink for Node {
    fn position(&self) -> (u64, u64) {
        *self.position.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn apply(&self, entries: Vec<Bytes>, commit: &Commit) -> Result<(), Diverged> {
        // With the framing of each entry and of the update.
        self.shared
            .bytes
            .fetch_add(entries.iter().map(|entry| entry.len() as u64 + 3).sum::<u64>() + 20, Ordering::Relaxed);
        *self.position.lock().unwrap_or_else(PoisonError::into_inner) = (commit.revision, commit.digest);
        self.revision.store(commit.revision, Ordering::Relaxed);
        self.marked.send_replace(commit.revision);
        Ok(())
    }

    fn marked(&self) -> watch::Receiver<u64> {
        self.marked.subscribe()
    }
}
