//! The node's network: the control loops that write Services, policy and routes to the kernel,
//! announce addresses, and answer DNS queries.
//!
//! [`NodeNetwork`] opens the parts that its [`Mode`] has, and [`start_loops`] starts the loops of
//! that mode. A whole node calls both itself. [`run_addon`] does so for the network under another
//! kubelet, and [`run_service_proxy`] for Services in place of kube-proxy, with or without
//! policies. For all, the caller checks the host and locks the state directory. The flags are
//! declared in `settings.rs`.
//!
//! Invariants:
//! * a new daemon adopts the pod network and the kernel's tables of the previous one. It removes no
//!   Service and no policy before it has listed all objects;
//! * a pod that a policy may select is isolated before it runs;
//! * a loop that panics is restarted with a new model and a new list, and leaves out the object on
//!   which it panicked.
//!
//! Tasks: the table in `loops.rs` lists all loops. Besides, there are the socket's server, a
//! listener for each health check node port, a task for each BGP session and a thread for each BFD
//! session. The loops for Services, policy, connections to sleeping Services and the use of their
//! pods each have a thread.
//! Another one runs while maps grow for a large Service. A service proxy that takes turns with
//! kube-proxy also has a child process, its stand-in.
//!
//! Channels: each loop reads the replica of the network stream in [`Watches`]. Those for Services,
//! policy and routing mark the revisions that they have written. Notices reach the writer of
//! Events through a fair queue. `watch` channels hold the latest value of everything else: the
//! pods' attachments, the node's addresses, the state of XDP, the other nodes and the paths to
//! them, and the addresses of load balancers, which go from the service loop to the announcements
//! and on to BGP.

#![forbid(unsafe_code)]
#![cfg_attr(test, allow(clippy::arithmetic_side_effects))]

mod addon;
mod announce;
mod bgp;
mod chained;
mod conntrack;
mod directory;
mod dns;
mod egress;
mod election;
mod encryption;
mod endpoints;
mod floods;
mod foreign_pods;
mod host_ports;
mod inputs;
mod interfaces;
mod kube_proxy;
mod linked;
mod load_balancers;
mod loops;
mod metrics;
mod mode;
mod node;
mod node_ports;
mod options;
mod outliers;
mod own_node;
mod paths;
mod policy;
mod proxy;
mod proxy_health;
mod quarantine;
mod reporter;
mod resources;
mod routing;
mod service_health;
mod service_watches;
mod services;
mod settings;
mod sizes;
mod sleep;
mod snat;
mod socket;
mod stale;
mod traffic;
mod watches;
mod xdp;

pub use addon::{NETWORK_READY_REASON, remove_addon, run_addon};
pub use chained::remove_chained;
pub use interfaces::Interfaces;
pub use kube_proxy::{
    ALGORITHM_FILE, CONNTRACK_FILE, ProxyState, detach_node, expire_claims, is_stand_in, stand_by,
    stand_in_main,
};
pub use loops::start_loops;
pub use mode::Mode;
pub use node::NodeNetwork;
pub use node_ports::NODE_PORT_ADDRESSES_FILE;
pub use options::{Options, OptionsError, validate_node_name};
pub use own_node::{SERVING_LABEL, SWITCH_LABEL};
pub use proxy::run_service_proxy;
pub use proxy_health::report_ready;
pub use settings::{
    DnsSettings, Handover, NetworkSettings, NodePortAddresses, ParseError, Serve,
    StandaloneSettings, StubDomain, TakeoverTrigger,
};
pub use skep_bpf::remove_wait_device;
pub use skep_dns::{is_server as is_dns_server, server_main as dns_server_main};
pub use skep_netmodel::PROXY_CONDITION;
pub use socket::socket_path;
pub use watches::Watches;
pub use xdp::{XdpIntervals, XdpLoop};
