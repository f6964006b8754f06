use std::sync::Arc;

use k8s_openapi::api::core::v1::{ConfigMap, Event};
use kube::api::{ListParams, Patch, PatchParams};
use skep_apiserver::ApiServer;
use skep_raft::Store;
use tokio::sync::mpsc;

use super::*;

const SOON: Duration = Duration::from_secs(60);
const LEASE: &str = "kube-scheduler";

struct Cluster {
    api: ApiServer,
    store: Store,
    _dir: tempfile::TempDir,
}

impl Cluster {
    async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(skep_raft::Options::new(dir.path(), 1))
            .await
            .unwrap();
        let registry = Arc::new(skep_registry::Registry::builtin());
        let api = ApiServer::start(skep_apiserver::Options::new(), registry, store.clone())
            .await
            .unwrap();
        Self {
            api,
            store,
            _dir: dir,
        }
    }

    fn client(&self) -> Client {
        self.api.client("system:test", &["system:masters"])
    }

    async fn holder(&self) -> Option<String> {
        let leases = Api::<Lease>::namespaced(self.client(), NAMESPACE);
        leases
            .get(LEASE)
            .await
            .unwrap()
            .spec
            .unwrap()
            .holder_identity
    }

    async fn end(self) {
        self.api.shutdown();
        self.store.shutdown().await.unwrap();
    }
}

/// A process that reports when it starts and stops leading, and writes while it leads.
struct Process {
    stop: CancellationToken,
    news: mpsc::UnboundedReceiver<&'static str>,
    running: tokio::task::JoinHandle<Result<()>>,
    client: Client,
}

impl Process {
    fn start(cluster: &Cluster, identity: &str) -> Self {
        let stop = CancellationToken::new();
        let candidate = Candidate::new(
            cluster.client(),
            LEASE,
            "default-scheduler",
            identity.to_owned(),
            &stop,
        );
        let client = candidate.client(cluster.api.service("system:test", &["system:masters"]));
        let (tell, news) = mpsc::unbounded_channel();
        let token = stop.clone();
        let running = tokio::spawn(async move {
            let stopped = token.clone();
            let work = async move {
                tell.send("leads").unwrap();
                stopped.cancelled().await;
                tell.send("ends").unwrap();
                Ok(())
            };
            candidate.lead(&token, work).await
        });
        Self {
            stop,
            news,
            running,
            client,
        }
    }

    async fn told(&mut self) -> &'static str {
        tokio::time::timeout(SOON, self.news.recv())
            .await
            .expect("in time")
            .unwrap()
    }

    async fn write(&self) -> kube::Result<()> {
        let maps = Api::<ConfigMap>::default_namespaced(self.client.clone());
        let map = ConfigMap {
            metadata: ObjectMeta {
                generate_name: Some("a-".to_owned()),
                ..ObjectMeta::default()
            },
            ..ConfigMap::default()
        };
        maps.create(&PostParams::default(), &map).await.map(drop)
    }

    async fn end(self) {
        self.stop.cancel();
        self.running.await.unwrap().unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_next_process_leads_as_soon_as_the_first_one_stops() {
    let cluster = Cluster::start().await;
    let mut first = Process::start(&cluster, "a");
    assert_eq!(first.told().await, "leads");
    let mut second = Process::start(&cluster, "b");
    // Both can read, but only the leader can write.
    first.write().await.unwrap();
    assert!(
        second
            .write()
            .await
            .unwrap_err()
            .to_string()
            .contains("no longer holds the Lease")
    );
    Api::<ConfigMap>::default_namespaced(second.client.clone())
        .list(&ListParams::default())
        .await
        .unwrap();
    assert_eq!(cluster.holder().await.unwrap(), "a");

    let old = first.client.clone();
    first.end().await;
    assert_ne!(cluster.holder().await.as_deref(), Some("a"));
    assert_eq!(second.told().await, "leads");
    assert_eq!(cluster.holder().await.unwrap(), "b");
    second.write().await.unwrap();
    let late = Api::<ConfigMap>::default_namespaced(old)
        .delete("x", &kube::api::DeleteParams::default())
        .await;
    assert!(
        late.unwrap_err()
            .to_string()
            .contains("no longer holds the Lease")
    );
    second.end().await;
    assert_eq!(cluster.holder().await, None);

    let events = Api::<Event>::namespaced(cluster.client(), NAMESPACE)
        .list(&ListParams::default())
        .await
        .unwrap();
    let told = |text: &str| {
        events
            .items
            .iter()
            .any(|event| event.message.as_deref() == Some(text))
    };
    assert!(
        told("a became leader") && told("b became leader"),
        "{events:?}"
    );
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_process_takes_its_own_lease_back_at_once() {
    let cluster = Cluster::start().await;
    let mut first = Process::start(&cluster, "a");
    assert_eq!(first.told().await, "leads");
    first.running.abort();
    first.running.await.unwrap_err();
    // Waiting for the Lease to expire would fail the test.
    let long = Patch::Merge(serde_json::json!({"spec": {"leaseDurationSeconds": 86_400}}));
    Api::<Lease>::namespaced(cluster.client(), NAMESPACE)
        .patch(LEASE, &PatchParams::default(), &long)
        .await
        .unwrap();
    let mut again = Process::start(&cluster, "a");
    assert_eq!(again.told().await, "leads");
    again.end().await;
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_process_that_loses_its_lease_stops_its_work() {
    let cluster = Cluster::start().await;
    let mut process = Process::start(&cluster, "a");
    assert_eq!(process.told().await, "leads");
    let thief = Patch::Merge(
        serde_json::json!({"spec": {"holderIdentity": "b", "leaseDurationSeconds": 1}}),
    );
    let leases = Api::<Lease>::namespaced(cluster.client(), NAMESPACE);
    leases
        .patch(LEASE, &PatchParams::default(), &thief)
        .await
        .unwrap();
    assert_eq!(process.told().await, "ends");
    let error = process.write().await.unwrap_err().to_string();
    assert!(error.contains("no longer holds the Lease"), "{error}");
    assert_eq!(
        cluster.holder().await.unwrap(),
        "b",
        "it gives up only its own Lease"
    );
    process.end().await;

    // The other one is dead: it does not renew its Lease.
    let mut next = Process::start(&cluster, "a");
    assert_eq!(next.told().await, "leads");
    next.end().await;
    cluster.end().await;
}
