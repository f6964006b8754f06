//! Tests of the datapath with real sockets.
#![allow(clippy::unwrap_used)]

mod announce;
mod churn;
mod client_ports;
mod events;
mod explain;
mod faults;
mod fragments;
mod fuzz;
mod host_port;
mod layout;
mod links;
mod lists;
mod maglev;
mod masquerade;
mod midstream;
mod mtu;
mod node_port;
mod north_south;
mod per_packet;
mod pods;
mod policy;
mod programs;
mod refusals;
mod routing;
mod sockets;
mod sockets_v6;
mod survival;
mod upstream;
mod xdp;
