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
//! [`Cluster`] is several nodes on a switch, with pods of both families that the real CNI plugin
//! sets up, and a host outside:
//!
//! ```text
//!   pod 10.42.1.1 ──veth── node 192.168.77.11 ──┐
//!   pod 10.42.2.1 ──veth── node 192.168.77.12 ──┤ switch
//!                       outside 192.168.77.1  ──┘
//! ```
//!
//! [`Plain`] has the same hosts without any of Skep.

#![allow(clippy::arithmetic_side_effects, reason = "no duration comes from an object")]

mod budget;
mod churn;
mod cluster;
mod evict;
mod offload;
mod plain;
mod plant;
mod probe;
mod server;
mod service;
mod stale;
mod urgent;
mod world;

pub use budget::{Budget, budgets};
pub use churn::{Churn, Churned};
pub use cluster::{
    Cluster, LINK, Member, MemberPod, OUTSIDE, OUTSIDE_V6, Setup, ask, call, call_at, call_from, call_often, datagrams,
    datagrams_at, inside, moved,
};
pub use offload::{Offload, set_offload};
pub use plain::Plain;
pub use plant::{delete_element, detach, drop_all, ignore_sock_ops, let_all_connect, write_element};
pub use probe::{Try, try_all};
pub use server::{Server, there_and_back};
pub use service::{backend, cluster_ip, node_port, service};
pub use stale::remove_stale;
pub use urgent::take_cpu;
pub use world::{CLIENT, NODE, POD_PORT, Pod, World, ask_udp, call_tcp, counter, udp_socket};
