//! Per-packet load balancing, for traffic that no socket hook has translated: from outside, and
//! from pods whose sockets the hooks do not see or leave alone.
//!
//! [`skep_logic::decide`] chooses the backend. This stage opens the connection, and neither changes
//! nor sends the packet.

mod caller;

use skep_abi::PROTO_ICMP;
use skep_abi::{
    ConfigFlags, CtCache, CtEntryFlags, CtExtra, CtKind, CtState, CtStatusFlags, EndpointFlags,
    FlowVerdict, Metric, PROTO_ICMPV6, PROTO_TCP, PROTO_UDP, REASON_UNKNOWN_BACKEND,
    REASON_UNKNOWN_PORT, RemoteFlags, Session, SvcFlags, SvcKey,
};
use skep_global::global;
use skep_logic::{
    Client, Decision, FrontendTables as _, History, ON_LINK_HOPS, Part, Tables as _, Transport,
    copy, copy_reversed, decide_first_datagram, is_in_place, is_service_address, is_sticky,
    joins_session, usable, waits,
};

use self::caller::{decide_packet, recall_backend, screen_external, screen_missing};
use super::{flood, synproxy};
use crate::context::{Context, Destination, PortPolicy, Screening};
use crate::kernel::packet::AnyPacket;
use crate::kernel::socket::find_called_address;
use crate::maps::{ENDPOINTS, SealedMap as _, config};
use crate::nexthop::{DSR_HOPS, find_source, find_via};
use crate::observe::event::report_packet;
use crate::observe::stats::{FLOW, REFUSED, add_stat};
use crate::observe::traffic::choose_metering;
use crate::pipeline::classify;
use crate::pipeline::track::{self, Opener};
use crate::step::{Step, Stop, pass_if};
use crate::table::address::{find_egress, is_host_local, is_pod_ip, remote_flags};
use crate::table::backend::admit_backend;
use crate::table::conntrack::retire_connection;
use crate::table::inherited::renew_inherited;
use crate::table::service::{Services, has_local_server};
use crate::table::session::{add_to_session, find_call, find_client_interface};

/// Gives a local pod's packet for a Service a connection to a backend, or refuses it. With
/// `picks_up`, a packet in the middle of a connection gets one too.
#[inline(always)]
pub fn balance_local(packet: impl AnyPacket, cx: &mut Context, picks_up: bool) -> Step {
    if needs_decision(cx, picks_up)? {
        open_local(packet, cx)?;
    }
    Ok(())
}

/// As [`balance_local`], for a packet from another host.
#[inline(always)]
pub fn balance_external(packet: impl AnyPacket, cx: &mut Context) -> Step {
    if needs_decision(cx, true)? {
        open_external(packet, cx)?;
    }
    Ok(())
}

/// As [`balance_external`], for a packet that may open a connection. It passes untouched if it is
/// for no Service, or needs an answer.
#[global]
pub fn balance_in_driver(packet: impl AnyPacket, cx: &mut Context) -> Step {
    pass_if(is_left_to_netfilter(cx))?;
    match decide_external(packet, cx) {
        Decision::Serve => connect_external(packet, cx),
        Decision::SourceDenied => refuse(cx, Decision::SourceDenied, packet.len()),
        _ => Err(Stop::PASS),
    }
}

/// Whether [`balance_in_driver`] will not pass the packet, unless the Service changes meanwhile.
#[global]
pub fn needs_no_answer(packet: impl AnyPacket, cx: &mut Context) -> bool {
    cx.query.client = Client::External;
    let found = Services.lookup(&cx.flow.tuple, &mut cx.query);
    let is_ours = match screen_external(packet, cx, found) {
        Decision::Serve => usable(&cx.query.frontend) != 0 && !must_wait(packet, cx),
        screened => screened == Decision::SourceDenied,
    };
    is_ours && !is_left_to_netfilter(cx)
}

/// Whether a new connection to the query's frontend would wait for its Service.
#[inline(always)]
pub fn must_wait(packet: impl AnyPacket, cx: &Context) -> bool {
    cx.query.frontend.flags.contains(SvcFlags::SLEEPS)
        && waits(&Services, &cx.query, packet.waited())
}

