//! The flow cache: repeats what a program did to the last packet of an IPv4 TCP or UDP flow,
//! without any table (ADR 319).
//!
//! An entry applies to packets with the same headers that are not larger than the first, so they
//! fit its route. It ends when
//! * the daemon changes a table, which raises row 0 of `GENERATIONS`;
//! * the flow has a SYN, FIN or RST, or gains or loses a NAT entry, which raises the flow's row;
//! * it is [`TTL_JIFFIES`] old. The next packet then sees new routes, and refreshes the flow's
//!   timeouts.
//!
//! Each program has its own cache on each CPU. Drops are never cached.

use aya_ebpf::{
    bindings::{__sk_buff, BPF_F_MARK_MANGLED_0, BPF_F_PSEUDO_HDR},
    helpers::{bpf_jiffies64, bpf_redirect_peer},
};
use skep_abi::{CONFIG_DEBUG, CONFIG_FOLLOWED, Ip, NatFlow, NatKey, PROTO_TCP, PROTO_UDP, size};
use skep_logic::{Malformed, TCP_ACK, TCP_FIN, TCP_RST, TCP_SYN};

use crate::capture::is_captured;
use crate::checked::TcCode;
use crate::kernel::add_to_metric;
use crate::maps::{FLOW_CACHE, FLOW_PORTS, GENERATIONS, TRACE};
use crate::route::redirect_to_neighbour;
use crate::{DropReason, Skb, TcVerdict, config};

/// Entries of a cache.
pub(crate) const SLOTS: usize = 1_024;
/// 32 to 320 ms, by the kernel's `CONFIG_HZ`.
const TTL_JIFFIES: u32 = 32;

/// Bytes up to the end of the transport header.
const UDP_END: usize = 42;
const TCP_END: usize = 54;
const UDP_CHECKSUM: usize = 40;
const TCP_CHECKSUM: usize = 50;

/// Where a program sends a packet.
#[repr(u32)]
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Exit {
    /// On to the host stack or the interface, without any route lookup.
    Next,
    /// In a way that is not cached, for example because the packet did not fit its route.
    Other,
    Pod,
    NeighbourV4,
    NeighbourV6,
    Tunnel,
}

/// The actions of a program on the current packet, besides rewriting it.
#[repr(C)]
#[derive(Clone, Copy)]
pub struct Trace {
    /// The numbers of the counted metrics, one in each byte, the last lowest.
    pub(crate) counted: u64,
    pub(crate) exit: Exit,
    ifindex: u32,
    /// The next hop, or the node at the end of the tunnel.
    via: [u32; 4],
    /// Whether [`send_from_netkit`] has queued a packet on this CPU, which later ones must not
    /// overtake.
    pub(crate) has_backlog: bool,
}

/// The words of a frame that programs read or write, as they are in the packet.
#[repr(C)]
#[derive(Clone, Copy)]
struct Headers {
    macs: [u32; 3],
    /// IPv4's flags, fragment offset, TTL and protocol.
    ttl: u32,
    src: u32,
    dst: u32,
    ports: u32,
}

/// An entry.
#[repr(C)]
pub struct CachedFlow {
    before: Headers,
    /// The packet's interface, the interface that it came in by, and its mark.
    context: [u32; 3],
    generation: u32,
    filled: u32,
    /// The largest packet or segment, in bytes; 0 if the entry is not valid.
    size_max: u32,
    after: Headers,
    trace: Trace,
}

/// Result of [`replay`] if the packet cannot be cached.
const BYPASS: i32 = 8;
/// Result of [`replay`] if the packet has no entry. Its slot and its size are added.
const MISS: i32 = 1 << 30;
const SIZE_BITS: u32 = 16;

