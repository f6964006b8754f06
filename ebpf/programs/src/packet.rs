//! Socket buffers as packets for `skep-logic`.

use aya_ebpf::{bindings::__sk_buff, helpers::bpf_skb_load_bytes, programs::TcContext};
use skep_abi::Mac;
use skep_logic::{ETH_LEN, Frame, HEADERS_LEN, Malformed, Packet};

use crate::checked::{MALFORMED, arguments, code, verdict};
use crate::maps::FRAME;

/// Verdict: the next program on the link decides, and after the last one the stack.
pub const NEXT: i32 = -1;
/// Verdict: the packet is dropped.
pub const DROP: i32 = 2;

/// Offset of the transport header after an IPv4 header without options.
const TRANSPORT_V4: usize = ETH_LEN + 20;
/// Offset of the transport header after an IPv6 header without extensions.
const TRANSPORT_V6: usize = ETH_LEN + 40;

/// Headers that begin later are not accessed in place.
const OFFSET_MAX: usize = 255;

/// The bytes at an offset of the packet's linear part, which is from `data` to `end`.
#[inline(always)]
pub(crate) fn in_place<const N: usize>(data: usize, end: usize, offset: usize) -> Option<*mut [u8; N]> {
    if offset > OFFSET_MAX {
        return None;
    }
    let at = data + offset;
    (at + N <= end).then_some(at as *mut [u8; N])
}

/// Copies headers between a packet and a map in words. The compiler would take them byte by byte.
///
/// # Safety
/// Both are valid, and neither is on the stack: there, the verifier demands alignment.
#[inline(always)]
pub(crate) unsafe fn copy_words<const N: usize>(from: *const [u8; N], to: *mut [u8; N]) {
    const { assert!(N % 2 == 0) };
    // SAFETY: all offsets are below `N`.
    unsafe {
        for word in 0..N / 8 {
            to.cast::<u64>().add(word).write_volatile(from.cast::<u64>().add(word).read_volatile());
        }
        for half in N / 8 * 4..N / 2 {
            to.cast::<u16>().add(half).write_volatile(from.cast::<u16>().add(half).read_volatile());
        }
    }
}

/// A socket buffer at a tc hook.
pub struct Skb(pub(crate) TcContext);

impl Packet for Skb {
    #[inline(always)]
    fn read<const N: usize>(&self, offset: usize, into: &mut [u8; N]) -> bool {
        // SAFETY: the buffer is valid for the whole program, and `into` for the `N` bytes that the
        // helper writes.
        unsafe { bpf_skb_load_bytes(self.0.skb.skb.cast(), offset as u32, into.as_mut_ptr().cast(), N as u32) == 0 }
    }

    #[inline(always)]
    fn read_headers(&self, into: &mut [u8; HEADERS_LEN]) -> bool {
        let Some(head) = in_place(self.0.data(), self.0.data_end(), 0) else { return self.read(0, into) };
        // SAFETY: the bytes are within the packet, and frames are in a map.
        unsafe { copy_words(head, into) };
        true
    }

    /// Reads nearly all transport headers without a call.
    #[inline(always)]
    fn peek<const N: usize>(&self, offset: usize) -> Option<[u8; N]> {
        let found = match offset {
            TRANSPORT_V4 => self.in_head(TRANSPORT_V4),
            TRANSPORT_V6 => self.in_head(TRANSPORT_V6),
            _ => None,
        };
        found.or_else(|| self.load(offset))
    }
}

/// Reads the headers of a packet: 1, or 0 if it is not IP.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn read_frame(skb: *mut __sk_buff, frame: *mut Frame) -> i32 {
    arguments!(mut frame or MALFORMED);
    code(frame.read(&Skb::of(skb)).map(i32::from))
}

impl Skb {
    /// The packet of a context.
    #[inline(always)]
    pub const fn of(skb: *mut __sk_buff) -> Self {
        Self(TcContext::new(skb))
    }

    /// Bytes at a fixed offset, if they are in the linear part of the buffer.
    #[inline(always)]
    fn in_head<const N: usize>(&self, offset: usize) -> Option<[u8; N]> {
        // SAFETY: the bytes are within the packet, which the verifier has checked too.
        in_place(self.0.data(), self.0.data_end(), offset).map(|bytes| unsafe { *bytes })
    }

    /// The context.
    #[inline(always)]
    pub(crate) const fn raw(&self) -> *mut __sk_buff {
        self.0.skb.skb
    }

    /// The packet's headers; `None` if it is not IP. They are in a map, to save stack.
    #[inline(always)]
    pub fn frame<'f>(&self) -> Result<Option<&'f Frame>, Malformed> {
        let Some(frame) = FRAME.get_ptr_mut(0) else { return Ok(None) };
        let is_ip = verdict(read_frame(self.raw(), frame))? != 0;
        // SAFETY: the row belongs to this CPU, and no other program on a link runs on it until this
        // one has ended.
        Ok(if is_ip { Some(unsafe { &*frame }) } else { None })
    }

    /// Decrements the time to live and replaces the Ethernet addresses. `false` if the time to live
    /// is used up; the packet is unchanged then.
    #[inline(always)]
    pub(crate) fn hop(&self, frame: &Frame, dst: Mac, src: Mac) -> Result<bool, Malformed> {
        let Some(head) = frame.hop(dst, src) else { return Ok(false) };
        self.0.store(0, &head, 0).map_err(|_| Malformed)?;
        Ok(true)
    }

    /// Interface index of the packet's link.
    #[inline(always)]
    pub fn ifindex(&self) -> u32 {
        // SAFETY: the context is valid for the whole program.
        unsafe { (*self.0.skb.skb).ifindex }
    }

    /// Payload of each segment in the buffer (GSO), in bytes; 0 if it is one packet.
    #[inline(always)]
    pub(crate) fn segment(&self) -> u32 {
        // SAFETY: the context is valid for the whole program.
        unsafe { (*self.0.skb.skb).gso_size }
    }

    /// Bytes of the frame.
    #[inline(always)]
    pub fn len(&self) -> u32 {
        self.0.len()
    }
}
