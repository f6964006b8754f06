//! Creates, checks and removes the pods' interfaces, and restores them after a restart.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use ipnet::IpNet;
use skep_netmodel::ServiceTranslation;
use tokio::sync::{Mutex, watch};

use crate::bandwidth::Bandwidth;
use crate::cni;
use crate::interface::{GsoMax, Interface, Interfaces, Pair};
use crate::ipam::{Pools, free_end, snat_reserve};
use crate::lease::{Attachment, AttachmentKey, Leases, PortMapping};
use crate::mac::Mac;
use crate::mtu::{MTU_MIN_V6, Mtu};
use crate::netns::Netns;
use crate::pod_interface::{self, HOST_PREFIX, attach_pod_end, host_ifname};
use crate::sysctl;

/// The default of [`Options::snat_addresses`]. With the node's own address, their ports suffice for
/// a connection table of the default size.
pub const SNAT_ADDRESSES_DEFAULT: u8 = 4;

/// The default MTU of Ethernet.
const MTU_DEFAULT: u32 = 1500;

/// The settings of one node's network.
#[derive(Debug, Clone)]
pub struct Options {
    /// The node's pod CIDRs: one, or one of each family.
    pub pod_cidrs: Vec<IpNet>,
    /// How many addresses at the end of each pod CIDR are kept for SNAT: 0 or a power of two.
    pub snat_addresses: u8,
    /// The node's own addresses towards pods and other nodes: at most one of each family.
    pub node_ips: Vec<IpAddr>,
    /// The node's interface to other nodes.
    pub interface: Option<String>,
    /// The file that holds the leases.
    pub lease_file: PathBuf,
    /// The MTU of the pods' interfaces. Their uplink is `interface`, or that of the default route.
    pub mtu: Mtu,
    /// Whether pods get netkit interfaces instead of veths, if the kernel has them.
    pub netkit: bool,
    /// The node's network namespace. The default is that of the calling thread.
    pub netns: Option<PathBuf>,
}

/// Notified of each attachment before the pod is. Implemented by the datapath.
pub trait Endpoints: Send + Sync + 'static {
    /// Called when the pod's interface exists but carries no traffic yet. An error makes ADD fail.
    ///
    /// # Errors
    /// The datapath fails to add the endpoint.
    fn attached(&self, attachment: &Attachment) -> anyhow::Result<()>;

    /// As [`Endpoints::attached`], for a running pod, whose traffic must not be interrupted.
    ///
    /// # Errors
    /// The datapath fails to add the endpoint.
    fn adopted(&self, attachment: &Attachment) -> anyhow::Result<()> {
        self.attached(attachment)
    }

    /// Called before the pod's interface is removed.
    ///
    /// # Errors
    /// The datapath fails to remove the endpoint. The interface is still removed.
    fn detached(&self, attachment: &Attachment) -> anyhow::Result<()>;

    /// Called after the pod's interface is removed. Its programs stay until then, so that it never
    /// carries unchecked traffic.
    ///
    /// # Errors
    /// The datapath fails to release the programs. The lease is still released.
    fn interface_removed(&self, _attachment: &Attachment) -> anyhow::Result<()> {
        Ok(())
    }
}

/// Failure to set up the node's network.
#[derive(Debug, thiserror::Error)]
#[error("node network: {what}")]
pub struct OpenError {
    what: String,
    #[source]
    source: io::Error,
}

/// A pod that needs an interface.
#[derive(Debug, Clone)]
pub(crate) struct Pod {
    pub(crate) key: AttachmentKey,
    pub(crate) netns: PathBuf,
    pub(crate) namespace: String,
    pub(crate) name: String,
    pub(crate) uid: String,
    pub(crate) port_mappings: Vec<PortMapping>,
    pub(crate) search: Vec<String>,
    pub(crate) translation: Option<ServiceTranslation>,
    pub(crate) bandwidth: Bandwidth,
}

