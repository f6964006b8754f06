//! Per-node datapath configuration.

use crate::{CtTimeouts, EP_EGRESS, EP_INGRESS, Ip};

/// Flag of [`Config::flags`]: programs write their debug lines to `AYA_LOGS`.
pub const CONFIG_DEBUG: u32 = 1 << 0;
/// Flag of [`Config::flags`]: another CNI manages the pod network. Packets to backends may then
/// leave through any interface that has a route.
pub const CONFIG_FOREIGN: u32 = 1 << 1;

/// Flag of [`Config::flags`]: pod traffic that leaves the cluster is masqueraded (SNAT).
pub const CONFIG_MASQUERADE: u32 = 1 << 2;
/// Flag of [`Config::flags`]: a flow watcher is active, so programs emit events.
pub const CONFIG_WATCHED: u32 = 1 << 3;
/// Flag of [`Config::flags`]: a watcher traces connections, so programs also report decisions about
/// forwarded packets.
pub const CONFIG_FOLLOWED: u32 = 1 << 4;
/// Flag of [`Config::flags`]: `EGRESS` may have entries.
pub const CONFIG_EGRESS: u32 = 1 << 5;
/// Flag of [`Config::flags`]: tunnel packets must travel inside WireGuard.
pub const CONFIG_ENCRYPTED: u32 = 1 << 6;
/// Flag of [`Config::flags`]: although there is a tunnel, some nodes use native routing.
pub const CONFIG_MIXED_ROUTING: u32 = 1 << 7;
/// Position of the node's own [`crate::EP_INGRESS`] and [`crate::EP_EGRESS`] in [`Config::flags`].
const NODE_POLICY_SHIFT: u32 = 8;
/// Mask of [`Config::flags`]: the directions in which NodeNetworkPolicies select the node.
pub const CONFIG_NODE_POLICY: u32 = (EP_INGRESS | EP_EGRESS) << NODE_POLICY_SHIFT;
/// Flag of [`Config::flags`]: routing rules or routes of the administrator may apply to packets for
/// pods, so these need a route lookup too.
pub const CONFIG_CUSTOM_ROUTING: u32 = 1 << 10;
/// Flag of [`Config::flags`]: the bytes of new connections are counted.
pub const CONFIG_METERED: u32 = 1 << 11;
/// Flag of [`Config::flags`]: no program is attached to sockets or interfaces (ADR 349).
pub const CONFIG_DETACHED: u32 = 1 << 16;
/// Flag of [`Config::flags`]: new connections to Services are left to netfilter.
pub const CONFIG_DRAINING: u32 = 1 << 17;
/// Flag of [`Config::flags`]: `INHERITED` may have entries.
pub const CONFIG_INHERITS: u32 = 1 << 18;
/// Flag of [`Config::flags`]: `INHERITED` may lack entries, so no connection is picked up.
pub const CONFIG_JOINING: u32 = 1 << 19;

/// Value of `NODE_ADDRS`: one of the node's own addresses.
pub const NODE_OWN: u32 = 0;
/// Value of `NODE_ADDRS`: the address of a local pod managed by another CNI. The host stack routes
/// to it.
pub const NODE_POD: u32 = 1;
/// Value of `NODE_ADDRS`: an address of a [secondary interface](Interface::is_secondary).
pub const NODE_SECONDARY: u32 = 2;

/// The one row of `CONFIG`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Config {
    /// Cookie of the host network namespace. Node ports are served on loopback only there, not in
    /// pods.
    pub netns_cookie: u64,
    /// `CONFIG_*` flags.
    pub flags: u32,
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
    pub pod_cidrs: [[Ip; 2]; 2],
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
        (mask.words()[0] != 0).then(|| matches(3) && matches(2) && matches(1) && matches(0))
    }

    /// The directions in which policies select the node, as `EP_*` flags.
    #[inline(always)]
    pub const fn node_policy(&self) -> u32 {
        (self.flags & CONFIG_NODE_POLICY) >> NODE_POLICY_SHIFT
    }

    /// Sets [`Config::node_policy`].
    pub const fn set_node_policy(&mut self, flags: u32) {
        self.flags =
            self.flags & !CONFIG_NODE_POLICY | flags << NODE_POLICY_SHIFT & CONFIG_NODE_POLICY;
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
    /// 1 if the interface is not in `--interface`. It then has no Services and no host firewall,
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
