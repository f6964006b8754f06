//! Per-packet load balancing, for traffic that no socket hook has translated: from outside, and
//! from pods whose sockets the hooks do not see or leave alone.

use aya_ebpf::{bindings::__sk_buff, btf_maps::lpm_trie::Key};
use skep_abi::{
    CONFIG_FOREIGN, FLOW_FORWARDED, FlowEvent, Ip, Metric, NAT_ENDED, NAT_FORWARD, PROTO_ICMP, PROTO_ICMPV6, PROTO_TCP,
    REASON_UNKNOWN_BACKEND, REASON_UNKNOWN_PORT, REMOTE_TUNNEL, SCOPE_EXTERNAL, SVC_DSR, SVC_EXTERNAL,
    SVC_LEAST_CONNECTIONS, SVC_NODE_PORT, SVC_REMOTE_ONLY, SVC_SOURCES, SVC_TWO_SCOPES, Source, Svc, SvcKey,
};
use skep_logic::{
    Frame, Malformed, Opened, Part, Previous, Selected, Selection, find, find_internal, flow_hash, forget, hashed_port,
    is_certain, is_hashed, is_service_address, pick,
};

use crate::checked::{TcCode, arguments};
use crate::event::{drop_for, drop_packet, report};
use crate::maps::{NAT, SOURCES};
use crate::nat::{Flows, create_flow, is_flow_over, is_known, is_reply, read_translation, track, translate};
use crate::port::mark_exposed;
use crate::scratch::Translation;
use crate::stats::{FLOW, REFUSED, add_stat};
use crate::{
    DropReason, Kernel, Skb, TcVerdict, config, count, endpoint, is_of_stack, is_pods, is_watched, note_decision,
    note_refusal, remote,
};

/// Sentinel MTU: nothing listens on the packet's port.
const NO_PORT: u16 = 0;

/// The TTL that marks a packet as forwarded for direct server return. No other node forwards it
/// again, even if their tables differ (ADR 277).
const DSR_HOPS: u8 = 255;

/// The flags of a node port whose backends depend on the client.
const SPLIT_NODE_PORT: u32 = SVC_NODE_PORT | SVC_TWO_SCOPES;

/// Result of [`serve`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Served {
    /// The packet was translated and goes to a backend.
    Translated,
    /// The packet is not for a service and is unchanged.
    NotService,
    /// The packet was answered, dropped or forwarded.
    Done(TcVerdict),
}

/// A `Result<Served, Malformed>` as the result of a global function.
#[repr(i32)]
enum ServedCode {
    Malformed = TcCode::Malformed as i32,
    Next = TcCode::Next as i32,
    Drop = TcCode::Drop as i32,
    Redirect = TcCode::Redirect as i32,
    Translated,
    NotService,
}

/// Result of [`find_service`] and [`pick_backend`].
#[repr(u32)]
#[derive(Clone, Copy, PartialEq, Eq)]
enum Lookup {
    /// The packet is not for a service.
    NotService,
    /// The flow keeps its backend.
    KnownFlow,
    /// The flow is new, and a backend is chosen.
    NewFlow,
    /// The service IP does not expose this port.
    OtherPort,
    /// The client is not in `loadBalancerSourceRanges`.
    SourceDenied,
    /// All backends are on other nodes, and the traffic policy is `Local`.
    RemoteOnly,
    /// The service has no backend.
    NoBackend,
    /// Every attempt raced with an update.
    Raced,
    /// The flow was evicted, and its backend cannot be determined.
    UnknownBackend,
}

