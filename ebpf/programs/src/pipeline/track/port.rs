//! Allocates the source port of a translated connection, and its SNAT address (ADR 222, 374, 375).

use skep_abi::{
    ConfigFlags, CtEntryFlags, CtKind, Metric, PROTO_TCP, PROTO_UDP, RemoteFlags, Tuple, is_reserve,
};
use skep_global::global;
use skep_logic::{
    PORT_TRIES, PortRange, Query, ReuseCost, TRIES_COMMON, UNPRIVILEGED, copy, is_quiet_port,
    may_keep_port, snat_port,
};

use super::{Evict, has_clash};
use crate::context::{Context, Destination, Rivals};
use crate::kernel::packet::AnyPacket;
use crate::kernel::random;
use crate::kernel::socket::{NODE_NETNS, is_connected, socket_state};
use crate::maps::{config, count, seed};
use crate::table::address::{is_node, remote_flags};
use crate::table::conntrack::{Added, connections_of, find_connection, reserve, set_source};
use crate::table::datagram::is_traced;
use crate::table::inherited::is_inherited;
use crate::table::service::is_frontend;

/// The pods of a namespace with this many connections keep no port of the reserve.
const BUSY_CONNECTIONS: i32 = 256;

/// Chooses and reserves a source port, by the rules in `cx.ports`.
#[global]
pub(super) fn allocate_port(packet: impl AnyPacket, cx: &mut Context) -> Added {
    // The daemon has not yet told the programs the port range, or the node's address. Or it is
    // moving the connections to another table.
    let has_no_range = config().is_none_or(|config| {
        config.nat_port_min > config.nat_port_max || config.paused_until > cx.now.into()
    });
    if has_no_range || cx.conn.entry.to.src.is_none() {
        return Added::Taken;
    }
    // Without ports, only one flow fits between two addresses.
    if cx.flow.is_generic() {
        return if has_clash(cx, Destination::Translated, Evict::Nothing) {
            Added::Taken
        } else {
            reserve(&cx.conn)
        };
    }

    let keeps_address = cx.conn.is(CtKind::SERVICE) && !cx.conn.has(CtEntryFlags::SNAT);
    cx.reusable.cost = ReuseCost::FORBIDDEN;
    // The client's own port comes before the tries, and a reusable one after them.
    for step in 0..PORT_TRIES + 2 {
        let evict = if step > 0 {
            choose_source(cx, step - 1)
        } else if !prefers_own_port(cx) {
            continue;
        } else if keeps_address {
            // The closed connection was the same client's, which has chosen to reuse the port.
            Evict::Closed
        } else {
            Evict::Nothing
        };

        if has_clash(cx, Destination::Translated, evict) {
            note_reusable(cx);
            continue;
        }
        if is_masqueraded(cx) || has_rival(packet, cx) {
            continue;
        }
        // Otherwise another CPU was faster, or the tuple's bucket is full.
        if reserve(&cx.conn) == Added::Yes {
            return Added::Yes;
        }
    }

    // A client that keeps its address can at worst collide with its own flows.
    cx.conn.entry.to.src_port = cx.new.original.src_port;
    if keeps_address {
        reserve(&cx.conn)
    } else {
        Added::Taken
    }
}

/// Whether a frontend or a socket of the host would get packets with this tuple.
#[inline(always)]
pub fn is_used_by_host(packet: impl AnyPacket, tuple: &Tuple, scratch: &mut Query) -> bool {
    is_frontend(tuple, scratch) || socket_state(packet, NODE_NETNS, tuple) != 0
}

#[global]
fn prefers_own_port(cx: &Context) -> bool {
    let port = cx.new.original.src_port.get();
    match cx.conn.entry.kind {
        CtKind::MASQUERADE => {
            let group = cx.new.owners[0];
            let is_busy = is_reserve(group) || connections_of(group) >= BUSY_CONNECTIONS;
            config().is_some_and(|config| may_keep_port(config, port, is_busy))
        }
        // A local pod's direct TCP connections to the backend leave no trace, and would break.
        CtKind::SERVICE if !cx.conn.has(CtEntryFlags::SNAT) => {
            cx.ports.keeps_client_port
                || port < UNPRIVILEGED
                || (cx.ip.proto == PROTO_UDP && !cx.remote.is_empty())
        }
        _ => false,
    }
}

/// Sets the source for an attempt. Returns which connection must yield if it has that source.
#[global]
fn choose_source(cx: &mut Context, attempt: u32) -> Evict {
    // If the common ports are that scarce, it is not worth going on if reuse harms nobody.
    let cost = cx.reusable.cost;
    let reuses = if cost == ReuseCost::NONE {
        attempt >= TRIES_COMMON
    } else {
        attempt == PORT_TRIES && cost != ReuseCost::FORBIDDEN
    };
    if !reuses {
        // Backends see the node's own address until that is nearly out of ports. Its reserve is
        // then left to the host's flows, which have no other address.
        if attempt >= TRIES_COMMON && choose_snat_addr(cx) {
            set_source(&mut cx.conn, &cx.snat_addr);
        }
        choose_port(cx, attempt);
        return Evict::Nothing;
    }

    set_source(&mut cx.conn, &cx.reusable.addr);
    cx.conn.entry.to.src_port = cx.reusable.port;
    cx.reusable.cost = ReuseCost::FORBIDDEN;
    if cost.is_early() {
        count(Metric::NatPortReused);
    }
    if cost == ReuseCost::TENTATIVE {
        Evict::Tentative
    } else {
        Evict::Closed
    }
}

