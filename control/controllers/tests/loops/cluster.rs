//! An in-process control plane with a simulated kubelet. A pod's image selects its behavior.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use futures::StreamExt;
use http::Method;
use k8s_openapi::api::core::v1::{Node, Pod, ServiceAccount};
use kube::api::{DeleteParams, Patch, PatchParams, PostParams, Preconditions};
use kube::runtime::{WatchStreamExt, watcher};
use kube::{Api, Client};
use serde_json::json;
use skep_apiserver::ApiServer;
use skep_codec::from_value;
use skep_controllers::CancellationToken;
use skep_informer::Informers;
use tempfile::TempDir;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

pub(crate) struct Cluster {
    server: ApiServer,
    store: skep_raft::Store,
    stop: CancellationToken,
    kubelet: JoinSet<()>,
    control: Control,
    scheduler: skep_scheduler::Options,
    _dir: TempDir,
}

/// The controllers and the scheduler.
struct Control {
    stop: CancellationToken,
    tasks: JoinSet<()>,
}

impl Cluster {
    pub(crate) async fn start() -> Self {
        Self::start_with(skep_scheduler::Options::default()).await
    }

    pub(crate) async fn start_with(scheduler: skep_scheduler::Options) -> Self {
        let dir = TempDir::new().unwrap();
        let store = skep_raft::Store::open(skep_raft::Options::new(dir.path(), 1))
            .await
            .unwrap();
        let registry = Arc::new(skep_registry::Registry::builtin());
        let server = ApiServer::start(skep_apiserver::Options::new(), registry, store.clone())
            .await
            .unwrap();
        let stop = CancellationToken::new();
        let mut kubelet = JoinSet::new();
        kubelet.spawn(play_kubelet(
            server.client("system:admin", &["system:masters"]),
            stop.clone(),
        ));
        let control = Control::start(&server, Writes::default(), scheduler.clone());
        let cluster = Self {
            server,
            store,
            stop,
            kubelet,
            control,
            scheduler,
            _dir: dir,
        };
        cluster.add_node("small", "8").await;
        // Pods are refused until a controller has created their service account.
        let accounts: Api<ServiceAccount> = Api::default_namespaced(cluster.client());
        eventually("the default service account exists", async || {
            accounts.get("default").await.is_ok()
        })
        .await;
        cluster
    }

    /// Kills the controllers and the scheduler, whatever they are doing, and starts them again.
    pub(crate) async fn restart(&mut self) {
        self.restart_with(Writes::default()).await;
    }

    /// Waits like [`eventually`]. Meanwhile the controllers and the scheduler are killed after each
    /// of their writes, and start again.
    pub(crate) async fn eventually_despite_crashes(
        &mut self,
        what: &str,
        mut holds: impl AsyncFnMut() -> bool,
    ) {
        eventually(what, async || {
            let writes = Writes::limited(1);
            self.restart_with(writes.clone()).await;
            // They may have to wait for the kubelet before they can continue.
            while !writes.are_done() {
                if holds().await {
                    return true;
                }
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            false
        })
        .await;
        self.restart().await;
    }

    /// Blocks all writes of the controllers and the scheduler until their next restart.
    pub(crate) async fn pause(&mut self) {
        self.restart_with(Writes::limited(0)).await;
    }

    async fn restart_with(&mut self, writes: Writes) {
        self.control.tasks.shutdown().await;
        self.control.stop.cancel();
        self.control = Control::start(&self.server, writes, self.scheduler.clone());
    }

    pub(crate) fn client(&self) -> Client {
        self.server.client("system:admin", &["system:masters"])
    }

    pub(crate) fn node_client(&self, name: &str) -> Client {
        self.server
            .client(&format!("system:node:{name}"), &["system:nodes"])
    }

    pub(crate) fn join_token_client(&self) -> Client {
        self.server
            .client("system:bootstrap:abcdef", &["system:bootstrappers"])
    }

    pub(crate) async fn add_node(&self, name: &str, cpu: &str) {
        let nodes: Api<Node> = Api::all(self.client());
        let node: Node = from_value(json!({"metadata": {"name": name}})).unwrap();
        nodes.create(&PostParams::default(), &node).await.unwrap();
        let resources = json!({"cpu": cpu, "memory": "8Gi", "pods": "110"});
        let ready = json!([{"type": "Ready", "status": "True", "reason": "KubeletReady"}]);
        let status = json!({
            "status": {"allocatable": resources, "capacity": resources, "conditions": ready},
        });
        nodes
            .patch_status(name, &PatchParams::default(), &Patch::Merge(status))
            .await
            .unwrap();
    }

    pub(crate) async fn stop(mut self) {
        self.stop.cancel();
        self.control.stop.cancel();
        for tasks in [&mut self.control.tasks, &mut self.kubelet] {
            while let Some(ended) = tasks.join_next().await {
                ended.unwrap();
            }
        }
        self.server.shutdown();
        self.store.shutdown().await.unwrap();
    }
}

/// The certificate of the cluster's CA, in PEM.
pub(crate) static CA: LazyLock<String> = LazyLock::new(|| {
    let mut params = rcgen::CertificateParams::default();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    params
        .self_signed(&rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap())
        .unwrap()
        .pem()
});

impl Control {
    fn start(server: &ApiServer, writes: Writes, scheduler: skep_scheduler::Options) -> Self {
        let stop = CancellationToken::new();
        let mut tasks = JoinSet::new();
        let range = skep_controllers::PodRange::new("10.42.0.0/22".parse().unwrap(), 24).unwrap();
        let options = skep_controllers::Options {
            trust: Some(
                tokio::sync::watch::channel(skep_https::ClusterTrust {
                    ca_bundle: CA.clone(),
                    ..Default::default()
                })
                .1,
            ),
            pod_ranges: vec![range],
            // These nodes send no heartbeats. Within a test, only one node per zone is evicted.
            node_health: skep_controllers::NodeHealth {
                grace: Duration::from_hours(1),
                eviction_interval: Duration::from_hours(1),
                ..Default::default()
            },
            ..Default::default()
        };
        // The controllers have only the permissions of their roles, as in a real cluster.
        let informers = Informers::new(
            writes.count(server.client("system:kube-controller-manager", &[])),
            stop.clone(),
        );
        let shared = informers.clone();
        let token = stop.clone();
        tasks.spawn(skep_controllers::run(shared, options, token));
        let own = writes.count(server.client("system:kube-scheduler", &[]));
        let token = stop.clone();
        tasks.spawn(async move {
            skep_scheduler::run(own, informers, scheduler, token)
                .await
                .unwrap();
        });
        Self { stop, tasks }
    }
}

/// The number of writes that clients may make. Later ones block forever. Events do not count.
#[derive(Clone)]
struct Writes(Arc<Semaphore>);

impl Default for Writes {
    fn default() -> Self {
        Self::limited(Semaphore::MAX_PERMITS)
    }
}

impl Writes {
    fn limited(count: usize) -> Self {
        Self(Arc::new(Semaphore::new(count)))
    }

