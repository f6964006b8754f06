//! XDP forwarding, in the driver, before the kernel allocates a socket buffer. It handles packets
//! of known flows that leave through their ingress interface: from clients to remote backends, and
//! the replies. All other packets pass unchanged to the tc programs, which create the flows. They
//! also get one packet of each flow every few seconds, to refresh neighbours and evicted entries.

use aya_ebpf::{
    bindings::{BPF_FIB_LOOKUP_OUTPUT, bpf_fib_lookup, xdp_action, xdp_md},
    helpers::{bpf_xdp_get_buff_len, bpf_xdp_load_bytes, bpf_xdp_store_bytes},
    programs::XdpContext,
};
use skep_abi::{Metric, NAT_ENDED, NAT_FORWARD, NAT_REVERSE, PROTO_TCP, SCOPE_EXTERNAL, SvcKey};
use skep_logic::{
    ETH_LEN, Frame, Malformed, NatTable as _, Packet, Previous, XDP_V4_LEN, XDP_V6_LEN, XdpPacket, changes_connection,
    find, is_fresh, is_in_place,
};

use crate::maps::{FRAME, REPLY, TRANSLATION};
use crate::nat::Flows;
use crate::route::fib_lookup;
use crate::scratch::Translation;
use crate::{Kernel, config, count};

/// Forwards the packet if that is possible here. Returns an XDP verdict.
#[inline(always)]
pub fn forward_xdp(ctx: &XdpContext) -> u32 {
    match XdpFrame(ctx.ctx).forward() {
        Ok(true) => xdp_action::XDP_TX,
        // The tc programs drop malformed packets and count them.
        Ok(false) | Err(Malformed) => xdp_action::XDP_PASS,
    }
}

/// A frame at the XDP hook.
struct XdpFrame(*mut xdp_md);

impl Packet for XdpFrame {
    #[inline(always)]
    fn read<const N: usize>(&self, offset: usize, into: &mut [u8; N]) -> bool {
        // SAFETY: the context is valid for the whole program, and `into` for the `N` bytes that the
        // helper writes.
        unsafe { bpf_xdp_load_bytes(self.0, offset as u32, into.as_mut_ptr().cast(), N as u32) == 0 }
    }
}

impl XdpFrame {
    #[inline(always)]
    fn forward(&self) -> Result<bool, Malformed> {
        let Some(frame) = FRAME.get_ptr_mut(0) else { return Ok(false) };
        // SAFETY: the row belongs to this CPU and this program.
        let frame = unsafe { &mut *frame };
        if !frame.read(self)? {
            return Ok(false);
        }
        let Some(ports) = frame.ip.ports(self)? else { return Ok(false) };
        // The tc programs handle new connections, and note which are closed.
        if changes_connection(ports.tcp_flags) {
            return Ok(false);
        }
        let Some(packet) = XdpPacket::of(frame, ports) else { return Ok(false) };
        let Some(translation) = TRANSLATION.get_ptr_mut(0) else { return Ok(false) };
        // SAFETY: as above.
        let translation = unsafe { &mut *translation };
        let key = &mut translation.key;
        (key.src, key.src_port) = (frame.ip.src, ports.src);
        (key.dst, key.dst_port) = (frame.ip.dst, ports.dst);
        key.proto = frame.ip.proto;
        if !self.is_forwarded(translation) {
            return Ok(false);
        }
        let checksum = self.load::<2>(packet.checksum_at()).ok_or(Malformed)?;
        Ok(!packet.is_partial(checksum) && self.send(frame, &packet, translation, checksum))
    }

    /// Whether the packet has a flow that is forwarded by this interface. It is in `translation`
    /// then.
    #[inline(always)]
    fn is_forwarded(&self, translation: &mut Translation) -> bool {
        let Some(config) = config() else { return false };
        let Translation { key, flow, .. } = translation;
        let port = key.dst_port.get();
        if port >= config.nat_port_min && port <= config.nat_port_max {
            key.dir = NAT_REVERSE;
            if Flows.read(key, flow) {
                return flow.service != 0 && flow.ifindex == self.ifindex() && is_fresh(flow, Flows.now_ns());
            }
        }
        key.dir = NAT_FORWARD;
        Flows.read(key, flow)
            && flow.service != 0
            && flow.row != NAT_ENDED
            // A backend that sees the client's address is on this node.
            && flow.src != key.src
            && is_fresh(flow, Flows.now_ns())
            && (key.proto == PROTO_TCP || is_listed(translation))
    }

    #[inline(always)]
    fn send(&self, frame: &Frame, packet: &XdpPacket<'_>, translation: &Translation, checksum: [u8; 2]) -> bool {
        let Translation { key, flow, .. } = translation;
        // SAFETY: the context is valid for the whole program.
        let len = unsafe { bpf_xdp_get_buff_len(self.0) } as u32;
        // SAFETY: the struct is made of integers, so zeros are valid.
        let mut fib: bpf_fib_lookup = unsafe { core::mem::zeroed() };
        fib.ifindex = self.ifindex();
        fib.__bindgen_anon_1.tot_len = len.saturating_sub(ETH_LEN as u32).min(u32::from(u16::MAX)) as u16;
        // As for replies in the tc programs.
        let flags = if key.dir == NAT_REVERSE && frame.ip.v4 { BPF_FIB_LOOKUP_OUTPUT } else { 0 };
        if !fib_lookup(self.0.cast(), &flow.src, &flow.dst, &mut fib, flags) || fib.ifindex != self.ifindex() {
            return false;
        }
        let Some(room) = REPLY.get_ptr_mut(0) else { return false };
        // SAFETY: the row belongs to this CPU and this program.
        let head = unsafe { &mut (*room).bytes };
        if !packet.write(flow, fib.dmac, fib.smac, head) {
            return false;
        }
        let head_len = if frame.ip.v4 { XDP_V4_LEN } else { XDP_V6_LEN };
        if !self.store(0, head, head_len) || !self.store(packet.checksum_at(), &packet.checksum(flow, checksum), 2) {
            return false;
        }
        count(if key.dir == NAT_FORWARD { Metric::NodePortForward } else { Metric::NodePortReverse }, len);
        count(Metric::XdpForward, len);
        true
    }

    /// Writes bytes into the packet; `false` if it is too short.
    #[inline(always)]
    fn store<const N: usize>(&self, offset: usize, bytes: &[u8; N], len: usize) -> bool {
        let len = if len > N { N } else { len };
        // SAFETY: the context is valid for the whole program, and `bytes` has at least `len` bytes.
        unsafe { bpf_xdp_store_bytes(self.0, offset as u32, bytes.as_ptr().cast_mut().cast(), len as u32) == 0 }
    }

    #[inline(always)]
    fn ifindex(&self) -> u32 {
        // SAFETY: the context is valid for the whole program.
        unsafe { (*self.0).ingress_ifindex }
    }
}

/// Whether the service still lists the backend of a UDP flow.
#[inline(always)]
fn is_listed(translation: &mut Translation) -> bool {
    let Translation { key, flow, service, picked, .. } = translation;
    let kernel = Kernel::at_link();
    *service = SvcKey { addr: key.dst, port: key.dst_port, proto: key.proto, scope: SCOPE_EXTERNAL };
    let last = Previous { known: true, addr: flow.dst, port: flow.dst_port, row: flow.row };
    find(&kernel, service, &mut picked.frontend)
        && picked.frontend.service == flow.service
        && is_in_place(&kernel, &picked.frontend, &last)
}