/// Whether a packet that has a connection to a Service needs the decision again.
#[inline(always)]
pub fn needs_balancing(cx: &mut Context) -> bool {
    cx.flow.opens && !cx.conn.is_reply() && (cx.ip.proto == PROTO_TCP || !is_settled(cx))
}

/// Gives a packet from the host to the wait address a connection to a backend. Its socket knows the
/// Service (ADR 353).
#[global]
pub fn balance_diverted(packet: impl AnyPacket, cx: &mut Context) -> Step {
    cx.diverted.set(&cx.flow.tuple);
    if !restore_call(packet, cx) {
        // The socket is gone, or has called another Service since.
        return if cx.conn.is(CtKind::NONE) {
            Err(Stop::CONSUMED)
        } else {
            Ok(())
        };
    }

    // No other owner of the wait address could take the packet.
    let screen = |cx: &mut Context, found| match screen_missing(cx, found) {
        Decision::Serve => Decision::Serve,
        _ => Decision::ClosedPort,
    };
    let decision = decide_packet(packet, cx, Client::Local, screen);
    if decision != Decision::Serve {
        return refuse(cx, decision, packet.len());
    }
    cx.flow.tuple.set(&cx.diverted);
    if !prepare_connection(cx) {
        return Ok(());
    }

    // The host gets a port that none of its sockets has.
    let source = if is_host_local(&cx.conn.entry.to.dst) {
        // A backend in the host network must reply to the wait address, since loopback has no
        // program.
        &cx.ip.dst
    } else if cx.is_on(ConfigFlags::FOREIGN) && find_source(packet, cx, Destination::Translated, 0)
    {
        // In another CNI's tunnel, the node's address would fail a strict `rp_filter`.
        &cx.snat_addr
    } else {
        &cx.ip.src
    };
    let entry = &mut cx.conn.entry;
    copy(&mut entry.to.src, source);
    entry.flags = CtEntryFlags::SNAT | CtEntryFlags::DIVERTED;
    entry.ifindex = packet.ifindex();
    track::add(packet, cx, PortPolicy::HOST)?;
    note_session(cx);
    Ok(())
}

/// Whether a local pod's packet may be one that a backend sends first to an external client.
#[inline(always)]
pub fn may_be_first_datagram(cx: &Context) -> bool {
    cx.ip.proto == PROTO_UDP && cx.flow.opens && cx.conn.is(CtKind::NONE)
}

/// Makes such a datagram the reply of a connection to the Service that its receiver has called
/// (ADR 376). If it cannot get one, it goes on like any datagram of the pod.
#[global]
pub fn adopt_first_datagram(cx: &mut Context) {
    let ifindex = find_client_interface(&cx.ip.dst, &cx.ip.src);
    // The client may be connected to the pod through several Services or addresses. The one that
    // the receiving socket has called comes first.
    let count = Session::CONNECTIONS as u32;
    let is_found = |step| can_answer_at_frontend(cx, step % count, step < count);
    if ifindex == 0 || !(0..2 * count).any(is_found) {
        return;
    }

    // The policies have just tracked the flow as one of the pod's own.
    if !cx.conn.is(CtKind::NONE) {
        cx.conn.release();
    }
    track::prepare(cx, CtKind::SERVICE, Opener::Destination);
    copy(&mut cx.new.original.dst, &cx.reply_tuple.dst);
    set_backend(cx);
    cx.conn.entry.ifindex = ifindex;
    choose_metering(cx);
    if track::add_as_is(cx).is_ok() && cx.conn.is(CtKind::SERVICE) && !cx.conn.is_reply() {
        add_stat(cx.conn.entry.service, FLOW, 0);
        add_to_session(&cx.reply_tuple, &cx.conn.entry, cx.query.frontend.namespace);
        // The packet needs the entry of the other direction.
        track::track_packet(cx);
    }
}

