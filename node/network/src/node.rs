//! Opens and closes the network of a full node.

use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use skep_bpf::{Datapath, Sizes};
use skep_cni::{Network, OVERLAY, WireGuard};
use skep_netmodel::{Encryption, Failsafe, dns_server_pod};
use skep_observe::{InspectService, Timing};

use crate::bgp::Peers;
use crate::endpoints::PodEndpoints;
use crate::interfaces::Interfaces;
use crate::policy::PolicyTables;
use crate::proxy_health::ProxyHealth;
use crate::services::ServiceTables;
use crate::socket::{Socket, socket_path};
use crate::stale::PodNamespaces;
use crate::traffic::Accounting;
use crate::{Options, dns, metrics, routing, sizes};

const DATAPATH_TIMEOUT: Duration = Duration::from_secs(5);
const DATAPATH_INTERVAL: Duration = Duration::from_millis(10);

/// The network of a full node: the datapath, the pod network and the node's socket.
pub struct NodeNetwork {
    pub(crate) options: Options,
    pub(crate) programming: Arc<Timing>,
    pub(crate) policy_timing: Arc<Timing>,
    pub(crate) health: Arc<ProxyHealth>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) datapath: Option<Arc<Datapath>>,
    pub(crate) interfaces: Option<Arc<Interfaces>>,
    pub(crate) tables: Option<Arc<ServiceTables>>,
    pub(crate) policy_tables: Option<Arc<PolicyTables>>,
    pub(crate) network: Option<Arc<Network>>,
    pub(crate) wireguard: Option<Arc<WireGuard>>,
    pub(crate) inspect: Option<InspectService>,
    pub(crate) accounting: Option<Accounting>,
    socket: Option<Socket>,
    /// Keeps queries from being refused while their interface has no DNS server.
    dns_fallback: Option<OwnedFd>,
}

impl NodeNetwork {
    /// A network that is not open yet.
    #[must_use]
    pub fn new(options: Options) -> Self {
        Self {
            options,
            programming: Arc::default(),
            policy_timing: Arc::default(),
            health: Arc::default(),
            peers: Arc::default(),
            datapath: None,
            interfaces: None,
            tables: None,
            policy_tables: None,
            network: None,
            wireguard: None,
            inspect: None,
            accounting: None,
            socket: None,
            dns_fallback: None,
        }
    }

