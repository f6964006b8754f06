//! Frames at the XDP hook.

use aya_ebpf::bindings::xdp_md;
use aya_ebpf::cty::c_void;
use aya_ebpf::helpers::{bpf_xdp_get_buff_len, bpf_xdp_load_bytes, bpf_xdp_store_bytes};
use aya_ebpf::programs::XdpContext;
use skep_abi::Be16;
use skep_logic::{Malformed, Packet, PacketMut};

use crate::kernel::packet::AnyPacket;
use crate::kernel::skb::succeeded;

/// The packet of an XDP program.
#[derive(Clone, Copy)]
pub struct Frame(*mut xdp_md);

impl Frame {
    /// # Safety
    /// `raw` is the context of the running program.
    #[inline(always)]
    pub const unsafe fn new(raw: *mut xdp_md) -> Self {
        Self(raw)
    }

    #[inline(always)]
    pub const fn of(ctx: &XdpContext) -> Self {
        Self(ctx.ctx)
    }

    #[inline(always)]
    pub const fn raw(self) -> *mut xdp_md {
        self.0
    }

    /// Writes bytes.
    #[inline(always)]
    pub fn store<T>(self, offset: usize, bytes: &T) -> Result<(), Malformed> {
        let from = (&raw const *bytes).cast_mut().cast();
        let len = size_of::<T>() as u32;
        // SAFETY: the helper only reads the bytes.
        succeeded(unsafe { bpf_xdp_store_bytes(self.0, offset as u32, from, len) })
    }
}

impl AnyPacket for Frame {
    type Context = xdp_md;

    #[inline(always)]
    fn is_xdp(self) -> bool {
        true
    }

    #[inline(always)]
    fn as_ptr(self) -> *mut c_void {
        self.0.cast()
    }

    #[inline(always)]
    fn len(self) -> u32 {
        // SAFETY: the context is valid for the whole program.
        unsafe { bpf_xdp_get_buff_len(self.0) as u32 }
    }

    #[inline(always)]
    fn ifindex(self) -> u32 {
        // SAFETY: as above.
        unsafe { (&raw const (*self.0).ingress_ifindex).read_volatile() }
    }

    /// A tag is still in the frame, which is then not parsed as IP.
    #[inline(always)]
    fn is_vlan_tagged(self) -> bool {
        false
    }

    /// The daemon sends waiting packets to tc.
    #[inline(always)]
    fn is_wait_expired(self) -> bool {
        false
    }

    #[inline(always)]
    fn is_marked_as_reset(self) -> bool {
        false
    }

    #[inline(always)]
    fn socket_cookie(self, _: Be16) -> u64 {
        0
    }
}

impl Packet for Frame {
    #[inline(always)]
    fn read(&self, offset: usize, into: &mut [u8]) -> bool {
        let len = into.len() as u32;
        // SAFETY: the helper writes `into`.
        unsafe { bpf_xdp_load_bytes(self.0, offset as u32, into.as_mut_ptr().cast(), len) == 0 }
    }
}

impl PacketMut for Frame {
    #[inline(always)]
    fn write<const N: usize>(
        &mut self,
        offset: usize,
        words: &[u32; N],
        _: bool,
    ) -> Result<(), Malformed> {
        self.store(offset, words)
    }
}
