//! Fragments IPv4 packets that exceed the MTU of a tunnel over IPv6. The kernel fragments an outer
//! IPv4 packet, but drops an outer IPv6 packet (ADR 84).
//!
//! The payload is copied to a map. The packet is then overwritten with each fragment in turn, and a
//! clone of it is sent. The last fragment is the packet itself.

use aya_ebpf::{
    bindings::{__sk_buff, bpf_adj_room_mode::BPF_ADJ_ROOM_NET},
    helpers::{bpf_csum_diff, bpf_skb_change_tail, bpf_skb_load_bytes, bpf_skb_store_bytes},
};
use skep_abi::{PROTO_TCP, PROTO_UDP};
use skep_logic::{ETH_LEN, Frame, Malformed, Packet as _, Part};

use crate::Skb;
use crate::checked::{BoolCode, arguments};
use crate::fragment::{FRAGMENT_COPY, HELD_LEN_MAX};

/// Payload bytes of a fragment. With any IPv4 header, that fits the smallest tunnel. The verifier
/// needs a constant to see that a fragment lies within the copy.
const PIECE_LEN: u32 = 1_024;
/// Bytes that `bpf_csum_diff` takes at once.
const CHUNK_LEN: usize = 512;
/// The frame length that fits a tunnel over any IPv6 link.
const FRAME_LEN_FITTING: u32 = 1_280 - 70 + ETH_LEN as u32;
/// More than the bytes before the transport header.
const HEADERS_LEN_MAX: i32 = 80;

// Offsets of fields of the IPv4 header in a frame.
const TOTAL_LEN: usize = ETH_LEN + 2;
const FRAGMENT: usize = ETH_LEN + 6;
const CHECKSUM: usize = ETH_LEN + 10;
const MORE_FRAGMENTS: u16 = 0x2000;
const FRAGMENT_OFFSET: u16 = 0x1fff;

impl Skb {
    /// Whether [`Skb::split_for_tunnel`] can fragment the packet. It cannot segment a GSO packet.
    #[inline(always)]
    pub(crate) fn is_splittable(&self) -> bool {
        self.segment() == 0 && self.len() <= (ETH_LEN + HELD_LEN_MAX) as u32
    }

    /// Fragments a packet on the tunnel device, if necessary and allowed. Sends all fragments but
    /// the last, which the packet becomes.
    #[inline(always)]
    pub fn split_for_tunnel(&self) -> Result<(), Malformed> {
        if self.len() > FRAME_LEN_FITTING
            && self.is_splittable()
            && self.exceeded_device_mtu(self.ifindex()).is_some()
            && self.tunnel_origin().is_some_and(|(_, node)| !node.is_v4())
            && let Some(frame) = self.frame()?
            && !frame.ip.unfragmented
        {
            split_packet(self.raw(), frame).decode()?;
        }
        Ok(())
    }
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn split_packet(skb: *mut __sk_buff, frame: *const Frame) -> BoolCode {
    arguments!(frame or BoolCode::Malformed);
    BoolCode::encode(split(&Skb::of(skb), frame).map(|()| true))
}

#[inline(always)]
fn split(skb: &Skb, frame: &Frame) -> Result<(), Malformed> {
    // Each clone runs this program, which may overwrite `frame`. It is too short to use the copy.
    let l4 = frame.ip.l4 as u32;
    let (end, fragment) = (ETH_LEN as u32 + u32::from(field(skb, TOTAL_LEN)?), field(skb, FRAGMENT)?);
    let len = end.wrapping_sub(l4);
    if end > skb.len() || end <= l4 || u32::from(fragment & FRAGMENT_OFFSET) * 8 + len > u32::from(u16::MAX) {
        return Err(Malformed);
    }
    copy_payload(skb.raw(), l4, len).decode()?;
    if frame.ip.part == Part::Whole {
        finish_checksum(skb.raw(), l4, len, frame.ip.proto.into()).decode()?;
    }
    for piece in 0..HELD_LEN_MAX as u32 / PIECE_LEN {
        let at = piece * PIECE_LEN;
        let is_last = len - at <= PIECE_LEN;
        let fragment = (fragment + (at / 8) as u16) | if is_last { 0 } else { MORE_FRAGMENTS };
        become_fragment(skb.raw(), l4, at, (len - at).min(PIECE_LEN), fragment.into()).decode()?;
        if is_last {
            break;
        }
        // Without memory for a clone, the datagram is lost.
        let _ = skb.0.clone_redirect(skb.ifindex(), 0);
    }
    Ok(())
}

/// Copies the `len` bytes after the IP header, and pads them with zeros to whole chunks.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn copy_payload(skb: *mut __sk_buff, l4: u32, len: u32) -> BoolCode {
    let Some(copy) = FRAGMENT_COPY.get_ptr_mut(0) else { return BoolCode::Malformed };
    // SAFETY: the row belongs to this CPU and this program.
    let copy = unsafe { &mut *copy };
    copy.len = u64::from(len).next_multiple_of(CHUNK_LEN as u64);
    let padded = copy.checked_len();
    // SAFETY: the program holds no pointer into the buffer, and `bytes` has room for the length.
    let is_copied = padded != 0
        && unsafe {
            bpf_skb_change_tail(skb, l4 + padded, 0) == 0
                && bpf_skb_load_bytes(skb.cast(), l4, copy.bytes.as_mut_ptr().cast(), padded) == 0
        };
    if is_copied { BoolCode::True } else { BoolCode::Malformed }
}

