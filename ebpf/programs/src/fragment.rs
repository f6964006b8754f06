//! Fragments that arrive before the first one of their datagram, which has the ports.
//!
//! They are held in a map. A program cannot create a packet, so the first fragment sends a marked
//! clone of itself to the interface's ingress. The clone sends another one if more fragments are
//! held, is overwritten with a held fragment, and continues as that.

use aya_ebpf::{
    bindings::{__sk_buff, BPF_F_INGRESS, BPF_F_RECOMPUTE_CSUM, BPF_NOEXIST},
    btf_maps::{LruHashMap, PerCpuArray},
    helpers::{bpf_skb_change_tail, bpf_skb_load_bytes, bpf_skb_store_bytes},
    macros::btf_map,
};
use skep_abi::{FRAGMENT_ARRIVED, FragmentKey, FragmentPorts, Metric};
use skep_logic::{ETH_LEN, Frame, Malformed, NatTable as _, Part};

use crate::checked::{TcCode, arguments};
use crate::event::drop_packet;
use crate::maps::FRAGMENTS;
use crate::nat::Flows;
use crate::{DropReason, Skb, TcVerdict, count, endpoint};

/// Fragments that a program holds. A further one evicts the oldest.
const HELD_MAX: usize = 256;
/// Fragments that are held of one datagram. At IPv6's minimum MTU, the largest one has 54.
const HELD_PER_DATAGRAM_MAX: u32 = 64;
/// Bytes of the largest fragment that is held: that of a jumbo frame.
pub(crate) const HELD_LEN_MAX: usize = 9_216;
/// How long a fragment is held, as by the kernel's `ipfrag_time`.
const HELD_NS: u64 = 30_000_000_000;

/// The mark of a clone that releases a fragment. Its last byte is the fragment's number.
const RELEASE: u32 = 0x736b_6600;
const NUMBER: u32 = 0xff;

#[repr(C)]
pub struct HeldKey {
    datagram: FragmentKey,
    /// Position in the order of arrival.
    number: u32,
}

#[repr(C)]
pub struct HeldFragment {
    arrived_ns: u64,
    pub(crate) len: u64,
    /// The packet, from its IP header on.
    pub(crate) bytes: [u8; HELD_LEN_MAX],
}

/// Not pinned: fragments wait only briefly, so a new program starts without them.
#[btf_map]
static HELD_FRAGMENTS: LruHashMap<HeldKey, HeldFragment, HELD_MAX> = LruHashMap::new();
/// Scratch space for a fragment, which does not fit on the stack.
#[btf_map]
pub(crate) static FRAGMENT_COPY: PerCpuArray<HeldFragment, 1> = PerCpuArray::new();

/// Holds or releases fragments. With [`TcVerdict::Next`], the packet may have become another
/// fragment of its datagram, and its headers must be read again.
#[inline(always)]
pub(crate) fn order_fragment(skb: &Skb, frame: &Frame) -> Result<TcVerdict, Malformed> {
    hold_or_release(skb.raw(), frame).decode()
}

