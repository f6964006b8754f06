//! Stage 3: finds and updates the packet's connection. Later stages add connections through it.

use skep_abi::{
    Be16, CT_COUNTERS, ConfigFlags, CtEntryFlags, CtKind, CtTransport, CtVerdict, Metric,
    PROTO_TCP, PROTO_UDP, RemoteFlags, TcProgram, Tuple,
};
use skep_global::global;
use skep_logic::{
    PORT_TRIES, TCP_ACK, TCP_SYN, Transport, UNPRIVILEGED, first_status, is_closed, is_reopenable,
    is_tentative, may_keep_port, snat_port,
};

use crate::context::Context;
use crate::kernel::random;
use crate::kernel::skb::Skb;
use crate::kernel::socket::{NODE_NETNS, is_connected, socket_state};
use crate::maps::{config, count};
use crate::observe::traffic::choose_metering;
use crate::step::{Step, drop_if};
use crate::table::address::{is_node, remote_flags};
use crate::table::backend::{answered, attempted, seed};
use crate::table::conntrack::{
    Added, abandon, claim, commit, connections_of, find_connection, may_be_tracked, now, reserve,
    update_connection,
};
use crate::table::datagram::{is_traced, trace_datagram};
use crate::table::inherited::is_inherited;
use crate::table::policy::peer;
use crate::table::service::is_frontend;

/// From this attempt on, a new connection takes the port of a closed one.
const TRIES_FREE: u32 = 2;
/// A pod with this many connections keeps no port of the reserve.
const BUSY_CONNECTIONS: i32 = 256;

// Groups of owners. Namespaces follow, by their hash, and then the members of all groups.
const OUTSIDE: u32 = skep_abi::OWNER_OUTSIDE as u32;
const HOST: u32 = 1;
const OTHER_NODES: u32 = 2;
const GROUPS: u32 = CT_COUNTERS as u32 / 2;

/// The end of a packet that opened its connection.
#[repr(u32)]
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Opener {
    /// The policies must allow both.
    Unknown,
    Source,
    Destination,
}

/// Whether a packet needs stages 3 to 5, although its destination is no Service.
#[inline(always)]
pub fn is_needed(cx: &Context) -> bool {
    cx.is_enforced() || may_be_tracked(&cx.flow.tuple)
}

