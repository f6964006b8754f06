//! The kernel's own drops of pods' and Services' packets (ADR 345).

use aya_ebpf::btf_maps::PerCpuArray;
use aya_ebpf::macros::{btf_map, raw_tracepoint};
use aya_ebpf::programs::RawTracePointContext;
use skep_abi::{
    Be16, ConfigFlags, Endpoint, FlowEvent, Ip, KernelLayout, NODE_POD, PROTO_SCTP, PROTO_TCP,
    PROTO_UDP, PodNetns, RemoteFlags,
};
use skep_global::global;
use skep_logic::{Client, ETH_LEN, Packet as _, Part};

use crate::kernel::memory::netns_of;
use crate::kernel::tunnel::tunnel_port;
use crate::maps::{KERNEL_LAYOUT, NODE_ADDRS, POD_NETNS, SealedMap as _, config, is_on};
use crate::observe::failure::note_kernel_drop;
use crate::observe::netfilter::{Traced, note_drop, open_packet};
use crate::table::address::{find_endpoint, foreign_pod_netns, is_pod_ip, remote_flags};
use crate::table::service::service_at;

/// Not part of the packet hooks' context, because this program can interrupt them.
#[btf_map]
static DROPPED: PerCpuArray<Traced, 1> = PerCpuArray::new();

/// Runs for the drops of all network namespaces, also those of other nodes on this kernel.
#[raw_tracepoint(tracepoint = "kfree_skb")]
fn kfree_skb(ctx: RawTracePointContext) -> Option<()> {
    let skb = ctx.arg::<u64>(0);
    let reason = ctx.arg::<u64>(2);
    let layout = KERNEL_LAYOUT.get(0)?;
    let row = *layout.rows.get(reason as usize).filter(|row| **row != 0)?;
    let netns = netns_of(skb, layout);
    let mut pod = PodNetns::default();
    let is_in_node = netns == config()?.netns_cookie;
    // SAFETY: the row belongs to this CPU, and the kernel does not let a program interrupt itself.
    let dropped = unsafe { &mut *DROPPED.get_ptr_mut(0)? };
    let may_be_ours = is_in_node || POD_NETNS.read(netns, &mut pod) || is_on(ConfigFlags::FOREIGN);
    if !may_be_ours || !parse_dropped(skb, layout, dropped) {
        return None;
    }
    let Traced { ip, event, .. } = dropped;
    // TCP answers with a RST, which is a refusal or the end of a connection.
    if ip.dst.is_multicast() || (reason == layout.no_socket.into() && ip.proto != PROTO_UDP) {
        return None;
    }
    let service = service_at(&event.dst, event.dst_port, event.proto, Client::External);
    event.service = service.map_or(0, |it| it.id);
    if is_in_node && is_on(ConfigFlags::DETACHED) && note_drop(skb, layout, dropped) {
        return None;
    }

    let Traced { ip, event, .. } = dropped;
    let owner = match is_in_node {
        true if event.service != 0
            || is_any_pod_ip(&ip.src)
            || is_any_pod_ip(&ip.dst)
            || is_tunneled(event) =>
        {
            &ip.src
        }
        // A pod can forge packets in its own namespace, so they count against its own rates.
        false if is_in_netns(&ip.dst, netns, pod.endpoint) => &ip.dst,
        false if is_in_netns(&ip.src, netns, pod.endpoint) => &ip.src,
        _ => return None,
    };
    note_kernel_drop(
        event,
        owner,
        row.into(),
        (ETH_LEN + ip.l4) as u32 + u32::from(ip.payload_len),
    );
    Some(())
}

#[global]
fn parse_dropped(skb: u64, layout: &KernelLayout, dropped: &mut Traced) -> bool {
    if !open_packet(skb, layout, dropped) {
        return false;
    }
    let Traced {
        packet, ip, event, ..
    } = dropped;
    *event = FlowEvent {
        src: ip.src,
        dst: ip.dst,
        proto: ip.proto,
        ..FlowEvent::default()
    };
    if matches!(ip.proto, PROTO_TCP | PROTO_UDP | PROTO_SCTP)
        && ip.part != Part::Later
        && let Some([ports]) = packet.words(ip.l4)
    {
        event.src_port = Be16::from_ne(ports);
        event.dst_port = Be16::from_ne(ports >> 16);
    }
    true
}

#[global]
fn is_any_pod_ip(addr: &Ip) -> bool {
    is_pod_ip(addr) || NODE_ADDRS.read_or_default(*addr) == NODE_POD || foreign_pod_netns(addr) != 0
}

/// Whether an address is that of the pod with this network namespace and, if it has one, endpoint.
#[global]
fn is_in_netns(addr: &Ip, netns: u64, endpoint: u32) -> bool {
    let mut pod = Endpoint::default();
    (find_endpoint(addr, &mut pod) && pod.id == endpoint)
        || (netns != 0 && foreign_pod_netns(addr) == netns)
}

#[inline(always)]
fn is_tunneled(event: &FlowEvent) -> bool {
    event.proto == PROTO_UDP
        && event.dst_port == tunnel_port()
        && remote_flags(&event.src).contains(RemoteFlags::NODE)
}