/// Computes the copy's transport checksum, if the sender has left that to a device, as virtual
/// interfaces do. The tunnel would compute it over one fragment.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn finish_checksum(skb: *mut __sk_buff, l4: u32, len: u32, proto: u32) -> BoolCode {
    BoolCode::encode(finish(&Skb::of(skb), l4 as usize, len as usize, proto as u8).map(|()| true))
}

#[inline(always)]
fn finish(skb: &Skb, l4: usize, len: usize, proto: u8) -> Result<(), Malformed> {
    let at = if proto == PROTO_TCP { 16 } else { 6 };
    // The helper leaves a partial checksum unchanged, unless the pseudo-header has changed.
    let before = field(skb, l4 + at)?;
    skb.0.l4_csum_replace(l4 + at, 0, 1, 2).map_err(|_| Malformed)?;
    if field(skb, l4 + at)? != before {
        return Ok(());
    }
    if !matches!(proto, PROTO_TCP | PROTO_UDP) {
        return Err(Malformed);
    }
    // The kernel forgets a partial checksum when the bytes at which it starts are removed. IP
    // options would be removed with them, so they are saved.
    let options = skb.load::<40>(ETH_LEN + 20).ok_or(Malformed)?;
    skb.0.adjust_room(-HEADERS_LEN_MAX, BPF_ADJ_ROOM_NET, 0).map_err(|_| Malformed)?;
    skb.0.adjust_room(HEADERS_LEN_MAX, BPF_ADJ_ROOM_NET, 0).map_err(|_| Malformed)?;
    skb.0.store(ETH_LEN + 20, &options, 0).map_err(|_| Malformed)?;

    // SAFETY: the row belongs to this CPU and this program.
    let bytes = unsafe { &mut (*FRAGMENT_COPY.get_ptr_mut(0).ok_or(Malformed)?).bytes };
    // The checksum field holds the sum of the pseudo-header.
    let mut sum = 0;
    for chunk in bytes.as_chunks_mut::<CHUNK_LEN>().0.iter_mut().take(len.div_ceil(CHUNK_LEN)) {
        // SAFETY: the helper reads the chunk, and nothing from the null pointer.
        sum =
            unsafe { bpf_csum_diff(core::ptr::null_mut(), 0, chunk.as_mut_ptr().cast(), CHUNK_LEN as u32, sum) } as u32;
    }
    let sum = (sum & 0xffff) + (sum >> 16);
    let checksum = !((sum + (sum >> 16)) as u16);
    // For UDP, 0 means that there is no checksum.
    let checksum = if checksum == 0 { u16::MAX } else { checksum }.to_ne_bytes();
    if proto == PROTO_TCP {
        [bytes[16], bytes[17]] = checksum;
    } else {
        [bytes[6], bytes[7]] = checksum;
    }
    Ok(())
}

/// Replaces the packet's payload by `len` bytes of the copy. Every fragment keeps all IP options.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn become_fragment(skb: *mut __sk_buff, l4: u32, at: u32, len: u32, fragment: u32) -> BoolCode {
    let Some(copy) = FRAGMENT_COPY.get_ptr(0) else { return BoolCode::Malformed };
    // The verifier must see the bounds on the registers that the helper gets.
    let (at, last) = core::hint::black_box((u64::from(at), u64::from(len.wrapping_sub(1))));
    let len = last % u64::from(PIECE_LEN) + 1;
    if at > HELD_LEN_MAX as u64 - u64::from(PIECE_LEN) {
        return BoolCode::Malformed;
    }
    // The kernel does not cut a packet before its transport header, which `finish` may have moved.
    // The receiver ignores the padding.
    let padded = (len as u32).max(HEADERS_LEN_MAX as u32);
    // SAFETY: the program holds no pointer into the buffer, and the bytes lie within the copy.
    let is_stored = unsafe {
        let bytes = (&raw const (*copy).bytes).cast::<u8>().add(at as usize);
        bpf_skb_store_bytes(skb.cast(), l4, bytes.cast(), len as u32, 0) == 0
            && bpf_skb_change_tail(skb, l4 + padded, 0) == 0
    };
    let skb = Skb::of(skb);
    let is_written = is_stored
        && set_field(&skb, TOTAL_LEN, (l4 + len as u32 - ETH_LEN as u32) as u16).is_ok()
        && set_field(&skb, FRAGMENT, fragment as u16).is_ok();
    if is_written { BoolCode::True } else { BoolCode::Malformed }
}

#[inline(always)]
fn field(skb: &Skb, at: usize) -> Result<u16, Malformed> {
    skb.load::<2>(at).map(u16::from_be_bytes).ok_or(Malformed)
}

/// Writes a field of the IPv4 header, and updates its checksum.
#[inline(always)]
fn set_field(skb: &Skb, at: usize, value: u16) -> Result<(), Malformed> {
    let (old, new) = (field(skb, at)?.to_be(), value.to_be());
    skb.0.l3_csum_replace(CHECKSUM, old.into(), new.into(), 2).map_err(|_| Malformed)?;
    skb.0.store(at, &new, 0).map_err(|_| Malformed)
}
