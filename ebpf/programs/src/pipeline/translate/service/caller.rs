//! A packet as the [`Caller`] of the Service decision.

use skep_abi::{ConfigFlags, CtKind, PROTO_UDP, SvcFlags, Tuple};
use skep_global::global;
use skep_logic::{Caller, Client, Decision, History, Query, Waited, copy, decide, is_hashed};

use super::is_syn_on_open_connection;
use crate::context::{Context, Screening};
use crate::kernel::packet::AnyPacket;
use crate::kernel::socket::{NODE_NETNS, socket_state};
use crate::table::address::{find_interface, is_host_local, is_pod_ip, is_secondary};
use crate::table::service::Services;

/// Runs the decision, whose results are then in `cx.query`. `screen` is [`Caller::screen`].
#[inline(always)]
pub(super) fn decide_packet(
    packet: impl AnyPacket,
    cx: &mut Context,
    client: Client,
    screen: impl Fn(&mut Context, Decision) -> Decision,
) -> Decision {
    cx.query.client = client;
    cx.query.is_in_flood = cx.screening == Screening::Flood;
    decide(&Services, &mut PacketCaller { packet, cx, screen })
}

struct PacketCaller<'a, P, S> {
    packet: P,
    cx: &'a mut Context,
    screen: S,
}

impl<P: AnyPacket, S: Fn(&mut Context, Decision) -> Decision> Caller for PacketCaller<'_, P, S> {
    #[inline(always)]
    fn query(&mut self) -> (&Tuple, &mut Query) {
        (&self.cx.flow.tuple, &mut self.cx.query)
    }

    #[inline(always)]
    fn opens(&self) -> bool {
        self.cx.flow.opens
    }

    #[inline(always)]
    fn waited(&self) -> Waited {
        self.packet.waited()
    }

    #[inline(always)]
    fn screen(&mut self, found: Decision) -> Decision {
        (self.screen)(self.cx, found)
    }

    #[inline(always)]
    fn recall(&mut self) {
        self.cx.sender_cookie = sending_socket(self.packet, self.cx);
        recall_flow(self.cx);
    }
}

/// Screens a packet whose destination has no frontend.
#[inline(always)]
pub(super) fn screen_missing(cx: &mut Context, found: Decision) -> Decision {
    // If another CNI manages the pod network, another service proxy may know the connection.
    let passes = found == Decision::Pass
        || (found == Decision::ClosedPort && !cx.flow.opens && cx.is_on(ConfigFlags::FOREIGN));
    if !passes {
        return found;
    }

    // The flow's Service is gone, and its address may have a new owner.
    if matches!(cx.conn.entry.kind, CtKind::SERVICE | CtKind::DSR) && !is_syn_on_open_connection(cx)
    {
        cx.conn.release();
    }
    Decision::Pass
}

/// Screens a packet from another host.
#[inline(always)]
pub(super) fn screen_external(
    packet: impl AnyPacket,
    cx: &mut Context,
    found: Decision,
) -> Decision {
    match screen_missing(cx, found) {
        Decision::Pass => Decision::Pass,
        found => admit_external(packet, cx, found),
    }
}

#[global]
fn admit_external(packet: impl AnyPacket, cx: &mut Context, found: Decision) -> Decision {
    if !matches!(found, Decision::ClosedPort | Decision::Raced) && may_be_known_elsewhere(cx) {
        return Decision::Pass;
    }
    // Beside another CNI, all interfaces serve what kube-proxy did (ADR 393).
    if is_secondary(packet.ifindex()) && !cx.is_on(ConfigFlags::FOREIGN) {
        return admit_at_secondary(packet, cx, found);
    }

    let tuple = &cx.flow.tuple;
    match found {
        Decision::NotExposed => Decision::Pass,
        Decision::Serve if !cx.conn.is(CtKind::NONE) => found,
        // The policies of the pod's node have not seen the backend.
        Decision::Serve if !cx.flow.opens && is_pod_ip(&tuple.src) => Decision::UnknownBackend,
        // An external IP must not take the packets for a socket of the host.
        Decision::Serve
            if cx.query.frontend.flags.contains(SvcFlags::EXTERNAL_IP)
                && is_host_local(&tuple.dst)
                && socket_state(packet, NODE_NETNS, tuple) != 0 =>
        {
            Decision::Pass
        }
        _ => found,
    }
}

/// A secondary interface serves only cluster IPs.
#[inline(always)]
fn admit_at_secondary(packet: impl AnyPacket, cx: &mut Context, found: Decision) -> Decision {
    match found {
        // The interface may be a VPN's, whose clients have a route to the Service CIDR.
        Decision::Serve if cx.query.frontend.flags.is_cluster_ip() => found,
        Decision::ClosedPort if cx.is_on(ConfigFlags::ROUTED_CLUSTER_IPS) => found,
        // Containers inside a pod with `hostNetwork` are behind a bridge of the host (ADR 298).
        Decision::NotExposed
            if find_interface(packet.ifindex(), &mut cx.interface)
                && cx.interface.has_containers != 0 =>
        {
            Decision::Serve
        }
        _ => Decision::Pass,
    }
}

/// Whether an open connection to the frontend may belong to another service proxy. With a hash, it
/// has rather come from another of Skep's nodes.
#[inline(always)]
pub(super) fn may_be_known_elsewhere(cx: &Context) -> bool {
    !cx.flow.opens && cx.is_on(ConfigFlags::FOREIGN) && !is_hashed(&cx.query.frontend, false)
}

/// Tells the query the backend of the packet's connection, if that is to the same Service.
#[inline(always)]
pub(super) fn recall_backend(cx: &mut Context) {
    let entry = &cx.conn.entry;
    let query = &mut cx.query;
    if cx.conn.is(CtKind::NONE) || entry.service != query.frontend.service {
        query.history = History::New;
        return;
    }

    query.history = History::Known;
    copy(&mut query.previous.addr, &entry.to.dst);
    query.previous.port = entry.to.dst_port;
    query.previous.row = cx.conn.with_row(|row| row.cache.backend());
}

/// As [`recall_backend`], and records the socket of a tracked flow (ADR 363).
#[global]
fn recall_flow(cx: &mut Context) {
    recall_backend(cx);
    if cx.query.history == History::New || !cx.conn.is(CtKind::SERVICE) {
        return;
    }

    let socket = cx.sender_cookie;
    let replace = |last: &mut u32| *last != socket && core::mem::replace(last, socket) != 0;
    if socket != 0 && cx.conn.with_row(|row| replace(row.extra.socket_mut())) {
        cx.query.history = History::OtherSocket;
    }
}

/// See [`Context::sender_cookie`].
#[inline(always)]
fn sending_socket(packet: impl AnyPacket, cx: &Context) -> u32 {
    if cx.ip.proto == PROTO_UDP && cx.is_from_pod() {
        packet.socket_cookie(cx.flow.tuple.src_port) as u32
    } else {
        0
    }
}
