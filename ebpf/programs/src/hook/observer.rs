//! The programs of a node that kube-proxy serves (ADR 417). They only report: a tracepoint cannot
//! change a packet, and the socket program only asks for further callbacks.

use aya_ebpf::bindings::{
    BPF_SK_STORAGE_GET_F_CREATE, BPF_SOCK_OPS_ACTIVE_ESTABLISHED_CB, BPF_SOCK_OPS_RETRANS_CB,
    BPF_SOCK_OPS_RETRANS_CB_FLAG, BPF_SOCK_OPS_STATE_CB, BPF_SOCK_OPS_STATE_CB_FLAG,
    BPF_SOCK_OPS_TCP_CONNECT_CB, BPF_TCP_CLOSE, BPF_TCP_SYN_SENT,
};
use aya_ebpf::btf_maps::PerCpuArray;
use aya_ebpf::macros::{btf_map, btf_tracepoint, sock_ops};
use aya_ebpf::programs::{BtfTracePointContext, SockOpsContext};
use skep_abi::{
    ConfigFlags, Endpoint, EndpointFlags, FlowEvent, FlowVerdict, Ip, PROTO_TCP, REASON_RESET,
    REASON_UNANSWERED, REASON_UNKNOWN_PORT, SockFlags, TcpConnect, Tuple,
};
use skep_global::global;
use skep_logic::{Client, copy, is_service_address};

use crate::hook::sock_ops::{client, latency, now_us, settle_socket, stored, with_ends};
use crate::kernel::memory::{address_of, netns_of};
use crate::kernel::netfilter::Conntrack;
use crate::maps::{KERNEL_LAYOUT, config, is_on};
use crate::observe::netfilter::{Traced, note_no_backend, note_opening, publish};
use crate::observe::stats::{ESTABLISHED, RETRANSMITS, add_stat};
use crate::table::address::find_endpoint;
use crate::table::observed::{add_observation, observation};
use crate::table::service::{FoundService, Services, service_at};

/// Not that of `kfree_skb`, which can interrupt this program.
#[btf_map]
static OPENING: PerCpuArray<(Traced, u64), 1> = PerCpuArray::new();

/// Runs for each packet that any interface sends, in all network namespaces.
#[btf_tracepoint(function = "net_dev_queue")]
fn observe_packet(ctx: BtfTracePointContext) -> Option<()> {
    let skb = ctx.arg::<*const u8>(0);
    // SAFETY: the argument is an `sk_buff`.
    let conntrack = unsafe { Conntrack::of_pointer(skb) };
    if !conntrack.may_be_opening() {
        return None;
    }
    let layout = KERNEL_LAYOUT.get(0)?;
    if !conntrack.is_opening(layout) {
        return None;
    }

    // SAFETY: the row belongs to this CPU, and the kernel does not let a program interrupt itself.
    let (traced, scratch) = unsafe { &mut *OPENING.get_ptr_mut(0)? };
    let skb = address_of(skb, scratch);
    if netns_of(skb, layout) == config()?.netns_cookie {
        note_opening(skb, conntrack, layout, traced);
    }
    Some(())
}

/// Follows the outgoing TCP connections of pods and the host, as `sock_ops` does.
#[sock_ops]
fn observe_socket(mut ctx: SockOpsContext) -> u32 {
    let ctx = &mut ctx;
    match ctx.op() {
        BPF_SOCK_OPS_TCP_CONNECT_CB => begin(ctx),
        BPF_SOCK_OPS_ACTIVE_ESTABLISHED_CB => conclude(ctx, true),
        BPF_SOCK_OPS_RETRANS_CB => {
            let service = stored(ctx, 0).map_or(0, |origin| origin.service);
            add_stat(service, RETRANSMITS, ctx.arg(1));
        }
        BPF_SOCK_OPS_STATE_CB if ctx.arg(1) == BPF_TCP_CLOSE => match ctx.arg(0) {
            BPF_TCP_SYN_SENT => conclude(ctx, false),
            BPF_TCP_CLOSE => {}
            _ => settle_socket(ctx),
        },
        _ => {}
    }
    1
}

