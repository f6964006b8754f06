//! Translation of packets, and masquerading of pods' flows that leave the cluster.

use aya_ebpf::{
    bindings::{__sk_buff, BPF_NOEXIST},
    helpers::{bpf_get_prandom_u32, bpf_ktime_get_coarse_ns},
};
use skep_abi::{
    BackendKey, CONFIG_MASQUERADE, Egress, FRAGMENT_TRANSLATED, FragmentKey, FragmentPorts, Metric, NAT_FORWARD,
    NAT_REVERSE, NatFlow, NatKey, PROTO_TCP,
};
use skep_logic::{
    Added, Existing, Frame, IpHeader, Malformed, NatTable, Opened, Outbound, Part, SnatPorts, TCP_ACK, TCP_SYN,
    changes_connection, current, ends, expel, is_alike, is_held, is_over, note_tcp, open, outbound, read_embedded,
    reserve,
};

use crate::balance::{answered, attempted, count_connection};
use crate::checked::{BoolCode, arguments};
use crate::flow_cache::{invalidate, write_tuple};
use crate::maps::{FRAGMENTS, NAT, TRANSLATION};
use crate::port::{is_nat_port, is_port_used};
use crate::scratch::Translation;
use crate::{DropReason, Field, Skb, TcVerdict, config, link, note_decision};

const EEXIST: i32 = -17;

/// `NAT` in the kernel.
pub struct Flows;

impl NatTable for Flows {
    #[inline(always)]
    fn read(&self, key: &NatKey, into: &mut NatFlow) -> bool {
        // SAFETY: an element may be replaced while it is read. One packet gets a wrong translation
        // then.
        let Some(held) = (unsafe { NAT.get(key) }) else { return false };
        *into = *held;
        true
    }

    #[inline(always)]
    fn has(&self, key: &NatKey, flow: &NatFlow) -> Existing {
        // SAFETY: as above.
        match unsafe { NAT.get(key) } {
            None => Existing::None,
            Some(held) if is_alike(held, flow) => Existing::Same,
            Some(_) => Existing::Other,
        }
    }

    #[inline(always)]
    fn add(&self, key: &NatKey, flow: &NatFlow) -> Added {
        match NAT.insert(key, flow, u64::from(BPF_NOEXIST)) {
            Ok(()) => {
                invalidate(key);
                Added::Yes
            }
            Err(EEXIST) => Added::Taken,
            Err(_) => Added::Full,
        }
    }

    #[inline(always)]
    fn update(&self, key: &NatKey, change: impl FnOnce(&mut NatFlow)) {
        if let Some(flow) = NAT.get_ptr_mut(key) {
            // SAFETY: the pointer is valid for the element. Other CPUs may write to it at the same
            // time, but no field depends on another.
            change(unsafe { &mut *flow });
        }
    }

    #[inline(always)]
    fn remove(&self, key: &NatKey) {
        // If it is gone already, nothing is left to do.
        let _ = NAT.remove(key);
        invalidate(key);
    }

    #[inline(always)]
    fn reserve(&self, key: &NatKey, flow: &NatFlow) -> Added {
        reserve_port(key, flow)
    }

    #[inline(always)]
    fn expel(&self, key: &NatKey, flow: &NatFlow) {
        expel_flow(key, flow);
    }

    #[inline(always)]
    fn now_ns(&self) -> u64 {
        // SAFETY: the helper takes nothing and touches no memory of ours.
        unsafe { bpf_ktime_get_coarse_ns() }
    }

    #[inline(always)]
    fn random(&self) -> u32 {
        // SAFETY: as above.
        unsafe { bpf_get_prandom_u32() }
    }
}

/// Adds a flow's entry for replies, which reserves its port.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn reserve_port(key: *const NatKey, flow: *const NatFlow) -> Added {
    arguments!(key, flow or Added::Full);
    reserve(&Flows, key, flow)
}

/// Removes the flow that has the port of this one, if it is over.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn expel_flow(key: *const NatKey, flow: *const NatFlow) -> i32 {
    arguments!(key, flow or 0);
    expel(&Flows, key, flow);
    0
}

/// Whether a flow that is not over has this entry for replies.
#[unsafe(no_mangle)]
#[inline(never)]
pub(crate) extern "C" fn is_port_held(reply: *const NatKey) -> bool {
    arguments!(reply or false);
    is_held(&Flows, reply, Flows.now_ns())
}

/// SNAT address and ports for flows that leave through an interface; `None` if masquerading is off
/// or the interface has no address of the family.
#[inline(always)]
fn snat_ports(ifindex: u32, v4: bool, egress: Option<&Egress>) -> Option<SnatPorts> {
    let config = config()?;
    let addr = match egress {
        Some(egress) => egress.addr,
        None if config.flags & CONFIG_MASQUERADE != 0 => link(ifindex)?.addr(v4),
        None => return None,
    };
    let snat = SnatPorts { addr, port_min: config.nat_port_min, port_max: config.nat_port_max, keeps_port: false };
    (!addr.is_none()).then_some(snat)
}

