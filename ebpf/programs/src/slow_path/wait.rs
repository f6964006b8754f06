//! Hands the packets for a sleeping Service to the daemon, which sends them again later (ADR 353).

use aya_ebpf::bindings::BPF_RB_AVAIL_DATA;
use aya_ebpf::btf_maps::Array;
use aya_ebpf::helpers::bpf_ringbuf_query;
use aya_ebpf::macros::btf_map;
use skep_abi::{
    Map as _, Metric, PROTO_SCTP, TUNNEL_MAC, TcProgram, WAITING_FRAME_LEN_MAX,
    WAITING_PER_TICK_MAX, WAITING_PER_TICK_MIN, WaitingHeader,
};
use skep_global::global;
use skep_logic::{Malformed, Packet as _, Part};

use crate::context::Context;
use crate::kernel::packet::AnyPacket as _;
use crate::kernel::skb::{Skb, bounded, redirect};
use crate::maps::{WAITING, seed};
use crate::observe::event::note_decision;
use crate::scratch::scratch;
use crate::step::{Step, Stop, drop_if};

const RATE_BITS: u32 = 14;
/// Packets in a tick from the host or an external interface, for all Services.
const INTERFACE_PER_TICK_MAX: u32 = 16 * WAITING_PER_TICK_MAX;
/// The same for the Services of one namespace, while they get only [`WAITING_PER_TICK_MIN`].
const NAMESPACE_PER_TICK_MIN: u32 = 16 * WAITING_PER_TICK_MIN;
/// Bytes in `WAITING` from which on each sender gets only [`WAITING_PER_TICK_MIN`].
const BACKLOG_MAX: u32 = skep_abi::WAITING::SPEC.entries / 4 * 3;

/// A tick and the packets that were admitted in it, by the hash of their owner.
#[btf_map]
static WAITING_RATES: Array<[u32; 2], { 1 << RATE_BITS }> = Array::new();

/// Moves a packet for the frontend of `cx.query` to `WAITING`.
#[inline(always)]
pub fn hand_over(skb: Skb, cx: &mut Context, program: TcProgram) -> Step {
    copy_waiting(skb, cx, program)?;
    note_decision(skb, cx, Metric::Waiting);
    Err(Stop::CONSUMED)
}

#[global]
fn copy_waiting(skb: Skb, cx: &Context, program: TcProgram) -> Step {
    drop_if(
        !is_within_rate(cx, skb.ifindex(), skb.len()),
        Metric::DropWaitFull,
    )?;
    // SAFETY: the row belongs to this CPU, and no other program runs on it meanwhile.
    let copy = unsafe { &mut (*scratch().ok_or(Malformed)?).waiting };
    let header = &mut copy.header;
    header.tuple.set(&cx.flow.tuple);
    header.frontend = cx.query.key;
    header.service = cx.query.frontend.service;
    header.ifindex = skb.ifindex();
    header.program = program as u32;
    header.namespace = cx.src.namespace;
    header.tick = cx.now;
    // A copy would lose what a device has yet to do: segmentation, and the checksum of SCTP.
    let is_plain = cx.ip.part == Part::Whole && skb.gso_size() == 0 && cx.ip.proto != PROTO_SCTP;
    let len = match bounded::<WAITING_FRAME_LEN_MAX>(skb.len()) {
        Ok(len) if is_plain && skb.read(0, &mut copy.frame[..len]) => len,
        _ => 0,
    };
    // SAFETY: `frame` directly follows `header`, and the length is within both.
    let record = unsafe {
        core::slice::from_raw_parts((&raw const *copy).cast(), size_of::<WaitingHeader>() + len)
    };
    drop_if(
        WAITING.output_untyped::<[u8]>(record, 0).is_err(),
        Metric::DropWaitFull,
    )
}

/// Keeps senders from filling `WAITING` for each other (ADR 407).
#[global]
fn is_within_rate(cx: &Context, ifindex: u32, len: u32) -> bool {
    // Other senders than pods are too many, so each interface has a share for each Service.
    let frontend = &cx.query.frontend;
    let interface = u64::from(ifindex) << 32;
    let sender = if cx.is_from_pod() {
        cx.src.namespace.into()
    } else {
        interface | u64::from(frontend.service)
    };
    let (Some(own), Some(of_namespace), Some(total)) = (
        admitted(sender, cx.now),
        admitted(interface | u64::from(frontend.namespace), cx.now),
        admitted(interface, cx.now),
    ) else {
        return false;
    };

    // SAFETY: the helper takes the address of a ring buffer.
    let backlog = unsafe {
        let ring = (&raw const WAITING).cast_mut().cast();
        bpf_ringbuf_query(ring, BPF_RB_AVAIL_DATA.into())
    };
    let is_admitted = if *total < INTERFACE_PER_TICK_MAX && backlog < BACKLOG_MAX.into() {
        *own < WAITING_PER_TICK_MAX
    } else {
        *own < WAITING_PER_TICK_MIN && *of_namespace < NAMESPACE_PER_TICK_MIN
    };
    if !is_admitted {
        return false;
    }

    let packets = 1 + len / 256;
    *own = own.saturating_add(packets);
    *of_namespace = of_namespace.saturating_add(packets);
    *total = total.saturating_add(packets);
    true
}

/// The packets of an owner in this tick.
#[inline(always)]
fn admitted<'a>(key: u64, now: u32) -> Option<&'a mut u32> {
    let hash = (key ^ u64::from(seed())).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> (64 - RATE_BITS);
    // SAFETY: the pointer is valid for the row. If two CPUs write it, one packet is not counted.
    let [tick, packets] = unsafe { &mut *WAITING_RATES.get_ptr_mut(hash as u32)? };
    if *tick != now {
        *tick = now;
        *packets = 0;
    }
    Some(packets)
}

/// Sends a packet from the wait address to the host stack, through the interface of `host_wait`.
/// Reverse path filters accept it only there.
#[global]
pub fn return_to_host(skb: Skb, ifindex: u32) -> Step {
    skb.store(0, &[TUNNEL_MAC; 2], false)?;
    redirect(ifindex)
}