/// Treats a packet as the last one of its flow, or else runs `program` and caches the result.
#[inline(always)]
pub fn with_flow_cache(
    skb: &Skb,
    program: impl FnOnce(&Skb) -> Result<TcVerdict, DropReason>,
) -> Result<TcVerdict, DropReason> {
    const NEXT: i32 = TcVerdict::Next as i32;
    const REDIRECT: i32 = TcVerdict::Redirect as i32;
    let miss = match try_entry(skb, 0) {
        NEXT => return Ok(TcVerdict::Next),
        REDIRECT => return Ok(TcVerdict::Redirect),
        ..BYPASS => return Err(DropReason::Malformed),
        miss => miss,
    };
    let verdict = program(skb)?;
    if miss != BYPASS {
        remember(skb.raw(), miss, verdict as i32);
    }
    Ok(verdict)
}

/// Sends a pod's packet to its next hop while the pod's netkit device transmits it, if the entry of
/// `pod_egress` says so. All other packets go on to that program.
///
/// Redirects to a pod are not possible from here. In the tunnel, the packet would be taken for one
/// of the host, because it has not arrived at any interface.
#[inline(always)]
pub fn send_from_netkit(skb: &Skb) -> i32 {
    let Some(trace) = TRACE.get_ptr_mut(0) else { return TcVerdict::Next as i32 };
    // SAFETY: the row belongs to this CPU.
    let has_backlog = unsafe { &mut (*trace).has_backlog };
    match if *has_backlog || is_captured() { BYPASS } else { try_entry(skb, 1) } {
        verdict if verdict == TcVerdict::Redirect as i32 => verdict,
        BYPASS => {
            *has_backlog = true;
            TcVerdict::Next as i32
        }
        _ => TcVerdict::Drop as i32,
    }
}

/// Records where the current packet goes.
#[inline(always)]
pub(crate) fn note_exit(exit: Exit, ifindex: u32, via: [u32; 4]) {
    if let Some(trace) = TRACE.get_ptr_mut(0) {
        // SAFETY: the row belongs to this CPU.
        unsafe { ((*trace).exit, (*trace).ifindex, (*trace).via) = (exit, ifindex, via) };
    }
}

/// Keeps the current packet out of the cache, unless it is redirected by a route afterwards.
#[inline(always)]
pub(crate) fn note_route_lookup() {
    if let Some(trace) = TRACE.get_ptr_mut(0) {
        // SAFETY: the row belongs to this CPU.
        unsafe { (*trace).exit = Exit::Other };
    }
}

/// Ends the entries of all programs and CPUs for packets with this tuple, in both directions.
#[inline(always)]
pub(crate) fn invalidate(key: &NatKey) {
    raise(row(key.src.v4().to_ne() ^ key.dst.v4().to_ne(), key.src_port.to_ne() ^ key.dst_port.to_ne()));
}

#[inline(always)]
fn raise(row: u32) {
    if let Some(generation) = GENERATIONS.get_ptr_mut(row) {
        // SAFETY: the pointer is valid for the row. If two CPUs raise it at once, it still changes.
        unsafe { *generation = (*generation).wrapping_add(1) };
    }
}

/// A flow's row of `GENERATIONS`, by the XOR of its addresses and that of its ports.
#[inline(always)]
fn row(addresses: u32, ports: u32) -> u32 {
    1 + hash(addresses, ports) % (size::GENERATIONS as u32 - 1)
}

/// Fibonacci hashing. A sender who makes flows collide only costs them their entries.
#[inline(always)]
fn hash(a: u32, b: u32) -> u32 {
    ((u64::from(a) << 32 | u64::from(a ^ b)).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 48) as u32
}

/// The start of a frame with an IPv4 header without options, and a whole TCP or UDP header.
struct Head {
    at: usize,
    /// TCP's flags, or [`TCP_ACK`].
    flags: u8,
    transport_len: u32,
}

