//! Per-node datapath configuration.

use crate::flags::flags;
use crate::map::maps;
use crate::plain::layout;
use crate::{CtTimeouts, EndpointFlags, InExplain, Ip, Sealed};

maps! {
    mod config;

    /// Datapath configuration.
    CONFIG: Array<u32, Config> by Daemon {
        entries: 1,
        in_explain: InExplain::Copied,
    }

    /// The node's own addresses, which serve node ports.
    NODE_ADDRS: Hash<Ip, Sealed<u32>> by Daemon {
        // The node's addresses, and those of local pods managed by another CNI.
        entries: 2_048,
        is_in_events: true,
        value_name: "kind",
    }

    /// The node's external interfaces.
    INTERFACES: Hash<u32, Sealed<Interface>> by Daemon {
        entries: 256,
        flags: 0,
        is_in_events: true,
        key_name: "ifindex",
        former_name: Some("LINKS"),
    }
}

flags! {
    /// Flags of [`Config::flags`].
    pub struct ConfigFlags: u32 {
        /// Programs write their debug lines to `AYA_LOGS`.
        const DEBUG = 1 << 0;
        /// Another CNI manages the pod network. Packets to backends may then leave through any
        /// interface that has a route.
        const FOREIGN = 1 << 1;
        /// Pod traffic that leaves the cluster is masqueraded (SNAT).
        const MASQUERADE = 1 << 2;
        /// A flow watcher is active, so programs emit events.
        const WATCHED = 1 << 3;
        /// A watcher traces connections, so programs also report decisions about forwarded packets.
        const FOLLOWED = 1 << 4;
        /// `EGRESS` may have entries.
        const EGRESS = 1 << 5;
        /// Tunnel packets must travel inside WireGuard.
        const ENCRYPTED = 1 << 6;
        /// Although there is a tunnel, some nodes use native routing.
        const MIXED_ROUTING = 1 << 7;
        /// NodeNetworkPolicies select the node for ingress.
        const NODE_INGRESS_POLICY = 1 << 8;
        /// NodeNetworkPolicies select the node for egress.
        const NODE_EGRESS_POLICY = 1 << 9;
        /// Routing rules or routes of the administrator may apply to packets for pods, so these
        /// need a route lookup too.
        const CUSTOM_ROUTING = 1 << 10;
        /// The bytes of new connections are counted.
        const METERED = 1 << 11;
        /// A service has [`crate::SvcFlags::ANSWERS_EMPTY`], so cookies may be under way.
        const ANSWERS_EMPTY = 1 << 12;
        /// Cluster IPs are served to other hosts, on all interfaces (ADR 378).
        const ROUTED_CLUSTER_IPS = 1 << 15;
        /// No program that changes traffic is attached to sockets or interfaces (ADR 349).
        const DETACHED = 1 << 16;
        /// New connections to Services are left to netfilter.
        const DRAINING = 1 << 17;
        /// `INHERITED` may have entries.
        const INHERITS = 1 << 18;
        /// `INHERITED` may lack entries, so no connection is picked up.
        const JOINING = 1 << 19;
        /// With `FOREIGN`: the other CNI's pods are endpoints, for policies and flows (ADR 404).
        /// That CNI still delivers to them, so the programs of external interfaces do not.
        const CHAINED = 1 << 20;
        /// Flows of chained pods that the host has just forwarded skip its stack (ADR 405).
        const BYPASS_ESTABLISHED = 1 << 21;
        /// All packets between pods skip the host stack.
        const BYPASS_ALL = 1 << 22;
        /// Pods' packets may bypass the tunnel's device (ADR 388).
        const TUNNEL_BYPASS = 1 << 24;
        /// The host may have multipath routes, and its kernel spreads IPv4 flows over them only if
        /// a lookup has no source address (ADR 84).
        const MULTIPATH_WITHOUT_SOURCE = 1 << 25;
        /// `LOCAL_SERVERS` has entries.
        const LOCAL_SERVERS = 1 << 26;
    }
}

