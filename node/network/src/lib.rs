//! The node's network: the control loops that write Services, policy and routes to the kernel,
//! announce addresses, and answer DNS queries.
//!
//! [`NodeNetwork`] is the network of a full node. [`run_service_proxy`] only serves Services, in
//! place of kube-proxy. [`run_addon`] runs the whole network under another kubelet. For all, the
//! caller checks the host and locks the state directory.
//!
//! Invariants:
//! * a new daemon adopts the pod network and the kernel's tables of the previous one. It removes no
//!   Service and no policy before it has listed all objects;
//! * a pod that a policy may select is isolated before it runs;
//! * a loop that panics is restarted with a new model and a new list, and leaves out the object on
//!   which it panicked.
//!
//! Tasks: the loop for external interfaces, the removal of stale sockets, outlier detection, the
//! service loop with a listener for each health check node port, the health checks of the proxy,
//! the policy loop, the routing loop, the loop for announcements with its election, the loop for
//! BGP with a task for each session and a thread for each BFD session, the garbage collection of
//! flows, the loop for the DNS server, the socket's server, and the writer of Events. The service
//! loop, the policy loop and the loop for connections to sleeping Services each have a thread.
//!
//! Channels: each loop reads the replica of the network stream in [`Watches`]. Those for Services,
//! policy and routing mark the revisions that they have written. Notices reach the writer of
//! Events through a fair queue. `watch` channels hold the latest value of everything else: the
//! pods' attachments, the node's addresses, and the addresses of load balancers, which go from the
//! service loop to the announcements and on to BGP.

#![forbid(unsafe_code)]
#![cfg_attr(test, allow(clippy::arithmetic_side_effects))]

mod addon;
mod announce;
mod bgp;
mod conntrack;
mod directory;
mod dns;
mod egress;
mod election;
mod encryption;
mod endpoints;
mod host_ports;
mod inputs;
mod interfaces;
mod load_balancers;
mod loops;
mod metrics;
mod node;
mod options;
mod outliers;
mod policy;
mod proxy;
mod proxy_health;
mod quarantine;
mod reporter;
mod resources;
mod routing;
mod service_health;
mod services;
mod sizes;
mod sleep;
mod socket;
mod stale;
mod traffic;
mod watches;

pub use addon::{AddonOptions, NETWORK_READY_REASON, remove_addon, run_addon};
pub use node::NodeNetwork;
pub use options::{Options, StubDomain};
pub use proxy::{
    Handover, PROXY_CONDITION, ProxyOptions, ProxyState, SERVING_LABEL, SWITCH_LABEL, Serve,
    run_service_proxy, stand_by, validate_node_name,
};
pub use proxy_health::report_ready;
pub use skep_bpf::remove_wait_device;
pub use skep_dns::{is_server as is_dns_server, server_main as dns_server_main};
pub use socket::socket_path;
pub use watches::Watches;

use skep_netmodel::ZONE;