impl Head {
    /// `None` for other packets, for fragments, and if the headers are not in the linear part.
    #[inline(always)]
    fn of(skb: &Skb) -> Option<Self> {
        let (at, end) = (skb.0.data(), skb.0.data_end());
        if at + UDP_END > end {
            return None;
        }
        let head = Self { at, flags: TCP_ACK, transport_len: 8 };
        let ([ethertype @ .., version, _], [high, low, _, proto]) = (head.bytes(12), head.bytes(20));
        if ethertype != [0x08, 0x00] || version != 0x45 || high & 0x3f != 0 || low != 0 {
            return None;
        }
        if proto == PROTO_UDP {
            return Some(head);
        }
        if proto != PROTO_TCP || at + TCP_END > end {
            return None;
        }
        let [words, flags, ..] = head.bytes(46);
        Some(Self { at, flags, transport_len: u32::from(words >> 4) * 4 })
    }

    #[inline(always)]
    fn bytes(&self, offset: usize) -> [u8; 4] {
        self.word(offset).to_ne_bytes()
    }

    #[inline(always)]
    fn word(&self, offset: usize) -> u32 {
        // SAFETY: `of` has checked the length, and the verifier checks each offset. It allows
        // unaligned loads on amd64 and arm64, where `read_unaligned` would load single bytes.
        unsafe { ((self.at + offset) as *const u32).read_volatile() }
    }

    #[inline(always)]
    fn headers(&self) -> Headers {
        let macs = [self.word(0), self.word(4), self.word(8)];
        Headers { macs, ttl: self.word(20), src: self.word(26), dst: self.word(30), ports: self.word(34) }
    }

    #[inline(always)]
    fn row(&self) -> u32 {
        let ports = self.word(34);
        row(self.word(26) ^ self.word(30), (ports ^ ports >> 16) & 0xffff)
    }

    #[inline(always)]
    fn opens_or_closes(&self) -> bool {
        self.flags & (TCP_SYN | TCP_FIN | TCP_RST | TCP_ACK) != TCP_ACK
    }
}

impl Headers {
    /// Zero if both are equal. One branch is less work for the verifier than seven.
    #[inline(always)]
    fn difference(&self, other: &Self) -> u32 {
        let macs = (self.macs[0] ^ other.macs[0]) | (self.macs[1] ^ other.macs[1]) | (self.macs[2] ^ other.macs[2]);
        macs | (self.ttl ^ other.ttl) | (self.src ^ other.src) | (self.dst ^ other.dst) | (self.ports ^ other.ports)
    }

    /// The one's complement sum of the addresses.
    #[inline(always)]
    fn address_sum(&self) -> u64 {
        fold(u64::from(self.src) + u64::from(self.dst))
    }
}

/// Folds a sum of up to 34 bits into 16 (RFC 1071).
#[inline(always)]
fn fold(sum: u64) -> u64 {
    let step = |sum: u64| (sum & 0xffff) + (sum >> 16);
    step(step(step(sum)))
}

/// As [`replay`]. No packet of a handshake calls a function: where the kernel mitigates speculative
/// returns, a call costs more than all of this.
#[inline(always)]
fn try_entry(skb: &Skb, at_netkit: u32) -> i32 {
    let Some(head) = Head::of(skb) else { return BYPASS };
    if head.opens_or_closes() {
        raise(head.row());
        return BYPASS;
    }
    // Segments may be fragmented where a packet of their size is not, so they have their own entry.
    let (ports, is_gso) = (head.word(34), u32::from(skb.segment() != 0));
    let slot = (hash(head.word(26) ^ head.word(30).rotate_left(16), ports) + is_gso) % SLOTS as u32;
    // Only a flow's second packet touches the entry, which is rarely in the CPU's cache. The first
    // is usually the end of a handshake, for which the client waits.
    // SAFETY: the row belongs to this CPU.
    let last = FLOW_PORTS.get_ptr_mut(0).and_then(|all| unsafe { &mut *all }.get_mut(slot as usize));
    if last.is_some_and(|last| core::mem::replace(last, ports) == ports) {
        replay(skb.raw(), slot, at_netkit)
    } else {
        BYPASS
    }
}