/// Whether the receiver's answer would reach the pod at the address that one connection of their
/// session has called. If so, `cx.reply_tuple` and `cx.query` are those of that answer.
#[global]
fn can_answer_at_frontend(cx: &mut Context, index: u32, needs_same_socket: bool) -> bool {
    let call = &mut cx.reply_tuple;
    if !find_call(&cx.ip.dst, &cx.ip.src, index, call) {
        return false;
    }
    let is_same_socket = call.proto == PROTO_UDP && call.src_port == cx.flow.tuple.dst_port;
    if needs_same_socket && !is_same_socket {
        return false;
    }

    copy(&mut cx.snat_addr, &call.dst);
    copy_reversed(&mut cx.reply_tuple, &cx.flow.tuple);
    decide_first_datagram(&Services, &cx.snat_addr, &mut cx.reply_tuple, &mut cx.query)
}

/// Whether the packet is a router's error about a connection with direct server return, whose
/// backend is on another node. Such an error may arrive at any node. `cx.via` is then the backend.
#[inline(always)]
pub fn is_error_for_other_node(packet: impl AnyPacket, cx: &mut Context) -> bool {
    cx.flow.transport == Transport::Error
        && cx.conn.is(CtKind::NONE)
        && find_remote_dsr_backend(packet, cx)
}

/// Whether a Service would give a backend to a new connection from outside with the packet's tuple,
/// or answer it while it sleeps. Its frontend is then in `cx.query`.
#[inline(always)]
pub fn is_served(packet: impl AnyPacket, cx: &mut Context) -> bool {
    cx.query.client = Client::External;
    if Services.lookup(&cx.flow.tuple, &mut cx.query) != Decision::Serve {
        return false;
    }

    let frontend = &cx.query.frontend;
    let has_backend = frontend.active | frontend.terminating != 0;
    let is_away = SvcFlags::DRAINING | SvcFlags::ASLEEP;
    let is_answered = (has_backend && !frontend.flags.intersects(is_away))
        || frontend.flags.contains(SvcFlags::ANSWERS_EMPTY);
    if !is_answered || is_left_to_netfilter(cx) {
        return false;
    }
    // Other segments are screened once they have become a SYN.
    !cx.flow.opens || screen_external(packet, cx, Decision::Serve) == Decision::Serve
}

/// Whether a packet from outside that no frontend has taken is for a Service's external address,
/// and for no one else.
#[global]
pub fn is_closed_external_port(cx: &mut Context) -> bool {
    // Neighbors ask for the address by ICMPv6.
    let is_discovery = cx.ip.proto == PROTO_ICMPV6
        && cx.flow.transport == Transport::Portless
        && cx.ip.hops() == ON_LINK_HOPS;
    // Beside another CNI, its service proxy may know a connection that is already open.
    Services.has_frontend(&SvcKey::external_address(cx.ip.dst))
        && !is_discovery
        && !is_left_to_netfilter(cx)
        && (cx.flow.opens || !cx.is_on(ConfigFlags::FOREIGN))
        && !is_pod_ip(&cx.ip.dst)
        && !find_egress(&cx.ip.src, &mut cx.egress)
}

/// Refuses a datagram of the host to a closed port of a cluster IP. Sockets refuse other calls, but
/// no hook sees what a connected UDP socket sends.
#[global]
pub fn refuse_unknown_port(cx: &mut Context) -> Step {
    if !is_service_address(&Services, cx.ip.dst) || !is_host_local(&cx.ip.src) {
        return Ok(());
    }
    report_packet(cx, FlowVerdict::REFUSED, REASON_UNKNOWN_PORT);
    Err(Stop::REFUSE)
}