impl ConfigFlags {
    /// Both directions in which NodeNetworkPolicies may select the node.
    pub const NODE_POLICY: Self = Self::NODE_INGRESS_POLICY.union(Self::NODE_EGRESS_POLICY);
    /// Shifted down by this, [`ConfigFlags::NODE_POLICY`] is [`EndpointFlags::POLICY`].
    const NODE_POLICY_SHIFT: u32 = Self::NODE_POLICY.bits().trailing_zeros();
}

/// Value of `NODE_ADDRS`: one of the node's own addresses.
pub const NODE_OWN: u32 = 0;
/// Value of `NODE_ADDRS`: the address of a local pod managed by another CNI. The host stack routes
/// to it.
pub const NODE_POD: u32 = 1;
/// Value of `NODE_ADDRS`: an address of the node without node ports, such as that of a
/// [secondary interface](Interface::is_secondary).
pub const NODE_SECONDARY: u32 = 2;

/// The SNAT addresses of a node in one family. They differ only in their last byte.
pub const SNAT_ADDRS_MAX: u32 = 64;

/// The one row of `CONFIG`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Config {
    /// Cookie of the host network namespace. Node ports are served on loopback only there, not in
    /// pods.
    pub netns_cookie: u64,
    /// Features that are on, and the phase of a takeover.
    pub flags: ConfigFlags,
    /// [`crate::ABI_VERSION`] of the daemon that wrote the maps.
    pub abi: u32,
    /// First node port, host order.
    pub node_port_min: u16,
    /// Last node port, host order.
    pub node_port_max: u16,
    /// First SNAT port, host order.
    pub nat_port_min: u16,
    /// Last SNAT port, host order. While it is below the first, no new connection is translated.
    pub nat_port_max: u16,
    /// Interface index of the tunnel device; 0 if there is none.
    pub overlay: u32,
    /// The VXLAN network identifier.
    pub vni: u32,
    /// The node's IPv4 address in its Node object; unspecified if it has none.
    pub node_v4: Ip,
    /// The same for IPv6.
    pub node_v6: Ip,
    /// The smallest MTU in `ROUTE_MTU`; 0 if there is none. Only larger packets are looked up.
    pub route_mtu_min: u16,
    /// The tunnel's UDP port, host order; 0 for [`crate::TUNNEL_PORT`], because older programs read
    /// these bytes as a part of `route_mtu_min`.
    pub tunnel_port: u16,
    /// Rows of `CONNTRACK`.
    pub ct_rows: u32,
    /// Idle timeouts of connections.
    pub ct_timeouts: CtTimeouts,
    /// Id of the cgroup that contains all pods; 0 if another CNI manages them.
    pub pods_cgroup: u64,
    /// The first and last port of the host's `ip_local_port_range`, host order.
    pub ephemeral_ports: [u32; 2],
    /// A bit for the index of each secondary interface, modulo 64. Others need no lookup.
    pub secondary_interfaces: u64,
    /// The network and the mask of the node's pod CIDRs, IPv4 first; zeros if it has none.
    /// With [`ConfigFlags::CHAINED`], those of the cluster's.
    pub pod_cidrs: [[Ip; 2]; 2],
    /// The first of the node's SNAT addresses, IPv4 first (ADR 375).
    pub snat_addrs: [Ip; 2],
    /// Their number: 0, or a power of two up to [`SNAT_ADDRS_MAX`] to which the first is aligned.
    pub snat_addrs_len: [u32; 2],
    /// The [`crate::Flood::excess`] above which a service is flooded; 0 is never (ADR 384).
    pub flood_threshold: u32,
    /// With [`ConfigFlags::CHAINED`], the UDP port of the other CNI's VXLAN device, host order; 0
    /// if there is none.
    pub foreign_tunnel_port: u16,
    /// Zero.
    pub pad: u16,
    /// Before this tick, no new connection is translated. The daemon keeps it in the near future
    /// while it replaces the connection table (ADR 407).
    pub paused_until: u64,
    /// The first row of each [`crate::LruMap`] in `LRU_SLOTS`, and the number of its rows.
    pub lru_slots: [[u32; 2]; crate::LruMap::COUNT],
    /// The number of connections that owners have shares of. It is [`Config::ct_rows`], except in
    /// test runs with a smaller table.
    pub ct_capacity: u32,
    /// Zero.
    pub end_pad: u32,
}