/// The node's side of the pod network. It handles one call at a time, as the kernel handles such
/// changes one at a time too.
pub struct Network {
    pub(crate) node: Netns,
    pub(crate) interfaces: Interfaces,
    pub(crate) node_ips: Vec<IpAddr>,
    /// The ends of the pod CIDRs from which no new pod gets an address.
    snat_reserves: Vec<IpNet>,
    mtu: u32,
    gso: GsoMax,
    /// Cleared once the kernel has refused netkit.
    netkit: AtomicBool,
    endpoints: Arc<dyn Endpoints>,
    state: Mutex<State>,
    published: watch::Receiver<Vec<Attachment>>,
}

struct State {
    pools: Pools,
    leases: Leases,
    /// All attachments.
    published: watch::Sender<Vec<Attachment>>,
}

impl Network {
    /// Prepares the node's network namespace, reads the leases and compares them with the kernel.
    /// Removes interfaces without a lease, and leases without an interface. Reports the remaining
    /// attachments to `endpoints`.
    ///
    /// # Errors
    /// The namespace, the lease file or a kernel setting is not usable, or the MTU is too small.
    pub async fn open(options: Options, endpoints: Arc<dyn Endpoints>) -> Result<Self, OpenError> {
        let failed = |what: &str| {
            let what = what.to_owned();
            move |source: io::Error| OpenError { what, source }
        };
        let node = match &options.netns {
            Some(path) => {
                Netns::open(path).map_err(failed(&format!("namespace {}", path.display())))?
            }
            None => Netns::current().map_err(failed("own namespace"))?,
        };
        let v6 = options.pod_cidrs.iter().any(|range| range.addr().is_ipv6());
        node.run(move || sysctl::prepare_node(v6))
            .await
            .map_err(failed("kernel settings"))?;
        let interfaces = Interfaces::connect(&node)
            .await
            .map_err(failed("netlink socket"))?;

        let uplink = uplink(&interfaces, options.interface.as_deref())
            .await
            .map_err(failed("MTU of the uplink"))?;
        let uplink_mtu = uplink
            .as_ref()
            .map_or(MTU_DEFAULT, |interface| interface.mtu);
        let mtu = pod_mtu(options.mtu, uplink_mtu, v6).map_err(failed("MTU of the pods"))?;
        // Pods use BIG TCP if the operator has enabled it on the uplink. Few kernels can tunnel it.
        let gso = uplink
            .filter(|_| options.mtu.overhead == 0)
            .map(|interface| interface.gso)
            .unwrap_or_default();

        let lease_path = options.lease_file.clone();
        let all_interfaces = interfaces.list().await.map_err(failed("interfaces"))?;
        let has_pods = all_interfaces
            .iter()
            .any(|interface| interface.name.starts_with(HOST_PREFIX));
        let (leases, last) = Leases::load(options.lease_file, has_pods)
            .map_err(failed(&format!("lease file {}", lease_path.display())))?;
        let taken = leases
            .iter()
            .flat_map(|lease| lease.addresses.iter().copied());
        let snat_reserves: Vec<_> = options
            .pod_cidrs
            .iter()
            .filter_map(|range| snat_reserve(*range, options.snat_addresses))
            .collect();
        let mut pools = Pools::new(&options.pod_cidrs, taken, &last);
        pools.reserve(&snat_reserves);

        let (sender, published) = watch::channel(Vec::new());
        let state = State {
            pools,
            leases,
            published: sender,
        };
        state.publish();

        let network = Network {
            node,
            interfaces,
            node_ips: options.node_ips,
            snat_reserves,
            mtu,
            gso,
            netkit: AtomicBool::new(options.netkit),
            endpoints,
            state: Mutex::new(state),
            published,
        };
        network
            .adopt()
            .await
            .map_err(failed("interfaces of an earlier daemon"))?;
        Ok(network)
    }

    /// All attachments.
    pub async fn attachments(&self) -> Vec<Attachment> {
        self.state.lock().await.leases.iter().cloned().collect()
    }

    /// All attachments, now and after every change.
    #[must_use]
    pub fn subscribe(&self) -> watch::Receiver<Vec<Attachment>> {
        self.published.clone()
    }

