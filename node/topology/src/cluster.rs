//! Nodes on a switch, their pods, and a host outside the cluster.

use std::net::{IpAddr, Ipv6Addr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use ipnet::IpNet;
use parking_lot::MutexGuard;
use skep_abi::Metric;
use skep_bpf::{Datapath, EndpointSpec, InterfaceSpec, OVERLAY_VNI, Options, TUNNEL_PORT, Xdp};
use skep_cni::{
    Attachment, CniRequest, Endpoints, Mtu, Network, OVERHEAD_V4, OVERHEAD_V6, OVERLAY, Uplink,
    Uplinks, WIREGUARD_OVERHEAD_V4, WIREGUARD_OVERHEAD_V6, WireGuard, ensure_overlay,
};
use skep_guard::{Cgroup, Netns};
use skep_netmodel::{NodeSpec, RoutingMode, plan_routing};
use tokio::runtime::Runtime;

use crate::host::{Home, ONE_AT_A_TIME, Pins, open_datapath, unique_tag, write_sysctl};
use crate::server::{POD_PORT, Server};
use crate::switch::{INTERFACE, OUTSIDE, OUTSIDE_V6, create_switch, node_addresses, plug};

/// No daemon renews the lease of cached next hops, so it outlasts any test or benchmark.
const ROUTE_LEASE: Duration = Duration::from_hours(24);

/// Settings of a cluster.
#[derive(Clone, Debug)]
pub struct Setup {
    /// Number of nodes.
    pub nodes: u8,
    /// Further nodes, to which the others have routes, but which do not exist.
    pub absent_nodes: u8,
    /// The initial sizes of the maps.
    pub sizes: skep_bpf::Sizes,
    /// Number of pods on each node.
    pub pods: u8,
    /// How packets get to other nodes.
    pub routing: RoutingMode,
    /// Whether the tunnel must be encrypted. The nodes get WireGuard devices without keys.
    pub is_encrypted: bool,
    /// Whether nodes prefer to reach each other by IPv6.
    pub over_ipv6: bool,
    /// Prefixes outside the cluster that are not masqueraded.
    pub listed: Vec<IpNet>,
    /// Where packets from outside to other nodes are forwarded.
    pub xdp: Xdp,
    /// Whether pods get netkit interfaces, if the kernel has them.
    pub netkit: bool,
    /// Source ports for masquerading; `None` for the default.
    pub ports: Option<std::ops::RangeInclusive<u16>>,
    /// SNAT addresses of each node and family.
    pub snat_addresses: u8,
    /// Changes other settings of each datapath.
    pub tune: fn(&mut Options),
    /// Annotations of each node's first pod.
    pub annotations: Vec<(&'static str, &'static str)>,
}

/// Nodes, their pods, and a host outside, which has a server on [`POD_PORT`].
pub struct Cluster {
    /// The nodes.
    pub nodes: Vec<Member>,
    /// The host outside.
    pub outside: Netns,
    /// The switch between all of them.
    pub switch: Netns,
    _outside_server: Server,
    _runtime: Runtime,
    _dir: tempfile::TempDir,
    _lock: Option<MutexGuard<'static, ()>>,
}

/// A node of a cluster.
pub struct Member {
    /// The pods.
    pub pods: Vec<MemberPod>,
    /// The addresses and pod ranges.
    pub spec: NodeSpec,
    /// The pod network, which serves the CNI plugin.
    pub network: Arc<Network>,
    /// The namespace.
    pub netns: Arc<Netns>,
    /// The devices for [`Setup::is_encrypted`], or why the kernel has refused them.
    pub wireguard: Option<std::io::Result<WireGuard>>,
    datapath: Arc<Shared>,
    /// The interfaces at the start.
    interfaces: Vec<Uplink>,
    options: Options,
    cni: skep_cni::Options,
    pins: Pins,
    cgroup: Cgroup,
}

/// A pod that the CNI plugin has set up, with a server on [`POD_PORT`].
pub struct MemberPod {
    /// The name, which its server sends.
    pub name: String,
    /// The IPv4 and IPv6 addresses.
    pub addresses: [IpAddr; 2],
    /// The interface.
    pub attachment: Attachment,
    /// The namespace.
    pub netns: Netns,
    _server: Server,
}

/// The datapath as the pod network sees it. It is absent while the daemon is stopped.
struct Shared {
    netns: Arc<Netns>,
    datapath: parking_lot::Mutex<Option<Arc<Datapath>>>,
}

impl Shared {
    fn get(&self) -> Arc<Datapath> {
        let guard = self.datapath.lock();
        Arc::clone(guard.as_ref().expect("the daemon is running"))
    }
}

impl Endpoints for Shared {
    fn attached(&self, attachment: &Attachment) -> Result<()> {
        let datapath = self.get();
        let spec = EndpointSpec {
            addresses: attachment.addresses.clone(),
            ifindex: attachment.host_ifindex,
            host_mac: attachment.host_mac.0,
            pod_mac: attachment.pod_mac.0,
            pod: format!("{}/{}", attachment.pod_namespace, attachment.pod_name),
            netns: attachment.netns.clone(),
            translation: attachment.translation.unwrap_or_default(),
            may_bypass: false,
        };

        self.netns.enter(|| {
            datapath
                .attach_pod_interface(spec.ifindex)
                .and_then(|()| datapath.upsert_endpoint(&spec))
        })??;
        Ok(())
    }

    fn detached(&self, attachment: &Attachment) -> Result<()> {
        self.get().remove_endpoint(&attachment.addresses)?;
        Ok(())
    }

    fn interface_removed(&self, attachment: &Attachment) -> Result<()> {
        Ok(self.get().detach_pod_interface(attachment.host_ifindex)?)
    }
}

/// The endpoints of a node without a datapath.
struct NoEndpoints;

impl Endpoints for NoEndpoints {
    fn attached(&self, _: &Attachment) -> Result<()> {
        Ok(())
    }

    fn detached(&self, _: &Attachment) -> Result<()> {
        Ok(())
    }
}

impl Default for Setup {
    fn default() -> Self {
        Self {
            nodes: 2,
            absent_nodes: 0,
            sizes: skep_bpf::Sizes::default(),
            pods: 1,
            routing: RoutingMode::Native,
            is_encrypted: false,
            over_ipv6: false,
            listed: Vec::new(),
            xdp: Xdp::default(),
            netkit: false,
            ports: None,
            snat_addresses: 0,
            tune: |_| {},
            annotations: Vec::new(),
        }
    }
}

impl Setup {
    fn node_spec(&self, number: u8) -> Result<NodeSpec> {
        let mut addresses = node_addresses(number).to_vec();
        if self.over_ipv6 {
            // Nodes reach each other by their first address.
            addresses.reverse();
        }
        Ok(NodeSpec {
            name: format!("node{number}"),
            addresses,
            pod_cidrs: vec![
                format!("10.42.{number}.0/24").parse()?,
                format!("fd00:42:{number}::/64").parse()?,
            ],
            ..NodeSpec::default()
        })
    }

    fn datapath_options(&self, pins: &Path, cgroup: &Path, addresses: &[IpAddr]) -> Options {
        let mut options = Options::new(pins, cgroup);
        options.masquerade = true;
        options.xdp = self.xdp;
        options.sizes = self.sizes;
        options.addresses = addresses.to_vec();
        if let Some(ports) = &self.ports {
            options.nat_ports = ports.clone();
        }
        (self.tune)(&mut options);
        options.requires_encryption = self.is_encrypted;
        options
    }
}

impl Cluster {
    /// Creates a cluster.
    ///
    /// # Panics
    /// The host does not support it; the message says why.
    pub fn new(setup: &Setup) -> Self {
        let lock = ONE_AT_A_TIME.lock();
        let cluster = Self::beside_others(setup);
        let cluster =
            cluster.unwrap_or_else(|error| panic!("no test cluster on this host: {error:#}"));
        Self {
            _lock: Some(lock),
            ..cluster
        }
    }

    /// Creates a cluster without taking [`ONE_AT_A_TIME`], so that a process can have several.
    ///
    /// # Errors
    /// The host does not support it.
    pub fn beside_others(setup: &Setup) -> Result<Self> {
        let tag = unique_tag();
        let dir = tempfile::tempdir()?;
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()?;

        let switch = create_switch(&tag)?;
        let outside = Netns::create(&format!("{tag}-out"))?;
        plug(&switch, &outside, "out", &[OUTSIDE, OUTSIDE_V6])?;
        let mut nodes = Vec::new();

        for number in 1..=setup.nodes {
            nodes.push(Member::create(
                setup,
                &tag,
                number,
                &switch,
                dir.path().into(),
                &runtime,
            )?);
        }

        let mut specs: Vec<NodeSpec> = nodes.iter().map(|node| node.spec.clone()).collect();
        for absent in 1..=setup.absent_nodes {
            specs.push(setup.node_spec(setup.nodes + absent)?);
        }
        for node in &mut nodes {
            let spec = plan_routing(&specs, &node.spec.name, setup.routing, &setup.listed);
            anyhow::ensure!(spec.problems.is_empty(), "{:?}", spec.problems);
            node.datapath().sync_snat_addresses(&spec.snat)?;
            node.datapath().sync_remotes(&spec.remotes)?;
            let applied = runtime.block_on(node.network.sync_routes(&spec.routes, OVERLAY_VNI))?;
            anyhow::ensure!(applied.refused.is_empty(), "{:?}", applied.refused);
            // Every topology also checks that syncing is idempotent.
            let again = runtime.block_on(node.network.sync_routes(&spec.routes, OVERLAY_VNI))?;
            anyhow::ensure!(
                (again.written, again.removed) == (0, 0),
                "written again: {again:?}"
            );
            for pod in 1..=setup.pods {
                let annotations = if pod == 1 {
                    &setup.annotations[..]
                } else {
                    &[]
                };
                node.add_pod(&tag, pod, annotations, &runtime)?;
            }
        }

        let server = Server::start_dual(&outside, "outside", POD_PORT);
        Ok(Self {
            nodes,
            outside,
            switch,
            _outside_server: server,
            _runtime: runtime,
            _dir: dir,
            _lock: None,
        })
    }

    /// A pod, by node and number, both starting at 0.
    pub fn pod(&self, node: usize, pod: usize) -> &MemberPod {
        &self.nodes[node].pods[pod]
    }

    /// Syncs each datapath, as a daemon does after a change of interfaces, addresses, routes or
    /// rules.
    ///
    /// # Errors
    /// The interfaces cannot be listed, or a datapath returns an error.
    pub fn sync_interfaces(&self) -> Result<()> {
        for node in &self.nodes {
            let uplinks = self.block_on(Uplinks::watch(
                Some(&node.netns.path()),
                vec![INTERFACE.to_owned()],
            ))?;
            node.serve_interfaces(&uplinks.subscribe().borrow())?;
            node.datapath()
                .sync_route_mtus(&uplinks.route_mtus().borrow())?;
            node.datapath()
                .set_custom_routing(*uplinks.custom_routing().borrow())?;
            node.datapath()
                .set_uniform_routing(uplinks.uniform_routing().borrow().then_some(ROUTE_LEASE))?;
        }
        Ok(())
    }

    /// Deletes a pod, and creates one with the same name and addresses, without annotations.
    ///
    /// # Errors
    /// The pod network returns an error.
    pub fn replace_pod(&mut self, node: usize, pod: usize) -> Result<()> {
        let node = &mut self.nodes[node];
        let runtime = &self._runtime;
        let is_running = node.datapath.datapath.lock().is_some();
        let endpoints: Arc<dyn Endpoints> = if is_running {
            Arc::clone(&node.datapath) as _
        } else {
            Arc::new(NoEndpoints)
        };

        let open = |options| {
            runtime
                .block_on(Network::open(options, Arc::clone(&endpoints)))
                .map(Arc::new)
        };

        let old = node.pods.remove(pod);
        // Limit the ranges to the old addresses: a whole range allocates a released address last.
        let pod_cidrs = old.addresses.map(IpNet::from).to_vec();
        node.network = open(skep_cni::Options {
            pod_cidrs,
            ..node.cni.clone()
        })?;
        runtime.block_on(skep_cni::handle_cni(
            &node.network,
            &cni_request("DEL", &old.name, &old.netns, &[]),
        ))?;
        node.add_pod(&unique_tag(), u8::try_from(pod + 1)?, &[], runtime)?;

        // The new pod was appended, and moves to the position of the old one.
        node.pods[pod..].rotate_right(1);
        node.network = open(node.cni.clone())?;
        Ok(())
    }

    /// Runs a future on the runtime of the pod networks.
    pub fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        self._runtime.block_on(future)
    }
}