/// Counts and reports a packet of `len` bytes that gets no backend, and asks for its answer.
#[global]
pub fn refuse(cx: &mut Context, why: Decision, len: u32) -> Step {
    if !matches!(why, Decision::ClosedPort | Decision::UnknownBackend) {
        cx.service = cx.query.frontend.service;
    }

    let reason = match why {
        Decision::ClosedPort => {
            let is_echo = cx.flow.opens && matches!(cx.ip.proto, PROTO_ICMP | PROTO_ICMPV6);
            // The checksum of a fragmented echo request is not known.
            if is_echo && cx.ip.part == Part::Whole {
                return Err(Stop::ECHO);
            }
            REASON_UNKNOWN_PORT
        }
        Decision::UnknownBackend => REASON_UNKNOWN_BACKEND,
        Decision::Wait => return Err(Stop::WAIT),
        Decision::SourceDenied => return Err(Metric::DropSource.into()),
        Decision::NoBackend => {
            add_stat(cx.service, REFUSED, 0);
            // Without an answer, a load balancer tries another node.
            if cx.query.frontend.flags.contains(SvcFlags::REMOTE_ONLY) {
                return Err(Metric::DropNoLocalBackend.into());
            }
            cx.count_by_number(Metric::DropNoBackend as u32, len);
            Metric::DropNoBackend as u32
        }
        _ => return Err(Metric::DropBackendRace.into()),
    };
    report_packet(cx, FlowVerdict::REFUSED, reason);
    Err(Stop::REFUSE)
}

/// Datagrams and repeated SYNs are decided again, so that they leave a backend that was removed.
#[inline(always)]
fn needs_decision(cx: &Context, picks_up: bool) -> Result<bool, Stop> {
    // A SYN is no reply, whatever was guessed about an earlier connection.
    if cx.conn.is_reply() && !(cx.flow.is_syn() && cx.conn.is(CtKind::PLAIN)) {
        return Ok(false);
    }
    // A client with a cookie has completed its handshake, and cannot move.
    if (!cx.flow.opens && !cx.conn.is(CtKind::NONE)) || cx.conn.has(CtEntryFlags::PROXIED) {
        // The daemon has removed the connection's backend.
        return if cx.conn.status.flags.contains(CtStatusFlags::ENDED) {
            Err(Stop::REFUSE)
        } else {
            Ok(false)
        };
    }
    Ok((cx.flow.opens || (picks_up && cx.flow.is_midstream())) && !is_left_to_netfilter(cx))
}

#[global]
fn open_local(packet: impl AnyPacket, cx: &mut Context) -> Step {
    if cx.is_on(ConfigFlags::LOCAL_SERVERS) && has_local_server(&cx.flow.tuple) {
        return Ok(());
    }
    match decide_packet(packet, cx, Client::Local, screen_missing) {
        Decision::Serve => {}
        Decision::Pass => return Ok(()),
        refused => return refuse(cx, refused, packet.len()),
    }
    if !prepare_connection(cx) {
        return Ok(());
    }

    // A pod would drop a packet from its own address.
    if cx.query.backend.addr == cx.ip.src {
        use_node_address(cx);
    }
    track::add(packet, cx, PortPolicy::POD)?;
    note_opened(cx);
    Ok(())
}

/// Whether a decision about a datagram would change nothing: the Service still admits its client,
/// and its flow keeps its backend and row.
#[global]
fn is_settled(cx: &mut Context) -> bool {
    cx.query.client = Client::External;
    let is_served = Services.lookup(&cx.flow.tuple, &mut cx.query) == Decision::Serve;
    // Each datagram renews its client's affinity.
    let frontend = &cx.query.frontend;
    if !is_served || is_sticky(frontend) || frontend.makes_wait() {
        return false;
    }
    recall_backend(cx);
    is_in_place(&Services, &cx.flow.tuple, &mut cx.query)
}

#[global]
fn open_external(packet: impl AnyPacket, cx: &mut Context) -> Step {
    match decide_external(packet, cx) {
        Decision::Serve => connect_external(packet, cx),
        Decision::Pass => Ok(()),
        Decision::Wait if flood::answers_for_pods(cx) => Err(Stop::COOKIE),
        refused => refuse(cx, refused, packet.len()),
    }
}

#[inline(always)]
fn decide_external(packet: impl AnyPacket, cx: &mut Context) -> Decision {
    let screen = |cx: &mut Context, found| screen_external(packet, cx, found);
    decide_packet(packet, cx, Client::External, screen)
}