    /// The addresses that no pod has or will get, so that the node can use them for SNAT. They can
    /// become more when an attachment is removed.
    #[must_use]
    pub fn snat_prefixes(&self) -> Vec<IpNet> {
        let taken: Vec<IpAddr> = self
            .published
            .borrow()
            .iter()
            .flat_map(|attachment| attachment.addresses.iter().copied())
            .collect();
        self.snat_reserves
            .iter()
            .filter_map(|reserve| free_end(*reserve, &taken))
            .collect()
    }

    /// The MTU of the pods' interfaces.
    #[must_use]
    pub fn mtu(&self) -> u32 {
        self.mtu
    }

    /// Removes the interfaces of all pods.
    ///
    /// # Errors
    /// The first error. The other interfaces are removed anyway.
    pub async fn remove_all(&self) -> Result<(), cni::Error> {
        self.garbage_collect(&BTreeSet::new()).await
    }

    /// Reconciles the leases of an earlier daemon with the interfaces in the kernel.
    async fn adopt(&self) -> io::Result<()> {
        let mut state = self.state.lock().await;
        let interfaces = self.interfaces.list().await?;
        let leases: Vec<Attachment> = state.leases.iter().cloned().collect();
        for lease in leases {
            let is_leased = |interface: &Interface| {
                interface.name == lease.host_ifname && interface.index == lease.host_ifindex
            };
            // The kernel removes a veth pair with the pod's network namespace.
            if !interfaces.iter().any(is_leased) {
                tracing::info!(
                    container_id = lease.container_id,
                    addresses = ?lease.addresses,
                    "removed the lease of a pod that no longer exists"
                );
                state.release_lease(&lease)?;
                continue;
            }

            // One pod that cannot be adopted must not keep the node from starting.
            if let Err(error) = self.endpoints.attached(&lease) {
                tracing::error!(
                    addresses = ?lease.addresses,
                    error = format!("{error:#}"),
                    "failed to add endpoint to the datapath"
                );
            }

            if lease.mtu != self.mtu {
                match self.resize(&lease).await {
                    Ok(()) => state.record_lease(&Attachment {
                        mtu: self.mtu,
                        ..lease
                    })?,
                    Err(error) => {
                        tracing::warn!(
                            addresses = ?lease.addresses,
                            %error,
                            "failed to change a pod's MTU; recreate the pod"
                        );
                    }
                }
            }
        }

        // An ADD that was interrupted leaves an interface without a lease.
        for interface in &interfaces {
            let has_lease = state
                .leases
                .iter()
                .any(|lease| lease.host_ifindex == interface.index);
            if interface.name.starts_with(HOST_PREFIX) && !has_lease {
                tracing::info!(
                    interface = interface.name,
                    "removing an interface without a pod"
                );
                self.interfaces.delete(interface.index).await?;
            }
        }
        Ok(())
    }

    /// Gives a running pod the current MTU, after a change of routing or encryption.
    async fn resize(&self, lease: &Attachment) -> io::Result<()> {
        let inside = Interfaces::connect(&Netns::open(&lease.netns)?).await?;
        let interface = inside.require(&lease.ifname).await?;
        inside.resize(interface.index, self.mtu, self.gso).await?;
        self.interfaces
            .resize(lease.host_ifindex, self.mtu, self.gso)
            .await
    }

    /// Whether a pod could be attached now.
    pub(crate) async fn status(&self) -> Result<(), cni::Error> {
        let range = self.state.lock().await.pools.ranges();
        // Any request shows whether the netlink socket still works.
        match self.interfaces.get("lo").await {
            Ok(_) => Ok(()),
            Err(error) => Err(cni::Error::new(
                cni::Error::NOT_AVAILABLE,
                format!("pod CIDR {range} is not available"),
                error.to_string(),
            )),
        }
    }

