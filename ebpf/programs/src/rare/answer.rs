//! Packets that programs answer themselves.

use aya_ebpf::bindings::bpf_adj_room_mode::BPF_ADJ_ROOM_NET;
use skep_abi::{AnnouncedKey, Metric, TcProgram};
use skep_global::global;
use skep_logic::{
    Cause, ETH_LEN, Malformed, Packet as _, PacketMut as _, REPLY_MAX, Reply, Solicitation, refusal,
};

use crate::context::Context;
use crate::kernel::coarse_ns;
use crate::kernel::skb::{Skb, bounded, redirect, redirect_ingress, redirect_peer};
use crate::kernel::tunnel::{encapsulate, tunnel_peer};
use crate::maps::{ANNOUNCED, SealedMap as _};
use crate::step::{Step, Stop};

const TCP_LEN: usize = 20;

/// Turns the packet into a RST or an ICMP error, and sends that back.
#[inline(always)]
pub fn reject(skb: Skb, cx: &mut Context, cause: Cause) -> Step {
    send_rejection(skb, cx, cause.0)
}

#[global]
fn send_rejection(skb: Skb, cx: &mut Context, cause: u16) -> Step {
    refusal(&skb, &cx.ip, Cause(cause), &mut cx.reply)?;
    if cx.reply.len == 0 {
        return Err(Stop::CONSUMED);
    }
    // The kernel cannot cut a packet before the checksum field that a device fills in, so IP
    // options are removed first.
    if cx.ip.options_len() > 0 && (cx.reply.len as usize) < cx.ip.l4 + TCP_LEN {
        skb.ctx()
            .adjust_room(-(cx.ip.options_len() as i32), BPF_ADJ_ROOM_NET, 0)
            .map_err(|_| Malformed)?;
    }
    replace_frame(skb, &cx.reply)?;
    cx.count(skb, Metric::Rejected);
    send_back(skb, cx)
}

/// Answers an echo request.
#[global]
pub fn echo(mut skb: Skb, cx: &mut Context) -> Step {
    let macs: [[u8; 6]; 2] = [skb.load(6).ok_or(Malformed)?, skb.load(0).ok_or(Malformed)?];
    skb.store(0, &macs, false)?;
    // Checksums do not depend on the order of the addresses.
    let (kind, difference) = if cx.ip.v4 {
        skb.store(ETH_LEN + 12, &[cx.ip.dst.v4(), cx.ip.src.v4()], false)?;
        (0_u8, !8)
    } else {
        skb.store(ETH_LEN + 8, &[cx.ip.dst, cx.ip.src], false)?;
        (129, 1)
    };
    skb.update_checksum(cx.ip.l4 + 2, difference, false, false)?;
    skb.store(cx.ip.l4, &kind, false)?;
    cx.count(skb, Metric::Echo);
    send_back(skb, cx)
}

/// Answers ARP and neighbour discovery for the addresses that this node announces.
#[global]
pub fn answer_neighbour(skb: Skb, cx: &mut Context) -> Step {
    let mut asked = Solicitation::default();
    // A VLAN-tagged frame belongs to another interface.
    if skb.vlan_present() != 0 || !asked.read(&skb) {
        return Ok(());
    }
    let announced = ANNOUNCED.read_or_default(AnnouncedKey {
        addr: asked.target,
        ifindex: skb.ifindex(),
    });
    if coarse_ns() >= announced.until_ns {
        return Ok(());
    }
    asked.answer(&announced.mac, &mut cx.reply);
    replace_frame(skb, &cx.reply)?;
    cx.count(skb, Metric::NeighborReply);
    redirect(skb.ifindex())
}

#[global]
fn replace_frame(skb: Skb, reply: &Reply) -> Step {
    skb.resize(reply.len)?;
    Ok(skb.store(0, &reply.bytes[..bounded::<REPLY_MAX>(reply.len)?], false)?)
}

#[inline(always)]
fn send_back(skb: Skb, cx: &mut Context) -> Step {
    match cx.hook {
        TcProgram::PodEgress => redirect_peer(skb.ifindex()),
        TcProgram::HostEgress => redirect_ingress(skb.ifindex()),
        TcProgram::OverlayIngress if tunnel_peer(skb, &mut cx.node) != 0 => {
            encapsulate(skb, &cx.node)
        }
        _ => redirect(skb.ifindex()),
    }
}