    fn are_done(&self) -> bool {
        self.0.is_closed()
    }

    /// Limits the writes of a client.
    fn count(&self, client: Client) -> Client {
        let writes = Arc::clone(&self.0);
        let service = tower::service_fn(move |request: http::Request<kube::client::Body>| {
            let client = client.clone();
            let writes = Arc::clone(&writes);
            async move {
                if request.method() == Method::GET || request.uri().path().ends_with("/events") {
                    return client.send(request).await;
                }
                let Ok(permit) = writes.acquire().await else {
                    return std::future::pending().await;
                };
                let answer = client.send(request).await;
                if answer
                    .as_ref()
                    .is_ok_and(|answer| answer.status().is_success())
                {
                    permit.forget();
                    if writes.available_permits() == 0 {
                        writes.close();
                    }
                }
                answer
            }
        });
        Client::new(service, "default")
    }
}

/// Waits until a condition holds, for at most two minutes.
pub(crate) async fn eventually(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    let all = async {
        let mut tick = tokio::time::interval(Duration::from_millis(20));
        while !holds().await {
            tick.tick().await;
        }
    };
    assert!(
        tokio::time::timeout(Duration::from_secs(120), all)
            .await
            .is_ok(),
        "timed out waiting until: {what}"
    );
}

/// Containers of this image never become ready.
pub(crate) const BROKEN: &str = "broken";
/// Containers of this image succeed at once.
pub(crate) const SUCCEEDS: &str = "succeeds";
/// Containers of this image fail at once.
pub(crate) const FAILS: &str = "fails";
/// Containers of this image never end, like those on a node without power.
pub(crate) const STUCK: &str = "stuck";

async fn play_kubelet(client: Client, stop: CancellationToken) {
    let pods: Api<Pod> = Api::all(client.clone());
    let mut events = std::pin::pin!(
        watcher(pods, watcher::Config::default())
            .default_backoff()
            .applied_objects()
    );
    let mut number = 1;
    loop {
        let pod = tokio::select! {
            () = stop.cancelled() => return,
            event = events.next() => event,
        };
        let Some(Ok(pod)) = pod else { continue };
        let bound = pod
            .spec
            .as_ref()
            .is_some_and(|spec| spec.node_name.is_some());
        let pending = pod
            .status
            .as_ref()
            .is_none_or(|status| status.phase.as_deref() == Some("Pending"));
        let image = pod
            .spec
            .as_ref()
            .and_then(|spec| spec.containers[0].image.as_deref());
        let api: Api<Pod> =
            Api::namespaced(client.clone(), pod.metadata.namespace.as_deref().unwrap());
        let name = pod.metadata.name.as_deref().unwrap();
        // The event may be stale. The request then fails, and the next event repeats it.
        let uid = pod.metadata.uid.clone();
        let version = &pod.metadata.resource_version;
        if pod.metadata.deletion_timestamp.is_some() && image != Some(STUCK) {
            let same_pod = Preconditions {
                uid,
                resource_version: None,
            };
            let _ = api
                .delete(
                    name,
                    &DeleteParams::default()
                        .grace_period(0)
                        .preconditions(same_pod),
                )
                .await;
        } else if bound && pending && image != Some(BROKEN) {
            number += 1;
            let ip = format!("10.42.0.{number}");
            let ready = json!([
                {"type": "PodScheduled", "status": "True"},
                {"type": "Ready", "status": "True", "lastTransitionTime": "2026-01-01T00:00:00Z"},
            ]);
            let phase = match image {
                Some(SUCCEEDS) => "Succeeded",
                Some(FAILS) => "Failed",
                _ => "Running",
            };
            let status =
                json!({"phase": phase, "podIP": ip, "podIPs": [{"ip": ip}], "conditions": ready});
            // A strategic patch keeps the conditions of others, such as `DisruptionTarget`.
            let patch = Patch::Strategic(
                json!({"metadata": {"resourceVersion": version}, "status": status}),
            );
            let _ = api
                .patch_status(name, &PatchParams::default(), &patch)
                .await;
        }
    }
}