/// Translates a packet for a service.
#[inline(always)]
pub fn serve(skb: &Skb, frame: &Frame, inside: bool) -> Result<Served, Malformed> {
    match serve_packet(skb.raw(), frame, inside.into()) {
        ServedCode::Malformed => Err(Malformed),
        ServedCode::Next => Ok(Served::Done(TcVerdict::Next)),
        ServedCode::Drop => Ok(Served::Done(TcVerdict::Drop)),
        ServedCode::Redirect => Ok(Served::Done(TcVerdict::Redirect)),
        ServedCode::Translated => Ok(Served::Translated),
        ServedCode::NotService => Ok(Served::NotService),
    }
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn serve_packet(skb: *mut __sk_buff, frame: *const Frame, inside: u32) -> ServedCode {
    arguments!(frame or ServedCode::Malformed);
    match dispatch(&Skb::of(skb), frame, inside != 0) {
        Err(Malformed) => ServedCode::Malformed,
        Ok(Served::Done(TcVerdict::Next)) => ServedCode::Next,
        Ok(Served::Done(TcVerdict::Drop)) => ServedCode::Drop,
        Ok(Served::Done(TcVerdict::Redirect)) => ServedCode::Redirect,
        Ok(Served::Translated) => ServedCode::Translated,
        Ok(Served::NotService) => ServedCode::NotService,
    }
}

#[inline(always)]
fn dispatch(skb: &Skb, frame: &Frame, inside: bool) -> Result<Served, Malformed> {
    let Some(translation) = read_translation(skb, frame, NAT_FORWARD)? else { return Ok(Served::NotService) };
    translation.known = is_known(translation);
    // A connection from outside whose flow was evicted may find its backend again.
    let is_midstream = !inside && !translation.known && translation.is_midstream();
    if !translation.opens && !is_midstream {
        return match translation.known && translation.flow.service != 0 {
            true if translation.flow.row == NAT_ENDED => skb.reject(frame, NO_PORT, inside).map(Served::Done),
            true => forward(skb, frame, translation, inside),
            false if !inside && translation.is_error && is_for_remote_backend(frame, translation) => {
                forward_unchanged(skb.raw(), frame, translation).decode().map(Served::Done)
            }
            false => Ok(Served::NotService),
        };
    }
    let mut found = find_service(translation, inside.into());
    // A flow may have got its port before the service did. It keeps its replies.
    if found != Lookup::NotService && !inside && !translation.known && is_reply(translation) {
        return Ok(Served::NotService);
    }
    if found == Lookup::NewFlow {
        // A client that reuses its ports must not keep their first backends forever.
        let is_over = translation.known && translation.key.proto == PROTO_TCP && is_flow_over(translation);
        found = pick_backend(translation, inside.into(), is_over.into());
    }
    match found {
        Lookup::KnownFlow => {
            update_row(translation);
            forward(skb, frame, translation, inside)
        }
        Lookup::NewFlow if !set_backend(skb, frame, translation, inside) => Ok(Served::NotService),
        Lookup::NewFlow => match create_flow(skb.raw(), translation) {
            Opened::Yes => {
                if translation.opens {
                    note_flow(translation);
                }
                forward(skb, frame, translation, inside)
            }
            Opened::NoPort => Ok(Served::Done(drop_packet(skb, DropReason::NatPorts))),
            Opened::Full => Ok(Served::Done(drop_packet(skb, DropReason::TableFull))),
        },
        Lookup::OtherPort if is_whole_echo(frame) => skb.echo(frame, inside).map(Served::Done),
        Lookup::OtherPort | Lookup::UnknownBackend => {
            note_refusal(skb, if found == Lookup::OtherPort { REASON_UNKNOWN_PORT } else { REASON_UNKNOWN_BACKEND }, 0);
            skb.reject(frame, NO_PORT, inside).map(Served::Done)
        }
        Lookup::SourceDenied => {
            Ok(Served::Done(drop_for(skb, DropReason::Source, translation.picked.frontend.service)))
        }
        Lookup::RemoteOnly => {
            let service = translation.picked.frontend.service;
            add_stat(service, REFUSED, 0);
            Ok(Served::Done(drop_for(skb, DropReason::NoLocalBackend, service)))
        }
        Lookup::NoBackend => {
            let service = translation.picked.frontend.service;
            count(Metric::DropNoBackend, skb.len());
            add_stat(service, REFUSED, 0);
            note_refusal(skb, Metric::DropNoBackend as u32, service);
            skb.reject(frame, NO_PORT, inside).map(Served::Done)
        }
        Lookup::Raced => Ok(Served::Done(drop_for(skb, DropReason::BackendRace, translation.picked.frontend.service))),
        Lookup::NotService => Ok(Served::NotService),
    }
}

/// Counts a new flow of a service, and reports it.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn note_flow(translation: *const Translation) -> i32 {
    arguments!(translation or 0);
    let Translation { key, flow, .. } = translation;
    add_stat(flow.service, FLOW, 0);
    if !is_watched() {
        return 0;
    }
    report(&mut FlowEvent {
        src: key.src,
        dst: flow.dst,
        service: flow.service,
        src_port: key.src_port,
        dst_port: flow.dst_port,
        service_port: key.dst_port,
        proto: key.proto,
        verdict: FLOW_FORWARDED,
        ..FlowEvent::default()
    })
}

