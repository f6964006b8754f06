//! Socket buffers at tc hooks.

use aya_ebpf::bindings::{
    __sk_buff, BPF_F_INGRESS, BPF_F_MARK_MANGLED_0, BPF_F_PSEUDO_HDR, BPF_F_RECOMPUTE_CSUM,
    bpf_xfrm_state,
};
use aya_ebpf::cty::c_void;
use aya_ebpf::helpers::{
    bpf_check_mtu, bpf_get_hash_recalc, bpf_get_socket_cookie, bpf_redirect, bpf_redirect_peer,
    bpf_set_hash, bpf_skb_change_tail, bpf_skb_get_xfrm_state, bpf_skb_load_bytes,
    bpf_skb_store_bytes,
};
use aya_ebpf::programs::TcContext;
use skep_abi::{Be16, PROTO_TCP};
use skep_logic::{ETH_LEN, IpHeader, Malformed, Packet, PacketMut, Waited};

use crate::kernel::packet::AnyPacket;
use crate::step::{Step, Stop};

/// `TC_ACT_UNSPEC`: on to the next program, with tcx and with clsact.
pub const TC_NEXT: i32 = -1;
/// `TC_ACT_SHOT`
pub const TC_DROP: i32 = 2;
/// `TC_ACT_REDIRECT`
pub const TC_REDIRECT: i32 = 7;

/// Packet marks, by which one program tells the next. A pod cannot set them, because the kernel
/// clears the mark between network namespaces.
pub mod mark {
    /// `host_egress` has nothing left to do. At a chained pod: the packet has skipped the stack.
    pub const DECIDED: u32 = 0x736b_7076;
    /// The tunnel packet has come through WireGuard.
    pub const DECRYPTED: u32 = 0x736b_7077;
    /// `l3_strip` has sent the packet to its interface again.
    pub const STRIPPED: u32 = 0x736b_7033;
    /// The clone is to become a queued fragment, whose number is the last byte.
    pub const RELEASE: u32 = 0x736b_6600;
}

/// The `pkt_type` of a frame with the interface's own MAC address.
const PACKET_HOST: u32 = 0;
/// The `tc_index` of a packet that a pod has sent to the host.
const FOR_HOST: u32 = 0x736b;
/// The `tc_index` of a packet whose Service did not wake in time.
const WAKE_TIMED_OUT: u32 = 0x736c;
/// The `tc_index` of a packet that has waited for its turn.
const WAIT_RELEASED: u32 = 0x736d;
/// The bits of `tc_index` that have the number of a [`Sample`].
pub const SAMPLE_NUMBER: u32 = 0x3fff;

/// A packet that takes the tunnel's device, so that later ones may bypass it (ADR 388). The value
/// is the high bits of its `tc_index`.
#[repr(u32)]
#[derive(Clone, Copy)]
pub enum Sample {
    /// Its number is the length of its segments, without outer headers.
    Sent = 0x8000,
    /// Its number counts the samples from its node.
    Received = 0xc000,
}

/// The packet of a tc program.
#[derive(Clone, Copy)]
pub struct Skb(*mut __sk_buff);