/// Sets `cx.snat_addr` to one of the node's SNAT addresses. `false` if the connection can use none.
#[global]
fn choose_snat_addr(cx: &mut Context) -> bool {
    let Some((first, host_bits)) = config().and_then(|config| config.snat_block(cx.ip.v4)) else {
        return false;
    };
    // Other hosts may have no route to the pod CIDR.
    let has_route = RemoteFlags::PODS | RemoteFlags::NODE;
    if !is_forwarded(cx) || !remote_flags(&cx.conn.entry.to.dst).intersects(has_route) {
        return false;
    }

    copy(&mut cx.snat_addr, first);
    cx.snat_addr.0[15] |= random() as u8 & host_bits;
    true
}

#[global]
fn choose_port(cx: &mut Context, attempt: u32) {
    let random = random();
    let Some(config) = config() else { return };
    let kind = cx.conn.entry.kind;
    // Only the reserves are shared out by namespace.
    let namespace = if attempt >= TRIES_COMMON && cx.is_from_pod() {
        cx.src.namespace ^ seed()
    } else {
        0
    };
    let port = snat_port(
        config,
        &cx.new.original,
        namespace,
        kind,
        port_range(cx),
        attempt,
        random,
    );
    cx.conn.entry.to.src_port = port;
}

/// The ports for which [`has_rival`] finds the other flows with the connection's addresses. Those
/// that begin later must pass a program, which remaps them.
#[inline(always)]
fn port_range(cx: &Context) -> PortRange {
    match cx.conn.entry.kind {
        CtKind::MASQUERADE => PortRange::Whole,
        // `INHERITED` may have had room only for kube-proxy's quiet ports.
        CtKind::SERVICE if is_forwarded(cx) && cx.is_on(ConfigFlags::INHERITS) => {
            PortRange::QuietFirst
        }
        CtKind::SERVICE if is_forwarded(cx) => PortRange::Whole,
        CtKind::REMAPPED if matches!(cx.ports.rivals, Rivals::Host) => PortRange::QuietFirst,
        // The client is a local pod, whose sockets can be looked up.
        CtKind::SERVICE if !cx.conn.has(CtEntryFlags::SNAT) && cx.src.netns != 0 => {
            PortRange::QuietFirst
        }
        _ => PortRange::Quiet,
    }
}

/// Whether a Service's connection is between two other hosts.
#[inline(always)]
fn is_forwarded(cx: &Context) -> bool {
    cx.conn.has(CtEntryFlags::SNAT) && matches!(cx.ports.rivals, Rivals::Server)
}

/// Remembers the source of `cx.clash`, if no earlier attempt has found a better one to reuse.
#[global]
fn note_reusable(cx: &mut Context) {
    let evicts_tentative = cx.ports.evicts_tentative && cx.flow.is_syn();
    let cost = ReuseCost::of(cx.clash.status, cx.now, evicts_tentative);
    if cost.is_below(cx.reusable.cost) {
        cx.reusable.cost = cost;
        copy(&mut cx.reusable.addr, &cx.conn.entry.to.src);
        cx.reusable.port = cx.conn.entry.to.src_port;
    }
}

/// Whether a pod already sends out of the cluster with the translated tuple, on its own.
#[inline(always)]
fn is_masqueraded(cx: &mut Context) -> bool {
    cx.ports.avoids_masqueraded
        && cx.remote.is_empty()
        && find_connection(&cx.conn.entry.to, &mut cx.clash, cx.now)
        && !cx.clash.has(CtEntryFlags::CHAINED)
}

/// Whether the port belongs to a frontend, a socket or an untracked flow.
#[global]
fn has_rival(packet: impl AnyPacket, cx: &mut Context) -> bool {
    let to = &cx.conn.entry.to;
    let reply = &cx.reply_tuple;
    let rivals = if cx.conn.has(CtEntryFlags::SNAT) {
        Rivals::Host
    } else {
        cx.ports.rivals
    };

    // kube-proxy's flow would get the replies. With IPVS, also those to a client's address.
    if cx.is_on(ConfigFlags::INHERITS) && is_inherited(reply) {
        return true;
    }

    match (rivals, to.proto) {
        (Rivals::Host, _) => is_used_by_host(packet, reply, &mut cx.other_query),
        (Rivals::Client, PROTO_UDP) => is_traced(to, cx.now),
        // The pod's own sockets rarely use the quiet ports, so those are not worth a lookup.
        (Rivals::Client, PROTO_TCP) => {
            !is_quiet_port(to.src_port.get())
                && cx.src.netns != 0
                && is_connected(packet, cx.src.netns, reply)
        }
        (Rivals::Server, PROTO_TCP) => {
            let netns = match cx.dst.netns {
                0 if is_node(&to.dst) => NODE_NETNS,
                // The backend's sockets are out of reach, so the client's port counts as used.
                0 => return to.src_port == cx.new.original.src_port,
                netns => netns,
            };
            // The socket of a connection that is picked up is that connection's own.
            cx.flow.opens && is_connected(packet, netns, to)
        }
        _ => false,
    }
}
