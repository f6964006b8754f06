//! Socket buffers as packets for `skep-logic`.

use aya_ebpf::{bindings::__sk_buff, helpers::bpf_skb_load_bytes, programs::TcContext};
use skep_abi::Mac;
use skep_logic::{ETH_LEN, Frame, HEADERS_LEN, Malformed, Packet};

use crate::checked::{BoolCode, arguments};
use crate::maps::FRAME;

/// Offset of the transport header after an IPv4 header without options.
const TRANSPORT_V4: usize = ETH_LEN + 20;
/// Offset of the transport header after an IPv6 header without extensions.
const TRANSPORT_V6: usize = ETH_LEN + 40;

/// A socket buffer at a tc hook.
pub struct Skb(pub(crate) TcContext);

impl Packet for Skb {
    #[inline(always)]
    fn read<const N: usize>(&self, offset: usize, into: &mut [u8; N]) -> bool {
        // SAFETY: the buffer is valid for the whole program, and `into` for the `N` bytes that the
        // helper writes.
        unsafe { bpf_skb_load_bytes(self.0.skb.skb.cast(), offset as u32, into.as_mut_ptr().cast(), N as u32) == 0 }
    }

    /// Reads nearly all transport headers without a call.
    #[inline(always)]
    fn peek<const N: usize>(&self, offset: usize) -> Option<[u8; N]> {
        let found = match offset {
            TRANSPORT_V4 => self.in_head::<TRANSPORT_V4, N>(),
            TRANSPORT_V6 => self.in_head::<TRANSPORT_V6, N>(),
            _ => None,
        };
        found.or_else(|| self.load(offset))
    }

    /// Copies words without a call, if they are in the linear part.
    #[inline(always)]
    fn read_start(&self, into: &mut [u8; HEADERS_LEN]) -> bool {
        let (start, to) = (self.0.data(), into.as_mut_ptr());
        if start + HEADERS_LEN > self.0.data_end() {
            return self.read(0, into);
        }
        for at in [0, 8, 16, 24, HEADERS_LEN - 8] {
            // SAFETY: both have these bytes. The verifier allows unaligned access on amd64 and
            // arm64, where `copy_nonoverlapping` would copy single bytes.
            unsafe { to.add(at).cast::<u64>().write_volatile(((start + at) as *const u64).read_volatile()) };
        }
        true
    }
}

/// Reads the headers of a packet. False if it is not IP.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn read_frame(skb: *mut __sk_buff, frame: *mut Frame) -> BoolCode {
    arguments!(mut frame or BoolCode::Malformed);
    BoolCode::encode(frame.read(&Skb::of(skb)))
}

impl Skb {
    /// The packet of a context.
    #[inline(always)]
    pub const fn of(skb: *mut __sk_buff) -> Self {
        Self(TcContext::new(skb))
    }

    /// Bytes at a fixed offset, if they are in the linear part of the buffer.
    #[inline(always)]
    fn in_head<const AT: usize, const N: usize>(&self) -> Option<[u8; N]> {
        let (start, end) = (self.0.data(), self.0.data_end());
        if start + AT + N > end {
            return None;
        }
        // SAFETY: the bytes are within the packet, which the verifier has checked too.
        Some(unsafe { *((start + AT) as *const [u8; N]) })
    }

    /// The context.
    #[inline(always)]
    pub const fn raw(&self) -> *mut __sk_buff {
        self.0.skb.skb
    }

    /// The packet's headers; `None` if it is not IP. They are in a map, to save stack.
    #[inline(always)]
    pub fn frame<'f>(&self) -> Result<Option<&'f Frame>, Malformed> {
        let Some(frame) = FRAME.get_ptr_mut(0) else { return Ok(None) };
        let is_ip = read_frame(self.raw(), frame).decode()?;
        // SAFETY: the row belongs to this CPU, and no other tc program runs on it until this one
        // has ended.
        Ok(if is_ip { Some(unsafe { &*frame }) } else { None })
    }

    /// Decrements the TTL and replaces the MAC addresses. `false` if the TTL has expired; the
    /// packet is unchanged then.
    #[inline(always)]
    pub(crate) fn hop(&self, frame: &Frame, dst: Mac, src: Mac) -> Result<bool, Malformed> {
        let Some(head) = frame.hop(dst, src) else { return Ok(false) };
        self.0.store(0, &head, 0).map_err(|_| Malformed)?;
        Ok(true)
    }

    /// Index of the packet's interface.
    #[inline(always)]
    pub fn ifindex(&self) -> u32 {
        // SAFETY: the context is valid for the whole program.
        unsafe { (*self.0.skb.skb).ifindex }
    }

    /// GSO segment size in bytes; 0 for a single packet.
    #[inline(always)]
    pub(crate) fn segment(&self) -> u32 {
        // SAFETY: the context is valid for the whole program.
        unsafe { (*self.0.skb.skb).gso_size }
    }

    /// Frame length in bytes.
    #[inline(always)]
    pub(crate) fn len(&self) -> u32 {
        self.0.len()
    }
}