/// Reads the packet's fields that are subject to NAT; `None` if there are none.
#[inline(always)]
pub fn read_translation<'a>(skb: &Skb, frame: &Frame, dir: u8) -> Result<Option<&'a mut Translation>, Malformed> {
    let Some(translation) = TRANSLATION.get_ptr_mut(0) else { return Ok(None) };
    let is_some = read_packet(skb.raw(), frame, dir, translation).decode()?;
    // SAFETY: the row belongs to this CPU, and no other program runs on it until this one has
    // ended.
    Ok(if is_some { Some(unsafe { &mut *translation }) } else { None })
}

/// Reads the packet's fields that are subject to NAT. False if there are none.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn read_packet(
    skb: *mut __sk_buff,
    frame: *const Frame,
    dir: u8,
    translation: *mut Translation,
) -> BoolCode {
    arguments!(frame or BoolCode::Malformed);
    arguments!(mut translation or BoolCode::Malformed);
    BoolCode::encode(fill(&Skb::of(skb), &frame.ip, dir, translation))
}

#[inline(always)]
fn fill(skb: &Skb, ip: &IpHeader, dir: u8, translation: &mut Translation) -> Result<bool, Malformed> {
    let key = &mut translation.key;
    (key.src, key.dst, key.proto, key.dir) = (ip.src, ip.dst, ip.proto, dir);
    (translation.is_error, translation.is_later, translation.tcp_flags) = (false, ip.part == Part::Later, 0);
    if translation.is_later {
        translation.opens = false;
        // SAFETY: the value is copied out at once.
        let Some(ports) = (unsafe { FRAGMENTS.get(fragment_key(ip)) }) else { return Ok(false) };
        (key.src_port, key.dst_port) = (ports.src, ports.dst);
        return Ok(true);
    }
    if let Some(ends) = ends(skb, ip)? {
        (key.src_port, key.dst_port) = (ends.src, ends.dst);
        (translation.opens, translation.tcp_flags) = (ends.opens, ends.tcp_flags);
        if ip.part == Part::Whole {
            return Ok(true);
        }
        // Only the first fragment has ports. They are stored for the later ones.
        return Ok(FRAGMENTS.insert(fragment_key(ip), FragmentPorts { src: ends.src, dst: ends.dst }, 0).is_ok());
    }
    let inner = &mut translation.inner;
    if !read_embedded(skb, ip, inner)? {
        return Ok(false);
    }
    (key.src, key.src_port) = (inner.dst, inner.ends.dst);
    (key.dst, key.dst_port) = (inner.src, inner.ends.src);
    key.proto = inner.proto;
    (translation.opens, translation.is_error) = (false, true);
    Ok(true)
}

/// Finds the flow of a packet. False if there is none.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn lookup_flow(translation: *mut Translation) -> bool {
    arguments!(mut translation or false);
    current(&Flows, &translation.key, &mut translation.flow)
}

/// Whether the packet has a flow. It is in `translation` then.
#[inline(always)]
pub fn is_known(translation: &mut Translation) -> bool {
    lookup_flow(translation)
}

/// Whether the packet is a reply. It has no flow in its own direction.
#[inline(always)]
pub fn is_reply(translation: &mut Translation) -> bool {
    if !is_nat_port(translation.key.dst_port) {
        return false;
    }
    translation.key.dir = NAT_REVERSE;
    let answers = if translation.opens { is_port_held(&translation.key) } else { is_known(translation) };
    translation.key.dir = NAT_FORWARD;
    answers
}

/// Creates the flow of a translation.
#[unsafe(no_mangle)]
#[inline(never)]
pub(crate) extern "C" fn create_flow(skb: *mut __sk_buff, translation: *mut Translation) -> Opened {
    arguments!(mut translation or Opened::Full);
    let Translation { key, snat, flow, opens, .. } = translation;
    open(&Flows, key, snat, flow, |flow| is_port_used(skb, key, flow, (*opens).into()))
}

#[inline(always)]
fn fragment_key(ip: &IpHeader) -> FragmentKey {
    FragmentKey { src: ip.src, dst: ip.dst, id: ip.id, proto: ip.proto, by: FRAGMENT_TRANSLATED, pad: [0; 2] }
}

/// Writes the new tuple into a packet, as far as it differs.
#[inline(always)]
pub fn translate(skb: &Skb, frame: &Frame, translation: &Translation) -> Result<(), Malformed> {
    write_translation(skb.raw(), frame, translation).decode()?;
    track(translation);
    Ok(())
}

/// Tracks a packet that opens or closes its connection.
#[inline(always)]
pub fn track(translation: &Translation) {
    if changes_connection(translation.tcp_flags) {
        note_backend(translation, note_packet(translation));
    }
}

