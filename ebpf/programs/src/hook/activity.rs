//! The programs that measure the use of the pods of Services that scale to zero (ADR 411).
//!
//! They see a packet where its pod does, after all policies and translations, and change nothing.

use aya_ebpf::macros::{cgroup_skb, socket_filter};
use aya_ebpf::programs::SkBuffContext;
use skep_abi::{Activity, Ignored, Ip, PROTO_TCP};
use skep_global::global;
use skep_logic::{IpHeader, Packet, copy, data_ports, ignores_port, ignores_source};

use crate::kernel::coarse_ns;
use crate::kernel::skb::Skb;
use crate::table::activity::{find_activity, is_probing};

const PACKET_OUTGOING: u32 = 4;
/// For this long after a use, further packets cost only a lookup.
const SAMPLE_NS: u64 = 100_000_000;

/// A packet that begins with its IP header. These programs may read it only through a helper.
struct IpPacket(Skb);

impl Packet for IpPacket {
    #[inline(always)]
    fn read(&self, offset: usize, into: &mut [u8]) -> bool {
        self.0.read(offset, into)
    }
}

/// The filter of a packet socket at the pod's side of its interface. The socket receives nothing.
#[socket_filter]
fn pod_activity(ctx: SkBuffContext) -> i64 {
    let packet = IpPacket::of(&ctx);
    measure(&packet, packet.0.pkt_type() == PACKET_OUTGOING);
    0
}

/// Packets for the node's sockets, while it has such a pod in the host network.
#[cgroup_skb(ingress)]
fn host_activity_in(ctx: SkBuffContext) -> i32 {
    measure(&IpPacket::of(&ctx), false);
    1
}

/// Packets of those sockets.
#[cgroup_skb(egress)]
fn host_activity_out(ctx: SkBuffContext) -> i32 {
    measure(&IpPacket::of(&ctx), true);
    1
}

impl IpPacket {
    #[inline(always)]
    const fn of(ctx: &SkBuffContext) -> Self {
        // SAFETY: it is the context of the running program.
        Self(unsafe { Skb::new(ctx.skb.skb) })
    }
}

#[inline(always)]
fn measure(packet: &IpPacket, is_sent: bool) -> Option<()> {
    let mut ip = IpHeader::default();
    match packet.load(0)? {
        [0x40..0x50] => ip.read_v4(packet, 0).ok()?,
        _ => ip.read_v6(packet, 0).ok()?,
    }
    if is_sent {
        core::mem::swap(&mut ip.src, &mut ip.dst);
    }
    let peer = &ip.src;

    let activity = find_activity(ip.dst)?;
    if coarse_ns().wrapping_sub(activity.last_ns) < SAMPLE_NS {
        return None;
    }

    let [first, second] = data_ports(packet, &ip)?;
    let port = if is_sent { first } else { second };
    let peer_port = if is_sent { second } else { first };
    let is_ignored = has_port(&activity.ignored, port.get())
        || has_source(&activity.ignored, peer)
        || (ip.proto == PROTO_TCP && is_probing(peer, peer_port.get(), &ip.dst));
    if is_ignored {
        return None;
    }
    activity.port = port;
    activity.proto = ip.proto;
    record_client(activity, peer);
    Some(())
}

#[global]
fn has_port(ignored: &Ignored, port: u16) -> bool {
    ignores_port(ignored, port)
}

#[global]
fn has_source(ignored: &Ignored, peer: &Ip) -> bool {
    ignores_source(ignored, peer)
}

#[global]
fn record_client(activity: &mut Activity, client: &Ip) {
    let now_ns = coarse_ns();
    activity.last_ns = now_ns;
    if activity.client != *client {
        copy(&mut activity.client, client);
        activity.client_since_ns = now_ns;
    }
}
