//! Passes the node's external interfaces, addresses and routes to the datapath, when they change.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures::future::OptionFuture;
use ipnet::IpNet;
use skep_bpf::{Datapath, InterfaceSpec};
use skep_cni::{Device, Uplink, Uplinks, accept_router_advertisements};
use skep_netmodel::RouteMtu;
use skep_observe::{Difference, Inspector, Verify};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::mode::Mode;
use crate::node_ports::NodePorts;
use crate::options::Options;

/// The device on which kube-proxy's mode IPVS puts the addresses of all Services.
const IPVS_DEVICE: &str = "kube-ipvs0";
const LOOPBACK: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::LOCALHOST),
    IpAddr::V6(Ipv6Addr::LOCALHOST),
];
/// The pause before a retry after an error. If the error came from an interface that has just
/// disappeared, the event for it comes earlier.
const RETRY_AFTER: Duration = Duration::from_secs(5);
/// The time for which programs trust that routes are uniform, and the interval of its renewal.
/// Without the daemon, they then look up the route of each flow again.
const ROUTE_LEASE: Duration = Duration::from_secs(10);
const RENEW_AFTER: Duration = Duration::from_secs(4);
/// The interval at which the daemon looks for servers that are bound to a cluster IP.
const LOCAL_SERVERS_INTERVAL: Duration = Duration::from_secs(1);

/// The node's external interfaces.
pub struct Interfaces {
    datapath: Arc<Datapath>,
    uplinks: Uplinks,
    /// The addresses in the Node object.
    node_ips: Vec<IpAddr>,
    /// Whether we made the node forward IPv6.
    forwards_v6: bool,
    /// Whether the pods are ours. Otherwise, the interfaces to local pods are left alone.
    has_pods: bool,
    addresses: watch::Sender<Vec<IpAddr>>,
    /// Set for a service proxy.
    node_ports: Option<NodePorts>,
    /// Whether a server may take a cluster IP. In Skep's own clusters, the daemon is the DNS cache.
    has_local_servers: bool,
}

impl Interfaces {
    /// Serves the interfaces that exist. [`Interfaces::run`] handles all later changes.
    ///
    /// # Errors
    /// Interfaces cannot be listed, or the datapath returns an error.
    pub async fn open(
        datapath: &Arc<Datapath>,
        names: &[String],
        node_ips: &[IpAddr],
        pod_cidrs: &[IpNet],
    ) -> Result<Self> {
        Self::open_with(datapath, names, node_ips, pod_cidrs, None).await
    }

    /// As [`Interfaces::open`], in any mode.
    ///
    /// # Errors
    /// As for [`Interfaces::open`].
    pub async fn of_node(datapath: &Arc<Datapath>, options: &Options) -> Result<Self> {
        let node_ports = if options.mode.has_pod_network() {
            None
        } else {
            Some(NodePorts::open(datapath, options).await)
        };
        let Options {
            interfaces,
            node_ips,
            pod_cidrs,
            ..
        } = options;
        let opened = Self::open_with(datapath, interfaces, node_ips, pod_cidrs, node_ports).await?;
        Ok(Self {
            has_local_servers: options.mode != Mode::Node,
            ..opened
        })
    }

    async fn open_with(
        datapath: &Arc<Datapath>,
        names: &[String],
        node_ips: &[IpAddr],
        pod_cidrs: &[IpNet],
        node_ports: Option<NodePorts>,
    ) -> Result<Self> {
        let has_pods = !pod_cidrs.is_empty();
        let forwards_v6 = pod_cidrs.iter().any(|range| range.addr().is_ipv6());
        let uplinks = Uplinks::watch(None, names.to_vec())
            .await
            .context("watch the node's interfaces")?;
        let interfaces = Interfaces {
            datapath: Arc::clone(datapath),
            uplinks,
            node_ips: node_ips.to_vec(),
            forwards_v6,
            has_pods,
            addresses: watch::Sender::default(),
            node_ports,
            has_local_servers: false,
        };

        let existing = interfaces.uplinks.subscribe().borrow().clone();
        for missing in names
            .iter()
            .filter(|name| existing.iter().all(|interface| interface.name != **name))
        {
            tracing::warn!(
                interface = missing,
                "interface does not exist yet; node ports will open on it when it appears"
            );
        }
        interfaces.write(&existing).await?;
        Ok(interfaces)
    }

    /// All addresses of the node, with loopback, now and after every change.
    pub(crate) fn addresses(&self) -> watch::Receiver<Vec<IpAddr>> {
        self.addresses.subscribe()
    }

    pub(crate) fn device_changes(&self) -> watch::Receiver<()> {
        self.uplinks.device_changes()
    }