/// Updates the TCP state of a flow. Returns the change of its backend's connections.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn note_packet(translation: *const Translation) -> i32 {
    arguments!(translation or 0);
    note_tcp(&Flows, &translation.key, &translation.flow, translation.tcp_flags)
}

/// Updates the state of the backend of a flow to a service. With direct server return, its answers
/// are not seen.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn note_backend(translation: *const Translation, change: i32) -> i32 {
    arguments!(translation or 0);
    let Translation { key, flow, tcp_flags, .. } = translation;
    if flow.service == 0 || key.proto != PROTO_TCP || flow.is_direct != 0 {
        return 0;
    }
    let is_clients = key.dir == NAT_FORWARD;
    let (addr, port) = if is_clients { (&flow.dst, flow.dst_port) } else { (&key.src, key.src_port) };
    let backend = BackendKey::new(flow.service, *addr, port);
    if change != 0 {
        count_connection(&backend, change);
    }
    match tcp_flags & (TCP_SYN | TCP_ACK) {
        TCP_SYN if is_clients => attempted(&backend),
        flags if flags == TCP_SYN | TCP_ACK && !is_clients => answered(&backend),
        _ => {}
    }
    0
}

/// Whether a known flow's connection is closed, so that a SYN is for a new one.
#[unsafe(no_mangle)]
#[inline(never)]
pub(crate) extern "C" fn is_flow_over(translation: *const Translation) -> bool {
    arguments!(translation or false);
    is_over(&Flows, &translation.key, &translation.flow)
}

/// Writes the ends that differ.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn write_translation(skb: *mut __sk_buff, frame: *const Frame, translation: *const Translation) -> BoolCode {
    arguments!(frame, translation or BoolCode::Malformed);
    let Translation { key, flow, .. } = translation;
    let write_ends = || {
        if (flow.dst, flow.dst_port) != (key.dst, key.dst_port) {
            write_end(skb, frame, translation, DESTINATION).decode()?;
        }
        if (flow.src, flow.src_port) != (key.src, key.src_port) {
            write_end(skb, frame, translation, SOURCE).decode()?;
        }
        Ok(())
    };
    BoolCode::encode(write_tuple(&Skb::of(skb), flow).unwrap_or_else(write_ends).map(|()| true))
}

const SOURCE: u32 = 0;
const DESTINATION: u32 = 1;

/// Writes the new source or the new destination into a packet.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn write_end(
    skb: *mut __sk_buff,
    frame: *const Frame,
    translation: *const Translation,
    field: u32,
) -> BoolCode {
    arguments!(frame, translation or BoolCode::Malformed);
    let Translation { key, flow, .. } = translation;
    let (field, old, new) = if field == SOURCE {
        (Field::Source, (key.src, key.src_port), (flow.src, flow.src_port))
    } else {
        (Field::Destination, (key.dst, key.dst_port), (flow.dst, flow.dst_port))
    };
    let (skb, ip) = (Skb::of(skb), &frame.ip);
    let written = if translation.is_error {
        skb.rewrite_error(ip, &translation.inner, field, &new)
    } else if translation.is_later {
        skb.rewrite_address(ip, field, &new.0)
    } else {
        skb.rewrite(ip, field, &old, &new)
    };
    BoolCode::encode(written.map(|()| true))
}

/// SNATs a pod's packet that leaves the cluster to the node's address or its egress IP. A packet on
/// its way to its gateway is unchanged.
#[inline(always)]
pub fn masquerade(skb: &Skb, frame: &Frame, egress: Option<&Egress>) -> Result<TcVerdict, DropReason> {
    if egress.is_some_and(|egress| egress.addr.is_none()) && !skb.is_sent_via() {
        return Err(DropReason::NoGateway);
    }
    let Some(snat) = snat_ports(skb.ifindex(), frame.ip.v4, egress) else { return Ok(TcVerdict::Next) };
    let Some(translation) = read_translation(skb, frame, NAT_FORWARD)? else {
        return Err(DropReason::NatProtocol);
    };
    // The ICMP error is about a packet that the pod cannot have received.
    if translation.key.src != frame.ip.src {
        return Err(DropReason::Malformed);
    }
    let Translation { key, opens, flow, .. } = translation;
    match outbound(&Flows, key, *opens, &snat, flow, |flow| is_port_used(skb.raw(), key, flow, (*opens).into())) {
        Outbound::As(_, _) => {
            note_decision(skb, Metric::MasqueradeForward);
            translate(skb, frame, translation)?;
            Ok(TcVerdict::Next)
        }
        Outbound::Unknown => Ok(TcVerdict::Next),
        Outbound::NoPort => Err(DropReason::NatPorts),
        Outbound::Full => Err(DropReason::TableFull),
    }
}