impl Member {
    fn create(
        setup: &Setup,
        tag: &str,
        number: u8,
        switch: &Netns,
        dir: PathBuf,
        runtime: &Runtime,
    ) -> Result<Self> {
        let name = format!("node{number}");
        let netns = Arc::new(Netns::create(&format!("{tag}-{name}"))?);
        let addresses = node_addresses(number);
        plug(switch, &netns, &name, &addresses)?;
        let mut spec = setup.node_spec(number)?;

        let cgroup = Cgroup::create(&format!("{tag}-{name}"))?;
        let pins = Pins(skep_bpf::pin_dir(&format!("{tag}-{name}")));
        let mut options = setup.datapath_options(&pins.0, cgroup.path(), &addresses);

        let (wireguard_overhead, vxlan_overhead) = if setup.over_ipv6 {
            (WIREGUARD_OVERHEAD_V6, OVERHEAD_V6)
        } else {
            (WIREGUARD_OVERHEAD_V4, OVERHEAD_V4)
        };

        let mut mtu = Mtu::default();
        let wireguard = setup.is_encrypted.then(|| {
            mtu.overhead = wireguard_overhead;
            runtime.block_on(WireGuard::open(Some(&netns.path()), INTERFACE, mtu))
        });
        if setup.routing == RoutingMode::Vxlan {
            mtu.overhead += vxlan_overhead;
            runtime.block_on(ensure_overlay(
                Some(&netns.path()),
                INTERFACE,
                TUNNEL_PORT,
                mtu,
            ))?;
            options.overlay = Some(OVERLAY.to_owned());
        }

        let datapath = open_datapath(&netns, &options)?;
        let uplinks = runtime.block_on(Uplinks::watch(
            Some(&netns.path()),
            vec![INTERFACE.to_owned()],
        ))?;
        let interfaces = uplinks.subscribe().borrow().clone();
        serve_interfaces(&datapath, &netns, &interfaces)?;
        datapath.set_uniform_routing(Some(ROUTE_LEASE))?;
        let shared = Arc::new(Shared {
            netns: Arc::clone(&netns),
            datapath: parking_lot::Mutex::new(Some(Arc::new(datapath))),
        });

        let cni = skep_cni::Options {
            pod_cidrs: spec.pod_cidrs.clone(),
            snat_addresses: setup.snat_addresses,
            node_ips: spec.addresses.clone(),
            interface: Some(INTERFACE.to_owned()),
            lease_file: dir.join(&name).join("leases.json"),
            mtu,
            netkit: setup.netkit,
            netns: Some(netns.path()),
        };

        let endpoints: Arc<dyn Endpoints> = Arc::clone(&shared) as _;
        let network = Arc::new(runtime.block_on(Network::open(cni.clone(), endpoints))?);
        spec.snat_prefixes = network.snat_prefixes();
        // The default rate limit would drop ICMP errors that a test waits for.
        write_sysctl(&netns, "net/ipv4/icmp_ratelimit", "0")?;
        write_sysctl(&netns, "net/ipv6/icmp/ratelimit", "0")?;
        Ok(Self {
            pods: Vec::new(),
            spec,
            network,
            netns,
            wireguard,
            datapath: shared,
            interfaces,
            options,
            cni,
            pins,
            cgroup,
        })
    }

