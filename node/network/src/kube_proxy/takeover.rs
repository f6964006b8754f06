//! Switches the datapath between its phases beside kube-proxy, and tells it which pods have a
//! sidecar (ADR 349).

use std::collections::{BTreeSet, HashMap, HashSet};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use futures::StreamExt as _;
use k8s_openapi::api::core::v1::Pod;
use kube::runtime::watcher::{Config, Event};
use kube::{Client, ResourceExt as _};
use parking_lot::Mutex;
use skep_bpf::{Datapath, Error, Inspector, Moving, ServicePath};
use skep_cni::Install;
use skep_netmodel::ServiceTranslation;
use tokio::sync::watch;

use crate::settings::StandaloneSettings;
use crate::stale::PodNamespaces;

const INTERVAL: Duration = Duration::from_secs(1);
const PRUNE_INTERVAL_MAX: Duration = Duration::from_secs(8);
const LIST_TIMEOUT: Duration = Duration::from_secs(30);

/// The addresses of the pods that are translated per packet, by UID; `None` until they are listed.
type PerPacket = Option<HashMap<String, Vec<IpAddr>>>;

/// The phases of a service proxy's datapath. Each method is idempotent.
pub(crate) struct Takeover {
    datapath: Arc<Mutex<Arc<Datapath>>>,
    pods: PodNamespaces,
    per_packet: watch::Sender<PerPacket>,
    /// The names of kube-proxy's pods on the node, except those that are ending.
    kube_proxy_pods: Mutex<BTreeSet<String>>,
}

impl Takeover {
    pub(crate) fn new(datapath: Arc<Datapath>, pods: PodNamespaces) -> Self {
        Self {
            datapath: Arc::new(Mutex::new(datapath)),
            pods,
            per_packet: watch::Sender::default(),
            kube_proxy_pods: Mutex::default(),
        }
    }

    /// Follows the node's pods and kube-proxy's open flows. `has_sleepers` says whether a Service
    /// scales to zero. Never returns.
    pub(crate) async fn run(
        self: Arc<Self>,
        client: Client,
        node: String,
        has_sleepers: watch::Receiver<bool>,
    ) {
        let config = Config::default().fields(&format!("spec.nodeName={node}"));
        let watching = self.watch_pods(&client, config, has_sleepers.clone());
        tokio::join!(watching, self.apply_pods(has_sleepers), self.prune());
    }

    /// Translates new connections. All Services must be in the tables.
    pub(crate) async fn serve(&self) -> Result<()> {
        let mut per_packet = self.per_packet.subscribe();
        let listed = tokio::time::timeout(LIST_TIMEOUT, per_packet.wait_for(Option::is_some))
            .await
            .map(drop);
        listed.context("list this node's Pods, to find those with a sidecar")?;
        self.call(move |datapath, pods| datapath.serve(pods, &addresses(&per_packet)))
            .await
    }

    /// Fails if [`Takeover::serve`] could not keep all of kube-proxy's flows.
    pub(crate) async fn check_room(&self) -> Result<()> {
        // A number in the message would change the Node's condition at each attempt.
        anyhow::ensure!(
            self.call(Datapath::excess_inherited).await? == 0,
            "kube-proxy has more open flows than the map INHERITED holds, so a takeover may break some: drain the node, or wait for less traffic"
        );
        Ok(())
    }

    /// Samples the paths to Services that work now.
    pub(crate) async fn working_paths(&self) -> Result<Vec<ServicePath>> {
        self.call(|datapath, pods| datapath.inspect().working_paths(pods))
            .await
            .context("failed to try the paths to Services")
    }

    /// Those of the paths that no longer work.
    pub(crate) async fn broken_paths(&self, paths: Vec<ServicePath>) -> Result<Vec<ServicePath>> {
        self.call(move |datapath, _| datapath.inspect().broken_paths(&paths))
            .await
            .context("failed to try the paths to Services")
    }

    /// A pod of kube-proxy that runs on the node, or is about to.
    pub(crate) fn kube_proxy_pod(&self) -> Option<String> {
        self.kube_proxy_pods.lock().first().cloned()
    }

