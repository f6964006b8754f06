//! Code shared by the programs: maps, and kernel implementations of the `skep-logic` traits.

#![no_std]
#![cfg_attr(target_arch = "bpf", feature(core_intrinsics), allow(internal_features))]

mod balance;
mod bind;
mod capture;
mod checked;
mod connection;
mod ct;
mod deliver;
mod egress;
mod endpoint;
mod event;
mod flow_cache;
mod fragment;
mod history;
mod ingress;
mod kernel;
mod maps;
mod mtu;
mod nat;
mod neighbour;
mod opener;
mod packet;
mod policy;
mod port;
mod reject;
mod reverse;
mod rewrite;
mod route;
mod scratch;
mod serve;
mod socket;
mod source;
mod split;
mod stats;
mod verdict;
mod xdp;

pub use bind::guard_node_port;
pub use connection::follow_connection;
pub use egress::egress;
pub use endpoint::{endpoint, link, mark_translated, remote, sender};
pub use event::{is_followed, is_watched, note_decision, note_refusal};
pub use flow_cache::{send_from_netkit, with_flow_cache};
pub use fragment::is_release;
pub use ingress::receive;
pub use kernel::{Kernel, config, count, debugging, is_of_stack};
pub use maps::{SOCK_ORIGIN, UDP_ORIGIN};
pub use nat::masquerade;
pub use neighbour::answer_neighbour;
pub use packet::Skb;
pub use policy::{Hook, guard_ingress, may_enter, may_leave_node, may_pass};
pub use port::avoid_host_collision;
pub use reverse::reverse;
pub use rewrite::Field;
pub use serve::{Served, is_here, serve};
pub use socket::SockAddrHook;
pub use source::{
    DECRYPTED, has_hidden_packet, has_tunnel_port, is_for_tunnel, is_in_clear, is_misplaced, is_of_vlan, is_pods,
    may_tunnel, requires_encryption, take_decrypted,
};
pub use verdict::{DropReason, SockVerdict, TcVerdict, run_tc};
pub use xdp::forward_xdp;

#[panic_handler]
fn panic(_info: &core::panic::PanicInfo<'_>) -> ! {
    // The verifier rejects a program that can panic.
    loop {}
}
