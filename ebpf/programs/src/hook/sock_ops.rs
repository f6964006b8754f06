//! TCP connection events from `sock_ops`, for service stats, the state of backends, and flow
//! watchers.

use aya_ebpf::bindings::{
    BPF_SK_STORAGE_GET_F_CREATE, BPF_SOCK_OPS_ACTIVE_ESTABLISHED_CB, BPF_SOCK_OPS_RETRANS_CB,
    BPF_SOCK_OPS_RETRANS_CB_FLAG, BPF_SOCK_OPS_STATE_CB, BPF_SOCK_OPS_STATE_CB_FLAG,
    BPF_SOCK_OPS_TCP_CONNECT_CB, BPF_TCP_CLOSE, BPF_TCP_ESTABLISHED, BPF_TCP_SYN_SENT,
    bpf_sock_ops,
};
use aya_ebpf::helpers::{bpf_get_netns_cookie, bpf_sk_storage_get};
use aya_ebpf::macros::sock_ops;
use aya_ebpf::programs::SockOpsContext;
use skep_abi::{
    BackendKey, Be16, ConfigFlags, FlowEvent, FlowVerdict, Ip, Ip4, PROTO_TCP, REASON_RESET,
    REASON_UNANSWERED, RemoteFlags, SockFlags, SockOrigin, TcpConnect, TrafficBytes, TrafficKey,
};
use skep_logic::Client;

use crate::kernel::coarse_ns;
use crate::maps::{SOCK_ORIGIN, is_on};
use crate::observe::event::report;
use crate::observe::history::keep_event;
use crate::observe::netfilter::keep_connection;
use crate::observe::stats::{ESTABLISHED, RETRANSMITS, add_stat};
use crate::table::activity::note_probe;
use crate::table::address::{foreign_pod_netns, is_pod_ip, remote_flags};
use crate::table::backend::{answered, attempted, count_connection};
use crate::table::service::service_at;
use crate::table::session::count_socket;
use crate::table::traffic::add_traffic;

const AF_INET: u32 = 2;
/// `srtt_us` is in eighths of a microsecond.
const SRTT_SHIFT: u32 = 3;

/// Tracks outgoing connections of pods and the host. The kernel calls this on the first SYN, on
/// establishment and on each retransmit. After the handshake, changes of state only call it if the
/// connection has [`SockFlags`], or with traffic accounting.
#[sock_ops]
fn sock_ops(mut ctx: SockOpsContext) -> u32 {
    let ctx = &mut ctx;
    match ctx.op() {
        BPF_SOCK_OPS_TCP_CONNECT_CB => begin(ctx),
        BPF_SOCK_OPS_ACTIVE_ESTABLISHED_CB => establish(ctx),
        BPF_SOCK_OPS_RETRANS_CB => retransmit(ctx),
        // A socket that connects again still has the callbacks of its last connection.
        BPF_SOCK_OPS_STATE_CB
            if ctx.arg(0) != BPF_TCP_CLOSE && ctx.arg(1) != BPF_TCP_ESTABLISHED =>
        {
            end(ctx)
        }
        _ => {}
    }
    1
}

/// Enables the required callbacks. Translated sockets already have storage with the time of the
/// call; others get it while a watcher is active.
#[inline(always)]
fn begin(ctx: &mut SockOpsContext) {
    let ops = ctx.ops;
    if let Some(origin) = stored(
        ctx,
        if is_on(ConfigFlags::WATCHED) {
            BPF_SK_STORAGE_GET_F_CREATE
        } else {
            0
        },
    ) {
        if origin.service == 0 {
            if origin
                .transport
                .connect()
                .flags()
                .contains(SockFlags::PROBE)
            {
                let (client, server) = ends(ops);
                // SAFETY: the context is valid for the whole program.
                note_probe(&client, unsafe { (*ops).local_port } as u16, &server);
            }
            *origin.transport.connect_mut() = TcpConnect::new(now_us(), SockFlags::empty());
        } else {
            attempted(&backend(origin));
        }
        if is_counted(origin) {
            count_connection(&backend(origin), 1);
        }
    }
    set_callbacks(ctx, true);
}

#[inline(always)]
fn set_callbacks(ctx: &SockOpsContext, follows_state: bool) {
    let state = if follows_state {
        BPF_SOCK_OPS_STATE_CB_FLAG
    } else {
        0
    };
    let _ = ctx.set_cb_flags((BPF_SOCK_OPS_RETRANS_CB_FLAG | state) as i32);
}