    /// Opens node ports where kube-proxy does now. It may have restarted a moment ago.
    pub(crate) async fn follow_kube_proxy(&self) -> Result<()> {
        if let Some(node_ports) = &self.node_ports {
            let inherited = node_ports.inherit().await;
            inherited.context("failed to inherit kube-proxy's nodePortAddresses")?;
        }
        let interfaces = self.uplinks.subscribe().borrow().clone();
        self.write(&interfaces).await
    }

    /// Applies every change until `stop`.
    pub async fn run(self: Arc<Self>, stop: CancellationToken) {
        let node_ports = self.node_ports.as_ref();
        let inheriting = OptionFuture::from(node_ports.map(|it| it.run(&self.datapath)));
        tokio::select! {
            () = self.apply_changes(stop) => {}
            Some(()) = inheriting => {}
            () = self.follow_local_servers(), if self.has_local_servers => {}
            () = self.renew_route_lease() => {}
        }
    }

    /// Never returns. The kernel has no event for a new socket.
    async fn follow_local_servers(&self) {
        let mut has_failed = false;
        loop {
            let datapath = Arc::clone(&self.datapath);
            let addresses = self.assigned_addresses();
            let sync = move || datapath.sync_local_servers(&addresses);
            let synced = async { anyhow::Ok(tokio::task::spawn_blocking(sync).await??) };
            let error = synced.await.err();
            if let Some(error) = error.as_ref().filter(|_| !has_failed) {
                tracing::warn!(
                    error = format!("{error:#}"),
                    "failed to find the node's servers at cluster IPs; their clients may bypass them"
                );
            }
            has_failed = error.is_some();
            tokio::time::sleep(LOCAL_SERVERS_INTERVAL).await;
        }
    }

    /// Returns only if routes are no longer watched.
    async fn renew_route_lease(&self) {
        let mut uniform_routing = self.uplinks.uniform_routing();
        loop {
            let is_uniform = *uniform_routing.borrow_and_update();
            let lease = is_uniform.then_some(ROUTE_LEASE);
            if let Err(error) = self.datapath.set_uniform_routing(lease) {
                tracing::warn!(
                    error = &error as &dyn std::error::Error,
                    "failed to renew the lease of cached next hops; they expire"
                );
            }

            tokio::select! {
                () = tokio::time::sleep(RENEW_AFTER), if is_uniform => {}
                changed = uniform_routing.changed() => if changed.is_err() { return },
            }
        }
    }

    async fn apply_changes(&self, stop: CancellationToken) {
        let mut uplinks = self.uplinks.subscribe();
        let mut route_mtus = self.uplinks.route_mtus();
        let mut custom_routing = self.uplinks.custom_routing();
        let mut devices = self.uplinks.devices();
        let mut selector = self.node_ports.as_ref().map(NodePorts::selector);
        // Includes changes since the start.
        uplinks.mark_changed();
        let mut failed = false;
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep(RETRY_AFTER), if failed => {}
                changed = uplinks.changed() => if changed.is_err() { return },
                changed = custom_routing.changed() => if changed.is_err() { return },
                changed = route_mtus.changed() => if changed.is_err() { return },
                Ok(()) = devices.changed(), if !self.has_pods => {}
                Some(Ok(())) = OptionFuture::from(selector.as_mut().map(watch::Receiver::changed)) => {}
            }
            let interfaces = uplinks.borrow_and_update().clone();
            let written = self.write(&interfaces).await;
            failed = written.is_err();
            if let Err(error) = written {
                tracing::warn!(
                    error = format!("{error:#}"),
                    "failed to open node ports on some interfaces; retrying"
                );
            }