    fn add_pod(
        &mut self,
        tag: &str,
        number: u8,
        annotations: &[(&str, &str)],
        runtime: &Runtime,
    ) -> Result<()> {
        let name = format!("{}-pod{number}", self.spec.name);
        let netns = Netns::create(&format!("{tag}-{name}"))?;
        let request = cni_request("ADD", &name, &netns, annotations);
        let answer = runtime.block_on(skep_cni::handle_cni(&self.network, &request))?;

        // A runtime may repeat ADD, so every pod also checks that it is idempotent.
        let again = runtime.block_on(skep_cni::handle_cni(&self.network, &request))?;
        anyhow::ensure!(answer == again, "a second ADD answers something else");
        let answer: serde_json::Value = serde_json::from_str(&answer)?;
        let address = |at: usize| -> Result<IpAddr> {
            let text = answer["ips"][at]["address"]
                .as_str()
                .context("no address")?;
            Ok(text.parse::<IpNet>()?.addr())
        };

        let server = Server::start_dual(&netns, &name, POD_PORT);
        let attachments = runtime.block_on(self.network.attachments());
        let attachment = attachments
            .into_iter()
            .find(|one| one.pod_name == name)
            .context("no attachment")?;
        let addresses = [address(0)?, address(1)?];
        self.pods.push(MemberPod {
            name,
            addresses,
            attachment,
            netns,
            _server: server,
        });
        Ok(())
    }