/// Gives a packet from another host a connection to the chosen backend, unless it has one.
#[inline(always)]
fn connect_external(packet: impl AnyPacket, cx: &mut Context) -> Step {
    if !prepare_connection(cx) {
        // A flood may have only a few tuples.
        if cx.flow.is_syn() {
            flood::note_opening(cx);
        }
        return Ok(());
    }

    // The backend sees the client's address if its replies pass this node anyway.
    if !cx.is_to_pod() && !is_host_local(&cx.query.backend.addr) {
        prepare_remote_backend(packet, cx);
    }
    match cx.screening {
        Screening::Passed => flood::note_opening(cx),
        Screening::Flood => return flood::divert_syn(cx),
        Screening::Cookie => synproxy::prepare_proxied(cx),
    }

    let added = track::add(packet, cx, PortPolicy::EXTERNAL);
    if cx.ip.proto == PROTO_UDP {
        flood::note_datagram(cx, added.is_ok());
    }
    added?;
    note_opened(cx);
    Ok(())
}

/// Prepares a connection to the chosen backend. Returns `false` if the packet already has one.
#[global]
fn prepare_connection(cx: &mut Context) -> bool {
    let row = cx.query.backend.row;
    if cx.query.is_unchanged() {
        // All CPUs of the flow read this cache line, so only a change is written.
        if cx.query.previous.row != row {
            cx.conn.with_row(|it| it.cache = CtCache::of_backend(row));
        }
        return false;
    }
    if is_syn_on_open_connection(cx) {
        return false;
    }
    if !cx.conn.is(CtKind::NONE) {
        leave_backend(cx);
    }

    track::prepare(cx, CtKind::SERVICE, Opener::Source);
    cx.new.extra = CtExtra::of_socket(cx.sender_cookie);
    set_backend(cx);
    classify::destination(cx, Destination::Translated);
    true
}

/// Takes the packet's connection from its flow.
#[inline(always)]
fn leave_backend(cx: &mut Context) {
    // The former backend may not have answered all requests yet.
    let awaits_replies = cx.query.frontend.flags.contains(SvcFlags::MOVES_FLOWS)
        && cx.query.history != History::New
        && cx.conn.is(CtKind::SERVICE);
    if awaits_replies {
        retire_connection(&cx.flow.tuple, &mut cx.conn);
    } else {
        cx.conn.release();
    }
}

/// Gives the prepared connection the query's Service and backend.
#[inline(always)]
fn set_backend(cx: &mut Context) {
    cx.new.cache = CtCache::of_backend(cx.query.backend.row);
    let flags = cx.query.frontend.flags;
    if flags.contains(SvcFlags::LEAST_CONNECTIONS) && cx.ip.proto == PROTO_TCP {
        cx.new.status.flags |= CtStatusFlags::COUNTED;
        admit_backend(&cx.query);
    }

    let entry = &mut cx.conn.entry;
    copy(&mut entry.to.dst, &cx.query.backend.addr);
    entry.to.dst_port = cx.query.backend.port;
    entry.service = cx.query.frontend.service;
    entry.flags = CtEntryFlags::empty();
}

/// Such a SYN may be forged, so the connection keeps its backend. If it is real, the backend
/// challenges it, and the client's RST ends the entry (RFC 5961, 4.2).
#[inline(always)]
fn is_syn_on_open_connection(cx: &Context) -> bool {
    cx.flow.is_syn() && cx.conn.is(CtKind::SERVICE) && cx.conn.status.state >= CtState::ESTABLISHED
}

/// Makes sure that the replies of a backend on another host reach an external client: by direct
/// server return, or else by SNAT.
#[global]
fn prepare_remote_backend(packet: impl AnyPacket, cx: &mut Context) {
    // The node that has sent a cookie must see the replies.
    let may_be_direct = cx.ip.hops() != DSR_HOPS && cx.screening != Screening::Cookie;
    if cx.query.frontend.flags.contains(SvcFlags::DSR) && may_be_direct {
        copy(&mut cx.via, &cx.query.backend.addr);
        if find_via(packet, cx) {
            cx.conn.entry.kind = CtKind::DSR;
            cx.conn.entry.flags = CtEntryFlags::ONE_WAY;
            // The backend's node counts the connection.
            cx.new.status.flags.remove(CtStatusFlags::COUNTED);
            return;
        }
    }

    // A backend outside the cluster sees the same address as from the node's own sockets.
    let is_in_cluster =
        remote_flags(&cx.query.backend.addr).intersects(RemoteFlags::PODS | RemoteFlags::NODE);
    if !is_in_cluster && find_source(packet, cx, Destination::Translated, 0) {
        copy(&mut cx.conn.entry.to.src, &cx.snat_addr);
        cx.conn.entry.flags |= CtEntryFlags::SNAT;
    } else {
        use_node_address(cx);
    }
}