            let routes = route_mtus.borrow_and_update().clone();
            let is_custom = *custom_routing.borrow_and_update();
            if let Err(error) = self.write_routes(routes, is_custom).await {
                failed = true;
                tracing::warn!(
                    error = format!("{error:#}"),
                    "failed to apply the node's routes; retrying"
                );
            }
        }
    }

    async fn write_routes(&self, routes: Vec<RouteMtu>, is_custom: bool) -> Result<()> {
        let datapath = Arc::clone(&self.datapath);
        let write = move || {
            datapath
                .set_custom_routing(is_custom)
                .and_then(|()| datapath.sync_route_mtus(&routes))
        };
        Ok(tokio::task::spawn_blocking(write).await??)
    }

    async fn write(&self, interfaces: &[Uplink]) -> Result<()> {
        let specs = self.specs(interfaces);
        // Secondary interfaces get programs, but their addresses have no node ports.
        let interfaces =
            &interfaces[..interfaces.partition_point(|interface| !interface.is_secondary)];
        if self.forwards_v6 {
            for interface in interfaces {
                accept_router_advertisements(&interface.name)
                    .with_context(|| format!("set up interface {}", interface.name))?;
            }
        }

        let addresses = self.node_port_addresses(interfaces);
        let datapath = Arc::clone(&self.datapath);
        let known = addresses.clone();
        if datapath.is_chained() {
            let devices = self.uplinks.devices();
            let tunnel_port = devices.borrow().iter().find_map(|it| it.vxlan_port);
            datapath.set_chained_network(self.assigned_addresses(), tunnel_port);
        }
        let served = move || {
            datapath
                .set_node_addresses(&known)
                .and_then(|()| datapath.sync_interfaces(&specs))
        };
        let served = tokio::task::spawn_blocking(served).await?;

        // Published even after an error, because one interface must not hold up the others.
        let changed = self.addresses.send_if_modified(|published| {
            let changed = *published != addresses;
            *published = addresses;
            changed
        });
        if changed {
            let names: Vec<&str> = interfaces
                .iter()
                .map(|interface| interface.name.as_str())
                .collect();
            tracing::info!(
                interfaces = ?names,
                addresses = ?*self.addresses.borrow(),
                "node ports are open at these addresses"
            );
        }
        served.context("open node ports on the node's interfaces")
    }

    /// The addresses that serve node ports. `named` are the interfaces that are not secondary.
    fn node_port_addresses(&self, named: &[Uplink]) -> Vec<IpAddr> {
        let selector = self.node_ports.as_ref().map(NodePorts::selector);
        let selector = selector.and_then(|it| it.borrow().clone());
        let mut candidates = self.node_ips.clone();
        if let Some(selector) = selector {
            candidates.extend(self.assigned_addresses());
            candidates.retain(|address| selector.contains(*address, &self.node_ips));
        } else {
            candidates.extend(named.iter().flat_map(|interface| &interface.addresses));
        }

        let mut addresses = LOOPBACK.to_vec();
        for address in candidates {
            if !addresses.contains(&address) {
                addresses.push(address);
            }
        }
        addresses
    }

    /// The global addresses of all interfaces, except those that IPVS holds for Services.
    fn assigned_addresses(&self) -> Vec<IpAddr> {
        let devices = self.uplinks.devices();
        let devices = devices.borrow();
        let own = devices.iter().filter(|device| device.name != IPVS_DEVICE);
        let networks = own.flat_map(|device| &device.addresses);
        networks.map(IpNet::addr).collect()
    }

    fn specs(&self, interfaces: &[Uplink]) -> Vec<InterfaceSpec> {
        let spec = |interface: &Uplink| {
            let Uplink {
                index: ifindex,
                gateway_v6,
                is_secondary,
                has_containers,
                ..
            } = *interface;
            InterfaceSpec {
                ifindex,
                addresses: interface.addresses.clone(),
                gateway_v6,
                is_secondary,
                has_containers,
            }
        };
        let devices = self.uplinks.devices().borrow().clone();
        interfaces
            .iter()
            .filter(|interface| {
                self.has_pods || !interface.is_secondary || leads_to_hosts(interface, &devices)
            })
            .map(spec)
            .collect()
    }
}

/// Whether clients or the replies of remote backends may arrive at an interface.
fn leads_to_hosts(interface: &Uplink, devices: &[Device]) -> bool {
    // A pod's veth has at most the single address of a gateway. A node that is a container itself
    // has veths for uplinks.
    let has_network = || {
        let device = devices.iter().find(|it| it.index == interface.index);
        let mut networks = device.into_iter().flat_map(|device| &device.addresses);
        networks.any(|network| network.prefix_len() < network.max_prefix_len())
    };
    !interface.has_containers
        && interface.name != IPVS_DEVICE
        && (!interface.is_veth || has_network())
}

impl Verify for Interfaces {
    fn verify(&self, kernel: &Inspector) -> Result<Vec<Difference>, skep_bpf::Error> {
        let addresses = self.addresses.borrow().clone();
        kernel.verify_node_addresses(&addresses)
    }

    fn repair(&self) -> Result<(), skep_bpf::Error> {
        let addresses = self.addresses.borrow().clone();
        self.datapath.set_node_addresses(&addresses)?;
        let interfaces = self.uplinks.subscribe().borrow().clone();
        self.datapath.sync_interfaces(&self.specs(&interfaces))?;
        let routes = self.uplinks.route_mtus().borrow().clone();
        self.datapath.sync_route_mtus(&routes)
    }
}