    /// Leaves new connections to kube-proxy.
    pub(crate) async fn drain(&self) -> Result<()> {
        self.call(|datapath, _| datapath.drain()).await
    }

    /// Moves connections to netfilter. Returns how many flows [`Takeover::detach`] would still
    /// break or give another backend.
    pub(crate) async fn hand_back(&self, moving: Moving) -> Result<usize> {
        self.call(move |datapath, pods| {
            datapath.inspect().hand_back_connections(moving)?;
            datapath.dependent_flows(pods)
        })
        .await
    }

    /// Stops changing traffic.
    pub(crate) async fn detach(&self) -> Result<()> {
        self.call(Datapath::detach).await
    }

    /// Keeps the rules and virtual servers of a stopped kube-proxy from acting on new connections.
    pub(crate) async fn disable_kube_proxy_rules(&self) -> Result<()> {
        self.call(|datapath, _| {
            // A failure in one must not leave the other in effect.
            let retired = datapath.inspect().retire_ipvs();
            skep_bpf::disable_kube_proxy_rules().and(retired)
        })
        .await
    }

    /// Whether kube-proxy has written its rules for each of the node's address families.
    pub(crate) async fn has_kube_proxy_rules(&self) -> Result<bool> {
        self.call(|datapath, _| has_rules_for(&datapath.inspect()))
            .await
    }

    /// Runs a blocking call with the pods' network namespaces. The lock serializes the calls.
    async fn call<T: Send + 'static>(
        &self,
        call: impl FnOnce(&Datapath, &[PathBuf]) -> Result<T, Error> + Send + 'static,
    ) -> Result<T> {
        let datapath = Arc::clone(&self.datapath);
        let pods = self.pods.clone();
        let in_turn = move || call(&datapath.lock(), &pods.list());
        Ok(tokio::task::spawn_blocking(in_turn).await??)
    }

    async fn watch_pods(
        &self,
        client: &Client,
        config: Config,
        has_sleepers: watch::Receiver<bool>,
    ) {
        let mut events = skep_informer::watch::<Pod>(client, config);
        let mut pods = HashMap::new();
        let mut proxies = HashMap::new();
        while let Some(event) = events.next().await {
            match &event {
                Event::Init => {
                    pods.clear();
                    proxies.clear();
                }
                Event::InitDone => {}
                Event::InitApply(pod) | Event::Apply(pod) | Event::Delete(pod) => {
                    let uid = pod.uid().unwrap_or_default();
                    let exists = !matches!(event, Event::Delete(_));
                    if exists && is_kube_proxy(pod) {
                        proxies.insert(uid.clone(), pod.name_any());
                    } else {
                        proxies.remove(&uid);
                    }
                    match per_packet_addresses(pod).filter(|_| exists) {
                        Some(addresses) => pods.insert(uid, addresses),
                        None => pods.remove(&uid),
                    };
                }
            }
            // A list is published only when it is complete.
            if !matches!(event, Event::Init | Event::InitApply(_)) {
                *self.kube_proxy_pods.lock() = proxies.values().cloned().collect();
                // With Services that scale to zero, any new pod needs the programs.
                self.per_packet.send_if_modified(|it| {
                    it.replace(pods.clone()) != *it || *has_sleepers.borrow()
                });
            }
        }
    }

    async fn apply_pods(&self, mut has_sleepers: watch::Receiver<bool>) {
        let mut per_packet = self.per_packet.subscribe();
        loop {
            tokio::select! {
                Ok(()) = per_packet.changed() => {}
                Ok(()) = has_sleepers.changed(), if self.per_packet.borrow().is_some() => {}
            }
            let wanted = addresses(&per_packet);
            match self
                .call(move |datapath, pods| datapath.sync_per_packet_pods(pods, &wanted))
                .await
            {
                Ok(missing) if missing.is_empty() => {}
                Ok(missing) => tracing::warn!(
                    ?missing,
                    "found no veth for pods; their sidecars see no cluster IPs, and what they forward to one is lost"
                ),
                Err(error) => {
                    tracing::warn!(
                        error = format!("{error:#}"),
                        "failed to set up pods with a sidecar; retrying"
                    );
                    tokio::time::sleep(INTERVAL).await;
                    per_packet.mark_changed();
                }
            }
        }
    }

    async fn prune(&self) {
        loop {
            let start = Instant::now();
            if let Err(error) = self.call(Datapath::prune_inherited).await {
                tracing::warn!(
                    error = format!("{error:#}"),
                    "failed to check kube-proxy's open flows; retrying"
                );
            }
            if let Err(error) = self.call(Datapath::sync_bypass).await {
                tracing::warn!(
                    error = format!("{error:#}"),
                    "failed to turn on the bypass; retrying"
                );
            }
            // A large connection table is listed less often.
            tokio::time::sleep(
                start
                    .elapsed()
                    .saturating_mul(20)
                    .clamp(INTERVAL, PRUNE_INTERVAL_MAX),
            )
            .await;
        }
    }
}

