//! Tests of the datapath, with network namespaces as hosts and real packets.
//!
//! [`World`] is a node with pods and its datapath, and a client outside. Each is a network
//! namespace. The test process moves into the node's cgroup, so that its sockets are translated. A
//! lock makes sure that there is only one world at a time.
//!
//! ```text
//!   client 192.168.77.1 ──veth── uplink 192.168.77.2 node ──veth── 10.42.0.2 pod 0
//!                                                         ──veth── 10.42.0.3 pod 1 …
//! ```
//!
//! [`Cluster`], from [`skep_topology`], has several nodes.

#![allow(
    clippy::arithmetic_side_effects,
    reason = "no duration comes from an object"
)]

mod budget;
mod churn;
mod client;
mod crafted;
mod host;
mod plant;
mod probe;
mod service;
mod tun;
mod world;

pub use budget::{Budget, budgets};
pub use churn::{Churn, Churned};
pub use client::{
    REPLY_TIMEOUT, ask, assert_dropped, call, call_at, call_from, call_often, datagrams,
    datagrams_at, there_and_back,
};
pub use crafted::Crafted;
pub use host::{has_interface_type, on_one_cpu, require};
pub use plant::{
    delete_element, detach, drop_all, forget_flows, let_all_connect, read_elements, rewriter,
    write_element,
};
pub use probe::{Try, try_all};
pub use service::{AFFINITY_TIMEOUT_MAX_S, backend, cluster_ip, node_port, service};
pub use skep_topology::*;
pub use tun::connect_tun;
pub use world::{CLIENT, NODE, Pod, World, ask_udp, call_tcp, counter, udp_socket};