/// Gives the socket storage, with its Service if it has one.
#[inline(always)]
fn begin(ctx: &mut SockOpsContext) {
    let flow = flow_of(&with_ends(ctx, FlowEvent::default()));
    if flow.dst.is_loopback() {
        return;
    }
    let service = find_service(&flow).map_or(0, |it| it.id);
    let Some(origin) = stored(ctx, BPF_SK_STORAGE_GET_F_CREATE) else {
        return;
    };
    copy(&mut origin.addr, &flow.dst);
    copy(&mut origin.backend, &flow.dst);
    origin.port = flow.dst_port;
    origin.backend_port = flow.dst_port;
    origin.service = service;
    *origin.transport.connect_mut() = TcpConnect::new(now_us(), SockFlags::empty());
    add_observation(&flow, true, 0);

    // Programs of other software may have asked for callbacks too.
    let wanted = BPF_SOCK_OPS_RETRANS_CB_FLAG | BPF_SOCK_OPS_STATE_CB_FLAG;
    let _ = ctx.set_cb_flags((ctx.cb_flags() | wanted) as i32);
}

/// Reports a connection that was established, or has failed.
#[inline(always)]
fn conclude(ctx: &mut SockOpsContext, is_established: bool) {
    let event = &mut with_ends(ctx, FlowEvent::default());
    if event.dst.is_loopback() {
        return;
    }
    let latency_us = match &stored(ctx, 0).copied() {
        Some(origin) if is_established => latency(ctx, origin),
        _ => 0,
    };
    // SAFETY: the context is valid for the whole program.
    let is_answered = unsafe { (*ctx.ops).segs_in } != 0;
    let Some(origin) = stored(ctx, 0) else { return };
    event.service = origin.service;
    event.service_port = origin.port;

    if is_established {
        event.verdict = FlowVerdict::FORWARDED;
        event.latency_us = latency_us;
        add_stat(event.service, ESTABLISHED, latency_us);
    } else {
        event.verdict = FlowVerdict::REFUSED;
        explain_failure(event, is_answered);
    }
    take_backend(event);
    copy(&mut origin.backend, &event.dst);
    origin.backend_port = event.dst_port;
    publish(event, Some(&client(ctx.ops)));
}

/// Sets the reason of a failed connection, whose destination is that of its socket.
#[global]
fn explain_failure(event: &mut FlowEvent, is_answered: bool) {
    let found = service_at(&event.dst, event.dst_port, PROTO_TCP, Client::Local);
    match found {
        Some(service) if !service.has_backend && event.service != 0 => note_no_backend(event),
        None if is_cluster_ip(&event.dst) => event.reason = REASON_UNKNOWN_PORT,
        _ if is_answered => event.reason = REASON_RESET,
        _ => event.reason = REASON_UNANSWERED,
    }
}

/// Replaces a Service's address by that of the backend, if netfilter has shown it.
#[global]
fn take_backend(event: &mut FlowEvent) {
    let found = observation(&flow_of(event));
    if let Some(observation) = found.filter(|_| event.service != 0) {
        copy(&mut event.dst, &observation.backend);
        event.dst_port = observation.backend_port;
    }
}

#[inline(always)]
fn find_service(flow: &Tuple) -> Option<FoundService> {
    // Skep translates and counts the connections of chained pods with an egress policy (ADR 404).
    if is_on(ConfigFlags::CHAINED) && has_egress_policy(&flow.src) {
        return None;
    }
    service_at(&flow.dst, flow.dst_port, PROTO_TCP, Client::Local)
}

#[global]
fn has_egress_policy(addr: &Ip) -> bool {
    let mut pod = Endpoint::default();
    find_endpoint(addr, &mut pod) && pod.flags.contains(EndpointFlags::EGRESS_POLICY)
}

#[global]
fn is_cluster_ip(addr: &Ip) -> bool {
    is_service_address(&Services, *addr)
}

#[inline(always)]
fn flow_of(event: &FlowEvent) -> Tuple {
    Tuple {
        src: event.src,
        dst: event.dst,
        src_port: event.src_port,
        dst_port: event.dst_port,
        proto: PROTO_TCP,
        ..Tuple::default()
    }
}