    /// Serves these external interfaces.
    ///
    /// # Errors
    /// The datapath returns an error.
    pub fn serve_interfaces(&self, interfaces: &[Uplink]) -> Result<()> {
        serve_interfaces(&self.datapath(), &self.netns, interfaces)
    }

    /// The datapath.
    ///
    /// # Panics
    /// The daemon is stopped.
    pub fn datapath(&self) -> Arc<Datapath> {
        self.datapath.get()
    }

    /// Runs `f` in the node's cgroup, so that its sockets are translated.
    ///
    /// # Panics
    /// The process cannot be moved.
    pub fn inside<T>(&self, f: impl FnOnce() -> T) -> T {
        inside(&self.cgroup, f)
    }

    /// Stops the daemon. Its programs and maps stay pinned.
    pub fn kill(&self) {
        *self.datapath.datapath.lock() = None;
    }

    /// Adds an existing pod to a new daemon, as the pod network does at startup.
    ///
    /// # Errors
    /// The datapath returns an error.
    pub fn adopt(&self, pod: &MemberPod) -> Result<()> {
        self.datapath.attached(&pod.attachment)
    }

    /// Starts a new daemon with other options.
    ///
    /// # Errors
    /// The datapath returns an error.
    pub fn revive_with(&mut self, change: impl FnOnce(&mut Options)) -> Result<()> {
        change(&mut self.options);
        self.revive()?;
        self.serve_interfaces(&self.interfaces)
    }