#[inline(always)]
fn establish(ctx: &mut SockOpsContext) {
    let mut service = 0;
    let mut service_port = Be16::new(0);
    let mut latency_us = 0;
    let mut follows_state = false;
    if let Some(origin) = &stored(ctx, 0).copied() {
        latency_us = latency(ctx, origin);
        service = origin.service;
        service_port = origin.port;
        let flags = origin.transport.connect().flags();
        follows_state = !flags.is_empty();
        answered(&backend(origin));
        if flags.contains(SockFlags::SESSION) {
            count_socket(&client(ctx.ops), &origin.backend, 1);
        }
        add_stat(service, ESTABLISHED, latency_us);
    }
    // Another CNI's pods have no program at their interface that keeps their flows.
    if is_on(ConfigFlags::WATCHED | ConfigFlags::FOREIGN) {
        let event = FlowEvent {
            service,
            latency_us,
            service_port,
            verdict: FlowVerdict::FORWARDED,
            ..FlowEvent::default()
        };
        let event = &mut with_ends(ctx, event);
        if is_on(ConfigFlags::FOREIGN) && !event.dst.is_loopback() {
            keep_connection(event, Some(&client(ctx.ops)));
        }
        if is_on(ConfigFlags::WATCHED) {
            report(event);
        }
    }
    set_callbacks(ctx, follows_state || is_on(ConfigFlags::METERED));
}

#[inline(always)]
fn retransmit(ctx: &mut SockOpsContext) {
    let Some(origin) = &stored(ctx, 0).copied() else {
        return;
    };
    add_stat(origin.service, RETRANSMITS, ctx.arg(1));
    // SAFETY: the context is valid for the whole program.
    if origin.service != 0 && unsafe { (*ctx.ops).state } == BPF_TCP_SYN_SENT {
        attempted(&backend(origin));
    }
}

/// Handles a connection that has failed, or has begun to close.
#[inline(always)]
fn end(ctx: &mut SockOpsContext) {
    if ctx.arg(1) == BPF_TCP_CLOSE {
        settle_socket(ctx);
    }
    let leaves_established = ctx.arg(0) == BPF_TCP_ESTABLISHED;
    let ops = ctx.ops;
    if let Some(origin) = stored(ctx, 0) {
        let flags = origin.transport.connect().flags();
        if flags.contains(SockFlags::SESSION) && leaves_established {
            count_socket(&client(ops), &origin.backend, -1);
        }
        if is_counted(origin) {
            origin.transport.connect_mut().remove(SockFlags::COUNTED);
            count_connection(&backend(origin), -1);
        }
    }
    if ctx.arg(0) == BPF_TCP_SYN_SENT && ctx.arg(1) == BPF_TCP_CLOSE {
        fail(ctx);
    }
}

/// Moves the bytes of a closed socket to `TRAFFIC`.
#[inline(always)]
pub(super) fn settle_socket(ctx: &mut SockOpsContext) {
    let ops = ctx.ops;
    // SAFETY: the context is valid for the whole program.
    if unsafe { (*ops).data_segs_in | (*ops).data_segs_out } == 0 || !is_on(ConfigFlags::METERED) {
        return;
    }
    // SAFETY: as above.
    let (bytes, port) = unsafe {
        let bytes = TrafficBytes::of_socket((*ops).bytes_acked, (*ops).bytes_received);
        (bytes, (*ops).remote_port >> 16)
    };
    let (source, server) = ends(ops);
    let mut key = TrafficKey {
        client: client(ops),
        server,
        service: 0,
    };
    if let Some(origin) = stored(ctx, 0).filter(|origin| origin.service != 0) {
        // If kube-proxy translates the connection, the socket's peer is the Service.
        key.server = origin.backend;
        key.service = origin.service;
    } else {
        let place = remote_flags(&key.server);
        // A connection whose packets are translated is counted in the connection table.
        if !place.contains(RemoteFlags::PODS)
            && (key.server.is_loopback()
                || service_at(&key.server, Be16::from_ne(port), PROTO_TCP, Client::Local).is_some())
        {
            return;
        }
        if !place.intersects(RemoteFlags::PODS | RemoteFlags::NODE)
            && foreign_pod_netns(&key.server) == 0
        {
            key.server = Ip::NONE;
        }
    }
    add_traffic(&key, &bytes, &source);
}

/// The socket's network namespace, as the client of a Service.
#[inline(always)]
pub(super) fn client(ops: *mut bpf_sock_ops) -> Ip {
    // SAFETY: the helper reads the context that it is given.
    Ip::of_cookie(unsafe { bpf_get_netns_cookie(ops.cast()) })
}

#[inline(always)]
const fn backend(origin: &SockOrigin) -> BackendKey {
    BackendKey::new(origin.service, origin.backend, origin.backend_port)
}

