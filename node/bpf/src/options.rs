//! Settings of a node's datapath.

use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::path::PathBuf;

use skep_abi::{BACKENDS, IPCACHE, MapSpec, NAMES, NAT, SVC};

use crate::Xdp;

/// Settings of a node's datapath.
#[derive(Clone, Debug)]
pub struct Options {
    /// Directory for pins: [`crate::pin_dir`], or another directory in a bpffs.
    pub pin_dir: PathBuf,
    /// The node's directory in cgroup2. Its daemon and its pods are below it.
    pub cgroup: PathBuf,
    /// The tunnel device, in the calling thread's network namespace; `None` with native routing.
    pub overlay: Option<String>,
    /// Whether some nodes are reached without the tunnel, although there is one.
    pub has_mixed_routing: bool,
    /// Whether the tunnel's packets are dropped outside WireGuard.
    pub requires_encryption: bool,
    /// Whether pod traffic that leaves the cluster is masqueraded (SNAT).
    pub masquerade: bool,
    /// SNAT source ports. Sockets and node ports must not use them.
    pub nat_ports: RangeInclusive<u16>,
    /// The node's addresses in its Node object, at most one of each family.
    pub addresses: Vec<IpAddr>,
    /// Whether another CNI manages the pod network. Only Services are then handled.
    pub foreign_pods: bool,
    /// XDP forwarding mode.
    pub xdp: Xdp,
    /// Node ports.
    pub node_ports: RangeInclusive<u16>,
    /// Sizes of new maps. Adopted maps keep theirs, and most of them grow when they are full.
    pub sizes: Sizes,
}

/// Sizes of the maps that grow with the cluster, in entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sizes {
    /// Services.
    pub services: u32,
    /// Backends of all services.
    pub backends: u32,
    /// Translated flows, both directions counted.
    pub flows: u32,
    /// Prefixes of the cluster: each node's pods and addresses.
    pub prefixes: u32,
}

impl Options {
    /// Defaults: no tunnel, no masquerading, node ports 30000 to 32767, default sizes. The SNAT
    /// ports lie above common services, and below the node ports and the ephemeral ports of Linux
    /// (32768 to 60999).
    pub fn new(pin_dir: impl Into<PathBuf>, cgroup: impl Into<PathBuf>) -> Self {
        Self {
            pin_dir: pin_dir.into(),
            cgroup: cgroup.into(),
            overlay: None,
            has_mixed_routing: false,
            requires_encryption: false,
            masquerade: false,
            // Above the ports of the kubelet API, of health checks and of metrics.
            nat_ports: 11_000..=29_999,
            addresses: Vec::new(),
            foreign_pods: false,
            xdp: Xdp::default(),
            node_ports: 30_000..=32_767,
            sizes: Sizes::default(),
        }
    }
}

impl Default for Sizes {
    fn default() -> Self {
        Self { services: SVC.entries, backends: BACKENDS.entries, flows: NAT.entries, prefixes: IPCACHE.entries }
    }
}

impl Sizes {
    /// Size for a new map.
    pub(crate) fn of(&self, spec: &MapSpec) -> u32 {
        match spec.name {
            name if name == SVC.name => self.services,
            name if name == BACKENDS.name => self.backends,
            name if name == NAT.name => self.flows,
            name if name == IPCACHE.name => self.prefixes,
            name if name == NAMES.name => self.services.saturating_mul(2).max(spec.entries),
            _ => spec.entries,
        }
    }
}