/// Gives the prepared connection the address in the node's Node object as its source.
#[inline(always)]
fn use_node_address(cx: &mut Context) {
    let Some(config) = config() else { return };
    let own = if cx.ip.v4 {
        &config.node_v4
    } else {
        &config.node_v6
    };
    copy(&mut cx.conn.entry.to.src, own);
    cx.conn.entry.flags |= CtEntryFlags::SNAT;
}

#[inline(always)]
fn note_session(cx: &Context) {
    if joins_session(&cx.query) {
        add_to_session(&cx.flow.tuple, &cx.conn.entry, cx.query.frontend.namespace);
    }
}

#[inline(always)]
fn note_opened(cx: &mut Context) {
    note_session(cx);
    // A connection that is picked up was counted before.
    if cx.flow.opens {
        track::note_handshake(cx);
        add_stat(cx.conn.entry.service, FLOW, 0);
        if cx.is_on(ConfigFlags::WATCHED) {
            report_packet(cx, FlowVerdict::FORWARDED, 0);
        }
    }
}

#[global]
fn find_remote_dsr_backend(packet: impl AnyPacket, cx: &mut Context) -> bool {
    let screen = |cx: &mut Context, found| {
        let has_dsr = cx.query.frontend.flags.contains(SvcFlags::DSR);
        if has_dsr && !caller::may_be_known_elsewhere(cx) {
            found
        } else {
            Decision::Pass
        }
    };
    if decide_packet(packet, cx, Client::External, screen) != Decision::Serve {
        return false;
    }

    copy(&mut cx.via, &cx.query.backend.addr);
    !ENDPOINTS.contains(cx.via) && !is_host_local(&cx.via)
}

/// Replaces the flow's destination by the one that its socket has called.
#[global]
fn restore_call(packet: impl AnyPacket, cx: &mut Context) -> bool {
    copy_reversed(&mut cx.socket_tuple, &cx.flow.tuple);
    let is_found = find_called_address(packet, &cx.socket_tuple, &mut cx.flow.tuple);
    // Only sockets reach node ports by loopback. The packet's source is an address of the node too.
    if cx.flow.tuple.dst.is_loopback() {
        copy(&mut cx.flow.tuple.dst, &cx.ip.src);
    }
    is_found
}

/// Whether kube-proxy's rules or one of their flows get the packet (ADR 349).
#[inline(always)]
fn is_left_to_netfilter(cx: &Context) -> bool {
    cx.is_on(ConfigFlags::DRAINING | ConfigFlags::DETACHED | ConfigFlags::INHERITS)
        && is_for_kube_proxy(cx)
}

#[global]
fn is_for_kube_proxy(cx: &Context) -> bool {
    // Egress policies are about the backend, which netfilter would choose after them (ADR 404).
    if cx.src.flags.contains(EndpointFlags::EGRESS_POLICY) {
        return false;
    }
    // While `INHERITED` is incomplete, any open connection may be netfilter's.
    let is_unlisted = cx.is_on(ConfigFlags::JOINING) && !cx.flow.opens;
    // Ingress policies track the flows that a pod opens too.
    let is_untranslated =
        cx.conn.is(CtKind::NONE) || (cx.conn.is(CtKind::PLAIN) && cx.is_from_pod());
    is_untranslated
        && (cx.is_on(ConfigFlags::DRAINING | ConfigFlags::DETACHED)
            || is_unlisted
            || (!cx.flow.is_syn() && renew_inherited(&cx.flow.tuple)))
}