/// Finds the packet's connection and updates it.
#[global]
pub fn track_packet(cx: &mut Context) {
    cx.now = now();
    cx.conn.clear();
    let flow = &cx.flow;
    if matches!(flow.transport, Transport::Fragment | Transport::Truncated)
        || !find_connection(&flow.tuple, &mut cx.conn, cx.now)
        || flow.transport == Transport::Error
    {
        return;
    }
    if flow.is_syn() && is_reopenable(cx.conn.status) {
        return cx.conn.release();
    }
    update_connection(&mut cx.conn, flow, cx.now);
    if flow.tcp_flags & TCP_SYN != 0 {
        note_handshake(cx);
    }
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
/// `is_reply` is set if the packet's destination has opened it.
#[global]
pub fn prepare(skb: Skb, cx: &mut Context, kind: u8, is_reply: bool) {
    cx.new.original = if is_reply {
        cx.flow.tuple.reversed()
    } else {
        cx.flow.tuple
    };
    cx.new.status = first_status(&cx.flow, is_reply, cx.now);
    cx.new.verdict = CtVerdict::empty();
    cx.new.transport = CtTransport::default();
    let from = if cx.is_from_pod() {
        RemoteFlags::PODS
    } else {
        remote_flags(&cx.ip.src)
    };
    // All ports of a range have one share.
    let port = if kind == CtKind::SERVICE.0 {
        cx.frontend.port
    } else {
        cx.flow.tuple.dst_port
    };
    choose_owners(
        cx,
        from,
        !cx.is_inbound() && skb.is_from_host(),
        port.to_ne(),
    );
    let ifindex = if cx.is_inbound() && !from.contains(RemoteFlags::PODS) {
        skb.ifindex()
    } else {
        0
    };
    let entry = &mut cx.conn.entry;
    entry.to.set(&cx.new.original);
    let flags = CtEntryFlags::PICKED_UP.when(kind == CtKind::PLAIN.0 && cx.flow.is_midstream());
    (entry.kind, entry.flags, entry.service, entry.ifindex) = (CtKind(kind), flags, 0, ifindex);
}

/// Charges a pod and its namespace for their connections. Other senders are too many, so each of
/// their destinations has a share. `from` has the sender's [`remote_flags`].
#[global]
pub fn choose_owners(cx: &mut Context, from: RemoteFlags, is_from_host: bool, dst_port: u32) {
    let tuple = &cx.flow.tuple;
    let seed = seed();
    let hash = |word: u32, len: u32| {
        ((u64::from(word ^ seed).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 48) as u32 * len) >> 16
    };
    let namespace = |id| OTHER_NODES + 1 + hash(id, GROUPS - OTHER_NODES - 1);
    let target = tuple.dst.words()[3] ^ dst_port;
    let (group, member) = match from {
        _ if cx.is_from_pod() => (namespace(cx.src.namespace), cx.src.ifindex),
        _ if from.contains(RemoteFlags::PODS) => (
            namespace(peer(&tuple.src, u64::MAX).namespace),
            tuple.src.words()[3],
        ),
        _ if is_from_host => (HOST, target),
        _ if from.is_empty() => (OUTSIDE, target),
        _ => (OTHER_NODES, target),
    };
    cx.new.owners = [
        group as u16,
        (GROUPS + hash(member.wrapping_add(group << 8), GROUPS)) as u16,
    ];
}

/// Adds the prepared connection. A translated one gets a source port that nothing else uses. If
/// another CPU has added a connection for the tuple meanwhile, the packet gets that.
#[inline(always)]
pub fn add(skb: Skb, cx: &mut Context) -> Step {
    choose_metering(cx);
    add_with(cx, |cx| {
        if cx.conn.is(CtKind::DSR) {
            Added::Yes
        } else {
            allocate_port(skb, cx)
        }
    })
}

/// As [`add`], with the source port that the connection has.
#[inline(always)]
pub fn add_as_is(cx: &mut Context) -> Step {
    add_with(cx, |cx| {
        if cx.conn.is(CtKind::DSR) {
            Added::Yes
        } else {
            reserve(&cx.new.original, &cx.conn)
        }
    })
}

#[inline(always)]
fn add_with(cx: &mut Context, reserve: impl FnOnce(&mut Context) -> Added) -> Step {
    if !claim(&cx.new, &mut cx.conn, &mut cx.cursor, cx.generation) {
        cx.conn.clear();
        return Err(Metric::DropTableFull.into());
    }
    let mut added = reserve(cx);
    if added == Added::Yes {
        added = commit(&cx.new, &mut cx.conn);
    } else {
        abandon(&mut cx.conn);
    }
    drop_if(added == Added::NoRoom, Metric::DropTableFull)?;
    drop_if(
        added == Added::Taken && !find_connection(&cx.flow.tuple, &mut cx.conn, cx.now),
        Metric::DropNatPorts,
    )
}

/// Whether a connection has the replies to `cx.conn`'s translated tuple. It is then in `cx.clash`.
/// A closed or tentative one can be evicted instead.
#[global]
pub fn has_clash(cx: &mut Context, evicts_closed: bool, evicts_tentative: bool) -> bool {
    cx.key = cx.conn.entry.to.reversed();
    if find_connection(&cx.key, &mut cx.clash, cx.now) {
        let is_evicted = evicts_tentative && is_tentative(cx.clash.status.state);
        if is_evicted {
            count(Metric::CtEvicted);
        }
        if is_evicted || (evicts_closed && is_closed(cx.clash.status.state)) {
            cx.clash.release();
        }
    }
    !cx.clash.is(CtKind::NONE)
}

/// Chooses and reserves a source port (ADR 222).
#[global]
fn allocate_port(skb: Skb, cx: &mut Context) -> Added {
    if cx.conn.is(CtKind::PLAIN) {
        return reserve(&cx.new.original, &cx.conn);
    }
    if config().is_none_or(|config| config.nat_port_min > config.nat_port_max)
        || cx.conn.entry.to.src.is_none()
    {
        return Added::Taken;
    }
    if cx.flow.is_generic() {
        return if has_clash(cx, false, false) {
            Added::Taken
        } else {
            reserve(&cx.new.original, &cx.conn)
        };
    }
    let may_keep = !cx.conn.entry.flags.contains(CtEntryFlags::SNAT) && cx.conn.is(CtKind::SERVICE);
    for attempt in 0..=PORT_TRIES {
        if attempt > 0 {
            choose_port(cx, attempt - 1);
        } else if !prefers_own_port(cx) {
            continue;
        }
        // A SYN flood must not hold all ports towards a backend.
        let insists = attempt == PORT_TRIES && cx.is_inbound() && cx.flow.is_syn();
        if !has_clash(
            cx,
            (attempt == 0 && may_keep) || attempt > TRIES_FREE,
            insists,
        ) && !is_masqueraded(cx)
            && !has_other_owner(skb, cx)
        {
            match reserve(&cx.new.original, &cx.conn) {
                Added::Taken => {}
                added => return added,
            }
        }
    }
    cx.conn.entry.to.src_port = cx.new.original.src_port;
    if may_keep {
        reserve(&cx.new.original, &cx.conn)
    } else {
        Added::Taken
    }
}

#[global]
fn prefers_own_port(cx: &Context) -> bool {
    let port = cx.new.original.src_port.get();
    match cx.conn.entry.kind {
        CtKind::MASQUERADE => config().is_some_and(|config| {
            may_keep_port(
                config,
                port,
                connections_of(cx.new.owners[1]) >= BUSY_CONNECTIONS,
            )
        }),
        // A local pod's direct connections to the backend leave no trace, and would break.
        CtKind::SERVICE if !cx.conn.entry.flags.contains(CtEntryFlags::SNAT) => {
            cx.is_inbound()
                || port < UNPRIVILEGED
                || (cx.ip.proto == PROTO_UDP && !cx.remote.is_empty())
        }
        _ => false,
    }
}

#[global]
fn choose_port(cx: &mut Context, attempt: u32) {
    let port = config().map(|config| {
        snat_port(
            config,
            &cx.new.original,
            cx.conn.entry.kind,
            attempt,
            random(),
        )
    });
    cx.conn.entry.to.src_port = port.unwrap_or(Be16::new(0));
}

/// Whether a pod already sends out of the cluster with the translated tuple, on its own.
#[inline(always)]
fn is_masqueraded(cx: &mut Context) -> bool {
    cx.hook == TcProgram::PodEgress
        && cx.remote.is_empty()
        && find_connection(&cx.conn.entry.to, &mut cx.clash, cx.now)
        && !cx.clash.entry.flags.contains(CtEntryFlags::CHAINED)
}

/// Whether the port belongs to a frontend, a socket or an untracked flow. `cx.key` has the tuple
/// of replies.
#[global]
fn has_other_owner(skb: Skb, cx: &Context) -> bool {
    let to = &cx.conn.entry.to;
    if cx.conn.entry.flags.contains(CtEntryFlags::SNAT) || !(cx.is_inbound() || cx.is_from_pod()) {
        return is_of_host(skb, &cx.key)
            || (cx.is_on(ConfigFlags::INHERITS) && is_inherited(&cx.key));
    }
    if to.proto != PROTO_TCP {
        return to.proto == PROTO_UDP && cx.is_from_pod() && is_traced(to, cx.now);
    }
    if !cx.is_inbound() {
        return to.src_port.get() < UNPRIVILEGED
            && cx.src.netns != 0
            && is_connected(skb, cx.src.netns, &cx.key);
    }
    let netns = match cx.dst.netns {
        0 if is_node(&to.dst) => NODE_NETNS,
        // The backend's sockets are out of reach, so the client's port is assumed to be in use.
        0 => return to.src_port == cx.new.original.src_port,
        netns => netns,
    };
    // The socket of a connection that is picked up is that connection's own.
    cx.flow.opens && is_connected(skb, netns, to)
}

/// Whether a frontend or a socket of the host would get packets with this tuple.
#[inline(always)]
pub fn is_of_host(skb: Skb, tuple: &Tuple) -> bool {
    is_frontend(&tuple.dst, tuple.dst_port.to_ne(), tuple.proto.into())
        || socket_state(skb, NODE_NETNS, tuple) != 0
}