/// Whether it is an echo request that can be answered here. For a fragmented one, the checksum over
/// all fragments is not known.
#[inline(always)]
fn is_whole_echo(frame: &Frame) -> bool {
    let ip = &frame.ip;
    ip.part == Part::Whole && (ip.proto == PROTO_ICMP || ip.proto == PROTO_ICMPV6)
}

#[inline(always)]
fn forward(skb: &Skb, frame: &Frame, translation: &Translation, inside: bool) -> Result<Served, Malformed> {
    // The client must see its own packet in the error, from an address that it knows, so this comes
    // before the translation.
    if !inside && let Some(mtu) = exceeded_tunnel_mtu(skb, frame, &translation.flow.dst) {
        return skb.reject(frame, mtu, false).map(Served::Done);
    }
    if translation.flow.is_direct != 0 {
        return forward_unchanged(skb.raw(), frame, translation).decode().map(Served::Done);
    }
    translate(skb, frame, translation)?;
    count(if inside { Metric::ServiceForward } else { Metric::NodePortForward }, skb.len());
    Ok(Served::Translated)
}

/// Whether an ICMP error is about a flow with direct server return whose backend is on another
/// node. The backend is in `translation` then. A router's error may arrive at any node.
#[inline(always)]
fn is_for_remote_backend(frame: &Frame, translation: &mut Translation) -> bool {
    let is_found = translation.key.dst == frame.ip.dst
        && find_service(translation, 0) == Lookup::NewFlow
        && translation.picked.frontend.flags & SVC_DSR != 0
        && pick_backend(translation, 0, 0) == Lookup::NewFlow;
    translation.flow.dst = translation.picked.backend.addr;
    is_found && !is_here(&translation.flow.dst)
}

/// Direct server return: the backend's node chooses the same backend, by the Maglev table.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn forward_unchanged(skb: *mut __sk_buff, frame: *const Frame, translation: *const Translation) -> TcCode {
    arguments!(frame, translation or TcCode::Malformed);
    let skb = Skb::of(skb);
    // No answer is seen, so the flow stays half-open, and soon makes room for others.
    track(translation);
    // Many routers send errors with the TTL that marks other packets, so errors keep theirs.
    let is_marked = frame.ip.hops == DSR_HOPS && !translation.is_error;
    let sent = if is_marked { Ok(TcVerdict::Next) } else { skb.send_via(frame, &translation.flow.dst) };
    TcCode::encode(match sent {
        Ok(TcVerdict::Next) => Ok(drop_packet(&skb, DropReason::NoRoute)),
        sent => {
            note_decision(&skb, Metric::DsrForward);
            if translation.is_error {
                sent
            } else {
                sent.and_then(|verdict| skb.set_hops(frame, DSR_HOPS).map(|()| verdict))
            }
        }
    })
}

/// Finds the service of a packet and writes it to `translation`.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn find_service(translation: *mut Translation, inside: u32) -> Lookup {
    arguments!(mut translation or Lookup::NotService);
    let inside = inside != 0;
    let kernel = if inside { Kernel::at_pod() } else { Kernel::at_link() };
    let (addr, port, proto) = (translation.key.dst, translation.key.dst_port, translation.key.proto);
    translation.service = SvcKey { addr, port, proto, scope: SCOPE_EXTERNAL };
    // If another CNI manages the pod network, another service proxy may know the connection.
    let may_be_known_elsewhere =
        !translation.opens && config().is_some_and(|config| config.flags & CONFIG_FOREIGN != 0);
    if !find(&kernel, &mut translation.service, &mut translation.picked.frontend) {
        return if !may_be_known_elsewhere && is_service_address(&kernel, addr) {
            Lookup::OtherPort
        } else {
            Lookup::NotService
        };
    }
    // A pod of another node is inside the cluster too. Its node translates all but our node ports.
    if !inside
        && translation.picked.frontend.flags & SPLIT_NODE_PORT == SPLIT_NODE_PORT
        && is_pods(&translation.key.src)
    {
        find_internal(&kernel, &mut translation.service, &mut translation.picked.frontend);
    }
    let frontend = &translation.picked.frontend;
    if may_be_known_elsewhere && !is_hashed(frontend, false) {
        return Lookup::NotService;
    }
    if inside {
        return Lookup::NewFlow;
    }
    if frontend.flags & (SVC_NODE_PORT | SVC_EXTERNAL) == 0 {
        return Lookup::NotService;
    }
    if may_use(frontend, &translation.key.src) { Lookup::NewFlow } else { Lookup::SourceDenied }
}

