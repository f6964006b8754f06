//! The node's pod network, as a CNI plugin.
//!
//! [`Network`] gives each pod a veth pair and an address from the node's pod CIDR, and stores both
//! in a file. The container runtime starts the plugin ([`plugin_main`]), a small binary that
//! forwards the call to [`CniService`] on the daemon's socket. [`Install`] installs the plugin and
//! the network configuration.
//!
//! On `eth0` a pod has one address from each of the node's pod CIDRs, as a /32 or /128. Its default
//! routes use the gateways 169.254.1.1 and fe80::1. Their MAC address is a permanent neighbor
//! entry: that of the pod's interface on the node. The node has a route and a permanent neighbor
//! entry for each pod address. So neither side sends ARP or neighbor discovery.
//! [`Network::sync_routes`] writes the routes to other nodes' pods, and [`ensure_overlay`] creates
//! the tunnel device. [`WireGuard`] encrypts its packets.
//!
//! [`Network::subscribe`] publishes the pods' interfaces, for the components that serve their host
//! ports and their DNS queries. [`Uplinks`] publishes the node's external interfaces and their
//! addresses.
//!
//! Behind another plugin, [`ChainedPods`] takes the place of [`Network`], and creates nothing.
//!
//! Invariants: a lease is in its file before the runtime learns its address; a released address is
//! reused only after all others; a thread of the tokio runtime never changes its network namespace;
//! the datapath knows a pod before the pod knows its address.
//!
//! Tasks: one for each netlink socket, and one that watches the external interfaces. They end with
//! the values that own them. Each CNI call runs on a blocking thread, because the kernel makes it
//! wait. No other crate uses rtnetlink.

#![forbid(unsafe_code)]

mod bandwidth;
mod chained;
mod cni;
mod custom_routing;
mod handle;
mod install;
mod interface;
mod ipam;
mod lease;
mod loopback;
mod mac;
mod mtu;
mod netns;
mod network;
mod overlay;
mod plugin;
mod pod_interface;
mod route;
mod route_mtu;
mod service;
mod sysctl;
mod uplink;
mod v1;
mod wireguard;

pub use chained::{ChainedOptions, ChainedPods};
pub use cni::{Error as CniError, Request as CniRequest};
pub use handle::handle as handle_cni;
pub use install::{ChainError, Install};
pub use lease::{Attachment, AttachmentKey, PortMapping};
pub use loopback::{add_loopback_address, remove_loopback_address};
pub use mac::{Mac, ParseMacError};
pub use mtu::{MTU_MIN_V6, Mtu};
pub use network::{Endpoints, Network, OpenError, Options, SNAT_ADDRESSES_DEFAULT};
pub use overlay::{OVERHEAD_V4, OVERHEAD_V6, OVERLAY, ensure_overlay, remove_overlay};
pub use plugin::{LOOPBACK, PLUGIN, is_plugin, plugin_main};
pub use pod_interface::{HOST_PREFIX, remove_pod_interfaces};
pub use route::{RouteRefused, RoutesApplied, remove_routes};
pub use service::CniService;
pub use sysctl::{Sysctls, accept_router_advertisements};
pub use uplink::{Device, Uplink, Uplinks};
pub use v1::cni_server::CniServer;
pub use wireguard::{
    PeerStatus, WIREGUARD_OVERHEAD_V4, WIREGUARD_OVERHEAD_V6, WireGuard, WireGuardStatus,
    remove_wireguard,
};