    /// Starts a new daemon.
    ///
    /// # Errors
    /// The datapath returns an error.
    pub fn revive(&self) -> Result<()> {
        let datapath = self.netns.enter(|| Datapath::open(&self.options))??;
        *self.datapath.datapath.lock() = Some(Arc::new(datapath));
        Ok(())
    }

    /// The cgroup whose sockets the node translates.
    pub fn cgroup(&self) -> &Path {
        self.cgroup.path()
    }

    /// The pin directory.
    pub fn pin_dir(&self) -> &Path {
        &self.pins.0
    }

    /// The value of a counter.
    ///
    /// # Panics
    /// The counter cannot be read.
    pub fn counter(&self, metric: Metric) -> u64 {
        let rows = self.datapath().inspect().counters().expect("read counters");
        rows.iter()
            .find(|row| row.metric == metric)
            .map_or(0, |row| row.packets)
    }
}

/// Runs `f` in a cgroup.
///
/// # Panics
/// The process cannot be moved.
pub fn inside<T>(cgroup: &Cgroup, f: impl FnOnce() -> T) -> T {
    let _home = Home::leave_for(cgroup).expect("move into the cgroup");
    f()
}

fn serve_interfaces(datapath: &Datapath, netns: &Netns, interfaces: &[Uplink]) -> Result<()> {
    let addresses: Vec<IpAddr> = interfaces
        .iter()
        .filter(|interface| !interface.is_secondary)
        .flat_map(|interface| interface.addresses.clone())
        .collect();
    datapath.set_node_addresses(&[&addresses[..], &[Ipv6Addr::LOCALHOST.into()]].concat())?;
    let spec = |interface: &Uplink| InterfaceSpec {
        ifindex: interface.index,
        addresses: interface.addresses.clone(),
        gateway_v6: interface.gateway_v6,
        is_secondary: interface.is_secondary,
        has_containers: interface.has_containers,
    };

    let specs: Vec<InterfaceSpec> = interfaces.iter().map(spec).collect();
    Ok(netns.enter(|| datapath.sync_interfaces(&specs))??)
}

fn cni_request(
    command: &str,
    pod: &str,
    netns: &Netns,
    annotations: &[(&str, &str)],
) -> CniRequest {
    let annotations: serde_json::Value = annotations.iter().copied().collect();
    let capabilities = serde_json::json!({"io.kubernetes.cri.pod-annotations": annotations});
    CniRequest {
        command: command.to_owned(),
        container_id: pod.to_owned(),
        netns: netns.path(),
        ifname: "eth0".to_owned(),
        args: format!("K8S_POD_NAMESPACE=test;K8S_POD_NAME={pod}"),
        config: serde_json::json!({"cniVersion": "1.1.0", "runtimeConfig": capabilities})
            .to_string()
            .into_bytes(),
    }
}

/// The increase of a node's counter while `f` runs.
pub fn moved<T>(node: &Member, metric: Metric, f: impl FnOnce() -> T) -> (T, u64) {
    let before = node.counter(metric);
    let result = f();
    (result, node.counter(metric) - before)
}
