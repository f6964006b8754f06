//! Measures a server with thousands of simulated nodes, and a real node among them.
//! `docs/guides/operations/large-clusters.md` describes the method and the metrics.

mod churn;
mod node;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use http::Method;
use kube::client::ConfigExt as _;
use kube::config::{Config, KubeConfigOptions, Kubeconfig};
use serde_json::{Value, json};
use skep_benchmark::{Row, Unit};
use skep_testkit::cluster::Artifacts;
use skep_testkit::fleet::{self, Fleet, SERVER};
use tokio::task::{JoinSet, block_in_place, spawn_blocking};

use self::churn::Churn;
use self::node::{Node, Shared};
use crate::MIB;
use crate::connection::{Connection, Endpoint};
use crate::server::{cpu_of, memory};

const CLUSTER: &str = "bench-scale";
const REAL_NODE: &str = "bench-scale-1";
/// Requests in flight while the cluster is filled.
const FILL_REQUESTS: usize = 128;
/// Connections to the server beside those of the simulated nodes.
const OTHER_CONNECTIONS: usize = 50;
/// The timeout of each step.
const WITHIN: Duration = Duration::from_secs(900);

#[derive(clap::Args)]
pub(crate) struct Args {
    /// A binary of Skep 0.2 or earlier to compare with. Its nodes watch all objects.
    #[arg(long)]
    peer: Option<PathBuf>,
    #[arg(long)]
    kubectl: PathBuf,
    /// The numbers of simulated nodes.
    #[arg(long, value_delimiter = ',', default_value = "10,100,1000,5000")]
    nodes: Vec<usize>,
    /// Pods on each node. There are two Services for each node, each with half as many pods.
    #[arg(long, default_value_t = 10)]
    pods_per_node: usize,
}

/// One subject at one size.
struct Run {
    subject: &'static str,
    fleet: Fleet,
    endpoint: Endpoint,
    admin: Connection,
    shared: Arc<Shared>,
    nodes: Vec<Arc<Node>>,
    tasks: JoinSet<()>,
    pods: usize,
}

pub(crate) async fn run(skep: &Path, args: &Args) -> Result<()> {
    // A server accepts authenticated connections for a quarter of its open files.
    let most = skep_https::within_file_limit(usize::MAX, 4).saturating_sub(OTHER_CONNECTIONS);
    ensure!(
        args.nodes.iter().all(|nodes| *nodes <= most),
        "the limit of open files allows {most} nodes: raise it with `ulimit -Hn`, or pass --nodes {most}"
    );
    for &nodes in &args.nodes {
        for (subject, skep) in args.peer.as_deref().map(|peer| ("former", peer)).into_iter().chain([("skep", skep)]) {
            let artifacts = Artifacts { skep: skep.to_owned(), kubectl: args.kubectl.clone(), images: Vec::new() };
            let mut run = Run::start(subject, &artifacts, nodes, nodes * args.pods_per_node).await?;
            run.measure().await.with_context(|| format!("{subject} with {nodes} nodes"))?;
            run.tasks.shutdown().await;
            block_in_place(|| drop(run));
        }
    }
    Ok(())
}