    /// Attaches a pod to the network. Idempotent: a repeated call returns the same attachment.
    pub(crate) async fn add(&self, pod: Pod) -> Result<Attachment, cni::Error> {
        let interfaces = self.connect().await?;
        let mut state = self.state.lock().await;
        if let Some(lease) = state.leases.get(&pod.key).cloned() {
            if lease.netns == pod.netns
                && pod_interface::verify(&self.interfaces, &lease)
                    .await
                    .is_ok()
            {
                return Ok(lease);
            }
            // The sandbox has a new namespace, or its interface was changed: start again.
            self.detach(&interfaces, &mut state, &lease).await?;
        }

        let netns = Netns::open(&pod.netns).map_err(|error| {
            cni::Error::io(format!("network namespace {}", pod.netns.display()), &error)
        })?;
        let addresses = state.pools.allocate().map_err(|range| {
            let details = format!("every address of {range} is in use");
            cni::Error::new(
                cni::Error::POOL_EXHAUSTED,
                "no address for the pod",
                details,
            )
        })?;

        let bandwidth = pod.bandwidth;
        let mut attachment = self.new_attachment(pod, addresses);
        let attached = match self
            .attach(&interfaces, &mut attachment, &netns, bandwidth)
            .await
        {
            Ok(()) => state
                .record_lease(&attachment)
                .map_err(|error| cni::Error::io("lease file", &error)),
            Err(error) => Err(error),
        };
        // The runtime learns no address, so nothing of this pod may remain.
        if let Err(error) = attached {
            self.roll_back(&attachment).await;
            state.pools.release(&attachment.addresses);
            return Err(error);
        }

        tracing::debug!(
            container_id = attachment.container_id,
            addresses = ?attachment.addresses,
            interface = attachment.host_ifname,
            "pod attached"
        );
        Ok(attachment)
    }

    /// Removes an attachment. A missing attachment is not an error.
    pub(crate) async fn delete(&self, key: &AttachmentKey) -> Result<(), cni::Error> {
        let interfaces = self.connect().await?;
        let mut state = self.state.lock().await;
        match state.leases.get(key).cloned() {
            Some(lease) => self.detach(&interfaces, &mut state, &lease).await,
            None => Ok(()),
        }
    }

    /// # Errors
    /// Code 101 if the kernel's state does not match the lease.
    pub(crate) async fn check(
        &self,
        key: &AttachmentKey,
        netns: &Path,
    ) -> Result<Attachment, cni::Error> {
        let state = self.state.lock().await;
        let failed = |details: String| {
            cni::Error::new(
                cni::Error::CHECK_FAILED,
                format!("attachment of {}", key.container_id),
                details,
            )
        };

        let lease = state
            .leases
            .get(key)
            .ok_or_else(|| failed(format!("no lease for {}", key.ifname)))?;
        if lease.netns != netns {
            return Err(failed(format!(
                "the lease is for {}",
                lease.netns.display()
            )));
        }
        pod_interface::verify(&self.interfaces, lease)
            .await
            .map_err(|mismatch| failed(mismatch.to_string()))?;
        Ok(lease.clone())
    }

    /// Removes all attachments that are not in `valid`.
    pub(crate) async fn garbage_collect(
        &self,
        valid: &BTreeSet<AttachmentKey>,
    ) -> Result<(), cni::Error> {
        let mut state = self.state.lock().await;
        let stale: Vec<Attachment> = state
            .leases
            .iter()
            .filter(|lease| !valid.contains(&lease.key()))
            .cloned()
            .collect();

        let mut outcome = Ok(());
        for lease in stale {
            let removed = self.detach(&self.interfaces, &mut state, &lease).await;
            outcome = outcome.and(removed);
        }
        outcome
    }

    /// A netlink socket on the caller's runtime. The kernel executes a request while it is sent, so
    /// slow ones on the shared socket would block a thread of the daemon's runtime.
    async fn connect(&self) -> Result<Interfaces, cni::Error> {
        Interfaces::connect(&self.node)
            .await
            .map_err(|error| cni::Error::io("netlink socket", &error))
    }

