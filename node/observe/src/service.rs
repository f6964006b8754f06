//! Server of the node's socket.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _};
use skep_bpf::{
    Datapath, DebugLines, Error, ExplainContext, Inspector, OpenConnections, Phase, TrialCache,
};
use skep_cni::{Network, WireGuard};
use skep_inspect::{Preflight, TrafficRow};
use skep_netmodel::Observed;
use tokio::sync::{Mutex, mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use crate::explain::{ExplainError, explain};
use crate::flows::{FlowCounts, FlowWatchers, Sources};
use crate::lookup::{Lookups, SharedLookups, resolve};
use crate::nouns::{self, Query, json};
use crate::status::{blocking, failed};
use crate::timing::Timing;
use crate::traffic::Traffic;
use crate::v1::inspect_server::Inspect;
use crate::verify::Verify;
use crate::{encryption, linked, read, v1};

/// Debug lines that wait for a slow client. When this is full, the programs' buffer drops the
/// oldest lines.
const LINES_QUEUED_MAX: usize = 256;

/// How long the copy of the programs for `explain` stays loaded.
const TRIAL_LIFETIME: Duration = Duration::from_mins(5);

/// The pause between samples of the flow history.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
/// The pause is at least this many times as long as a sample took, which bounds their CPU time.
const SAMPLE_PAUSE_FACTOR: u32 = 200;
const SAMPLE_INTERVAL_MAX: Duration = Duration::from_secs(30);

/// Finds the network namespace of each address of another CNI's local pods. Blocks.
pub type FindNamespaces = Arc<dyn Fn() -> HashMap<IpAddr, PathBuf> + Send + Sync>;

/// The node's BGP speaker.
pub trait Bgp: Send + Sync {
    /// The BGP sessions.
    fn sessions(&self) -> Vec<v1::BgpSession>;
}

/// Serves `skep net`, on the node's socket and in the kubelet API.
#[derive(Clone)]
pub struct InspectService {
    node: String,
    /// Weak, so that a connected client does not keep the datapath open.
    datapath: Weak<Datapath>,
    network: Option<Weak<Network>>,
    programming: Arc<Timing>,
    policy: Arc<Timing>,
    verifiers: Vec<Weak<dyn Verify>>,
    started: Instant,
    lookups: SharedLookups,
    watchers: FlowWatchers,
    counts: FlowCounts,
    bgp: Option<Arc<dyn Bgp>>,
    traffic: Option<Arc<Traffic>>,
    dns_dir: Option<PathBuf>,
    wireguard: Option<Arc<WireGuard>>,
    xdp: Option<watch::Receiver<v1::Xdp>>,
    foreign_pods: Option<FindNamespaces>,
    paths: Option<watch::Receiver<Vec<v1::Path>>>,
    probe: Option<linked::Probe>,
    /// One search for connections at a time, because tenants can cause them.
    observing: Arc<Mutex<()>>,
    /// For explanations with and without connections. Each copy serves one at a time.
    trials: [Arc<Mutex<Weak<TrialCache>>>; 2],
}

impl std::fmt::Debug for InspectService {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("InspectService")
            .field("node", &self.node)
            .finish_non_exhaustive()
    }
}

impl InspectService {
    /// Shows `datapath`, and the routes of `network` if the pods' network is the node's own. The
    /// timings are of the service and policy loops. Each verifier compares one table with its
    /// desired content.
    #[must_use]
    pub fn new(
        node: &str,
        datapath: &Arc<Datapath>,
        network: Option<&Arc<Network>>,
        [programming, policy]: [Arc<Timing>; 2],
        verifiers: &[Arc<dyn Verify>],
    ) -> Self {
        let verifiers = verifiers.iter().map(Arc::downgrade).collect();
        let datapath = Arc::downgrade(datapath);
        let network = network.map(Arc::downgrade);
        let node = node.to_owned();
        let started = Instant::now();
        let watchers = FlowWatchers::default();
        Self {
            node,
            datapath,
            network,
            programming,
            policy,
            verifiers,
            started,
            lookups: SharedLookups::default(),
            watchers,
            counts: FlowCounts::default(),
            bgp: None,
            traffic: None,
            dns_dir: None,
            wireguard: None,
            xdp: None,
            foreign_pods: None,
            paths: None,
            probe: None,
            observing: Arc::default(),
            trials: Default::default(),
        }
    }