impl Run {
    async fn start(subject: &'static str, artifacts: &Artifacts, nodes: usize, pods: usize) -> Result<Self> {
        // Not an ephemeral port, which a reconnecting node could take while the server restarts.
        let is_free = |port: &u16| std::net::TcpListener::bind(("127.0.0.1", *port)).is_ok();
        let port = (20_000..21_000).find(is_free).context("no free port")?;
        let options = fleet::Options {
            nodes: 1,
            listen: ([127, 0, 0, 1], port).into(),
            server_args: ["--cluster-cidr", "10.128.0.0/9"].map(str::to_owned).into(),
            // Simulated nodes are on no link.
            node_args: ["--routing", "vxlan"].map(str::to_owned).into(),
            ..fleet::Options::default()
        };
        let mut fleet = block_in_place(|| Fleet::start(CLUSTER, artifacts, options))?;
        block_in_place(|| fleet.power_off(REAL_NODE))?;
        let kubeconfig = Kubeconfig::read_from(fleet.kubeconfig(SERVER))?;
        let ca = kubeconfig.clusters.first().and_then(|it| it.cluster.as_ref()?.certificate_authority_data.clone());
        let dir = tempfile::tempdir()?;
        std::fs::write(dir.path().join("ca.crt"), STANDARD.decode(ca.context("the kubeconfig has no CA")?)?)?;
        let config = Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default()).await?;
        let endpoint = Endpoint::new(format!("127.0.0.1:{port}"), config.rustls_client_config()?);
        let token = fleet.skep(&["token", "create"])?.trim().to_owned();
        let shared = Arc::new(Shared::new(format!("https://{}", endpoint.address), token, dir, subject == "skep"));
        let (mut tasks, mut joined) = (JoinSet::new(), Vec::new());
        // Joining syncs files.
        let mut joining = stream::iter(0..nodes)
            .map(|number| (number, Arc::clone(&shared), tokio::runtime::Handle::current()))
            .map(|(number, shared, runtime)| spawn_blocking(move || runtime.block_on(Node::join(number, shared))))
            .buffered(FILL_REQUESTS);
        while let Some(node) = joining.next().await {
            let node = node??;
            tasks.spawn(Arc::clone(&node).run_kubelet());
            joined.push(node);
        }
        drop(joining);
        // Only now, because the server closes a connection that sends no request.
        let admin = endpoint.connect().await?;
        Ok(Self { subject, fleet, endpoint, admin, shared, nodes: joined, tasks, pods })
    }

    async fn measure(&mut self) -> Result<()> {
        self.progress("creating Services and pods");
        let services = 2 * self.nodes.len();
        let mut churn = Churn::new(self.pods, services, self.nodes.len());
        self.fill(services, &churn).await?;
        self.progress("connecting the nodes");
        let began = Instant::now();
        let revision = self.revision().await?;
        for node in &self.nodes {
            self.tasks.spawn(Arc::clone(node).follow(revision));
        }
        self.until("all nodes to follow", || self.shared.floor(&self.nodes) >= revision).await?;
        if self.shared.has_stream {
            self.row("snapshots_time", Unit::Milliseconds, began.elapsed().as_secs_f64() * 1e3);
        }
        self.start_real_node(services).await?;
        self.shared.waits.store(self.shared.has_stream, Ordering::Relaxed);
        churn.measure(self).await?;
        let server = self.pid(SERVER)?;
        self.row("server_rss", Unit::Mebibytes, memory(server, "VmRSS:")? / MIB);
        self.row("server_rss_peak", Unit::Mebibytes, memory(server, "VmHWM:")? / MIB);
        // After a restart, the former version's nodes would list all objects again.
        if self.shared.has_stream { self.restart().await } else { Ok(()) }
    }

    async fn fill(&mut self, services: usize, churn: &Churn) -> Result<()> {
        let service = |number: usize| {
            let ports = json!([{"name": "http", "port": 80, "targetPort": "http"}]);
            let spec = json!({"selector": {"app": format!("app-{number}")}, "ports": ports});
            (
                "/api/v1/namespaces/default/services",
                json!({"metadata": {"name": format!("app-{number}")}, "spec": spec}),
            )
        };
        let pods = (0..self.pods).map(|number| (crate::api::PODS, churn.pod(number)));
        let create = |(path, body): (&'static str, Value)| {
            let mut admin = self.admin.clone();
            async move { admin.send(Method::POST, path, body.to_string().into()).await.map(drop) }
        };
        stream::iter(pods).map(Ok).try_for_each_concurrent(FILL_REQUESTS, create).await?;
        self.until("all pods to run", || self.shared.started.load(Ordering::Relaxed) >= self.pods).await?;
        stream::iter((0..services).map(service)).map(Ok).try_for_each_concurrent(FILL_REQUESTS, create).await?;
        let last = format!("kubernetes.io/service-name=app-{}", services - 1);
        while block_in_place(|| self.fleet.kubectl(&["get", "endpointslices", "-l", &last, "-o", "name"]))?.is_empty() {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        Ok(())
    }

    async fn start_real_node(&mut self, services: usize) -> Result<()> {
        let began = Instant::now();
        block_in_place(|| self.fleet.start_node(REAL_NODE, &[]))?;
        let last = format!("default/app-{}", services - 1);
        self.until("the real node's Services", || {
            block_in_place(|| self.fleet.net(REAL_NODE, &["service", "get", &last]).is_ok())
        })
        .await?;
        self.row("node_start_time", Unit::Milliseconds, began.elapsed().as_secs_f64() * 1e3);
        block_in_place(|| self.fleet.kubectl(&["wait", "--for=condition=Ready", "node", REAL_NODE, "--timeout=120s"]))?;
        tokio::time::sleep(Duration::from_secs(5)).await;
        self.row("node_rss", Unit::Mebibytes, memory(self.pid(REAL_NODE)?, "VmRSS:")? / MIB);
        Ok(())
    }

    /// From the start of a new process until all nodes have its state.
    async fn restart(&mut self) -> Result<()> {
        self.progress("restarting the server");
        block_in_place(|| self.fleet.kill_server(SERVER))?;
        self.nodes.iter().for_each(|node| node.revision.store(0, Ordering::Relaxed));
        let began = Instant::now();
        block_in_place(|| self.fleet.start_server(SERVER))?;
        self.row("restart_serving_time", Unit::Milliseconds, began.elapsed().as_secs_f64() * 1e3);
        self.shared.take_slowest_lease();
        let refused = self.shared.refused_leases.load(Ordering::Relaxed);
        self.until("all nodes to resume", || self.shared.floor(&self.nodes) > 0).await?;
        self.row("restart_current_time", Unit::Milliseconds, began.elapsed().as_secs_f64() * 1e3);
        // Each node renews its Lease once more, while the last ones list their pods.
        tokio::time::sleep(Duration::from_secs(15)).await;
        let refused = self.shared.refused_leases.load(Ordering::Relaxed) - refused;
        self.row("restart_leases_refused", Unit::Count, refused as f64);
        self.row("restart_lease_max", Unit::Milliseconds, self.shared.take_slowest_lease().as_secs_f64() * 1e3);
        Ok(())
    }

    async fn revision(&self) -> Result<u64> {
        let list = self.admin.clone().json(Method::GET, "/api/v1/namespaces?limit=1", &Value::Null).await?;
        revision_of(&list)
    }

    async fn until(&self, what: &str, mut holds: impl FnMut() -> bool) -> Result<()> {
        let began = Instant::now();
        while !holds() {
            ensure!(began.elapsed() < WITHIN, "timed out waiting for {what}");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        Ok(())
    }

    fn pid(&self, daemon: &str) -> Result<u32> {
        Ok(self.fleet.node_pid(daemon)?.unsigned_abs())
    }

    /// The CPU time of the server and of the real node, in seconds.
    fn cpu(&self) -> Result<[f64; 2]> {
        let [server, node] = [SERVER, REAL_NODE].map(|daemon| cpu_of(&self.pid(daemon)?.to_string()));
        Ok([server?.as_secs_f64(), node?.as_secs_f64()])
    }

    fn progress(&self, text: &str) {
        eprintln!("{}, {} nodes: {text}", self.subject, self.nodes.len());
    }

    fn row(&self, metric: &str, unit: Unit, value: f64) {
        self.progress(&format!("{metric} {value:.3}"));
        Row::new(self.subject, metric, unit, vec![value]).with("nodes", self.nodes.len()).print();
    }
}

fn revision_of(object: &Value) -> Result<u64> {
    Ok(object["metadata"]["resourceVersion"].as_str().context("no resource version")?.parse()?)
}
