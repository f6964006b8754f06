//! Opens and closes the parts of a node's network, in every mode.

use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use skep_bpf::{Datapath, Phase};
use skep_cni::{CniService, Network, WireGuard};
use skep_netmodel::{Failsafe, dns_server_pod};
use skep_observe::{InspectService, Lookups, Timing, Verify, v1};
use tokio::sync::watch;

use crate::bgp::Peers;
use crate::chained::Chained;
use crate::endpoints::PodEndpoints;
use crate::foreign_pods::ForeignPods;
use crate::interfaces::Interfaces;
use crate::kube_proxy::{DefaultAlgorithm, Objections, StandIn};
use crate::options::Options;
use crate::paths::Paths;
use crate::policy::PolicyTables;
use crate::proxy_health::ProxyHealth;
use crate::services::ServiceTables;
use crate::socket::{Socket, socket_path};
use crate::stale::PodNamespaces;
use crate::traffic::Accounting;
use crate::{dns, metrics, routing, sizes};

const DATAPATH_TIMEOUT: Duration = Duration::from_secs(5);
const DATAPATH_INTERVAL: Duration = Duration::from_millis(10);

/// The parts of a node's network that outlive the restart of a loop. A part is `None` before it is
/// opened, and in the modes that lack it.
pub struct NodeNetwork {
    pub(crate) options: Options,
    pub(crate) programming: Arc<Timing>,
    pub(crate) policy_timing: Arc<Timing>,
    pub(crate) health: Arc<ProxyHealth>,
    pub(crate) algorithm: Arc<DefaultAlgorithm>,
    pub(crate) objections: Objections,
    pub(crate) stand_in: Arc<StandIn>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) paths: Arc<Paths>,
    /// Empty with Skep's own pod network.
    pub(crate) foreign_pods: Arc<ForeignPods>,
    pub(crate) xdp: watch::Sender<v1::Xdp>,
    datapath: Option<Arc<Datapath>>,
    interfaces: Option<Arc<Interfaces>>,
    tables: Option<Arc<ServiceTables>>,
    policy_tables: Option<Arc<PolicyTables>>,
    network: Option<Arc<Network>>,
    chained: Option<Arc<Chained>>,
    pub(crate) wireguard: Option<Arc<WireGuard>>,
    inspect: Option<InspectService>,
    pub(crate) accounting: Option<Accounting>,
    socket: Option<Socket>,
    /// Keeps queries from being refused while their interface has no DNS server.
    dns_fallback: Option<OwnedFd>,
}

