//! Questions to the host's routes that a new connection depends on. Nothing here sends a packet.

use aya_ebpf::bindings::BPF_FIB_LOOKUP_SRC;
use skep_abi::{Remote, RemoteFlags};
use skep_global::global;
use skep_logic::copy;

use crate::context::{Context, Destination};
use crate::kernel::fib::ANY_LEN;
use crate::kernel::packet::AnyPacket;
use crate::table::address::{find_interface, remote};

/// The TTL that marks a packet as forwarded for direct server return. No other node forwards it
/// again, even if their tables differ (ADR 277).
pub const DSR_HOPS: u8 = 255;

/// Sets `cx.snat_addr` to the address from which the host would send to a destination, by the route
/// of the packet. `out` is the outgoing interface, or 0 if that is unknown.
#[global]
pub fn find_source(packet: impl AnyPacket, cx: &mut Context, to: Destination, out: u32) -> bool {
    let to = match to {
        Destination::Current => &cx.flow.tuple,
        Destination::Translated => &cx.conn.entry.to,
    };
    // Routing rules may select by the pod's interface, also when the packet is past it.
    let from = if cx.src.ifindex == 0 {
        packet.ifindex()
    } else {
        cx.src.ifindex
    };
    let route = &mut cx.route;
    let v4 = cx.ip.v4;

    route.prepare_flow_lookup(from, &cx.ip, &cx.flow.tuple, to, ANY_LEN);
    if route.find(packet, &to.dst, BPF_FIB_LOOKUP_SRC) && (out == 0 || out == route.fib.ifindex) {
        cx.snat_addr = route.source(v4);
        let is_link_local = cx.snat_addr.0[0] == 0xfe;
        if !is_link_local && cx.snat_addr != to.dst.any() {
            return true;
        }
    }

    // The kernel lacks the flag, or the host stack has taken another route.
    let mut ifindex = out;
    if out == 0 {
        route.prepare_lookup(from, &cx.ip.src, &to.dst, ANY_LEN);
        if route.find(packet, &to.dst, 0) {
            ifindex = route.fib.ifindex;
        }
    }
    let is_found = find_interface(ifindex, &mut cx.interface);
    cx.snat_addr = cx.interface.addr(v4);
    is_found && !cx.snat_addr.is_none()
}

/// Whether the node that has `cx.via` is behind the tunnel, or the route leads straight to it. Only
/// then does a packet with another destination get there.
#[global]
pub fn find_via(packet: impl AnyPacket, cx: &mut Context) -> bool {
    let via = &cx.via;
    let Some(prefix) = remote(via) else {
        return false;
    };
    cx.remote = prefix.flags;
    copy(&mut cx.node, &prefix.node);
    if cx.remote.contains(RemoteFlags::TUNNEL) {
        return true;
    }

    let is_that_node =
        |next: &Remote| next.flags.contains(RemoteFlags::NODE) && next.id == prefix.id;
    cx.route
        .prepare_lookup(packet.ifindex(), &via.any(), via, ANY_LEN);
    cx.route.find(packet, via, 0) && remote(&cx.route.next_hop()).is_some_and(is_that_node)
}
