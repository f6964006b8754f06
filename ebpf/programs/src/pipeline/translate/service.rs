//! Per-packet load balancing, for traffic that no socket hook has translated: from outside, and
//! from pods whose sockets the hooks do not see or leave alone.

mod sleep;

use aya_ebpf::btf_maps::lpm_trie::Key;
use skep_abi::{
    Be16, ConfigFlags, CtCache, CtEntryFlags, CtKind, CtStatusFlags, CtTransport, FlowVerdict,
    Metric, PROTO_ICMP, PROTO_ICMPV6, PROTO_TCP, PROTO_UDP, REASON_UNKNOWN_BACKEND,
    REASON_UNKNOWN_PORT, RemoteFlags, SCOPE_EXTERNAL, Source, SvcFlags, SvcKey, TcProgram,
};
use skep_global::global;
use skep_logic::{
    Cause, Part, Previous, Selection, Transport, find, find_internal, flow_hash, hashed_port,
    is_certain, is_hashed, is_in_place, is_service_address, pick, target_port,
};

pub use self::sleep::connect_for_host;
use crate::context::Context;
use crate::kernel::fib::ANY_LEN;
use crate::kernel::skb::Skb;
use crate::kernel::socket::{NODE_NETNS, socket_state};
use crate::maps::{SOURCES, SVC, SealedMap as _, config};
use crate::observe::event::report_packet;
use crate::observe::stats::{FLOW, REFUSED, add_stat};
use crate::pipeline::{classify, route, track};
use crate::rare::answer::{echo, reject};
use crate::rare::wait::hand_over;
use crate::step::Step;
use crate::table::address::{
    find_egress, find_interface, is_of_stack, is_pods, is_secondary, remote_flags,
};
use crate::table::inherited::is_inherited;
use crate::table::service::Services;

/// The flags of a node port whose backends depend on the client.
const SPLIT_NODE_PORT: SvcFlags = SvcFlags::NODE_PORT.union(SvcFlags::TWO_SCOPES);

/// Result of [`find_service`] and [`pick_backend`].
#[repr(u32)]
#[derive(Clone, Copy, PartialEq, Eq)]
enum Lookup {
    /// The packet is not for a service, or its connection keeps its backend.
    Unchanged,
    /// `cx.picked` has the result.
    Found,
    /// The same, but the packet has come from an external interface to a cluster IP.
    Internal,
    /// The service IP does not expose this port.
    OtherPort,
    /// The client is not in `loadBalancerSourceRanges`.
    SourceDenied,
    /// The service has no backend for this client.
    NoBackend,
    /// Every attempt raced with an update.
    Raced,
    /// The connection is not tracked, and its backend cannot be determined.
    UnknownBackend,
    /// The packet waits for the service to wake.
    Waits,
}

/// Gives a packet for a Service a connection to a backend, or refuses it. Datagrams and repeated
/// SYNs keep their backend while the Service lists it.
#[inline(always)]
pub fn balance(skb: Skb, cx: &mut Context) -> Step {
    // A SYN is no reply, whatever was guessed about an earlier connection.
    if cx.conn.is_reply() && !(cx.flow.is_syn() && cx.conn.is(CtKind::PLAIN)) {
        return Ok(());
    }
    if !cx.flow.opens && !cx.conn.is(CtKind::NONE) {
        return if !cx.conn.status.flags.contains(CtStatusFlags::ENDED) {
            Ok(())
        } else {
            reject(skb, cx, Cause::PORT)
        };
    }
    if cx.flow.opens || (cx.flow.is_midstream() && (cx.is_inbound() || cx.remote.is_empty())) {
        connect_to_backend(skb, cx)
    } else if cx.flow.transport == Transport::Error && cx.is_inbound() {
        forward_error(skb, cx)
    } else {
        Ok(())
    }
}

#[global]
fn connect_to_backend(skb: Skb, cx: &mut Context) -> Step {
    if is_left_to_netfilter(cx) {
        return Ok(());
    }
    let mut found = find_service(cx);
    if found != Lookup::Unchanged && cx.is_inbound() {
        found = admit_inbound(skb, cx, found);
    }
    if found == Lookup::Found && cx.picked.frontend.flags.contains(SvcFlags::SLEEPS) {
        found = sleep::admit_to_sleeper(skb, cx);
    }
    if found == Lookup::Found {
        found = pick_backend(skb, cx);
    }
    match found {
        Lookup::Unchanged => return Ok(()),
        Lookup::Found => {}
        _ => return refuse(skb, cx, found),
    }
    if !cx.conn.is(CtKind::NONE) {
        cx.conn.release();
    }
    prepare_connection(skb, cx);
    track::add(skb, cx)?;
    if cx.flow.opens {
        track::note_handshake(cx);
        add_stat(cx.conn.entry.service, FLOW, 0);
        if cx.is_on(ConfigFlags::WATCHED) {
            report_packet(cx, FlowVerdict::FORWARDED, 0);
        }
    }
    Ok(())
}

