//! Allocates the source port of a translated connection (ADR 222).

use skep_abi::{Be16, ConfigFlags, CtEntryFlags, CtKind, PROTO_TCP, PROTO_UDP, Tuple};
use skep_global::global;
use skep_logic::{PORT_TRIES, Query, UNPRIVILEGED, may_keep_port, snat_port};

use super::{Evict, has_clash};
use crate::context::{Context, Destination, Rivals};
use crate::kernel::packet::AnyPacket;
use crate::kernel::random;
use crate::kernel::socket::{NODE_NETNS, is_connected, socket_state};
use crate::maps::config;
use crate::table::address::is_node;
use crate::table::conntrack::{Added, connections_of, find_connection, reserve};
use crate::table::datagram::is_traced;
use crate::table::inherited::is_inherited;
use crate::table::service::is_frontend;

/// After this attempt, a new connection takes the port of a closed one.
const TRIES_FREE: u32 = 2;
/// A pod with this many connections keeps no port of the reserve.
const BUSY_CONNECTIONS: i32 = 256;

/// Chooses and reserves a source port, by the rules in `cx.ports`.
#[global]
pub(super) fn allocate_port(packet: impl AnyPacket, cx: &mut Context) -> Added {
    // The daemon has not yet told the programs the port range, or the node's address.
    let has_no_range = config().is_none_or(|config| config.nat_port_min > config.nat_port_max);
    if has_no_range || cx.conn.entry.to.src.is_none() {
        return Added::Taken;
    }
    // Without ports, only one flow fits between two addresses.
    if cx.flow.is_generic() {
        return if has_clash(cx, Destination::Translated, Evict::Nothing) {
            Added::Taken
        } else {
            reserve(&cx.new.original, &cx.conn)
        };
    }

    let keeps_address = cx.conn.is(CtKind::SERVICE) && !cx.conn.has(CtEntryFlags::SNAT);
    for attempt in 0..=PORT_TRIES {
        if attempt > 0 {
            choose_port(cx, attempt - 1);
        } else if !prefers_own_port(cx) {
            continue;
        }

        let evict = if attempt == PORT_TRIES && cx.ports.evicts_tentative && cx.flow.is_syn() {
            Evict::Tentative
        } else if attempt > TRIES_FREE || (attempt == 0 && keeps_address) {
            Evict::Closed
        } else {
            Evict::Nothing
        };
        if has_clash(cx, Destination::Translated, evict)
            || is_masqueraded(cx)
            || has_rival(packet, cx)
        {
            continue;
        }
        match reserve(&cx.new.original, &cx.conn) {
            // Another CPU was faster.
            Added::Taken => {}
            added => return added,
        }
    }

    // A client that keeps its address can at worst collide with its own flows.
    cx.conn.entry.to.src_port = cx.new.original.src_port;
    if keeps_address {
        reserve(&cx.new.original, &cx.conn)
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
            let is_busy = connections_of(cx.new.owners[1]) >= BUSY_CONNECTIONS;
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

#[global]
fn choose_port(cx: &mut Context, attempt: u32) {
    let kind = cx.conn.entry.kind;
    let port = config().map(|config| snat_port(config, &cx.new.original, kind, attempt, random()));
    cx.conn.entry.to.src_port = port.unwrap_or(Be16::new(0));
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

    match (rivals, to.proto) {
        (Rivals::Host, _) => {
            is_used_by_host(packet, reply, &mut cx.other_query)
                || (cx.is_on(ConfigFlags::INHERITS) && is_inherited(reply))
        }
        (Rivals::Client, PROTO_UDP) => is_traced(to, cx.now),
        // Other ports come from a range that the pod's own sockets do not use.
        (Rivals::Client, PROTO_TCP) => {
            to.src_port.get() < UNPRIVILEGED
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