/// Applies a packet's entry, and returns a [`TcCode`]. If there is none, claims the slot for it.
/// `at_netkit` is 1 for [`send_from_netkit`], which claims none.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn replay(raw: *mut __sk_buff, slot: u32, at_netkit: u32) -> i32 {
    let skb = Skb::of(raw);
    let Some(head) = Head::of(&skb) else { return BYPASS };
    let (headers, row) = (head.headers(), head.row());
    // SAFETY: the context is valid for the whole program. The helper takes nothing.
    let (vlan, from, mark, now) =
        unsafe { ((*raw).vlan_present, (*raw).ingress_ifindex, (*raw).mark, bpf_jiffies64()) };
    let is_gso = u32::from(skb.segment() != 0);
    let size = if is_gso == 0 { skb.len() } else { skb.segment() + head.transport_len };
    if vlan != 0 || size >> SIZE_BITS != 0 {
        return BYPASS;
    }
    let context = [skb.ifindex(), if at_netkit == 0 { from } else { skb.ifindex() } | is_gso << 31, mark];
    let (Some(entry), Some(all), Some(own)) = (FLOW_CACHE.get_ptr_mut(slot), GENERATIONS.get(0), GENERATIONS.get(row))
    else {
        return BYPASS;
    };
    // SAFETY: the row belongs to this CPU.
    let (entry, generation) = (unsafe { &mut *entry }, all.wrapping_add(*own) as u32);
    let held = &entry.context;
    let other_context = (held[0] ^ context[0]) | (held[1] ^ context[1]) | (held[2] ^ context[2]);
    if entry.before.difference(&headers) | other_context | (entry.generation ^ generation) == 0
        && size <= entry.size_max
        && (now as u32).wrapping_sub(entry.filled) < TTL_JIFFIES
        && (at_netkit == 0 || matches!(entry.trace.exit, Exit::NeighbourV4 | Exit::NeighbourV6))
    {
        return TcCode::encode(apply(&skb, &head, entry)) as i32;
    }
    if at_netkit != 0 {
        return BYPASS;
    }
    // The generation is that before the program reads any table.
    (entry.before, entry.context, entry.generation) = (headers, context, generation);
    (entry.filled, entry.size_max) = (now as u32, 0);
    MISS | (slot << SIZE_BITS | size) as i32
}

#[inline(always)]
fn apply(skb: &Skb, head: &Head, entry: &CachedFlow) -> Result<TcVerdict, Malformed> {
    if entry.before.difference(&entry.after) != 0 {
        rewrite(skb, head, &entry.before, &entry.after)?;
    }
    let Trace { counted, exit, ifindex, via, .. } = &entry.trace;
    count_again(skb.len(), *counted as u32);
    Ok(match exit {
        Exit::Next | Exit::Other => TcVerdict::Next,
        // SAFETY: the helper takes no pointer.
        Exit::Pod => TcVerdict::of_redirect(unsafe { bpf_redirect_peer(*ifindex, 0) }),
        Exit::NeighbourV4 | Exit::NeighbourV6 => redirect_to_neighbour(*ifindex, *exit == Exit::NeighbourV4, *via),
        Exit::Tunnel => skb.redirect_to_tunnel(&Ip::from_words(*via), config().ok_or(Malformed)?)?,
    })
}

#[inline(always)]
fn count_again(bytes: u32, counted: u32) {
    if let Some(trace) = TRACE.get_ptr_mut(0) {
        // SAFETY: the row belongs to this CPU.
        unsafe { (*trace).counted = counted.into() };
    }
    for row in counted.to_le_bytes().into_iter().take_while(|row| *row != 0) {
        add_to_metric(row.into(), bytes);
    }
}

/// The first 38 bytes of a frame. The addresses are not aligned.
#[repr(C)]
struct Rewritten {
    words: [u32; 6],
    halves: [u16; 7],
}