/// Removes the service proxy from a node whose daemon does not run, and returns whether there was
/// one. The caller is in the node's network and PID namespaces, but may have a pod's mounts.
///
/// # Errors
/// The daemon runs, Skep is the node's pod network, or a program cannot be detached.
pub fn detach_node(name: &str, settings: &StandaloneSettings) -> Result<bool> {
    crate::validate_node_name(name)?;
    let on_host =
        |path: &Path| Path::new("/proc/1/root").join(path.strip_prefix("/").unwrap_or(path));
    let pin_dir = on_host(&skep_bpf::pin_dir(name));
    let has_programs = pin_dir.try_exists().context("look for Skep's programs")?;
    let pods = PodNamespaces::In(on_host(&settings.netns_dir)).list();
    match skep_bpf::detach_proxy(&pin_dir, &pods) {
        Err(Error::Busy { .. }) => anyhow::bail!(
            "Skep's daemon runs on this node: remove the label {} instead",
            crate::SWITCH_LABEL.0
        ),
        detached => detached?,
    }
    skep_bpf::remove_wait_device()?;

    // A chained plugin without a daemon keeps all pods from starting, also after a reboot.
    let install = Install {
        bin_dir: PathBuf::new(),
        conf_dir: on_host(&settings.cni_conf_dir),
        socket: PathBuf::new(),
    };
    install.unchain().context("remove the CNI plugin")?;
    Ok(has_programs)
}

/// Whether kube-proxy has written its rules for each of the node's address families. Blocks.
pub(super) fn has_rules_for(kernel: &Inspector) -> Result<bool, Error> {
    let config = kernel.config()?;
    Ok(
        (config.node_v4.is_none() || skep_bpf::has_kube_proxy_rules(true)?)
            && (config.node_v6.is_none() || skep_bpf::has_kube_proxy_rules(false)?),
    )
}

fn addresses(per_packet: &watch::Receiver<PerPacket>) -> HashSet<IpAddr> {
    per_packet
        .borrow()
        .iter()
        .flat_map(HashMap::values)
        .flatten()
        .copied()
        .collect()
}

/// Whether a pod is a kube-proxy that is not ending. A tenant's pod must not pass for one.
fn is_kube_proxy(pod: &Pod) -> bool {
    let has_label = |key: &&str| pod.labels().get(*key).is_some_and(|it| it == "kube-proxy");
    let phase = pod.status.as_ref().and_then(|it| it.phase.as_deref());
    pod.namespace().as_deref() == Some("kube-system")
        && ["k8s-app", "component"].iter().any(has_label)
        && pod.metadata.deletion_timestamp.is_none()
        && !matches!(phase, Some("Succeeded" | "Failed"))
}

/// The addresses of a running pod whose connections must be translated outside it.
fn per_packet_addresses(pod: &Pod) -> Option<Vec<IpAddr>> {
    let status = pod.status.as_ref()?;
    let is_wanted = ServiceTranslation::of_foreign_pod(pod) == Some(ServiceTranslation::Packet)
        && !matches!(status.phase.as_deref(), Some("Succeeded" | "Failed"));
    is_wanted.then(|| {
        status
            .pod_ips
            .iter()
            .flatten()
            .filter_map(|it| it.ip.parse().ok())
            .collect()
    })
}
