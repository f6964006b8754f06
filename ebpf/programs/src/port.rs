//! Port ownership (ADR 222). NAT shares the node's ports with frontends and with the host's
//! sockets, and a client's ports with its direct flows to the backend.

use aya_ebpf::{
    bindings::{__sk_buff, BPF_F_CURRENT_NETNS},
    helpers::{bpf_sk_lookup_udp, bpf_sk_release},
};
use skep_abi::{Be16, EP_EXPOSED, Ip, NAT_FORWARD, NAT_REVERSE, NatFlow, NatKey, PROTO_TCP, PROTO_UDP};
use skep_logic::{Frame, Malformed, Opened, Part, SnatPorts, Tables as _, ends, lookup};

use crate::checked::{TcCode, arguments};
use crate::event::drop_packet;
use crate::maps::ENDPOINTS;
use crate::nat::{create_flow, is_known, is_port_held, read_translation, translate};
use crate::opener::{TCP_LISTEN, socket_state};
use crate::{DropReason, Kernel, Skb, TcVerdict, config, endpoint, is_of_stack};

/// The node's network namespace, for [`socket_state`].
const NODE_NETNS: u32 = 0;

/// Whether NAT allocates from a range that contains this port.
#[inline(always)]
pub(crate) fn is_nat_port(port: Be16) -> bool {
    config().is_some_and(|config| port.get() >= config.nat_port_min && port.get() <= config.nat_port_max)
}

/// Whether the source port that a new flow tries has an owner outside `NAT`.
#[unsafe(no_mangle)]
#[inline(never)]
pub(crate) extern "C" fn is_port_used(
    skb: *mut __sk_buff,
    key: *const NatKey,
    flow: *const NatFlow,
    opens: u32,
) -> bool {
    arguments!(key, flow or true);
    if flow.src != key.src || is_of_stack(&flow.src) {
        return is_frontend(key.proto, flow) || has_host_socket(skb, key.proto, flow);
    }
    if key.proto != PROTO_TCP || flow.ifindex == 0 || flow.is_direct != 0 {
        return false;
    }
    let netns = match endpoint(&flow.dst) {
        Some(backend) if backend.netns != 0 => backend.netns,
        _ if Kernel::at_link().is_node_address(&flow.dst) => NODE_NETNS,
        // The backend's sockets are out of reach, so the client's port is assumed to be in use.
        _ => return flow.src_port == key.src_port,
    };
    // The socket of a connection whose flow was evicted is that connection's own.
    opens != 0 && is_connected(skb, netns, flow)
}

/// Whether the backend has a TCP connection with the flow's tuple.
#[inline(never)]
fn is_connected(skb: *mut __sk_buff, netns: u32, flow: &NatFlow) -> bool {
    let ports = flow.dst_port.to_ne() << 16 | flow.src_port.to_ne();
    let state = if flow.src.is_v4() {
        socket_state(skb, netns, &mut [flow.src.v4().to_ne(), flow.dst.v4().to_ne(), ports])
    } else {
        let ([a, b, c, d], [e, f, g, h]) = (flow.src.words(), flow.dst.words());
        socket_state(skb, netns, &mut [a, b, c, d, e, f, g, h, ports])
    };
    state != 0 && state != TCP_LISTEN
}

/// Sets [`EP_EXPOSED`] if the backend is a local pod.
#[inline(always)]
pub(crate) fn mark_exposed(backend: &Ip) {
    let Some(endpoint) = ENDPOINTS.get_ptr_mut(backend) else { return };
    // SAFETY: the pointer is valid for the map's element. If the daemon replaces the element
    // meanwhile, the next flow sets the flag again.
    unsafe {
        if (*endpoint).flags & EP_EXPOSED == 0 {
            (*endpoint).flags |= EP_EXPOSED;
        }
    }
}

/// Whether the flow's source is a host port, a node port or an external address of a service.
#[inline(never)]
fn is_frontend(proto: u8, flow: &NatFlow) -> bool {
    lookup(&Kernel::at_link(), flow.src, flow.src_port, proto).is_some()
}

