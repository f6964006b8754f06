//! Stage 3: finds and updates the packet's connection. Later stages add connections through it.

mod owner;
mod port;

use skep_abi::{
    CtEntryFlags, CtExtra, CtKind, CtVerdict, CtWindows, Metric, PROTO_TCP, PROTO_UDP, RemoteFlags,
    ZONE_FOREIGN,
};
use skep_global::global;
use skep_logic::{
    TCP_ACK, TCP_SYN, Transport, copy_reversed, first_status, is_closed, is_reopenable,
    is_tentative,
};

use crate::context::{Context, Destination, PortPolicy};
use crate::kernel::now;
use crate::kernel::packet::AnyPacket;
use crate::maps::count;
use crate::observe::traffic::choose_metering;
use crate::step::{Step, drop_if};
use crate::table::address::remote_flags;
use crate::table::backend::{answered, attempted};
use crate::table::conntrack::{
    Added, abandon, claim, commit, find_connection, find_connection_inline, may_be_tracked,
    note_segment, reserve, update_connection,
};
use crate::table::datagram::trace_datagram;
use crate::table::handover::take_over;
use crate::table::policy::has_identity;

pub use self::owner::choose_owners;
pub use self::port::is_used_by_host;

/// The end of a packet that opened its connection.
#[repr(u32)]
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Opener {
    /// The policies must allow both.
    Unknown,
    Source,
    Destination,
}

/// The connections that [`has_clash`] removes, instead of reporting them.
#[repr(u32)]
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Evict {
    Nothing,
    Closed,
    /// Closed connections, and those that are not established.
    Tentative,
}

/// Whether a packet needs stages 3 to 5, although its destination is no Service.
#[inline(always)]
pub fn is_needed(cx: &Context) -> bool {
    cx.is_enforced() || may_be_tracked(&cx.flow.tuple)
}

/// Finds the packet's connection and updates it.
#[global]
pub fn track_packet(cx: &mut Context) {
    find_packet(cx);
    // An ICMP error is translated by its connection, but must not keep that alive.
    if cx.flow.transport != Transport::Error {
        update_packet(cx);
    } else if cx.conn.has(CtEntryFlags::PROXIED) {
        inspect_proxied(cx);
    }
}

/// Finds the packet's connection. Doing so again has no further effect.
#[inline(always)]
pub fn find_packet(cx: &mut Context) {
    cx.now = now();
    cx.conn.clear();
    let flow = &cx.flow;
    let has_tuple = !matches!(flow.transport, Transport::Fragment | Transport::Truncated);
    let is_found = has_tuple && find_connection(&flow.tuple, &mut cx.conn, cx.now);
    // The client reuses its port, and may get another backend or verdict.
    if is_found && flow.is_syn() && is_reopenable(cx.conn.status) {
        cx.conn.release();
    }
}

/// Updates the connection that [`find_packet`] has found, if any.
#[inline(always)]
pub fn update_packet(cx: &mut Context) {
    let is_proxied = cx.conn.has(CtEntryFlags::PROXIED);
    if cx.conn.is(CtKind::NONE) || (is_proxied && !inspect_proxied(cx)) {
        return;
    }

    // The table has the numbers that the client sees.
    let is_shifted = is_proxied && cx.conn.is_reply();
    if is_shifted {
        cx.flow.seq = cx.flow.seq.wrapping_add(cx.proxied.offset);
    }
    update_connection(&mut cx.conn, &cx.flow, cx.now);
    if is_shifted {
        cx.flow.seq = cx.flow.seq.wrapping_sub(cx.proxied.offset);
    }
    if cx.flow.tcp_flags & TCP_SYN != 0 {
        note_handshake(cx);
    }
}

/// Decides what becomes of a packet of a proxied connection. Returns whether it is tracked.
#[global]
fn inspect_proxied(cx: &mut Context) -> bool {
    let is_reply = cx.conn.is_reply();
    cx.conn
        .with_row(|row| cx.proxied.inspect(row, &cx.flow, is_reply));
    cx.proxied.treatment.is_tracked()
}

/// Whether XDP has already applied the node's policies to the packet, and chosen its backend.
#[inline(always)]
pub fn is_handed_over(cx: &Context) -> bool {
    cx.flow.opens && !cx.conn.is(CtKind::NONE) && !cx.conn.is_reply() && take_handover(cx)
}

#[global]
fn take_handover(cx: &Context) -> bool {
    take_over(&cx.conn, cx.now)
}

/// Leaves a trace of a pod's datagram that has no connection.
#[inline(always)]
pub fn note_untracked(cx: &Context) {
    if cx.ip.proto == PROTO_UDP && cx.conn.is(CtKind::NONE) && !cx.remote.is_empty() {
        trace_datagram(&cx.flow.tuple);
    }
}