#[inline(always)]
const fn is_counted(origin: &SockOrigin) -> bool {
    origin
        .transport
        .connect()
        .flags()
        .contains(SockFlags::COUNTED)
}

/// Microseconds from the first SYN to its answer. Without a retransmit, this is the kernel's first
/// RTT sample, so no clock is read. With one, it is at least a second, and the coarse clock is
/// enough. Never 0, which means unknown.
#[inline(always)]
pub(super) fn latency(ctx: &SockOpsContext, origin: &SockOrigin) -> u32 {
    // SAFETY: the context is valid for the whole program.
    let (repeated, srtt_us) = unsafe { ((*ctx.ops).total_retrans != 0, (*ctx.ops).srtt_us) };
    let latency_us = if repeated || srtt_us == 0 {
        origin.transport.connect().age_us(now_us())
    } else {
        srtt_us >> SRTT_SHIFT
    };
    if latency_us == 0 { 1 } else { latency_us }
}

/// Handles a failed connection attempt. The history keeps those to Services, and resets by pods.
#[inline(always)]
fn fail(ctx: &mut SockOpsContext) {
    // SAFETY: the context is valid for the whole program.
    let is_answered = unsafe { (*ctx.ops).segs_in } != 0;
    let reason = if is_answered {
        REASON_RESET
    } else {
        REASON_UNANSWERED
    };
    let mut service = 0;
    let mut service_port = Be16::new(0);
    if let Some(origin) = stored(ctx, 0) {
        service = origin.service;
        service_port = origin.port;
    }
    let event = FlowEvent {
        service,
        service_port,
        reason,
        verdict: FlowVerdict::REFUSED,
        ..FlowEvent::default()
    };
    let event = &mut with_ends(ctx, event);
    // Another CNI's pods are not known by their addresses.
    let may_be_pod = || is_pod_ip(&event.dst) || is_on(ConfigFlags::FOREIGN);
    if service != 0 || (is_answered && may_be_pod() && !event.dst.is_loopback()) {
        keep_event(event, &client(ctx.ops), coarse_ns());
    }
    if is_on(ConfigFlags::WATCHED) {
        report(event);
    }
}

/// Fills in both ends of a connection's event.
#[inline(always)]
pub(super) fn with_ends(ctx: &SockOpsContext, event: FlowEvent) -> FlowEvent {
    let (src, dst) = ends(ctx.ops);
    // SAFETY: the context is valid for the whole program. The kernel has the remote port in network
    // order in the high half of the word, and the local one in host order.
    let (local, remote) = unsafe { ((*ctx.ops).local_port as u16, (*ctx.ops).remote_port >> 16) };
    FlowEvent {
        src,
        dst,
        src_port: Be16::new(local),
        dst_port: Be16::from_ne(remote),
        proto: PROTO_TCP,
        ..event
    }
}

/// The local and the remote address.
#[inline(always)]
fn ends(ops: *mut bpf_sock_ops) -> (Ip, Ip) {
    // SAFETY: the context is valid for the whole program. Its words are read one by one, because
    // the verifier allows no other access.
    unsafe {
        if (*ops).family == AF_INET {
            return (
                Ip::from_v4(Ip4::from_ne((*ops).local_ip4)),
                Ip::from_v4(Ip4::from_ne((*ops).remote_ip4)),
            );
        }
        let local = [0, 1, 2, 3].map(|word| (&raw const (*ops).local_ip6[word]).read_volatile());
        let remote = [0, 1, 2, 3].map(|word| (&raw const (*ops).remote_ip6[word]).read_volatile());
        (Ip::from_words(local), Ip::from_words(remote))
    }
}

/// The storage of the socket.
#[inline(always)]
pub(super) fn stored(ctx: &mut SockOpsContext, flags: u32) -> Option<&mut SockOrigin> {
    let storage = (&raw const SOCK_ORIGIN).cast_mut().cast();
    // SAFETY: the context is valid for the whole program, and so is its socket. The kernel frees
    // the storage only after this program has ended, and it calls programs for a socket one at a
    // time.
    unsafe {
        let socket = (*ctx.ops).__bindgen_anon_2.sk;
        if socket.is_null() {
            return None;
        }
        bpf_sk_storage_get(storage, socket.cast(), core::ptr::null_mut(), flags.into())
            .cast::<SockOrigin>()
            .as_mut()
    }
}

/// The low 32 bits of the monotonic clock in microseconds, precise to a tick of some milliseconds.
#[inline(always)]
pub fn now_us() -> u32 {
    (coarse_ns() / 1_000) as u32
}