/// A part is used before it is opened, or in a mode that lacks it.
#[derive(Debug, thiserror::Error)]
#[error("the {0} is not open")]
pub(crate) struct NotOpen(&'static str);

impl NodeNetwork {
    /// A network that is not open yet.
    #[must_use]
    pub fn new(options: Options) -> Self {
        let takes_turns = options.handover().is_some();
        let health = Arc::new(if takes_turns {
            ProxyHealth::with_shared_ports()
        } else {
            ProxyHealth::default()
        });
        // kube-proxy keeps its health check ports until Skep has taken over.
        health.yield_ports(takes_turns);

        Self {
            algorithm: Arc::new(DefaultAlgorithm::open(&options)),
            objections: Objections::default(),
            stand_in: Arc::new(StandIn::new(&options, Arc::clone(&health))),
            options,
            programming: Arc::default(),
            policy_timing: Arc::default(),
            health,
            peers: Arc::default(),
            paths: Arc::default(),
            foreign_pods: Arc::default(),
            xdp: watch::Sender::default(),
            datapath: None,
            interfaces: None,
            tables: None,
            policy_tables: None,
            network: None,
            chained: None,
            wireguard: None,
            inspect: None,
            accounting: None,
            socket: None,
            dns_fallback: None,
        }
    }

    /// Opens the parts of the mode, or adopts those of an earlier daemon. Sockets are translated
    /// below the cgroup2 directory `cgroup`. The pods are below `pods_cgroup`.
    ///
    /// # Errors
    /// A part does not start. [`NodeNetwork::tear_down`] then removes those that did.
    pub async fn open(
        &mut self,
        client: &kube::Client,
        cgroup: &Path,
        pods_cgroup: &Path,
    ) -> Result<InspectService> {
        let mode = self.options.mode;
        // The loader attaches programs to the tunnel device, so the devices come first.
        if mode.has_pod_network() {
            let wireguard = routing::ensure_tunnel_devices(&self.options).await?;
            self.wireguard = wireguard.map(Arc::new);
        }
        self.open_datapath(client, cgroup, pods_cgroup).await?;
        self.open_services().await?;

        // Policy comes before the pod network, which isolates each pod as it attaches it.
        if mode.has_policy() {
            self.open_policy()?;
        }
        let endpoints = if mode.has_pod_network() {
            Some(self.open_pod_network().await?)
        } else if mode.has_policy() {
            Some(self.open_chained().await?)
        } else {
            None
        };
        self.tables()?.pods.get_or_init(|| self.pod_namespaces());
        self.open_accounting()?;

        // The socket comes last: once it listens, the runtime may add pods.
        let inspect = self.inspect_service(endpoints)?;
        self.inspect = Some(inspect.clone());
        let path = socket_path(&self.options.state_dir);
        let chained = self.chained.as_ref().map(|it| Arc::clone(&it.pods));
        let own = self.network.clone().map(CniService::new);
        let cni = own.or_else(|| chained.map(CniService::chained));
        self.socket = Some(Socket::serve(&path, cni, inspect.clone())?);
        Ok(inspect)
    }

    async fn open_datapath(
        &mut self,
        client: &kube::Client,
        cgroup: &Path,
        pods_cgroup: &Path,
    ) -> Result<()> {
        let sizes = sizes::map_sizes(client, &self.options.pin_dir()).await;
        let options = self.options.datapath(cgroup, pods_cgroup, sizes);
        // The verifier takes seconds, and a machine with one CPU has no other worker.
        let datapath = tokio::task::block_in_place(|| Datapath::open(&options))
            .context("start the datapath")?;
        let phase = datapath.phase();
        self.datapath = Some(Arc::new(datapath));

        // Without a handover, no loop would ever move a service proxy on to serving.
        let must_serve = !self.options.mode.has_pod_network() && self.options.handover().is_none();
        ensure!(
            !must_serve || phase == Phase::Serving,
            "an earlier daemon left this node to kube-proxy: pass --takeover"
        );
        Ok(())
    }

    async fn open_services(&mut self) -> Result<()> {
        let options = &self.options;
        let datapath = self.datapath()?;
        let interfaces = Interfaces::of_node(&datapath, options).await?;
        if !options.mode.has_pod_network() {
            let addresses = interfaces.addresses();
            self.health
                .limit_checks(move |local| addresses.borrow().contains(&local));
        }
        self.interfaces = Some(Arc::new(interfaces));

        let tables = Arc::new(if options.mode.has_pod_network() {
            ServiceTables::new(datapath)
        } else {
            ServiceTables::beside(datapath)
        });
        metrics::register(
            options.pin_dir(),
            Arc::downgrade(&tables),
            options.pod_cidrs.clone(),
        );
        self.tables = Some(tables);
        Ok(())
    }

    fn open_policy(&mut self) -> Result<()> {
        let dns_server = dns_server_pod(self.options.dns_addresses());
        let failsafe = Failsafe {
            tcp: self.options.settings.failsafe_ports.clone(),
            tunnel: self.options.settings.tunnel_port,
        };
        let tables = PolicyTables::open(self.datapath()?, dns_server, failsafe)?;
        self.policy_tables = Some(Arc::new(tables));
        Ok(())
    }

    async fn open_pod_network(&mut self) -> Result<Arc<PodEndpoints>> {
        self.peers.register_metrics();
        let endpoints = Arc::new(PodEndpoints::new(
            self.datapath()?,
            self.policy_tables()?,
            Some(self.options.settings.service_translation),
        ));
        let network =
            Network::open(self.options.pod_network(), Arc::clone(&endpoints) as Arc<_>).await?;
        // Pods may have ended while no daemon ran.
        endpoints.retain(&network.attachments().await)?;
        self.network = Some(Arc::new(network));

        self.dns_fallback = dns::reserve(&self.options).await?;
        Ok(endpoints)
    }

    async fn open_chained(&mut self) -> Result<Arc<PodEndpoints>> {
        let datapath = self.datapath()?;
        let needs_clsact = datapath.uses_tc_filters();
        let endpoints = Arc::new(PodEndpoints::new(datapath, self.policy_tables()?, None));
        let policies = self.policy_tables()?;
        let health = Arc::clone(&self.health);
        let chained =
            Chained::open(&self.options, &endpoints, policies, health, needs_clsact).await?;
        self.chained = Some(Arc::new(chained));
        Ok(endpoints)
    }

    fn open_accounting(&mut self) -> Result<()> {
        if self.options.settings.no_traffic_accounting {
            return Ok(());
        }
        // Only the policy tables know the pods of other nodes by name.
        let names = self
            .policy_tables
            .as_ref()
            .map_or_else(Weak::new, Arc::downgrade);
        let pods = self.pod_namespaces();
        self.accounting = Some(Accounting::new(
            &self.options.name,
            &self.datapath()?,
            pods,
            names,
            Arc::clone(&self.foreign_pods),
        ));
        Ok(())
    }

    /// The server behind `skep net`, with the parts that are open.
    fn inspect_service(&self, endpoints: Option<Arc<PodEndpoints>>) -> Result<InspectService> {
        let mut verifiers: Vec<Arc<dyn Verify>> = vec![self.tables()?];
        verifiers.extend(endpoints.map(|endpoints| endpoints as _));
        verifiers.extend(self.policy_tables.clone().map(|tables| tables as _));
        verifiers.extend(self.chained.clone().map(|chained| chained as _));
        verifiers.push(self.interfaces()?);
        verifiers.push(Arc::clone(&self.foreign_pods) as _);

        let timings = [
            Arc::clone(&self.programming),
            Arc::clone(&self.policy_timing),
        ];
        let traffic = self.accounting.as_ref().map(|it| Arc::clone(&it.traffic));
        let mut inspect = InspectService::new(
            &self.options.name,
            &self.datapath()?,
            self.network.as_ref(),
            timings,
            &verifiers,
        )
        .with_dns(dns::server_dir(&self.options))
        .with_traffic(traffic)
        .with_xdp(self.xdp.subscribe())
        .with_paths(self.paths.measured.subscribe())
        .with_probe(crate::paths::reach::probe)
        .with_wireguard(self.wireguard.clone());
        if self.options.mode.has_pod_network() {
            inspect = inspect.with_bgp(Arc::clone(&self.peers) as _);
        } else {
            let pods = self.pod_namespaces();
            // An address that several pods have belongs to none.
            let only = |(address, paths): (_, Vec<_>)| {
                let [path] = paths.try_into().ok()?;
                Some((address, path))
            };
            let find = move || {
                pods.by_address()
                    .into_iter()
                    .flatten()
                    .filter_map(only)
                    .collect()
            };
            inspect = inspect.with_foreign_pods(Arc::new(find));
        }
        if self.options.mode.replaces_kube_proxy() {
            inspect.set_lookups(Lookups::of_other_kubelet());
        }
        Ok(inspect)
    }

    pub(crate) fn datapath(&self) -> Result<Arc<Datapath>, NotOpen> {
        self.datapath.clone().ok_or(NotOpen("datapath"))
    }

    pub(crate) fn interfaces(&self) -> Result<Arc<Interfaces>, NotOpen> {
        self.interfaces.clone().ok_or(NotOpen("interface watcher"))
    }

    pub(crate) fn tables(&self) -> Result<Arc<ServiceTables>, NotOpen> {
        self.tables.clone().ok_or(NotOpen("service table"))
    }

    pub(crate) fn policy_tables(&self) -> Result<Arc<PolicyTables>, NotOpen> {
        self.policy_tables.clone().ok_or(NotOpen("policy table"))
    }

    pub(crate) fn network(&self) -> Result<Arc<Network>, NotOpen> {
        self.network.clone().ok_or(NotOpen("pod network"))
    }

    pub(crate) fn chained(&self) -> Result<Arc<Chained>, NotOpen> {
        self.chained.clone().ok_or(NotOpen("chained network"))
    }

    pub(crate) fn inspect(&self) -> Result<InspectService, NotOpen> {
        self.inspect.clone().ok_or(NotOpen("inspect service"))
    }

    /// The pods' network namespaces. Those of another CNI plugin's pods are found in the runtime's
    /// directory.
    pub(crate) fn pod_namespaces(&self) -> PodNamespaces {
        match &self.network {
            Some(network) => PodNamespaces::Own(network.subscribe()),
            None => PodNamespaces::In(self.options.standalone.netns_dir.clone()),
        }
    }

    /// Closes the node's sockets. The DNS server and everything in the kernel stay.
    pub async fn release(&mut self) {
        drop(self.dns_fallback.take());
        if let Some(socket) = self.socket.take() {
            socket.close().await;
        }
    }

    /// Removes the network from the kernel, after its loops have stopped. `report` gets the result
    /// of each step. A failed step does not stop the others.
    pub async fn tear_down(&mut self, mut report: impl FnMut(Result<()>)) {
        if let Some(network) = self.network.take() {
            report(
                network
                    .remove_all()
                    .await
                    .context("remove pods' interfaces"),
            );
            report(routing::remove_routes(&network).await);
            report(dns::remove_addresses(self.options.dns_addresses()).await);
        }
        if self.tables.is_some() {
            report(skep_bpf::remove_wait_device().map_err(Into::into));
        }
        if self.chained.take().is_some() {
            let install = self.options.standalone.cni(&self.options.state_dir);
            report(install.unchain().context("remove the CNI plugin"));
        }
        self.release().await;

        // These hold the datapath, which must be closed before it can be detached.
        self.tables = None;
        self.policy_tables = None;
        self.interfaces = None;
        if let Some(datapath) = self.datapath.take() {
            report(detach(datapath, &self.options.pin_dir()).await);
        }
    }
}

/// Closes a datapath and removes it from the kernel.
///
/// # Errors
/// The datapath is still in use, or a pinned object cannot be removed.
async fn detach(datapath: Arc<Datapath>, pin_dir: &Path) -> Result<()> {
    drop(datapath);
    let began = Instant::now();
    loop {
        match skep_bpf::detach_all(pin_dir) {
            // The last connection may hold it for a moment.
            Err(skep_bpf::Error::Busy { .. }) if began.elapsed() < DATAPATH_TIMEOUT => {
                tokio::time::sleep(DATAPATH_INTERVAL).await;
            }
            ended => return ended.context("detach the datapath"),
        }
    }
}