    /// Also resolves names and HTTP routes, in all clones.
    pub fn set_lookups(&self, lookups: Lookups) {
        self.lookups.set(lookups);
    }

    /// Also shows the sessions of a speaker.
    #[must_use]
    pub fn with_bgp(self, bgp: Arc<dyn Bgp>) -> Self {
        Self {
            bgp: Some(bgp),
            ..self
        }
    }

    /// Also shows the DNS server that uses this directory, if the node runs one.
    #[must_use]
    pub fn with_dns(self, dns_dir: Option<PathBuf>) -> Self {
        Self { dns_dir, ..self }
    }

    pub(crate) async fn flush_dns(&self, query: &Query) -> Result<String, Status> {
        crate::dns::ask(self.dns_dir.clone(), skep_dns::Verb::Flush, query).await
    }

    /// Also shows bytes and RTT, if the node counts them.
    #[must_use]
    pub fn with_traffic(self, traffic: Option<Arc<Traffic>>) -> Self {
        Self { traffic, ..self }
    }

    /// Also shows the peers of WireGuard, if the node uses it.
    #[must_use]
    pub fn with_wireguard(self, wireguard: Option<Arc<WireGuard>>) -> Self {
        Self { wireguard, ..self }
    }

    /// Also shows where the XDP program is attached, and why.
    #[must_use]
    pub fn with_xdp(self, xdp: watch::Receiver<v1::Xdp>) -> Self {
        Self {
            xdp: Some(xdp),
            ..self
        }
    }

    /// Also explains connections from and to the pods of another CNI.
    #[must_use]
    pub fn with_foreign_pods(self, find: FindNamespaces) -> Self {
        Self {
            foreign_pods: Some(find),
            ..self
        }
    }

    /// Also shows the paths to other nodes.
    #[must_use]
    pub fn with_paths(self, paths: watch::Receiver<Vec<v1::Path>>) -> Self {
        Self {
            paths: Some(paths),
            ..self
        }
    }

    /// Also probes the way to a linked cluster, for `skep cluster link`.
    #[must_use]
    pub fn with_probe(self, probe: linked::Probe) -> Self {
        Self {
            probe: Some(probe),
            ..self
        }
    }

    fn paths(&self) -> Vec<v1::Path> {
        let paths = self.paths.as_ref().map(|it| it.borrow().clone());
        paths.unwrap_or_default()
    }

    pub(crate) fn node(&self) -> &str {
        &self.node
    }

    fn datapath(&self) -> Result<Arc<Datapath>, Status> {
        self.datapath
            .upgrade()
            .ok_or_else(|| Status::unavailable("the node is stopping"))
    }

    /// Reads the kernel's tables on a thread for blocking calls.
    pub(crate) async fn read<T, F>(&self, read: F) -> Result<T, Status>
    where
        T: Send + 'static,
        F: FnOnce(&Inspector) -> Result<T, Error> + Send + 'static,
    {
        let datapath = self.datapath()?;
        let answer = blocking(move || read(&datapath.inspect())).await?;
        answer.map_err(|error| failed(&error))
    }

    /// As [`InspectService::read`], with a count of the backends' open connections.
    pub(crate) async fn read_counted<T, F>(&self, read: F) -> Result<T, Status>
    where
        T: Send + 'static,
        F: FnOnce(&Inspector, Option<&OpenConnections>) -> Result<T, Error> + Send + 'static,
    {
        let verifiers = self.verifiers.clone();
        let count = move || {
            verifiers
                .iter()
                .filter_map(Weak::upgrade)
                .find_map(|one| one.open_connections())
        };
        self.read(move |kernel| read(kernel, count().as_deref()))
            .await
    }

    /// See [`Verify::activity`]. `service` is `namespace/name`.
    pub(crate) fn activity(&self, service: Option<&String>) -> Vec<v1::Activity> {
        let verifiers = self.verifiers.iter().filter_map(Weak::upgrade);
        let all = verifiers.flat_map(|one| one.activity());
        all.filter(|row| service.is_none_or(|name| row.service == *name))
            .collect()
    }

