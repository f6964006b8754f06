//! XDP forwarding, in the driver, before the kernel allocates a socket buffer. It handles packets
//! of known flows that leave through their ingress interface: from clients to remote backends, and
//! the replies. All other packets pass unchanged to the tc programs, which create the flows. They
//! also get one packet of each flow every few seconds, to refresh neighbors.

use aya_ebpf::bindings::xdp_action::{XDP_DROP, XDP_PASS, XDP_TX};
use aya_ebpf::macros::xdp;
use aya_ebpf::programs::XdpContext;
use skep_abi::{ConfigFlags, CtEntryFlags, CtKind, CtStatusFlags, Metric, PROTO_TCP, XdpDevice};
use skep_global::global;
use skep_logic::{ETH_LEN, Part, TCP_FIN, TCP_RST, TCP_SYN, has_partial_checksum, set_hops};

use crate::context::{Context, PACKET_ROW};
use crate::kernel::frame::Frame;
use crate::kernel::packet::AnyPacket as _;
use crate::kernel::tunnel::tunnel_port;
use crate::maps::{SealedMap as _, XDP_DEVICES, count_bytes};
use crate::pipeline::translate::{self, service};
use crate::pipeline::{classify, parse, track};
use crate::table::conntrack::{find_connection, now, update_connection};

/// The first packet in each 2³ ticks is left to tc.
const REFRESH_BITS: u32 = 3;

#[xdp(frags)]
fn host_xdp(ctx: XdpContext) -> u32 {
    run_xdp(Frame::of(&ctx), |frame, cx| {
        // Packets that change a connection's state are left to tc.
        parse_plain(frame, cx)
            && cx.flow.tcp_flags & (TCP_SYN | TCP_FIN | TCP_RST) == 0
            && find_known(frame, cx)
    })
}

/// Opens connections to Services with the stages that tc uses, and leaves all later packets to tc.
/// Only tests load it: it has no host firewall, and answers nothing.
#[xdp(frags)]
fn test_xdp_open(ctx: XdpContext) -> u32 {
    run_xdp(Frame::of(&ctx), |frame, cx| {
        let is_candidate = parse_plain(frame, cx)
            && cx.flow.opens
            && classify::from_interface(cx, frame.ifindex()).is_ok()
            && !cx.is_to_pod();
        if !is_candidate {
            return false;
        }

        if cx.flow.is_syn() {
            parse::parse_options(frame, &cx.ip, &mut cx.flow);
        }
        track::track_packet(cx);
        service::balance_external(frame, cx).is_ok() && turns_around(frame, cx)
    })
}

/// Sends the frame out again if `is_ours` has found its connection.
#[inline(always)]
fn run_xdp(frame: Frame, is_ours: impl FnOnce(Frame, &mut Context) -> bool) -> u32 {
    let forward = |cx: &mut Context| {
        if is_ours(frame, cx) {
            transmit(frame, cx)
        } else {
            XDP_PASS
        }
    };
    // SAFETY: these programs send no clone.
    unsafe { Context::with(PACKET_ROW, forward) }.unwrap_or(XDP_PASS)
}

/// Reads the headers of a whole TCP or UDP packet without IP options, which may take another hop.
#[global]
fn parse_plain(frame: Frame, cx: &mut Context) -> bool {
    let ip = &mut cx.ip;
    ip.read(&frame) == Ok(true)
        && ip.part == Part::Whole
        && ip.options_len() == 0
        && ip.hops() > 1
        && cx.flow.read(&frame, ip)
}

/// Whether the packet has a connection that needs none of the checks in tc.
#[inline(always)]
fn find_known(frame: Frame, cx: &mut Context) -> bool {
    cx.now = now();
    let is_current = find_connection(&cx.flow.tuple, &mut cx.conn, cx.now)
        && turns_around(frame, cx)
        && !cx.conn.status.flags.contains(CtStatusFlags::ENDED)
        && (cx.conn.status.seen ^ cx.now) >> REFRESH_BITS == 0;
    if !is_current || cx.conn.is_reply() {
        return is_current;
    }

    // A UDP flow moves when its backend is removed. A TCP connection cannot.
    !cx.is_on(ConfigFlags::NODE_POLICY)
        && (cx.ip.proto == PROTO_TCP || service::is_backend_listed(cx))
}

/// Whether the packet's connection is between two other hosts, with its client at this interface.
#[global]
fn turns_around(frame: Frame, cx: &Context) -> bool {
    let device = XdpDevice {
        ifindex: frame.ifindex(),
        vlan: 0,
    };
    // tc drops packets for the tunnel's port.
    cx.conn.is(CtKind::SERVICE)
        && cx.conn.has(CtEntryFlags::SNAT)
        && cx.conn.entry.ifindex == XDP_DEVICES.read_or_default(device)
        && (cx.overlay == 0 || cx.conn.entry.to.dst_port != tunnel_port())
}

#[global]
fn transmit(mut frame: Frame, cx: &mut Context) -> u32 {
    let len = frame.len();
    let ip_len = len.wrapping_sub(ETH_LEN as u32).min(u16::MAX.into()) as u16;
    let to = &cx.conn.entry.to;
    let ifindex = cx.conn.entry.ifindex;
    cx.route
        .prepare_flow_lookup(ifindex, &cx.ip, &cx.flow.tuple, to, ip_len);
    if has_partial_checksum(&frame, &cx.ip)
        || !cx.route.find_with_neighbor(frame, &to.dst, 0)
        || cx.route.fib.ifindex != ifindex
    {
        return XDP_PASS;
    }

    update_connection(&mut cx.conn, &cx.flow, cx.now);
    let direction = if cx.conn.is_reply() {
        Metric::NodePortReverse
    } else {
        Metric::NodePortForward
    };
    count_bytes(direction as u32, len);

    let hops = cx.ip.hops() - 1;
    let is_written = translate::rewrite_common(frame, cx).is_ok()
        && set_hops(&mut frame, &mut cx.ip, hops).is_ok()
        && frame
            .store(0, &[cx.route.fib.dmac, cx.route.fib.smac])
            .is_ok();
    if is_written {
        count_bytes(Metric::XdpForward as u32, len);
        XDP_TX
    } else {
        count_bytes(Metric::DropMalformed as u32, len);
        XDP_DROP
    }
}