    /// Opens all parts, or adopts those of an earlier daemon. Sockets are translated below the
    /// cgroup2 directory `cgroup`. The pods are below `pods_cgroup`.
    ///
    /// # Errors
    /// A part does not start. [`NodeNetwork::tear_down`] then removes those that did.
    pub async fn open(
        &mut self,
        client: &kube::Client,
        cgroup: &Path,
        pods_cgroup: &Path,
    ) -> Result<InspectService> {
        self.wireguard = routing::ensure_tunnel_devices(&self.options)
            .await?
            .map(Arc::new);
        let sizes = sizes::map_sizes(client, &self.options.pin_dir()).await;
        let datapath = Arc::new(self.open_datapath(cgroup, pods_cgroup, sizes)?);
        self.datapath = Some(Arc::clone(&datapath));
        let uplinks = Interfaces::open(
            &datapath,
            &self.options.interfaces,
            &self.options.node_ips,
            &self.options.pod_cidrs,
        )
        .await?;
        let uplinks = Arc::new(uplinks);
        self.interfaces = Some(Arc::clone(&uplinks));
        let tables = Arc::new(ServiceTables::new(Arc::clone(&datapath)));
        metrics::register(
            self.options.pin_dir(),
            Arc::downgrade(&tables),
            self.options.pod_cidrs.clone(),
        );
        self.peers.register_metrics();
        self.tables = Some(Arc::clone(&tables));
        let server = dns_server_pod(&self.options.dns_addresses);
        let failsafe = Failsafe {
            tcp: self.options.failsafe_ports.clone(),
            tunnel: self.options.tunnel_port,
        };
        let policy_tables = Arc::new(PolicyTables::open(Arc::clone(&datapath), server, failsafe)?);
        self.policy_tables = Some(Arc::clone(&policy_tables));
        let translation = self.options.service_translation;
        let interfaces = Arc::new(PodEndpoints::new(
            Arc::clone(&datapath),
            Arc::clone(&policy_tables),
            translation,
        ));
        let network = skep_cni::Options {
            pod_cidrs: self.options.pod_cidrs.clone(),
            node_ips: self.options.node_ips.clone(),
            interface: self.options.interfaces.first().cloned(),
            lease_file: self.options.state_dir.join("cni/leases.json"),
            mtu: None,
            mtu_overhead: self.options.overhead(),
            netkit: self.options.netkit,
            netns: None,
        };
        let network = Arc::new(Network::open(network, Arc::clone(&interfaces) as Arc<_>).await?);
        interfaces.retain(&network.attachments().await)?;
        self.network = Some(Arc::clone(&network));
        self.dns_fallback = dns::reserve(&self.options).await?;
        let pods = PodNamespaces::Own(network.subscribe());
        let names = Arc::downgrade(&policy_tables);
        self.accounting = self
            .options
            .traffic_accounting
            .then(|| Accounting::new(&self.options.name, &datapath, pods, names));
        let inspect = InspectService::new(
            &self.options.name,
            &datapath,
            Some(&network),
            [
                Arc::clone(&self.programming),
                Arc::clone(&self.policy_timing),
            ],
            &[tables, interfaces, policy_tables, uplinks],
        )
        .with_dns(dns::server_dir(&self.options))
        .with_traffic(self.accounting.as_ref().map(|it| Arc::clone(&it.traffic)))
        .with_bgp(Arc::clone(&self.peers) as _)
        .with_wireguard(self.wireguard.clone());
        self.inspect = Some(inspect.clone());
        self.socket = Some(Socket::serve(
            &socket_path(&self.options.state_dir),
            Some(network),
            inspect.clone(),
        )?);
        Ok(inspect)
    }

    fn open_datapath(&self, cgroup: &Path, pods_cgroup: &Path, sizes: Sizes) -> Result<Datapath> {
        let mut options = skep_bpf::Options::new(self.options.pin_dir(), cgroup);
        pods_cgroup.clone_into(&mut options.pods_cgroup);
        options.overlay = self.options.has_tunnel().then(|| OVERLAY.to_owned());
        options.has_mixed_routing =
            self.options.has_tunnel() && !self.options.routes_all_through_tunnel();
        options.requires_encryption = self.options.encryption == Encryption::Required;
        options.masquerade = self.options.masquerade;
        options.tunnel_port = self.options.tunnel_port;
        options.xdp = self.options.xdp;
        options.traffic_accounting = self.options.traffic_accounting;
        options.timeouts = self.options.conntrack_timeouts;
        options.sizes = sizes;
        options.sizes.connections = self
            .options
            .conntrack_max
            .unwrap_or(options.sizes.connections);
        options.sizes.by_name = self.options.map_sizes;
        options.nat_ports = self.options.snat_ports.clone().unwrap_or(options.nat_ports);
        options.node_ports = self
            .options
            .node_ports
            .clone()
            .unwrap_or(options.node_ports);
        options.addresses.clone_from(&self.options.node_ips);
        // The verifier takes seconds, and a machine with one CPU has no other worker.
        tokio::task::block_in_place(|| Datapath::open(&options)).context("start the datapath")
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
            report(skep_bpf::remove_wait_device().map_err(Into::into));
            report(dns::remove_addresses(&self.options.dns_addresses).await);
        }
        self.release().await;
        (self.tables, self.policy_tables, self.interfaces) = (None, None, None);
        if let Some(datapath) = self.datapath.take() {
            report(detach(datapath, &self.options.pin_dir()).await);
        }
    }
}

/// Closes a datapath and removes it from the kernel.
///
/// # Errors
/// The datapath is still in use, or a pinned object cannot be removed.
pub(crate) async fn detach(datapath: Arc<Datapath>, pin_dir: &Path) -> Result<()> {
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