    /// Counters and sizes, including those that only the daemon knows.
    pub(crate) async fn status(&self) -> Result<v1::Status, Status> {
        let tables = self.read(read::status).await?;
        let datapath = self.datapath()?;
        let observer = (datapath.phase() == Phase::Observing).then(|| v1::Observer {
            limitation: datapath.observer_limitation(),
        });
        Ok(v1::Status {
            observer,
            node: self.node.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            uptime_s: self.started.elapsed().as_secs_f64(),
            programming: Some(self.programming.summary()),
            policy: Some(self.policy.summary()),
            xdp: self.xdp.as_ref().map(|xdp| xdp.borrow().clone()),
            paths: self.paths(),
            ..tables
        })
    }

    /// Routes of the host stack to pods.
    pub(crate) async fn routes(&self) -> Result<Vec<v1::Route>, Status> {
        let Some(network) = &self.network else {
            return Err(Status::unimplemented(
                "this daemon does not manage the pod network: see `ip route list`",
            ));
        };
        let network = network
            .upgrade()
            .ok_or_else(|| Status::unavailable("the node is stopping"))?;
        let current = network
            .routes()
            .await
            .map_err(|error| Status::internal(format!("list routes: {error}")))?;
        self.read(|kernel| read::routes(kernel, current)).await
    }

    async fn traffic(&self, query: Query) -> Result<Vec<TrafficRow>, Status> {
        let off = || {
            Status::unimplemented(
                "traffic accounting is off: start the node without --no-traffic-accounting",
            )
        };
        let traffic = self.traffic.clone().ok_or_else(off)?;
        self.read(move |kernel| Ok(traffic.rows(kernel, &query)))
            .await?
    }

    async fn encryption(&self) -> Result<Vec<v1::EncryptionPeer>, Status> {
        let off = || {
            Status::unimplemented("encryption is off: start the node with --encryption wireguard")
        };
        let status = self.wireguard.as_ref().ok_or_else(off)?.status().await;
        let status =
            status.map_err(|error| Status::internal(format!("read WireGuard: {error}")))?;
        let own = self.node.clone();
        self.read(move |kernel| {
            let remotes = kernel.remotes()?;
            let is_required = kernel
                .config()?
                .flags
                .contains(skep_abi::ConfigFlags::ENCRYPTED);
            Ok(encryption::peers(&own, &status, &remotes, is_required))
        })
        .await
    }

    /// The local pods.
    pub(crate) async fn attachments(&self) -> Result<Vec<skep_cni::Attachment>, Status> {
        let network = self.network.as_ref().and_then(Weak::upgrade);
        Ok(network
            .ok_or_else(|| Status::unimplemented("this daemon does not manage the pod network"))?
            .attachments()
            .await)
    }

    /// The network namespace of a local pod, which is `namespace/name`.
    async fn netns_of(&self, pod: String) -> Result<Option<PathBuf>, Status> {
        let Some(find) = self.foreign_pods.clone() else {
            let mut all = self.attachments().await?.into_iter();
            let found = all.find(|it| format!("{}/{}", it.pod_namespace, it.pod_name) == pod);
            return Ok(found.map(|it| it.netns));
        };

        let this = self.clone();
        let is_wanted =
            move |(address, _): &(IpAddr, _)| this.pod_at(*address).as_ref() == Some(&pod);
        blocking(move || find().into_iter().find(is_wanted).map(|(_, netns)| netns)).await
    }

    /// The attached programs, including those that end with the daemon.
    async fn programs(&self, interval: Option<Duration>) -> Result<Vec<v1::Program>, Status> {
        let datapath = self.datapath()?;
        let rows = self.read(move |_| datapath.all_programs(interval)).await?;
        Ok(read::program_rows(rows, true))
    }

    /// The pod that has an address on any node. Blocks.
    pub(crate) fn pod_at(&self, address: IpAddr) -> Option<String> {
        self.verifiers
            .iter()
            .filter_map(Weak::upgrade)
            .find_map(|one| one.pod_at(address))
    }