/// Writes all headers with one call. Only the helper knows whether the transport checksum is
/// partial.
#[inline(always)]
fn rewrite(skb: &Skb, head: &Head, old: &Headers, new: &Headers) -> Result<(), Malformed> {
    const LEN: usize = 38;
    let (old_sum, new_sum) = (old.address_sum(), new.address_sum());
    // RFC 1624, equation 3. Frames are read as little-endian words.
    let removed = u64::from(!head.word(24) & 0xffff) + (old_sum ^ 0xffff) + u64::from(!old.ttl);
    let checksum = !fold(removed + new_sum + u64::from(new.ttl)) as u16;
    let Headers { macs: [a, b, c], ttl, src, dst, ports } = *new;
    let (low, high) = (|word: u32| word as u16, |word: u32| (word >> 16) as u16);
    let frame = Rewritten {
        words: [a, b, c, head.word(12), head.word(16), ttl],
        halves: [checksum, low(src), high(src), low(dst), high(dst), low(ports), high(ports)],
    };
    // SAFETY: the struct has no padding in its first `LEN` bytes.
    skb.0.store(0, unsafe { &*(&raw const frame).cast::<[u8; LEN]>() }, 0).map_err(|_| Malformed)?;
    // In UDP, zero means that there is no checksum, and must stay.
    let is_udp = ttl.to_ne_bytes()[3] == PROTO_UDP;
    let (at, flags) = if is_udp { (UDP_CHECKSUM, u64::from(BPF_F_MARK_MANGLED_0)) } else { (TCP_CHECKSUM, 0) };
    if old_sum != new_sum {
        skb.0.l4_csum_replace(at, old_sum, new_sum, flags | u64::from(BPF_F_PSEUDO_HDR) | 4).map_err(|_| Malformed)?;
    }
    if old.ports != ports {
        skb.0.l4_csum_replace(at, old.ports.into(), ports.into(), flags | 4).map_err(|_| Malformed)?;
    }
    Ok(())
}

/// Writes a flow's whole tuple at once, with three calls where one end takes eight. `None` for
/// packets that the cache does not handle either.
#[inline(always)]
pub(crate) fn write_tuple(skb: &Skb, flow: &NatFlow) -> Option<Result<(), Malformed>> {
    let head = Head::of(skb)?;
    let (old, ports) = (head.headers(), flow.src_port.to_ne() | flow.dst_port.to_ne() << 16);
    Some(rewrite(skb, &head, &old, &Headers { src: flow.src.v4().to_ne(), dst: flow.dst.v4().to_ne(), ports, ..old }))
}

/// Completes the entry that [`replay`] has claimed, if the program's result can be repeated.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn remember(raw: *mut __sk_buff, miss: i32, verdict: i32) -> i32 {
    let (slot, size) = ((miss as u32 >> SIZE_BITS) % SLOTS as u32, miss as u32 % (1 << SIZE_BITS));
    // Debug lines and traces are wanted for each packet.
    if config().is_none_or(|config| config.flags & (CONFIG_DEBUG | CONFIG_FOLLOWED) != 0) {
        return 0;
    }
    let (Some(entry), Some(trace)) = (FLOW_CACHE.get_ptr_mut(slot), TRACE.get(0)) else { return 0 };
    // SAFETY: the row belongs to this CPU, and the context is valid for the whole program.
    let (entry, mark) = unsafe { (&mut *entry, (*raw).mark) };
    let expected = if trace.exit == Exit::Next { TcVerdict::Next } else { TcVerdict::Redirect };
    if trace.exit == Exit::Other || verdict != expected as i32 || mark != entry.context[2] || trace.counted >> 32 != 0 {
        return 0;
    }
    // A rejected packet has become a reset or an ICMP error.
    if let Some(head) = Head::of(&Skb::of(raw)).filter(|head| !head.opens_or_closes()) {
        (entry.after, entry.trace, entry.size_max) = (head.headers(), *trace, size);
    }
    0
}