/// Tells outlier detection of a SYN to a backend, or of its answer.
#[global]
pub fn note_handshake(cx: &Context) {
    if cx.conn.is(CtKind::SERVICE) && cx.ip.proto == PROTO_TCP {
        match (cx.conn.is_reply(), cx.flow.tcp_flags & TCP_ACK != 0) {
            (false, false) => attempted(&cx.conn.backend(&cx.flow.tuple)),
            (true, true) => answered(&cx.conn.backend(&cx.flow.tuple)),
            _ => {}
        }
    }
}

/// Prepares a connection without translation or verdict, for the caller to adjust and [`add`].
#[global]
pub fn prepare(cx: &mut Context, kind: CtKind, opener: Opener) {
    let is_reply = opener == Opener::Destination;
    if is_reply {
        copy_reversed(&mut cx.new.original, &cx.flow.tuple);
    } else {
        cx.new.original.set(&cx.flow.tuple);
    }
    cx.new.status = first_status(&cx.flow, is_reply, cx.now);
    cx.new.verdict = CtVerdict::empty();
    cx.new.extra = CtExtra::default();
    cx.new.windows = CtWindows::default();
    if cx.flow.tcp_flags != 0 {
        let state = cx.new.status.state.0;
        note_segment(&mut cx.new.windows, state, &cx.flow, is_reply);
    }

    // Another CNI's addresses have no prefixes in `IPCACHE`.
    let is_chained = cx.flow.tuple.zone == ZONE_FOREIGN;
    let from = if cx.is_from_pod() || (is_chained && has_identity(&cx.ip.src)) {
        RemoteFlags::PODS
    } else {
        remote_flags(&cx.ip.src)
    };
    // A frontend has one share, however many ports lead to it.
    if kind == CtKind::SERVICE {
        let port = cx.query.key.port.to_ne();
        choose_owners(cx, from, port, cx.query.frontend.namespace);
    } else {
        choose_owners(cx, from, cx.flow.tuple.dst_port.to_ne(), 0);
    }

    let entry = &mut cx.conn.entry;
    entry.to.set(&cx.new.original);
    entry.kind = kind;
    entry.flags = CtEntryFlags::PICKED_UP.when(kind == CtKind::PLAIN && cx.flow.is_midstream());
    entry.service = 0;
    // Replies to a pod follow the cluster's routes, whichever way its packet came.
    entry.ifindex = if from.contains(RemoteFlags::PODS) {
        0
    } else {
        cx.return_ifindex
    };
}

/// Adds the prepared connection, with a source port that nothing else uses. If another CPU has
/// added a connection for the tuple meanwhile, the packet gets that.
#[inline(always)]
pub fn add(packet: impl AnyPacket, cx: &mut Context, ports: PortPolicy) -> Step {
    choose_metering(cx);
    cx.ports = ports;
    add_with(cx, |cx| port::allocate_port(packet, cx))
}

/// As [`add`], with the source port that the connection has.
#[inline(always)]
pub fn add_as_is(cx: &mut Context) -> Step {
    add_with(cx, |cx| reserve(&cx.conn))
}

#[inline(always)]
fn add_with(cx: &mut Context, reserve_port: impl FnOnce(&mut Context) -> Added) -> Step {
    let claim_row = |cx: &mut Context| claim(&cx.new, &mut cx.conn, &mut cx.cursor, cx.generation);
    let has_row = claim_row(cx) || (owner::move_to_reserve(cx) && claim_row(cx));
    if !has_row {
        cx.conn.clear();
        return Err(Metric::DropTableFull.into());
    }

    // With direct server return, no reply passes this node.
    let mut added = if cx.conn.is(CtKind::DSR) {
        Added::Yes
    } else {
        reserve_port(cx)
    };
    if added == Added::Yes {
        added = commit(&cx.new, &mut cx.conn);
    } else {
        abandon(&mut cx.conn);
    }

    drop_if(added == Added::NoRoom, Metric::DropTableFull)?;
    let has_no_port =
        added == Added::Taken && !find_connection(&cx.flow.tuple, &mut cx.conn, cx.now);
    drop_if(has_no_port, Metric::DropNatPorts)
}

/// Whether a connection has the replies to a packet with its current or its translated tuple. The
/// tuple of those replies is then in `cx.reply_tuple`, and the connection in `cx.clash`.
#[global]
pub fn has_clash(cx: &mut Context, to: Destination, evict: Evict) -> bool {
    let tuple = match to {
        Destination::Current => &cx.flow.tuple,
        Destination::Translated => &cx.conn.entry.to,
    };
    copy_reversed(&mut cx.reply_tuple, tuple);
    if !find_connection_inline(&cx.reply_tuple, &mut cx.clash, cx.now) {
        return false;
    }

    let state = cx.clash.status.state;
    if evict == Evict::Tentative && is_tentative(state) {
        count(Metric::CtEvicted);
    } else if evict == Evict::Nothing || !is_closed(state) {
        return true;
    }
    cx.clash.release();
    false
}
