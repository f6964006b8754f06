//! XDP forwarding, in the driver, before the kernel allocates a socket buffer. It handles packets
//! of known flows that leave through their ingress interface: from clients to remote backends, and
//! the replies. All other packets pass unchanged to the tc programs, which create the flows. They
//! also get one packet of each flow every few seconds, to refresh neighbours.

use aya_ebpf::bindings::{xdp_action, xdp_md};
use aya_ebpf::helpers::{bpf_xdp_get_buff_len, bpf_xdp_load_bytes, bpf_xdp_store_bytes};
use aya_ebpf::macros::xdp;
use aya_ebpf::programs::XdpContext;
use skep_abi::{ConfigFlags, CtEntryFlags, CtKind, CtStatusFlags, Metric, PROTO_TCP, TcProgram};
use skep_global::global;
use skep_logic::{
    ETH_LEN, Malformed, Packet, PacketMut, Part, TCP_FIN, TCP_RST, TCP_SYN, has_partial_checksum,
    rewrite, set_hops,
};

use crate::context::Context;
use crate::kernel::skb::succeeded;
use crate::kernel::tunnel::tunnel_port;
use crate::maps::count_bytes;
use crate::observe::traffic::meter_packet;
use crate::pipeline::translate::service::is_backend_listed;
use crate::table::conntrack::{find_connection, now, update_connection};

/// The first packet in each 2³ ticks is left to tc.
const REFRESH_BITS: u32 = 3;

#[xdp(frags)]
fn host_xdp(ctx: XdpContext) -> u32 {
    let forward = |cx: &mut Context| {
        let is_ours = is_plain(ctx.ctx, cx) && is_forwarded(cx, ctx.ingress_ifindex() as u32);
        if is_ours {
            transmit(ctx.ctx, cx)
        } else {
            xdp_action::XDP_PASS
        }
    };
    // SAFETY: this program sends no clone.
    unsafe { Context::with(0, TcProgram::HostIngress, forward) }.unwrap_or(xdp_action::XDP_PASS)
}

/// Whether it is a whole TCP or UDP packet without IP options, which changes no connection's state.
#[global]
fn is_plain(ctx: *mut xdp_md, cx: &mut Context) -> bool {
    let frame = Frame(ctx);
    let ip = &mut cx.ip;
    ip.read(&frame) == Ok(true)
        && ip.part == Part::Whole
        && ip.options_len() == 0
        && ip.hops() > 1
        && cx.flow.read(&frame, ip)
        && cx.flow.tcp_flags & (TCP_SYN | TCP_FIN | TCP_RST) == 0
}

/// Whether the packet's connection is between two other hosts.
#[inline(always)]
fn is_forwarded(cx: &mut Context, ifindex: u32) -> bool {
    cx.now = now();
    find_connection(&cx.flow.tuple, &mut cx.conn, cx.now)
        && cx.conn.is(CtKind::SERVICE)
        && cx.conn.entry.flags.contains(CtEntryFlags::SNAT)
        && cx.conn.entry.ifindex == ifindex
        && !cx.conn.status.flags.contains(CtStatusFlags::ENDED)
        && (cx.conn.status.seen ^ cx.now) >> REFRESH_BITS == 0
        && (cx.overlay == 0 || cx.conn.entry.to.dst_port != tunnel_port())
        && (cx.conn.is_reply() || is_admitted(cx))
}

/// Whether a client's packet needs none of the checks in tc.
#[inline(always)]
fn is_admitted(cx: &mut Context) -> bool {
    !cx.is_on(ConfigFlags::NODE_POLICY) && (cx.ip.proto == PROTO_TCP || is_backend_listed(cx))
}

#[global]
fn transmit(ctx: *mut xdp_md, cx: &mut Context) -> u32 {
    // SAFETY: the context is valid for the whole program.
    let len = unsafe { bpf_xdp_get_buff_len(ctx) } as u32;
    let mut frame = Frame(ctx);
    let to = &cx.conn.entry.to;
    let ifindex = cx.conn.entry.ifindex;
    let route = cx.route.ask_for(
        ifindex,
        &cx.ip,
        &cx.flow.tuple,
        to,
        len.wrapping_sub(ETH_LEN as u32).min(u16::MAX.into()) as u16,
    );
    if has_partial_checksum(&frame, &cx.ip)
        || !route.find_with_neighbour(ctx.cast(), &to.dst, 0)
        || route.fib.ifindex != ifindex
    {
        return xdp_action::XDP_PASS;
    }
    update_connection(&mut cx.conn, &cx.flow, cx.now);
    if cx.conn.entry.flags.contains(CtEntryFlags::METERED) {
        meter_frame(ctx, len, cx);
    }
    let hops = cx.ip.hops() - 1;
    let written = rewrite(&mut frame, &mut cx.ip, &mut cx.flow, &cx.conn.entry.to)
        .and_then(|()| set_hops(&mut frame, &mut cx.ip, hops))
        .and_then(|()| frame.store(0, &[cx.route.fib.dmac, cx.route.fib.smac]));
    count_bytes(
        if cx.conn.is_reply() {
            Metric::NodePortReverse
        } else {
            Metric::NodePortForward
        } as u32,
        len,
    );
    count_bytes(
        if written.is_ok() {
            Metric::XdpForward
        } else {
            Metric::DropMalformed
        } as u32,
        len,
    );
    if written.is_ok() {
        xdp_action::XDP_TX
    } else {
        xdp_action::XDP_DROP
    }
}

#[global]
fn meter_frame(ctx: *mut xdp_md, len: u32, cx: &Context) {
    meter_packet(&Frame(ctx), len, cx);
}

/// A frame at the XDP hook.
struct Frame(*mut xdp_md);

impl Frame {
    #[inline(always)]
    fn store<T>(&self, offset: usize, bytes: &T) -> Result<(), Malformed> {
        let from = (&raw const *bytes).cast_mut().cast();
        // SAFETY: the helper only reads the bytes.
        succeeded(unsafe {
            bpf_xdp_store_bytes(self.0, offset as u32, from, size_of::<T>() as u32)
        })
    }
}

impl Packet for Frame {
    #[inline(always)]
    fn read(&self, offset: usize, into: &mut [u8]) -> bool {
        // SAFETY: the helper writes `into`.
        unsafe {
            bpf_xdp_load_bytes(
                self.0,
                offset as u32,
                into.as_mut_ptr().cast(),
                into.len() as u32,
            ) == 0
        }
    }
}

impl PacketMut for Frame {
    #[inline(always)]
    fn write<const N: usize>(
        &mut self,
        offset: usize,
        words: &[u32; N],
        _: bool,
    ) -> Result<(), Malformed> {
        self.store(offset, words)
    }
}