/// Whether kube-proxy's rules or one of their flows get the packet (ADR 349).
#[inline(always)]
fn is_left_to_netfilter(cx: &Context) -> bool {
    cx.is_on(ConfigFlags::DRAINING | ConfigFlags::INHERITS) && is_for_kube_proxy(cx)
}

#[global]
fn is_for_kube_proxy(cx: &Context) -> bool {
    let is_unlisted = cx.is_on(ConfigFlags::JOINING) && !cx.flow.opens;
    cx.conn.is(CtKind::NONE)
        && (cx.is_on(ConfigFlags::DRAINING)
            || is_unlisted
            || (!cx.flow.is_syn() && is_inherited(&cx.flow.tuple)))
}

/// Adjusts the result of [`find_service`] for a packet that is not from a local pod.
#[global]
fn admit_inbound(skb: Skb, cx: &mut Context, found: Lookup) -> Lookup {
    if cx.hook == TcProgram::HostIngress && is_secondary(skb.ifindex()) {
        // Containers inside a pod with `hostNetwork` are behind a bridge of the host (ADR 298).
        let is_served = found == Lookup::Internal
            && find_interface(skb.ifindex(), &mut cx.interface)
            && cx.interface.has_containers != 0;
        return if is_served {
            Lookup::Found
        } else {
            Lookup::Unchanged
        };
    }
    let flags = cx.picked.frontend.flags;
    let tuple = &cx.flow.tuple;
    match found {
        Lookup::Internal => Lookup::Unchanged,
        Lookup::Found if !cx.conn.is(CtKind::NONE) => found,
        // The policies of the pod's node have not seen the backend.
        Lookup::Found if !cx.flow.opens && is_pods(&tuple.src) => Lookup::UnknownBackend,
        Lookup::Found
            if flags.contains(SvcFlags::EXTERNAL_IP)
                && is_of_stack(&tuple.dst)
                && socket_state(skb, NODE_NETNS, tuple) != 0 =>
        {
            Lookup::Unchanged
        }
        _ => found,
    }
}

#[global]
fn refuse(skb: Skb, cx: &mut Context, why: Lookup) -> Step {
    if !matches!(why, Lookup::OtherPort | Lookup::UnknownBackend) {
        cx.service = cx.picked.frontend.service;
    }
    let reason = match why {
        // The checksum of a fragmented echo request is not known.
        Lookup::OtherPort
            if cx.flow.opens
                && cx.ip.part == Part::Whole
                && matches!(cx.ip.proto, PROTO_ICMP | PROTO_ICMPV6) =>
        {
            return echo(skb, cx);
        }
        Lookup::OtherPort => REASON_UNKNOWN_PORT,
        Lookup::UnknownBackend => REASON_UNKNOWN_BACKEND,
        Lookup::Waits => return hand_over(skb, cx),
        Lookup::SourceDenied => return Err(Metric::DropSource.into()),
        Lookup::NoBackend => {
            add_stat(cx.service, REFUSED, 0);
            // Without an answer, a load balancer tries another node.
            if cx.picked.frontend.flags.contains(SvcFlags::REMOTE_ONLY) {
                return Err(Metric::DropNoLocalBackend.into());
            }
            cx.count(skb, Metric::DropNoBackend);
            Metric::DropNoBackend as u32
        }
        _ => return Err(Metric::DropBackendRace.into()),
    };
    report_packet(cx, FlowVerdict::REFUSED, reason);
    reject(skb, cx, Cause::PORT)
}