/// Whether the packet is a clone that releases a fragment.
#[inline(always)]
pub fn is_release(skb: &Skb) -> bool {
    skb.mark() & !NUMBER == RELEASE
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn hold_or_release(skb: *mut __sk_buff, frame: *const Frame) -> TcCode {
    arguments!(frame or TcCode::Malformed);
    TcCode::encode(order(&Skb::of(skb), frame))
}

#[inline(always)]
fn order(skb: &Skb, frame: &Frame) -> Result<TcVerdict, Malformed> {
    let ip = &frame.ip;
    // The protocol is not part of an IPv6 datagram's identity (RFC 8200, 4.5).
    let proto = if ip.v4 { ip.proto } else { 0 };
    let datagram = FragmentKey { src: ip.src, dst: ip.dst, id: ip.id, proto, by: FRAGMENT_ARRIVED, pad: [0; 2] };
    let key = &mut HeldKey { datagram, number: 0 };
    if is_release(skb) {
        let number = skb.mark() & NUMBER;
        key.number = number + 1;
        request_release(skb, key);
        skb.set_mark(0);
        key.number = number;
        return release(skb, key);
    }
    // Neither a policy nor a translation needs the ports.
    if endpoint(&ip.dst).is_some_and(|pod| pod.flags == 0) {
        return Ok(TcVerdict::Next);
    }
    if ip.part == Part::First {
        let _ = FRAGMENTS.insert(&key.datagram, FragmentPorts::default(), 0);
        request_release(skb, key);
    } else if FRAGMENTS.get_ptr(&key.datagram).is_none() {
        return hold(skb, key);
    }
    Ok(TcVerdict::Next)
}

/// Stores the packet under the first free number.
#[inline(always)]
fn hold(skb: &Skb, key: &mut HeldKey) -> Result<TcVerdict, Malformed> {
    let Some(copy) = FRAGMENT_COPY.get_ptr_mut(0) else { return Ok(TcVerdict::Drop) };
    // SAFETY: the row belongs to this CPU, and no other tc program runs on it until this one has
    // ended.
    let copy = unsafe { &mut *copy };
    (copy.arrived_ns, copy.len) = (Flows.now_ns(), u64::from(skb.len()).wrapping_sub(ETH_LEN as u64));
    // The counter must stay in a register: Linux 6.12 loses track of a `u32` within the key.
    let free = (0..HELD_PER_DATAGRAM_MAX).find(|number| {
        key.number = *number;
        HELD_FRAGMENTS.get_ptr(&*key).is_none()
    });
    let len = copy.checked_len();
    if len == 0 || free.is_none() {
        return Ok(drop_packet(skb, DropReason::Fragment));
    }
    // SAFETY: the context is valid for the whole program, and `bytes` has room for `len` bytes.
    if unsafe { bpf_skb_load_bytes(skb.raw().cast(), ETH_LEN as u32, copy.bytes.as_mut_ptr().cast(), len) } != 0 {
        return Err(Malformed);
    }
    if HELD_FRAGMENTS.insert(&*key, &*copy, BPF_NOEXIST.into()).is_err() {
        return Ok(drop_packet(skb, DropReason::Fragment));
    }
    count(Metric::FragmentHeld, skb.len());
    Ok(TcVerdict::Drop)
}

/// Sends a clone that releases a fragment, if that is held.
#[inline(always)]
fn request_release(skb: &Skb, key: &HeldKey) {
    if HELD_FRAGMENTS.get_ptr(key).is_some() {
        let mark = skb.mark();
        skb.set_mark(RELEASE | key.number);
        // Without memory for a clone, the datagram is lost.
        let _ = skb.0.clone_redirect(skb.ifindex(), BPF_F_INGRESS.into());
        skb.set_mark(mark);
    }
}

/// Overwrites the packet with a held fragment.
#[inline(always)]
fn release(skb: &Skb, key: &HeldKey) -> Result<TcVerdict, Malformed> {
    // SAFETY: the element may be evicted and reused while it is read. Its removal fails then, and
    // the packet is dropped.
    let Some(held) = (unsafe { HELD_FRAGMENTS.get(key) }) else { return Ok(TcVerdict::Drop) };
    let is_expired = Flows.now_ns().saturating_sub(held.arrived_ns) > HELD_NS;
    let len = held.checked_len();
    // SAFETY: the program holds no pointer into the buffer, and `bytes` has at least `len` bytes.
    let is_written = len != 0
        && unsafe {
            let (bytes, flags) = (held.bytes.as_ptr().cast(), BPF_F_RECOMPUTE_CSUM.into());
            bpf_skb_change_tail(skb.raw(), ETH_LEN as u32 + len, 0) == 0
                && bpf_skb_store_bytes(skb.raw().cast(), ETH_LEN as u32, bytes, len, flags) == 0
        };
    if HELD_FRAGMENTS.remove(key).is_err() || is_expired || !is_written {
        return Ok(drop_packet(skb, DropReason::Fragment));
    }
    Ok(TcVerdict::Next)
}

impl HeldFragment {
    /// The length; 0 if it exceeds `bytes`.
    #[inline(always)]
    pub(crate) fn checked_len(&self) -> u32 {
        // Helpers need a length that is neither zero nor too large. The verifier sees that only if
        // the length derives from the register that was compared, which `black_box` ensures.
        let last = self.len.wrapping_sub(1);
        if last < HELD_LEN_MAX as u64 { core::hint::black_box(last) as u32 + 1 } else { 0 }
    }
}

impl Skb {
    #[inline(always)]
    pub(crate) fn mark(&self) -> u32 {
        // SAFETY: the context is valid for the whole program.
        unsafe { (*self.raw()).mark }
    }

    #[inline(always)]
    pub(crate) fn set_mark(&self, mark: u32) {
        // SAFETY: as above.
        unsafe { (*self.raw()).mark = mark };
    }
}