    /// All frontends with their backends.
    async fn services(&self) -> Result<Vec<v1::Service>, Status> {
        let mut services = self.read_counted(read::services).await?;
        for service in &mut services {
            linked::name_backends(service, |address| self.cluster_at(address));
        }
        Ok(services)
    }

    pub(crate) fn cluster_at(&self, address: IpAddr) -> Option<String> {
        let mut verifiers = self.verifiers.iter().filter_map(Weak::upgrade);
        verifiers.find_map(|one| one.cluster_at(address))
    }

    fn linked_clusters(&self) -> Vec<v1::LinkedCluster> {
        let verifiers = self.verifiers.iter().filter_map(Weak::upgrade);
        verifiers.flat_map(|one| one.linked_clusters()).collect()
    }

    /// Probes from the local pod `client`, or without one from the node.
    async fn reach(&self, query: &Query) -> Result<Vec<v1::Reach>, Status> {
        let probe = self.probe;
        let probe = probe.ok_or_else(|| Status::unimplemented("this daemon sends no probes"))?;
        let Some(client) = query.get("client") else {
            return linked::reach(probe, query, None).await;
        };
        let netns = self.netns_of(client.clone()).await?;
        let netns = netns.ok_or_else(|| Status::not_found(format!("no local pod {client}")))?;
        linked::reach(probe, query, Some(netns)).await
    }

    /// A function like [`Verify::policies_of`], which blocks.
    pub(crate) fn policies_of(&self) -> impl Fn(IpAddr, bool) -> Vec<String> + use<> {
        let verifiers = self.verifiers.clone();
        move |pod, ingress| {
            let mut known = verifiers.iter().filter_map(Weak::upgrade);
            known
                .find_map(|one| one.policies_of(pod, ingress))
                .unwrap_or_default()
        }
    }

    /// The connections of the last `since` seconds. With `namespaces`, separated by commas, open
    /// ones are only those of their pods.
    async fn connections(&self, query: &Query) -> Result<Observed, Status> {
        let since = query
            .get("since")
            .and_then(|text| text.parse().ok())
            .map(Duration::from_secs);
        let since =
            since.ok_or_else(|| Status::invalid_argument("since: expected a number of seconds"))?;
        let namespaces: Option<HashSet<&str>> = query
            .get("namespaces")
            .map(|text| text.split(',').collect());
        let pods = self.attachments().await?;
        let has_node = namespaces.is_none();
        let pods = pods.into_iter().filter(|pod| {
            namespaces
                .as_ref()
                .is_none_or(|all| all.contains(&*pod.pod_namespace))
        });
        let pods: Vec<_> = pods.map(|pod| pod.netns).collect();
        let turn = Arc::clone(&self.observing).lock_owned().await;
        self.read(move |kernel| {
            // The lock stays with the thread, which goes on if the caller gives up.
            let _turn = turn;
            kernel.observed(since, &pods, has_node)
        })
        .await
    }

    /// Samples the totals of the flow history, so that it can be counted from any time. Never
    /// returns.
    pub async fn sample_flows(self) {
        loop {
            let counts = self.counts.clone();
            let sampled = self.read(move |kernel| {
                let started = Instant::now();
                counts.sample(kernel).map(|()| started.elapsed())
            });

            let pause = match sampled.await {
                Ok(took) => took.saturating_mul(SAMPLE_PAUSE_FACTOR),
                Err(status) => {
                    tracing::warn!(
                        error = status.message(),
                        "failed to sample the flow history; its counts are less exact"
                    );
                    SAMPLE_INTERVAL_MAX
                }
            };
            tokio::time::sleep(pause.clamp(SAMPLE_INTERVAL, SAMPLE_INTERVAL_MAX)).await;
        }
    }

    /// Connections, refusals and drops as they happen, until the receiver is dropped.
    pub(crate) async fn flows(
        &self,
        wanted: v1::WatchFlowsRequest,
    ) -> Result<mpsc::Receiver<Vec<v1::FlowEvent>>, Status> {
        self.flows_of(wanted, |_| true).await
    }