/// Chooses a backend of the service. Datagrams of a known flow keep their backend while the service
/// lists it, and so do SYNs, unless the connection `is_over`.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn pick_backend(translation: *mut Translation, inside: u32, is_over: u32) -> Lookup {
    arguments!(mut translation or Lookup::NotService);
    let Translation { key, flow, service, picked, opens, .. } = translation;
    let frontend = &picked.frontend;
    let known = translation.known && flow.service == frontend.service;
    let last = Previous { known: known && is_over == 0, addr: flow.dst, port: flow.dst_port, row: flow.row };
    let mut kernel = Kernel::at_link();
    if is_hashed(frontend, inside != 0) {
        kernel.hash = Some(flow_hash(service, &key.src, hashed_port(frontend, key.src_port)));
    }
    if !*opens && !is_certain(&kernel, frontend, &key.src) {
        return Lookup::UnknownBackend;
    }
    match pick(&kernel, service, picked, &key.src, last) {
        Selection::Backend if known && flow.dst == picked.backend.addr && flow.dst_port == picked.backend.port => {
            Lookup::KnownFlow
        }
        Selection::Backend => Lookup::NewFlow,
        Selection::NoBackend if picked.frontend.flags & SVC_REMOTE_ONLY != 0 => Lookup::RemoteOnly,
        Selection::NoBackend => Lookup::NoBackend,
        Selection::Raced => Lookup::Raced,
        Selection::NotService => Lookup::NotService,
    }
}

/// Whether a client outside may use a service.
#[inline(always)]
fn may_use(frontend: &Svc, client: &Ip) -> bool {
    frontend.flags & SVC_SOURCES == 0
        || SOURCES.get(&Key::new(Source::BITS, Source { service: frontend.service, addr: *client })).is_some()
}

/// Updates the row of a flow's backend.
#[inline(always)]
fn update_row(translation: &Translation) {
    if translation.flow.row != translation.picked.row
        && let Some(flow) = NAT.get_ptr_mut(&translation.key)
    {
        // SAFETY: the pointer is valid for the element, and one aligned word is written.
        unsafe { (*flow).row = translation.picked.row };
    }
}

/// Sets the chosen backend. The client IP is preserved if replies pass this node anyway, because
/// the backend or the client is local. Hairpin connections get the node's address.
#[inline(always)]
fn set_backend(skb: &Skb, frame: &Frame, translation: &mut Translation, inside: bool) -> bool {
    let Some(config) = config() else { return false };
    let Translation { key, flow, picked: Selected { backend, row, frontend, .. }, known, snat, .. } = translation;
    if *known {
        forget(&Flows, key, flow);
    }
    (flow.dst, flow.dst_port) = (backend.addr, backend.port);
    (flow.service, flow.row) = (backend.service, *row);
    flow.has_count = (frontend.flags & SVC_LEAST_CONNECTIONS != 0).into();
    flow.ifindex = if inside { 0 } else { skb.ifindex() };
    (snat.port_min, snat.port_max) = (config.nat_port_min, config.nat_port_max);
    let sees_client = if inside { backend.addr != key.src } else { is_here(&backend.addr) };
    let is_direct = !sees_client
        && !inside
        && frontend.flags & SVC_DSR != 0
        && frame.ip.hops != DSR_HOPS
        && skb.reaches_via(&backend.addr);
    flow.is_direct = is_direct.into();
    // Direct flows of local pods are not checked for collisions.
    snat.keeps_port = sees_client && !inside;
    if snat.keeps_port {
        mark_exposed(&backend.addr);
    }
    if sees_client || is_direct {
        snat.addr = key.src;
        return true;
    }
    snat.addr = if key.dst.is_v4() { config.node_v4 } else { config.node_v6 };
    if !inside {
        skb.select_source(&backend.addr, &mut snat.addr);
    }
    true
}

/// The tunnel's MTU, if the packet goes through the tunnel and exceeds it.
#[inline(always)]
fn exceeded_tunnel_mtu(skb: &Skb, frame: &Frame, dst: &Ip) -> Option<u16> {
    let config = config().filter(|config| config.overlay != 0)?;
    let remote = remote(dst).filter(|remote| remote.flags & REMOTE_TUNNEL != 0)?;
    if remote.node.is_none() { None } else { skb.exceeded_tunnel_mtu(frame, &remote.node, config) }
}

/// Whether an address is on this node: that of a pod, or the node's own.
#[inline(always)]
pub fn is_here(addr: &Ip) -> bool {
    endpoint(addr).is_some() || is_of_stack(addr)
}