/// Refuses a packet from outside for a closed port of a Service's external address. The host stack
/// would send it back to the router, which has routed the address to this node.
#[global]
pub fn refuse_transit(skb: Skb, cx: &mut Context) -> Step {
    // Neighbours ask for the address by ICMPv6.
    let is_discovery = cx.ip.proto == PROTO_ICMPV6
        && cx.flow.transport == Transport::Portless
        && cx.ip.hops() == 255;
    let loops = SVC.contains(SvcKey::external_address(cx.ip.dst))
        && !is_discovery
        && !is_left_to_netfilter(cx)
        && (cx.flow.opens || !cx.is_on(ConfigFlags::FOREIGN))
        && !is_pods(&cx.ip.dst)
        && !find_egress(&cx.ip.src, &mut cx.egress)
        && cx
            .route
            .ask(skb.ifindex(), &cx.ip.src, &cx.ip.dst, ANY_LEN)
            .find(skb, &cx.ip.dst, 0)
        && (cx.route.fib.ifindex == skb.ifindex()
            || !(is_secondary(skb.ifindex()) || route::has_own_route(skb, cx)));
    if loops {
        refuse(skb, cx, Lookup::OtherPort)
    } else {
        Ok(())
    }
}

/// A router's error about a connection with direct server return may arrive at any node.
#[global]
fn forward_error(skb: Skb, cx: &mut Context) -> Step {
    if find_service(cx) != Lookup::Found
        || !cx.picked.frontend.flags.contains(SvcFlags::DSR)
        || pick_backend(skb, cx) != Lookup::Found
    {
        return Ok(());
    }
    cx.conn.entry.to.dst = cx.picked.backend.addr;
    classify::destination(cx, true);
    if cx.is_to_pod() || is_of_stack(&cx.picked.backend.addr) {
        classify::destination(cx, false);
        return Ok(());
    }
    route::route_unchanged(skb, cx)
}

#[global]
fn find_service(cx: &mut Context) -> Lookup {
    let tuple = &cx.flow.tuple;
    let services = Services {
        is_inside: !cx.is_inbound(),
        ..Services::OUTSIDE
    };
    cx.frontend = SvcKey {
        addr: tuple.dst,
        port: tuple.dst_port,
        proto: tuple.proto,
        scope: SCOPE_EXTERNAL,
    };
    // If another CNI manages the pod network, another service proxy may know the connection.
    let may_be_known_elsewhere = !cx.flow.opens && cx.is_on(ConfigFlags::FOREIGN);
    let frontend = &mut cx.picked.frontend;
    if !find(&services, &mut cx.frontend, frontend) {
        let is_refused = !may_be_known_elsewhere && is_service_address(&services, tuple.dst);
        if !is_refused && matches!(cx.conn.entry.kind, CtKind::SERVICE | CtKind::DSR) {
            cx.conn.release();
        }
        return if is_refused {
            Lookup::OtherPort
        } else {
            Lookup::Unchanged
        };
    }
    if services.is_inside {
        return Lookup::Found;
    }
    // A pod is inside the cluster, also if its own node has not translated the node port.
    if frontend.flags.contains(SPLIT_NODE_PORT)
        && is_pods(&tuple.src)
        && !find_internal(&services, &mut cx.frontend, frontend)
    {
        return Lookup::Raced;
    }
    if may_be_known_elsewhere && !is_hashed(frontend, false) {
        return Lookup::Unchanged;
    }
    if !frontend
        .flags
        .intersects(SvcFlags::NODE_PORT | SvcFlags::EXTERNAL)
    {
        return Lookup::Internal;
    }
    let client = || {
        Key::new(
            Source::BITS,
            Source {
                service: frontend.service,
                addr: tuple.src,
            },
        )
    };
    if !frontend.flags.contains(SvcFlags::SOURCES) || SOURCES.get(&client()).is_some() {
        Lookup::Found
    } else {
        Lookup::SourceDenied
    }
}

/// The backend of the packet's connection, if that is to the service in `cx.picked`.
#[inline(always)]
fn previous(cx: &Context) -> Previous {
    let entry = &cx.conn.entry;
    let known = !cx.conn.is(CtKind::NONE) && entry.service == cx.picked.frontend.service;
    let row = if known {
        cx.conn.with_row(|row| row.cache.backend())
    } else {
        0
    };
    let port = if cx.frontend.port == cx.flow.tuple.dst_port {
        entry.to.dst_port
    } else {
        Be16::new(0)
    };
    Previous {
        known,
        is_of_other_socket: false,
        addr: entry.to.dst,
        port,
        row,
    }
}

/// The socket of a pod's datagram, in the form of [`CtTransport::socket`]; 0 for other packets.
#[inline(always)]
fn sending_socket(skb: Skb, cx: &Context) -> u32 {
    let is_datagram = cx.ip.proto == PROTO_UDP && cx.is_from_pod();
    let cookie = if is_datagram {
        skb.socket_cookie(cx.flow.tuple.src_port)
    } else {
        0
    };
    cookie as u32
}