    /// The same. Of the history, only the events with an end that `is_shown` accepts are decoded.
    pub(crate) async fn flows_of(
        &self,
        wanted: v1::WatchFlowsRequest,
        is_shown: impl Fn(IpAddr) -> bool + Send + 'static,
    ) -> Result<mpsc::Receiver<Vec<v1::FlowEvent>>, Status> {
        let watchers = self.watchers.clone();
        let sources = Sources {
            node: self.node.clone(),
            datapath: Weak::clone(&self.datapath),
            network: self.network.clone(),
            known: self.verifiers.clone(),
            counts: self.counts.clone(),
        };
        blocking(move || watchers.add(sources, wanted, &is_shown)).await?
    }

    /// Differences between the desired state and the kernel's.
    pub(crate) async fn differences(&self) -> Result<Vec<v1::Difference>, Status> {
        let datapath = self.datapath()?;
        let verifiers = self.verifiers.clone();
        let compare = move |kernel: &Inspector| {
            let mut differences = Vec::new();
            for verifier in verifiers.iter().filter_map(Weak::upgrade) {
                differences.extend(verifier.verify(kernel)?);
            }
            differences.extend(kernel.verify_programs()?);
            differences.extend(datapath.verify_sockets()?);
            differences.extend(datapath.verify_remotes()?);
            Ok::<_, Error>(differences)
        };

        // Programs and interfaces are read without a lock, so a pod or an interface that is being
        // removed differs once. Only what differs in two comparisons is reported.
        let differences = self.read(move |kernel| {
            let first: HashSet<_> = compare(kernel)?
                .into_iter()
                .map(|one| (one.table, one.key))
                .collect();
            let again = if first.is_empty() {
                Vec::new()
            } else {
                compare(kernel)?
            };
            Ok(again
                .into_iter()
                .filter(|one| first.contains(&(one.table, one.key.clone())))
                .collect::<Vec<_>>())
        });
        let differences = differences.await?.into_iter().map(|one| v1::Difference {
            table: one.table.to_owned(),
            key: one.key,
            desired: one.desired,
            actual: one.actual,
        });
        Ok(differences.collect())
    }

    async fn preflight(&self) -> Result<Preflight, Status> {
        let datapath = self.datapath()?;
        let report = blocking(move || crate::preflight::observe(&datapath)).await?;
        let report = report.map_err(|error| failed(&error))?;
        let report = report.ok_or_else(|| {
            Status::not_found("this node has Skep's pod network: use skep net verify")
        })?;
        Ok(Preflight {
            programming: self.programming.summary(),
            ..report
        })
    }

    /// The rows of a noun as JSON.
    pub(crate) async fn get(&self, noun: &str, query: Query) -> Result<String, Status> {
        let text = match noun {
            "status" => json(&self.status().await?),
            "backend" => json(&skep_inspect::backends(self.services().await?)),
            "service" if !query.contains_key("brief") => {
                let mut rows = self.services().await?;
                if let Some(prefix) = query.get("prefix") {
                    rows.retain(|row| row.name.starts_with(prefix));
                }
                json(&rows)
            }
            "service-stats" => json(&self.read_counted(read::service_stats).await?),
            "policy" => {
                let policies_of = self.policies_of();
                json(&self.read(move |it| read::policy(it, &policies_of)).await?)
            }
            "activity" => json(&self.activity(query.get("service"))),
            "linked-clusters" => json(&self.linked_clusters()),
            "reach" => json(&self.reach(&query).await?),
            "paths" => json(&self.paths()),
            "prog" => json(&self.programs(None).await?),
            "prog-stats" => json(&self.programs(Some(nouns::sample_interval(&query))).await?),
            "route" => json(&self.routes().await?),
            "bgp" => json(&Vec::from_iter(
                self.bgp.iter().flat_map(|bgp| bgp.sessions()),
            )),
            "traffic" => json(&self.traffic(query).await?),
            "preflight" => json(&self.preflight().await?),
            "encryption" => json(&self.encryption().await?),
            "connections" => json(&self.connections(&query).await?),
            "verify" => json(&self.differences().await?),
            "explain" => {
                let text = |name: &str| query.get(name).cloned().unwrap_or_default();
                let request = v1::ExplainRequest {
                    source: text("source"),
                    destination: text("destination"),
                    without_socket: text("without_socket") == "true",
                };
                json(&self.explain(request, false).await?)
            }
            "resolver" | "http-route" => return self.lookups.get(noun, &query).await,
            "resolve" => {
                let client = query.get("client").cloned().unwrap_or_default();
                json(&resolve(&query, self.netns_of(client).await?).await?)
            }
            _ => {
                return match crate::dns::verb(noun, &query) {
                    Some(verb) => crate::dns::ask(self.dns_dir.clone(), verb, &query).await,
                    None => self.get_from_kernel(noun, query).await,
                };
            }
        };
        Ok(text.unwrap_or_default())
    }