/// Whether a thread's name, as in `/proc/PID/comm`, is that of one of Skep's daemons or of
/// containerd. `start` has its first bytes, padded with zeros.
#[inline(always)]
pub const fn is_daemon_thread(start: [u8; 8]) -> bool {
    matches!(
        &start,
        [b's', b'k', b'e', b'p', 0 | b':', ..] | b"skep-dns" | b"skep-pro" | b"containe"
    )
}

impl Config {
    /// Whether an address is in [`Config::pod_cidrs`]; `None` if there is none of its family.
    #[inline(always)]
    pub fn is_in_pod_cidr(&self, addr: &Ip, v4: bool) -> Option<bool> {
        let [network, mask] = if v4 {
            &self.pod_cidrs[0]
        } else {
            &self.pod_cidrs[1]
        };
        let matches =
            |word: usize| addr.words()[word] & mask.words()[word] == network.words()[word];
        // The last word comes first, because only that differs between IPv4 addresses.
        (mask.words()[0] != 0).then(|| matches(3) && matches(2) && matches(1) && matches(0))
    }

    /// The first of the node's SNAT addresses in a family, and the bits of its last byte in which
    /// they differ; `None` if there are none.
    #[inline(always)]
    pub fn snat_block(&self, v4: bool) -> Option<(&Ip, u8)> {
        let (first, len) = if v4 {
            (&self.snat_addrs[0], self.snat_addrs_len[0])
        } else {
            (&self.snat_addrs[1], self.snat_addrs_len[1])
        };
        (len != 0).then_some((first, len.wrapping_sub(1) as u8))
    }

    /// The directions in which policies select the node.
    #[inline(always)]
    pub const fn node_policy(&self) -> EndpointFlags {
        let selected = self.flags.intersection(ConfigFlags::NODE_POLICY);
        EndpointFlags::from_bits_retain(selected.bits() >> ConfigFlags::NODE_POLICY_SHIFT)
    }

    /// Sets [`Config::node_policy`].
    pub fn set_node_policy(&mut self, directions: EndpointFlags) {
        let ingress = directions.contains(EndpointFlags::INGRESS_POLICY);
        let egress = directions.contains(EndpointFlags::EGRESS_POLICY);
        self.flags.set(ConfigFlags::NODE_INGRESS_POLICY, ingress);
        self.flags.set(ConfigFlags::NODE_EGRESS_POLICY, egress);
    }
}

/// Value of `INTERFACES`, by interface index: the node's addresses on an external interface.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Interface {
    /// The IPv4 address; unspecified if it has none.
    pub v4: Ip,
    /// The IPv6 address.
    pub v6: Ip,
    /// Next hop of its IPv6 default route; unspecified if it has none.
    pub gateway_v6: Ip,
    /// 1 if the interface is not in `--interface`. It then has no node ports and no host firewall,
    /// and the host stack forwards between it and pods.
    pub is_secondary: u32,
    /// 1 if it is a bridge with only veth ports. Even as a secondary one, it serves cluster IPs.
    pub has_containers: u32,
}

impl Interface {
    /// The address of a family.
    #[inline(always)]
    pub const fn addr(&self, v4: bool) -> Ip {
        if v4 { self.v4 } else { self.v6 }
    }
}

layout! {
    Config = 400,
    Interface = 56,
}