    fn new_attachment(&self, pod: Pod, addresses: Vec<IpAddr>) -> Attachment {
        let first = addresses
            .first()
            .copied()
            .unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED));
        Attachment {
            host_ifname: host_ifname(&pod.key),
            container_id: pod.key.container_id,
            ifname: pod.key.ifname,
            pod_namespace: pod.namespace,
            pod_name: pod.name,
            pod_uid: pod.uid,
            netns: pod.netns,
            addresses,
            host_ifindex: 0,
            host_mac: Mac::of_host(first),
            pod_mac: Mac::of_pod(first),
            mtu: self.mtu,
            port_mappings: pod.port_mappings,
            search: pod.search,
            translation: pod.translation,
            is_shaped: false,
            other_veths: Vec::new(),
        }
    }

    /// Creates the interface pair, configures both ends, and adds the pod to the datapath.
    async fn attach(
        &self,
        interfaces: &Interfaces,
        attachment: &mut Attachment,
        netns: &Netns,
        bandwidth: Bandwidth,
    ) -> Result<(), cni::Error> {
        let failed = |what: &str| {
            let msg = format!("{what} for {}", attachment.container_id);
            move |error: io::Error| cni::Error::io(msg, &error)
        };
        let host_ifname = attachment.host_ifname.clone();
        // Left by an ADD that was killed halfway.
        if let Some(interface) = interfaces
            .get(&host_ifname)
            .await
            .map_err(failed("interface"))?
        {
            interfaces
                .delete(interface.index)
                .await
                .map_err(failed("stale interface"))?;
        }

        let pair = Pair {
            host_ifname: &host_ifname,
            host_mac: attachment.host_mac,
            pod_ifname: &attachment.ifname,
            pod_mac: attachment.pod_mac,
            pod_netns: netns,
            mtu: attachment.mtu,
            gso: self.gso,
        };
        // The `bandwidth` plugin accepts only a veth.
        let is_netkit = self.netkit.load(Ordering::Relaxed) && bandwidth == Bandwidth::default();
        match interfaces.add_pair(&pair, is_netkit).await {
            Err(error) if is_netkit && error.kind() == io::ErrorKind::Unsupported => {
                tracing::warn!(%error, "the kernel has no netkit; pods get veths");
                self.netkit.store(false, Ordering::Relaxed);
                interfaces.add_pair(&pair, false).await
            }
            added => added,
        }
        .map_err(failed("interface pair"))?;

        let interface = interfaces
            .get(&host_ifname)
            .await
            .map_err(failed("interface"))?;
        let index = interface
            .ok_or_else(|| failed("interface")(io::ErrorKind::NotFound.into()))?
            .index;
        self.attach_host_end(interfaces, attachment, index)
            .await
            .map_err(failed("interface on the node"))?;
        attach_pod_end(attachment, netns, bandwidth)
            .await
            .map_err(failed("interface in the pod"))?;

        // From here on, a rollback also removes the pod from the datapath.
        attachment.host_ifindex = index;
        self.endpoints.attached(attachment).map_err(|error| {
            cni::Error::new(
                cni::Error::IO,
                format!("datapath for {}", attachment.container_id),
                format!("{error:#}"),
            )
        })
    }

    async fn attach_host_end(
        &self,
        interfaces: &Interfaces,
        attachment: &Attachment,
        index: u32,
    ) -> io::Result<()> {
        let name = attachment.host_ifname.clone();
        let v6 = attachment.addresses.iter().any(IpAddr::is_ipv6);
        self.node
            .run(move || sysctl::prepare_host_interface(&name, v6))
            .await?;
        interfaces.set_up(index).await?;
        for &address in &attachment.addresses {
            interfaces
                .add_host_route(address, index, self.node_ip(address))
                .await?;
            interfaces
                .add_neighbor(index, address, attachment.pod_mac)
                .await?;
        }
        Ok(())
    }

    /// Writes the routes to local pods that are not among `current`, and returns their number. The
    /// kernel removes them with the node's address, which is their source.
    pub(crate) async fn restore_pod_routes(&self, current: &BTreeSet<IpNet>) -> io::Result<usize> {
        let state = self.state.lock().await;
        let mut written = 0;
        for lease in state.leases.iter() {
            for &address in lease
                .addresses
                .iter()
                .filter(|address| !current.contains(&IpNet::from(**address)))
            {
                // The interface disappears with the pod's network namespace, possibly before DEL.
                if self.interfaces.get(&lease.host_ifname).await?.is_some() {
                    self.interfaces
                        .add_host_route(address, lease.host_ifindex, self.node_ip(address))
                        .await?;
                    written += 1;
                }
            }
        }
        Ok(written)
    }

    /// The node's own address of the same family.
    pub(crate) fn node_ip(&self, towards: IpAddr) -> Option<IpAddr> {
        self.node_ips
            .iter()
            .find(|own| own.is_ipv4() == towards.is_ipv4())
            .copied()
    }

    async fn detach(
        &self,
        interfaces: &Interfaces,
        state: &mut State,
        lease: &Attachment,
    ) -> Result<(), cni::Error> {
        // DEL goes on after an error, or the pod could never be deleted.
        if let Err(error) = self.endpoints.detached(lease) {
            tracing::error!(
                addresses = ?lease.addresses,
                error = format!("{error:#}"),
                "failed to remove endpoint from the datapath"
            );
        }

        let failed =
            |error: io::Error| cni::Error::io(format!("removal of {}", lease.host_ifname), &error);
        if let Some(interface) = interfaces.get(&lease.host_ifname).await.map_err(failed)? {
            interfaces.delete(interface.index).await.map_err(failed)?;
        }
        self.release_programs(lease);
        state
            .release_lease(lease)
            .map_err(|error| cni::Error::io("lease file", &error))
    }

    fn release_programs(&self, attachment: &Attachment) {
        if let Err(error) = self.endpoints.interface_removed(attachment) {
            tracing::warn!(
                interface = attachment.host_ifname,
                error = format!("{error:#}"),
                "failed to unpin the programs of a removed pod interface; the next start \
                 removes them"
            );
        }
    }

    /// Undoes a failed ADD, as far as possible.
    async fn roll_back(&self, attachment: &Attachment) {
        if attachment.host_ifindex != 0
            && let Err(error) = self.endpoints.detached(attachment)
        {
            tracing::debug!(
                error = format!("{error:#}"),
                "failed to remove the endpoint of a failed ADD from the datapath"
            );
        }

        let removed = match self.interfaces.get(&attachment.host_ifname).await {
            Ok(Some(interface)) => self.interfaces.delete(interface.index).await,
            other => other.map(drop),
        };
        match removed {
            Ok(()) => self.release_programs(attachment),
            Err(error) => {
                tracing::warn!(
                    interface = attachment.host_ifname,
                    %error,
                    "failed to remove pod interface"
                );
            }
        }
    }
}