    /// A noun that needs only the kernel's maps.
    async fn get_from_kernel(&self, noun: &str, query: Query) -> Result<String, Status> {
        let name = noun.to_owned();
        let map = query.get("map").cloned().unwrap_or_default();
        let is_declared = skep_abi::MAPS
            .iter()
            .any(|it| it.name.eq_ignore_ascii_case(&map));
        let found = self
            .read(move |kernel| nouns::get(kernel, &name, &query, true))
            .await?;
        found.ok_or_else(|| {
            Status::not_found(match noun {
                "entries" if is_declared => format!("the kernel cannot list the entries of {map}"),
                "entries" => format!("map {map:?} not found: see skep net map list"),
                _ => format!("this node has no `skep net {noun}`"),
            })
        })
    }

    /// Explains what would happen to a connection. See [`ExplainContext::omits_connections`].
    pub(crate) async fn explain(
        &self,
        request: v1::ExplainRequest,
        omits_connections: bool,
    ) -> Result<v1::Explanation, Status> {
        let datapath = self.datapath()?;
        if datapath.phase() == Phase::Observing {
            return Err(Status::failed_precondition(
                "kube-proxy serves this node, so Skep's programs decide nothing: use skep net check and flows",
            ));
        }
        let verifiers = self.verifiers.clone();
        let foreign_pods = self.foreign_pods.clone();
        let trial = Arc::clone(&self.trials[usize::from(omits_connections)]);
        let mut turn = trial.lock_owned().await;
        let mut context = ExplainContext {
            omits_connections,
            cache: ensure_cache(&mut turn),
            ..ExplainContext::default()
        };
        if let Some(network) = self.network.as_ref().and_then(Weak::upgrade) {
            let pods = network.attachments().await.into_iter();
            let addresses = pods.flat_map(|pod| {
                pod.addresses
                    .into_iter()
                    .map(move |address| (address, pod.netns.clone()))
            });
            context.netns = addresses.collect();
        }

        if foreign_pods.is_some() {
            let this = self.clone();
            context.pod_at = Some(Box::new(move |address| this.pod_at(address)));
        }
        context.policies = Some(Box::new(self.policies_of()));
        let find_pod = move |namespace: &str, name: &str| -> Vec<IpAddr> {
            let known = verifiers.iter().filter_map(Weak::upgrade);
            known
                .flat_map(|one| one.pod_addresses(namespace, name))
                .collect()
        };

        let answer = blocking(move || {
            let _turn = turn;
            context
                .netns
                .extend(foreign_pods.into_iter().flat_map(|find| find()));
            explain(&datapath.inspect(), &context, &find_pod, &request)
        });
        match answer.await? {
            Ok(mut answer) => {
                answer.node = self.node.clone();
                linked::end_paths(&mut answer, |address| self.cluster_at(address));
                Ok(answer)
            }
            Err(ExplainError::Question(text)) => Err(Status::invalid_argument(text)),
            Err(ExplainError::Datapath(error)) => Err(failed(&error)),
        }
    }