/// Records the socket of a tracked flow, and returns whether it replaces another (ADR 363).
#[inline(always)]
fn note_socket(skb: Skb, cx: &Context) -> bool {
    let socket = sending_socket(skb, cx);
    let replace = |last: &mut u32| *last != socket && core::mem::replace(last, socket) != 0;
    socket != 0
        && cx.conn.is(CtKind::SERVICE)
        && cx.conn.with_row(|row| replace(row.transport.socket_mut()))
}

/// Whether the Service still admits the packet's client, and lists its backend in the same row.
#[global]
pub fn is_backend_listed(cx: &mut Context) -> bool {
    find_service(cx) == Lookup::Found
        && is_in_place(&Services::OUTSIDE, &cx.picked.frontend, &previous(cx))
}

#[global]
fn pick_backend(skb: Skb, cx: &mut Context) -> Lookup {
    let last = Previous {
        is_of_other_socket: note_socket(skb, cx),
        ..previous(cx)
    };
    let tuple = &cx.flow.tuple;
    let frontend = &cx.picked.frontend;
    let mut services = Services::OUTSIDE;
    if is_hashed(frontend, !cx.is_inbound()) {
        services.hash = flow_hash(
            &cx.frontend,
            &tuple.src,
            hashed_port(frontend, tuple.src_port),
        )
        .into();
    }
    if !cx.flow.opens && !is_certain(&services, frontend, &tuple.src) {
        return Lookup::UnknownBackend;
    }
    let selection = pick(&services, &cx.frontend, &mut cx.picked, &tuple.src, last);
    cx.picked.backend.port = target_port(&cx.frontend, tuple.dst_port, &cx.picked.backend);
    let backend = &cx.picked.backend;
    let to = &cx.conn.entry.to;
    match selection {
        Selection::Backend
            if last.known && to.dst == backend.addr && to.dst_port == backend.port =>
        {
            if last.row != cx.picked.row {
                cx.conn
                    .with_row(|row| row.cache = CtCache::of_backend(cx.picked.row));
            }
            Lookup::Unchanged
        }
        Selection::Backend => Lookup::Found,
        Selection::NoBackend => Lookup::NoBackend,
        Selection::Raced | Selection::NotService => Lookup::Raced,
    }
}

/// The backend sees the client's address if its replies pass this node anyway. A pod's connection
/// to itself gets the node's address.
#[global]
fn prepare_connection(skb: Skb, cx: &mut Context) {
    track::prepare(skb, cx, CtKind::SERVICE.0, false);
    cx.new.transport = CtTransport::of_socket(sending_socket(skb, cx));
    let entry = &mut cx.conn.entry;
    let backend = &cx.picked.backend;
    let flags = cx.picked.frontend.flags;
    (entry.to.dst, entry.to.dst_port, entry.service) =
        (backend.addr, backend.port, backend.service);
    cx.new.cache = CtCache::of_backend(cx.picked.row);
    classify::destination(cx, true);
    let addr = &cx.picked.backend.addr;
    let sees_client = if cx.is_inbound() {
        cx.is_to_pod() || is_of_stack(addr)
    } else {
        *addr != cx.ip.src
    };
    if !sees_client
        && cx.is_inbound()
        && flags.contains(SvcFlags::DSR)
        && route::can_route_unchanged(skb, cx)
    {
        (cx.conn.entry.kind, cx.conn.entry.flags) = (CtKind::DSR, CtEntryFlags::ONE_WAY);
        return;
    }
    if flags.contains(SvcFlags::LEAST_CONNECTIONS) && cx.ip.proto == PROTO_TCP {
        cx.new.status.flags |= CtStatusFlags::COUNTED;
    }
    if !sees_client {
        choose_source(skb, cx);
    }
    if flags.contains(SvcFlags::SLEEPS) {
        cx.conn.entry.flags |= CtEntryFlags::SLEEPS;
    }
}

/// A backend outside the cluster sees the same address as from the node's own sockets.
#[inline(always)]
fn choose_source(skb: Skb, cx: &mut Context) {
    let (Some(config), backend) = (config(), &cx.picked.backend.addr) else {
        return;
    };
    let is_external = cx.is_inbound()
        && !remote_flags(backend).intersects(RemoteFlags::PODS | RemoteFlags::NODE)
        && route::find_source(skb, cx, 0);
    let own = if cx.ip.v4 {
        &config.node_v4
    } else {
        &config.node_v6
    };
    if !is_external {
        cx.egress.addr = *own;
    }
    (cx.conn.entry.to.src, cx.conn.entry.flags) = (cx.egress.addr, CtEntryFlags::SNAT);
}