impl State {
    fn record_lease(&mut self, attachment: &Attachment) -> io::Result<()> {
        self.leases
            .put(attachment.clone(), self.pools.last_allocated())?;
        self.publish();
        Ok(())
    }

    fn release_lease(&mut self, lease: &Attachment) -> io::Result<()> {
        self.leases
            .remove(&lease.key(), self.pools.last_allocated())?;
        self.pools.release(&lease.addresses);
        self.publish();
        Ok(())
    }

    fn publish(&self) {
        let next: Vec<Attachment> = self.leases.iter().cloned().collect();
        self.published.send_if_modified(|published| {
            let changed = *published != next;
            *published = next;
            changed
        });
    }
}

/// The MTU of the pods' interfaces. The kernel would turn IPv6 off at one below its minimum.
fn pod_mtu(mtu: Mtu, uplink: u32, has_ipv6: bool) -> io::Result<u32> {
    if let Some(underlay) = mtu.underlay.filter(|underlay| *underlay > uplink) {
        tracing::warn!(
            underlay,
            uplink,
            "ignoring --mtu, which exceeds the MTU of the node's interface"
        );
    }

    let of_pods = mtu.behind(uplink);
    if has_ipv6 && of_pods < MTU_MIN_V6 {
        return Err(io::Error::other(format!(
            "{of_pods} is too small for IPv6: the node's interface and --mtu need at least {}",
            MTU_MIN_V6 + mtu.overhead
        )));
    }
    Ok(of_pods)
}

/// The interface with this name if it exists, or else the default route's interface.
async fn uplink(interfaces: &Interfaces, name: Option<&str>) -> io::Result<Option<Interface>> {
    if let Some(name) = name
        && let Some(interface) = interfaces.get(name).await?
    {
        return Ok(Some(interface));
    }
    interfaces.uplink().await
}
