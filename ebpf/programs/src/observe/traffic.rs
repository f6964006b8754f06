//! Traffic accounting (ADR 344). A connection's bytes are in its client's socket or in `CT_BYTES`
//! while it is open, and move to `TRAFFIC` when it ends.

use aya_ebpf::bindings::BPF_NOEXIST;
use skep_abi::{
    ConfigFlags, CtEntry, CtEntryFlags, CtKind, Metric, OWNER_OUTSIDE, PROTO_TCP, TrafficBytes,
    TrafficKey,
};
use skep_global::global;
use skep_logic::{Packet, Part, Transport};

use crate::context::Context;
use crate::kernel::atomic_add_u64;
use crate::maps::{CONNTRACK, CT_BYTES, TRAFFIC, count};

/// The header of UDP and ICMP.
const DATAGRAM_HEADER_LEN: u32 = 8;

/// Marks a new connection for [`meter_packet`], unless a socket or another node counts it.
#[global]
pub fn choose_metering(cx: &mut Context) {
    let is_ours = match cx.conn.entry.kind {
        CtKind::SERVICE => cx.is_from_pod() || cx.new.owners[0] == OWNER_OUTSIDE,
        CtKind::MASQUERADE => {
            cx.new.original.proto != PROTO_TCP
                && !cx.conn.entry.flags.contains(CtEntryFlags::CHAINED)
        }
        _ => false,
    };
    if is_ours && cx.is_on(ConfigFlags::METERED) {
        cx.conn.entry.flags |= CtEntryFlags::METERED;
    }
}

/// Counts the payload of a packet that is being translated, which happens once on a node.
#[inline(always)]
pub fn meter_packet(packet: &impl Packet, frame_len: u32, cx: &Context) {
    let header_len = if cx.flow.has_data {
        packet
            .words(cx.ip.l4 + 12)
            .map_or(0, |[word]| (word & 0xf0) >> 2)
    } else if cx.ip.part == Part::Later {
        0
    } else if cx.ip.proto != PROTO_TCP && cx.flow.transport != Transport::Error {
        DATAGRAM_HEADER_LEN
    } else {
        return;
    };
    let Some(bytes) = CT_BYTES.get_ptr_mut(cx.conn.entry.row) else {
        return;
    };
    // Short frames are padded, and the IP header of BIG TCP has no length.
    let len = frame_len.saturating_sub(cx.ip.l4 as u32);
    let len = if frame_len > u16::MAX.into() {
        len
    } else {
        len.min(cx.ip.payload_len.into())
    };
    // SAFETY: the pointer is valid for the row.
    unsafe {
        let counter = if cx.conn.is_reply() {
            &raw mut (*bytes).received
        } else {
            &raw mut (*bytes).sent
        };
        atomic_add_u64(counter, len.saturating_sub(header_len).into());
    }
}

/// Moves the bytes of a connection whose row this CPU owns.
#[global]
pub fn settle_connection(entry: &CtEntry) {
    let (Some(row), Some(bytes)) = (CONNTRACK.get(entry.row), CT_BYTES.get_ptr_mut(entry.row))
    else {
        return;
    };
    // SAFETY: the pointer is valid for the row, whose connection no packet finds any more.
    let bytes = unsafe { &mut *bytes };
    if bytes.sent | bytes.received != 0 {
        add_traffic(&TrafficKey::of_connection(row, entry), bytes);
        *bytes = TrafficBytes::default();
    }
}

/// Adds the bytes of a connection that has ended.
#[inline(always)]
pub fn add_traffic(key: &TrafficKey, bytes: &TrafficBytes) {
    let mut total = TRAFFIC.get_ptr_mut(key);
    if total.is_none() {
        if TRAFFIC.insert(key, bytes, BPF_NOEXIST.into()).is_ok() {
            return;
        }
        // Another CPU may have added it meanwhile.
        total = TRAFFIC.get_ptr_mut(key);
    }
    let Some(total) = total else {
        return count(Metric::TrafficNotKept);
    };
    // SAFETY: the pointer is valid for the element.
    unsafe {
        atomic_add_u64(&raw mut (*total).sent, bytes.sent);
        atomic_add_u64(&raw mut (*total).received, bytes.received);
    }
}