macro_rules! fields {
    ($($(#[$doc:meta])* $name:ident),+) => {$(
        $(#[$doc])*
        #[inline(always)]
        pub fn $name(self) -> u32 {
            // SAFETY: the context is valid for the whole program.
            unsafe { (&raw const (*self.0).$name).read_volatile() }
        }
    )+};
}

impl Skb {
    fields! {
        /// The interface that the packet came in by; 0 if the host itself sends it.
        ingress_ifindex,
        /// Bytes of a segment's payload; 0 for a single packet.
        gso_size,
        /// The number of segments; 0 if it is unknown.
        gso_segs,
        /// `PACKET_HOST` and the like.
        pkt_type,
        /// A number that, unlike the mark, has no effect on routing and netfilter.
        tc_index,
        /// The mark.
        mark,
        /// The class for queueing disciplines.
        priority,
        /// Whether the kernel has taken a VLAN tag off the frame.
        vlan_present,
        /// That tag.
        vlan_tci
    }

    /// # Safety
    /// `raw` is the context of the running program.
    #[inline(always)]
    pub const unsafe fn new(raw: *mut __sk_buff) -> Self {
        Self(raw)
    }

    #[inline(always)]
    pub const fn of(ctx: &TcContext) -> Self {
        Self(ctx.skb.skb)
    }

    #[inline(always)]
    pub const fn raw(self) -> *mut __sk_buff {
        self.0
    }

    #[inline(always)]
    pub const fn ctx(self) -> TcContext {
        TcContext::new(self.0)
    }

    #[inline(always)]
    pub fn set_mark(self, mark: u32) {
        self.ctx().set_mark(mark);
    }

    /// Whether the host itself sends the packet, and does not forward it.
    #[inline(always)]
    pub fn is_from_host(self) -> bool {
        self.ingress_ifindex() == 0
    }

    /// Records whether a pod's packet is for the host, before the stack gets it.
    #[inline(always)]
    pub fn set_for_host(self, is_for_host: bool) {
        self.set_tc_index(if is_for_host { FOR_HOST } else { 0 });
    }

    /// Whether a pod's packet leaves the node only because netfilter has changed its destination.
    #[inline(always)]
    pub fn was_for_host(self) -> bool {
        self.tc_index() == FOR_HOST
    }

    /// Records that the packet has waited for its Service, and whether it must not do so again.
    #[inline(always)]
    pub fn set_waited(self, is_last: bool) {
        self.set_tc_index(if is_last {
            WAKE_TIMED_OUT
        } else {
            WAIT_RELEASED
        });
    }

    /// Makes the packet a sample, unless the number is too large.
    #[inline(always)]
    pub fn set_sample(self, sample: Sample, number: u32) {
        if number <= SAMPLE_NUMBER {
            self.set_tc_index(sample as u32 | number);
        }
    }

    /// The packet's number if it is such a sample, which it then ceases to be.
    #[inline(always)]
    pub fn take_sample(self, sample: Sample) -> Option<u32> {
        let index = self.tc_index();
        (index & !SAMPLE_NUMBER == sample as u32).then(|| {
            self.clear_sample();
            index & SAMPLE_NUMBER
        })
    }

    #[inline(always)]
    pub fn clear_sample(self) {
        self.set_tc_index(0);
    }

    #[inline(always)]
    fn set_tc_index(self, index: u32) {
        // SAFETY: the context is valid for the whole program.
        unsafe { (&raw mut (*self.0).tc_index).write_volatile(index) };
    }

    /// The hash by which the kernel chooses queues: that of the socket, the NIC or the headers.
    #[inline(always)]
    pub fn flow_hash(self) -> u32 {
        // SAFETY: the context is valid for the whole program.
        unsafe { bpf_get_hash_recalc(self.0) }
    }

    #[inline(always)]
    pub fn set_flow_hash(self, hash: u32) {
        // SAFETY: as above.
        unsafe { bpf_set_hash(self.0, hash) };
    }

    /// Whether IPsec has decrypted the packet, which then arrives at its interface again.
    #[inline(always)]
    pub fn has_ipsec_state(self) -> bool {
        let mut state = core::mem::MaybeUninit::<bpf_xfrm_state>::uninit();
        let len = size_of_val(&state) as u32;
        // SAFETY: the helper writes `len` bytes.
        unsafe { bpf_skb_get_xfrm_state(self.0, 0, state.as_mut_ptr(), len, 0) == 0 }
    }

    /// The address family of the socket that has sent the packet; 0 if it has none.
    #[inline(always)]
    fn socket_family(self) -> u32 {
        // SAFETY: the context, and its socket if there is one, are valid for the whole program.
        unsafe {
            let socket = (&raw const (*self.0).__bindgen_anon_2.sk).read_volatile();
            if socket.is_null() {
                0
            } else {
                (&raw const (*socket).family).read_volatile()
            }
        }
    }

    /// Whether the packet is from an IPv4 or IPv6 socket.
    #[inline(always)]
    pub fn has_inet_socket(self) -> bool {
        const AF_INET: u32 = 2;
        const AF_INET6: u32 = 10;
        matches!(self.socket_family(), AF_INET | AF_INET6)
    }

    /// Whether the packet is from a socket that sends whole frames.
    #[inline(always)]
    pub fn has_link_layer_socket(self) -> bool {
        const AF_PACKET: u32 = 17;
        const AF_XDP: u32 = 44;
        matches!(self.socket_family(), AF_PACKET | AF_XDP)
    }

    /// Whether a device is to fill in a checksum (`CHECKSUM_PARTIAL`). The context does not say so,
    /// but the helper that updates a checksum has no effect on such a packet.
    #[inline(always)]
    pub fn offloads_checksum(mut self) -> Result<bool, Malformed> {
        let before = self.words::<1>(0).ok_or(Malformed)?;
        self.update_checksum(0, 1, false, false)?;
        let after = self.words::<1>(0).ok_or(Malformed)?;
        self.store(0, &before, false)?;
        Ok(after[0] == before[0])
    }

    /// Whether the frame has the interface's own MAC address.
    #[inline(always)]
    pub fn is_for_this_host(self) -> bool {
        self.pkt_type() == PACKET_HOST
    }

    /// Whether the frame has another MAC address, such as that of a macvlan interface above.
    #[inline(always)]
    pub fn is_for_other_host(self) -> bool {
        const PACKET_OTHERHOST: u32 = 3;
        self.pkt_type() == PACKET_OTHERHOST
    }

    /// Makes the kernel accept the frame, whichever MAC address it has arrived with.
    #[inline(always)]
    pub fn accept_any_mac(self) -> Result<(), Malformed> {
        self.ctx().change_type(PACKET_HOST).map_err(|_| Malformed)
    }

    /// Writes bytes. See [`PacketMut::write`] for `changes_sum`.
    #[inline(always)]
    pub fn store<T: ?Sized>(
        self,
        offset: usize,
        bytes: &T,
        changes_sum: bool,
    ) -> Result<(), Malformed> {
        let flags = if changes_sum { BPF_F_RECOMPUTE_CSUM } else { 0 };
        let len = size_of_val(bytes) as u32;
        // SAFETY: the helper reads `len` bytes.
        succeeded(unsafe {
            bpf_skb_store_bytes(
                self.0,
                offset as u32,
                (&raw const *bytes).cast(),
                len,
                flags.into(),
            )
        })
    }

    /// Exchanges the source and the destination MAC address.
    #[inline(always)]
    pub fn swap_macs(self) -> Result<(), Malformed> {
        let source: [u8; 6] = self.load(6).ok_or(Malformed)?;
        let destination = self.load(0).ok_or(Malformed)?;
        self.store(0, &[source, destination], false)
    }

    /// Cuts the frame, or pads it with zeros.
    #[inline(always)]
    pub fn resize(self, len: u32) -> Result<(), Malformed> {
        // SAFETY: no pointer into the packet outlives `words`.
        succeeded(unsafe { bpf_skb_change_tail(self.0, len, 0) })
    }

    /// Bytes of the IP packet, or of each segment if the buffer has several.
    #[inline(always)]
    pub fn packet_len(self, ip: &IpHeader) -> u16 {
        const JUMBO_LEN: usize = 8;
        if self.gso_size() == 0 {
            return self.len().wrapping_sub(ETH_LEN as u32).min(u16::MAX.into()) as u16;
        }
        let offset = if ip.proto == PROTO_TCP {
            self.words(ip.l4 + 12)
        } else {
            None
        };
        let transport = offset.map_or(8, |[word]| (word as usize & 0xf0) >> 2);
        // Older kernels give an IPv6 packet of BIG TCP a jumbo payload option (RFC 2675), which its
        // segments do not have.
        let is_jumbo = self.len() > u16::MAX.into() && !ip.v4 && ip.options_len() == JUMBO_LEN;
        (ip.l4 - ETH_LEN + transport - if is_jumbo { JUMBO_LEN } else { 0 }) as u16
            + self.gso_size() as u16
    }

    /// The MTU of an interface if the packet or one of its segments exceeds it; otherwise 0.
    #[inline(always)]
    pub fn exceeded_mtu(self, ifindex: u32) -> u16 {
        const CHECK_SEGMENTS: u64 = 1;
        let mut mtu = 0;
        // SAFETY: context and result are valid for the call.
        if unsafe { bpf_check_mtu(self.0.cast(), ifindex, &raw mut mtu, 0, CHECK_SEGMENTS) } == 0 {
            0
        } else {
            mtu as u16
        }
    }
}

impl AnyPacket for Skb {
    type Context = __sk_buff;

    #[inline(always)]
    fn is_xdp(self) -> bool {
        false
    }

    #[inline(always)]
    fn as_ptr(self) -> *mut c_void {
        self.0.cast()
    }

    #[inline(always)]
    fn len(self) -> u32 {
        // SAFETY: the context is valid for the whole program.
        unsafe { (&raw const (*self.0).len).read_volatile() }
    }

    #[inline(always)]
    fn ifindex(self) -> u32 {
        // SAFETY: as above.
        unsafe { (&raw const (*self.0).ifindex).read_volatile() }
    }

    #[inline(always)]
    fn make_room(self, len: u32) -> Result<(), Malformed> {
        self.resize(len)
    }

    #[inline(always)]
    fn is_vlan_tagged(self) -> bool {
        self.vlan_present() != 0 && self.vlan_tci() & 0x0fff != 0
    }

    #[inline(always)]
    fn waited(self) -> Waited {
        match self.tc_index() {
            WAKE_TIMED_OUT => Waited::Expired,
            WAIT_RELEASED => Waited::Released,
            _ => Waited::No,
        }
    }

    #[inline(always)]
    fn is_marked_as_reset(self) -> bool {
        self.mark() == skep_abi::MARK_RESET
    }

    #[inline(always)]
    fn socket_cookie(self, src_port: Be16) -> u64 {
        // SAFETY: the context, and its socket if there is one, are valid for the whole program.
        unsafe {
            let socket = (&raw const (*self.0).__bindgen_anon_2.sk).read_volatile();
            let is_bound = !socket.is_null()
                && (&raw const (*socket).src_port).read_volatile() == src_port.get().into();
            if is_bound {
                bpf_get_socket_cookie(self.0.cast())
            } else {
                0
            }
        }
    }
}

impl Packet for Skb {
    #[inline(always)]
    fn read(&self, offset: usize, into: &mut [u8]) -> bool {
        // SAFETY: the helper writes `into`.
        unsafe {
            bpf_skb_load_bytes(
                self.0.cast(),
                offset as u32,
                into.as_mut_ptr().cast(),
                into.len() as u32,
            ) == 0
        }
    }

    #[inline(always)]
    fn words<const N: usize>(&self, offset: usize) -> Option<[u32; N]> {
        // Headers are shorter than this mask, which gives the verifier a bound.
        let at = (self.ctx().data() as *const u32).wrapping_byte_add(offset & 0x7fff);
        if at.wrapping_add(N) as usize <= self.ctx().data_end() {
            // SAFETY: the words are within the packet. The verifier allows unaligned loads on amd64
            // and arm64, where `read_unaligned` would load single bytes.
            return Some(core::array::from_fn(|index| unsafe {
                at.add(index).read_volatile()
            }));
        }
        let mut words = [0; N];
        // SAFETY: the slice covers the words, and any bytes are valid.
        self.read(offset, unsafe {
            core::slice::from_raw_parts_mut(words.as_mut_ptr().cast(), 4 * N)
        })
        .then_some(words)
    }
}

impl PacketMut for Skb {
    #[inline(always)]
    fn write<const N: usize>(
        &mut self,
        offset: usize,
        words: &[u32; N],
        changes_sum: bool,
    ) -> Result<(), Malformed> {
        self.store(offset, words, changes_sum)
    }

    /// Only the helper knows whether the checksum is partial.
    #[inline(always)]
    fn update_checksum(
        &mut self,
        offset: usize,
        by: u16,
        is_pseudo: bool,
        is_udp: bool,
    ) -> Result<(), Malformed> {
        let flags = (u32::from(is_pseudo) * BPF_F_PSEUDO_HDR)
            | (u32::from(is_udp) * BPF_F_MARK_MANGLED_0)
            | 4;
        self.ctx()
            .l4_csum_replace(offset, 0, by.into(), flags.into())
            .map_err(|_| Malformed)
    }
}

/// Sends the packet out of an interface.
#[inline(always)]
pub fn redirect(ifindex: u32) -> Step {
    // SAFETY: the helper takes no pointer.
    unsafe { bpf_redirect(ifindex, 0) };
    Err(Stop::REDIRECT)
}

/// Lets the packet arrive at an interface.
#[inline(always)]
pub fn redirect_ingress(ifindex: u32) -> Step {
    // SAFETY: the helper takes no pointer.
    unsafe { bpf_redirect(ifindex, BPF_F_INGRESS.into()) };
    Err(Stop::REDIRECT)
}

/// Lets the packet arrive in the pod behind an interface, past that interface's programs.
#[inline(always)]
pub fn redirect_peer(ifindex: u32) -> Step {
    // SAFETY: the helper takes no pointer.
    unsafe { bpf_redirect_peer(ifindex, 0) };
    Err(Stop::REDIRECT)
}

#[inline(always)]
pub fn succeeded(result: i64) -> Result<(), Malformed> {
    if result == 0 { Ok(()) } else { Err(Malformed) }
}

/// A length from 1 to `MAX`, as helpers need it. The verifier sees the bounds only if the length
/// derives from the register that was compared, which `black_box` ensures.
#[inline(always)]
pub fn bounded<const MAX: usize>(len: u32) -> Result<usize, Malformed> {
    let last = core::hint::black_box((len as usize).wrapping_sub(1));
    if last < MAX {
        Ok(last + 1)
    } else {
        Err(Malformed)
    }
}