/// Whether a socket of the host would get the flow's replies.
#[inline(never)]
fn has_host_socket(skb: *mut __sk_buff, proto: u8, flow: &NatFlow) -> bool {
    let ports = flow.src_port.to_ne() << 16 | flow.dst_port.to_ne();
    if flow.src.is_v4() {
        has_socket(skb, proto, [flow.dst.v4().to_ne(), flow.src.v4().to_ne(), ports])
    } else {
        let ([a, b, c, d], [e, f, g, h]) = (flow.dst.words(), flow.src.words());
        has_socket(skb, proto, [a, b, c, d, e, f, g, h, ports])
    }
}

/// Whether a socket of the host gets packets with this `bpf_sock_tuple`.
#[inline(always)]
fn has_socket<const WORDS: usize>(skb: *mut __sk_buff, proto: u8, mut tuple: [u32; WORDS]) -> bool {
    if proto != PROTO_UDP {
        return proto == PROTO_TCP && socket_state(skb, NODE_NETNS, &mut tuple) != 0;
    }
    let len = size_of::<[u32; WORDS]>() as u32;
    // SAFETY: the context is valid for the whole program, and the tuple has the length of its
    // family. The socket is released at once.
    unsafe {
        let socket = bpf_sk_lookup_udp(skb.cast(), tuple.as_mut_ptr().cast(), len, BPF_F_CURRENT_NETNS as u64, 0);
        if socket.is_null() {
            return false;
        }
        bpf_sk_release(socket.cast());
    }
    true
}

/// [`avoid_collision`] for a packet that leaves with the node's address. Only the host's own
/// packets from a port in the NAT range can collide.
#[inline(always)]
pub fn avoid_host_collision(skb: &Skb, frame: &Frame) -> Result<TcVerdict, Malformed> {
    let is_local = skb.is_from_host();
    if is_local && (frame.ip.part == Part::Later || ends(skb, &frame.ip)?.is_some_and(|ends| is_nat_port(ends.src))) {
        avoid_collision(skb, frame)
    } else {
        Ok(TcVerdict::Next)
    }
}

/// Gives an untranslated flow another source port if its replies would be taken for those of a
/// translated flow. `frame` stays valid, because no address changes.
#[inline(always)]
pub(crate) fn avoid_collision(skb: &Skb, frame: &Frame) -> Result<TcVerdict, Malformed> {
    remap_port(skb.raw(), frame).decode()
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn remap_port(skb: *mut __sk_buff, frame: *const Frame) -> TcCode {
    arguments!(frame or TcCode::Malformed);
    TcCode::encode(remap(&Skb::of(skb), frame))
}

#[inline(always)]
fn remap(skb: &Skb, frame: &Frame) -> Result<TcVerdict, Malformed> {
    let Some(translation) = read_translation(skb, frame, NAT_FORWARD)? else { return Ok(TcVerdict::Next) };
    if !is_known(translation) {
        let Some(config) = config() else { return Ok(TcVerdict::Next) };
        let (key, flow) = (&translation.key, &mut translation.flow);
        if !translation.opens || !collides(key) {
            return Ok(TcVerdict::Next);
        }
        (flow.dst, flow.dst_port) = (key.dst, key.dst_port);
        (flow.service, flow.row, flow.ifindex, flow.is_direct) = (0, 0, 0, 0);
        let (port_min, port_max) = (config.nat_port_min, config.nat_port_max);
        translation.snat = SnatPorts { addr: key.src, port_min, port_max, keeps_port: false };
        match create_flow(skb.raw(), translation) {
            Opened::Yes => {}
            Opened::NoPort => return Ok(drop_packet(skb, DropReason::NatPorts)),
            Opened::Full => return Ok(drop_packet(skb, DropReason::TableFull)),
        }
    }
    if translation.flow.service == 0 {
        translate(skb, frame, translation)?;
    }
    Ok(TcVerdict::Next)
}

/// Whether a translated flow gets the replies to this tuple. Not inlined, to save stack.
#[inline(never)]
fn collides(key: &NatKey) -> bool {
    let NatKey { src, dst, src_port, dst_port, .. } = *key;
    is_port_held(&NatKey { src: dst, dst: src, src_port: dst_port, dst_port: src_port, dir: NAT_REVERSE, ..*key })
}