    /// Writes the desired state again. Returns the differences that remain.
    async fn repair(&self) -> Result<Vec<v1::Difference>, Status> {
        let datapath = self.datapath()?;
        let verifiers = self.verifiers.clone();
        let repaired = blocking(move || {
            verifiers
                .iter()
                .filter_map(Weak::upgrade)
                .try_for_each(|one| one.repair())?;
            datapath.repair_remotes()?;
            datapath.repair_programs()
        });
        repaired.await?.map_err(|error| failed(&error))?;
        self.differences().await
    }
}

/// A new cache belongs to a timer, and so ends with it.
fn ensure_cache(kept: &mut Weak<TrialCache>) -> Arc<TrialCache> {
    kept.upgrade().unwrap_or_else(|| {
        let cache = Arc::<TrialCache>::default();
        *kept = Arc::downgrade(&cache);
        let owned = Arc::clone(&cache);
        tokio::spawn(tokio::time::sleep(TRIAL_LIFETIME).map(move |()| drop(owned)));
        cache
    })
}

#[tonic::async_trait]
impl Inspect for InspectService {
    async fn delete_connections(
        &self,
        request: Request<v1::DeleteConnectionsRequest>,
    ) -> Result<Response<v1::DeleteConnectionsReply>, Status> {
        let target = request.into_inner().target;
        let connections = self
            .read(move |kernel| crate::delete_connections(kernel, target.as_deref()))
            .await?;
        Ok(Response::new(v1::DeleteConnectionsReply { connections }))
    }

    type WatchFlowsStream = BoxStream<'static, Result<v1::FlowEvents, Status>>;

    async fn watch_flows(
        &self,
        request: Request<v1::WatchFlowsRequest>,
    ) -> Result<Response<Self::WatchFlowsStream>, Status> {
        let batches = ReceiverStream::new(self.flows(request.into_inner()).await?);
        Ok(Response::new(
            batches.map(|events| Ok(v1::FlowEvents { events })).boxed(),
        ))
    }

    async fn get(
        &self,
        request: Request<v1::GetRequest>,
    ) -> Result<Response<v1::GetReply>, Status> {
        let v1::GetRequest { noun, query } = request.into_inner();
        let json = InspectService::get(self, &noun, query.into_iter().collect()).await?;
        Ok(Response::new(v1::GetReply { json }))
    }

    async fn repair(
        &self,
        _: Request<v1::RepairRequest>,
    ) -> Result<Response<v1::VerifyReply>, Status> {
        let differences = InspectService::repair(self).await?;
        Ok(Response::new(v1::VerifyReply { differences }))
    }

    async fn flush_dns(
        &self,
        request: Request<v1::GetRequest>,
    ) -> Result<Response<v1::GetReply>, Status> {
        let json =
            InspectService::flush_dns(self, &request.into_inner().query.into_iter().collect())
                .await?;
        Ok(Response::new(v1::GetReply { json }))
    }

    type DebugStream = ReceiverStream<Result<v1::DebugLine, Status>>;

    async fn debug(
        &self,
        _: Request<v1::DebugRequest>,
    ) -> Result<Response<Self::DebugStream>, Status> {
        let datapath = self.datapath()?;
        let lines = datapath.debug_lines().map_err(|error| failed(&error))?;
        datapath.debug(true).map_err(|error| failed(&error))?;
        let (sender, receiver) = mpsc::channel(LINES_QUEUED_MAX);
        tokio::spawn(follow(Weak::clone(&self.datapath), lines, sender));
        Ok(Response::new(ReceiverStream::new(receiver)))
    }
}

/// Sends debug lines until the client is gone, and then switches them off.
async fn follow(
    datapath: Weak<Datapath>,
    mut lines: DebugLines,
    sender: mpsc::Sender<Result<v1::DebugLine, Status>>,
) {
    loop {
        let line = tokio::select! {
            () = sender.closed() => break,
            line = lines.next() => line,
        };
        let ended = line.is_err();
        let line = line
            .map(|text| v1::DebugLine { text })
            .map_err(|error| failed(&error));
        if sender.send(line).await.is_err() || ended {
            break;
        }
    }

    if let Some(datapath) = datapath.upgrade()
        && let Err(error) = datapath.debug(false)
    {
        tracing::warn!(
            error = &error as &dyn std::error::Error,
            "failed to disable the eBPF debug log"
        );
    }
}
