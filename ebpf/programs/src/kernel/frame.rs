//! Frames at the XDP hook.

use aya_ebpf::bindings::xdp_md;
use aya_ebpf::btf_maps::PerCpuArray;
use aya_ebpf::cty::c_void;
use aya_ebpf::helpers::{
    bpf_xdp_adjust_head, bpf_xdp_adjust_tail, bpf_xdp_get_buff_len, bpf_xdp_load_bytes,
};
use aya_ebpf::macros::btf_map;
use aya_ebpf::programs::XdpContext;
use skep_abi::Be16;
use skep_logic::{Malformed, Packet, PacketMut, Waited};

use crate::kernel::packet::AnyPacket;
use crate::kernel::skb::succeeded;

/// Bytes of both MAC addresses, which a VLAN tag follows.
const MACS_LEN: usize = 12;
const TAG_LEN: i32 = 4;

/// The interface that this CPU's frame belongs to. The kernel's context has only the device.
#[btf_map]
static XDP_INTERFACE: PerCpuArray<u32, 1> = PerCpuArray::new();

/// The packet of an XDP program.
#[derive(Clone, Copy)]
pub struct Frame(*mut xdp_md);

/// An 802.1Q tag with its protocol identifier, in host order; 0 is none.
#[derive(Clone, Copy)]
pub struct VlanTag(u32);

impl VlanTag {
    const PROTOCOL: u32 = 0x8100;
    const ID: u32 = 0x0fff;

    /// The VLAN id; 0 without a tag, and for one that has only a priority.
    #[inline(always)]
    pub const fn id(self) -> u32 {
        self.0 & Self::ID
    }

    #[inline(always)]
    pub const fn without_priority(self) -> Self {
        Self(Self::PROTOCOL << 16 | self.id())
    }
}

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

    /// The device whose driver runs the program. It may be below a bond or a VLAN interface.
    #[inline(always)]
    pub fn device(self) -> u32 {
        // SAFETY: the context is valid for the whole program.
        unsafe { (&raw const (*self.0).ingress_ifindex).read_volatile() }
    }

    /// Sets [`AnyPacket::ifindex`].
    #[inline(always)]
    pub fn set_ifindex(ifindex: u32) {
        if let Some(row) = XDP_INTERFACE.get_ptr_mut(0) {
            // SAFETY: the row belongs to this CPU.
            unsafe { *row = ifindex };
        }
    }

    /// The frame's outermost tag.
    #[inline(always)]
    pub fn vlan_tag(self) -> VlanTag {
        let word = self.words(MACS_LEN).map_or(0, |[word]| u32::from_be(word));
        VlanTag(if word >> 16 == VlanTag::PROTOCOL {
            word
        } else {
            0
        })
    }

    /// Removes the tag of a frame that has one. After an error, the frame is unchanged.
    #[inline(always)]
    pub fn pop_vlan(mut self) -> Result<(), Malformed> {
        let macs = self.words::<3>(0).ok_or(Malformed)?;
        // SAFETY: no pointer into the frame outlives an access.
        succeeded(unsafe { bpf_xdp_adjust_head(self.0, TAG_LEN) })?;
        self.write(0, &macs, false)
    }

    /// Undoes [`Frame::pop_vlan`].
    #[inline(always)]
    pub fn push_vlan(mut self, tag: VlanTag) -> Result<(), Malformed> {
        let [a, b, c] = self.words(0).ok_or(Malformed)?;
        // SAFETY: as above.
        succeeded(unsafe { bpf_xdp_adjust_head(self.0, -TAG_LEN) })?;
        self.write(0, &[a, b, c, tag.0.to_be()], false)
    }

    /// The address of `N` words, if they are in the frame's first buffer, as all headers are.
    #[inline(always)]
    fn locate<const N: usize>(self, offset: usize) -> Option<*mut u32> {
        let ctx = XdpContext::new(self.0);
        // Headers are shorter than this mask, which gives the verifier a bound.
        let at = (ctx.data() as *mut u32).wrapping_byte_add(offset & 0x7fff);
        (at.wrapping_add(N) as usize <= ctx.data_end()).then_some(at)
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
        XDP_INTERFACE.get(0).copied().unwrap_or(0)
    }

    #[inline(always)]
    fn make_room(mut self, len: u32) -> Result<(), Malformed> {
        let change = len.wrapping_sub(self.len()).cast_signed();
        if change <= 0 {
            // SAFETY: no pointer into the frame outlives an access.
            return succeeded(unsafe { bpf_xdp_adjust_tail(self.0, change) });
        }

        // Drivers leave room before a frame, but a veth may have none after it.
        let header = self.words::<4>(0).ok_or(Malformed)?;
        // SAFETY: as above.
        succeeded(unsafe { bpf_xdp_adjust_head(self.0, -change) })?;
        self.write(0, &header, false)
    }

    /// The hook has removed the tag, and runs for the VLAN's interface.
    #[inline(always)]
    fn is_vlan_tagged(self) -> bool {
        false
    }

    /// The daemon sends waiting packets to tc.
    #[inline(always)]
    fn waited(self) -> Waited {
        Waited::No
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

    #[inline(always)]
    fn words<const N: usize>(&self, offset: usize) -> Option<[u32; N]> {
        let at = self.locate::<N>(offset)?;
        // SAFETY: the words are within the frame. The verifier allows unaligned loads on amd64 and
        // arm64, where `read_unaligned` would load single bytes.
        Some(core::array::from_fn(|index| unsafe {
            at.add(index).read_volatile()
        }))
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
        let at = self.locate::<N>(offset).ok_or(Malformed)?;
        for (index, word) in words.iter().enumerate() {
            // SAFETY: as for reading.
            unsafe { at.add(index).write_volatile(*word) };
        }
        Ok(())
    }
}
