//! Forwarding to other nodes, out of the cluster and back to clients, bypassing the host stack.

use aya_ebpf::{
    EbpfContext as _,
    bindings::{
        __sk_buff, BPF_F_TUNINFO_IPV6, BPF_F_ZERO_CSUM_TX, BPF_FIB_LKUP_RET_SUCCESS, BPF_FIB_LOOKUP_OUTPUT,
        BPF_FIB_LOOKUP_SKIP_NEIGH, bpf_fib_lookup, bpf_redir_neigh, bpf_tunnel_key,
    },
    cty::c_void,
    helpers::{
        bpf_check_mtu, bpf_fib_lookup as lookup, bpf_redirect, bpf_redirect_neigh, bpf_skb_get_tunnel_key,
        bpf_skb_set_tunnel_key,
    },
};
use skep_abi::{
    CONFIG_FOLLOWED, CONFIG_FOREIGN, Config, Ip, Ip4, Metric, PROTO_TCP, REMOTE_NODE, REMOTE_PODS, REMOTE_TUNNEL,
    TUNNEL_MAC,
};
use skep_logic::{ETH_LEN, Frame, Malformed, Packet as _};

use crate::checked::{TcCode, arguments};
use crate::event::report_decision;
use crate::flow_cache::{Exit, note_exit, note_route_lookup};
use crate::mtu::{exceeded_mtu, fits_ipv6_route};
use crate::{Skb, TcVerdict, config, count, link, remote};

const AF_INET: u8 = 2;
const AF_INET6: u8 = 10;
const UDP_LEN: usize = 8;
const JUMBO_LEN: usize = 8;
const JUMBO_END: usize = ETH_LEN + 40 + JUMBO_LEN;
const CHECK_SEGMENTS: u64 = 1;
const TUNNEL_TTL: u8 = 64;
/// The mark of a packet between [`Skb::send_via`] and its interface.
const SENT_VIA: u32 = 0x736b_7076;
/// `PACKET_HOST`
const FOR_THIS_HOST: u32 = 0;

/// Forwards a packet to another host.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn forward(skb: *mut __sk_buff, frame: *const Frame) -> TcCode {
    arguments!(frame or TcCode::Malformed);
    note_route_lookup();
    match config() {
        Some(config) => TcCode::encode(Skb::of(skb).tunnel_or_route(frame, config)),
        None => TcCode::Next,
    }
}

/// Sends a packet to the node that has `via`.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn send_via(skb: *mut __sk_buff, frame: *const Frame, via: *const Ip) -> TcCode {
    arguments!(frame, via or TcCode::Malformed);
    note_route_lookup();
    let (skb, Some(config), Some(remote)) = (Skb::of(skb), config(), remote(via)) else { return TcCode::Next };
    if remote.flags & REMOTE_TUNNEL != 0 {
        return TcCode::encode(skb.tunnel(frame, &remote.node, config));
    }
    TcCode::encode(skb.send_to_neighbour(frame, via, remote.id))
}

/// Whether [`send_via`] reaches the node that has `via`.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn reaches_via(skb: *mut __sk_buff, via: *const Ip) -> bool {
    arguments!(via or false);
    let Some(remote) = remote(via) else { return false };
    // SAFETY: the struct is made of integers, so zeros are valid.
    let mut fib: bpf_fib_lookup = unsafe { core::mem::zeroed() };
    remote.flags & REMOTE_TUNNEL != 0 || Skb::of(skb).is_next_hop(via, remote.id, &mut fib)
}

/// Addresses a packet that came through the tunnel to the node that sent it. Without that, the
/// tunnel device drops it.
#[unsafe(no_mangle)]
#[inline(never)]
pub(crate) extern "C" fn reverse_tunnel(skb: *mut __sk_buff) -> bool {
    let skb = Skb::of(skb);
    let Some(config) = config().filter(|config| config.overlay == skb.ifindex()) else { return false };
    skb.tunnel_origin().is_some_and(|(_, node)| skb.set_tunnel_key(&node, config).is_ok())
}

/// Looks up the route between two addresses. `ctx` is the context of the packet. The lookup fails
/// if the length in `fib` exceeds the route's MTU.
#[inline(always)]
pub(crate) fn fib_lookup(ctx: *mut c_void, src: &Ip, dst: &Ip, fib: &mut bpf_fib_lookup, flags: u32) -> bool {
    // SAFETY: both members are integers. The lookup may overwrite the length.
    let packet_len = unsafe { fib.__bindgen_anon_1.tot_len };
    fib_result(ctx, src, dst, fib, flags) == i64::from(BPF_FIB_LKUP_RET_SUCCESS)
        && (fib.family == AF_INET || fits_ipv6_route(fib, dst, packet_len))
}

/// The result of the helper `bpf_fib_lookup`.
#[inline(always)]
pub(crate) fn fib_result(ctx: *mut c_void, src: &Ip, dst: &Ip, fib: &mut bpf_fib_lookup, flags: u32) -> i64 {
    if dst.is_v4() {
        fib.family = AF_INET;
        fib.__bindgen_anon_3.ipv4_src = src.v4().to_ne();
        fib.__bindgen_anon_4.ipv4_dst = dst.v4().to_ne();
    } else {
        fib.family = AF_INET6;
        fib.__bindgen_anon_3.ipv6_src = src.words();
        fib.__bindgen_anon_4.ipv6_dst = dst.words();
    }
    // SAFETY: context and parameters are valid for the call, and the length is correct.
    unsafe { lookup(ctx, fib, size_of::<bpf_fib_lookup>() as i32, flags) }
}

/// Sends the packet out of an interface to a next hop. An IPv4 address is in the first word.
#[inline(always)]
pub(crate) fn redirect_to_neighbour(ifindex: u32, is_v4: bool, address: [u32; 4]) -> TcVerdict {
    // SAFETY: the struct is made of integers, so zeros are valid, and the length is correct.
    unsafe {
        let mut next: bpf_redir_neigh = core::mem::zeroed();
        next.nh_family = u32::from(if is_v4 { AF_INET } else { AF_INET6 });
        next.__bindgen_anon_1.ipv6_nh = address;
        TcVerdict::of_redirect(bpf_redirect_neigh(ifindex, &raw mut next, size_of::<bpf_redir_neigh>() as i32, 0))
    }
}

/// Replaces an IPv6 route through another interface's router with this interface's default route,
/// if it has one.
#[inline(always)]
fn prefer_link(fib: &mut bpf_fib_lookup, ifindex: u32, dst: &Ip) {
    // SAFETY: the lookup has written the next hop.
    let is_neighbour = unsafe { fib.__bindgen_anon_4.ipv6_dst } == dst.words();
    if let Some(link) = link(ifindex)
        && !is_neighbour
        && !link.gateway_v6.is_none()
    {
        fib.ifindex = ifindex;
        fib.__bindgen_anon_4.ipv6_dst = link.gateway_v6.words();
    }
}

impl Skb {
    /// Forwards the packet to another node, or out of the cluster.
    #[inline(always)]
    pub fn forward(&self, frame: &Frame) -> Result<TcVerdict, Malformed> {
        forward(self.raw(), frame).decode()
    }

    /// Sends the packet to the node that has `via`, whatever its destination is: through the
    /// tunnel, or to a neighbour. [`TcVerdict::Next`] if that cannot be done.
    #[inline(always)]
    pub(crate) fn send_via(&self, frame: &Frame, via: &Ip) -> Result<TcVerdict, Malformed> {
        send_via(self.raw(), frame, via).decode()
    }

    /// Whether the node that has `via` is reachable directly or through the tunnel.
    #[inline(always)]
    pub(crate) fn reaches_via(&self, via: &Ip) -> bool {
        reaches_via(self.raw(), via)
    }

    /// Whether the host itself sends the packet, and does not forward it.
    #[inline(always)]
    pub fn is_from_host(&self) -> bool {
        // SAFETY: the context is valid for the whole program.
        unsafe { (*self.raw()).ingress_ifindex == 0 }
    }

    /// Whether [`Skb::send_via`] has sent the packet out of this interface.
    #[inline(always)]
    pub(crate) fn is_sent_via(&self) -> bool {
        // SAFETY: the context is valid for the whole program.
        unsafe { (*self.raw()).mark == SENT_VIA }
    }

    #[inline(never)]
    fn send_to_neighbour(&self, frame: &Frame, via: &Ip, node: u32) -> Result<TcVerdict, Malformed> {
        // SAFETY: the struct is made of integers, so zeros are valid.
        let mut fib: bpf_fib_lookup = unsafe { core::mem::zeroed() };
        if !self.is_next_hop(via, node, &mut fib) {
            return Ok(TcVerdict::Next);
        }
        let verdict = self.redirect_by_route(frame, &fib)?;
        if verdict != TcVerdict::Next {
            // SAFETY: the context is valid for the whole program.
            unsafe { (*self.raw()).mark = SENT_VIA };
        }
        Ok(verdict)
    }

    /// Whether the route to `via` leads straight to the node with this id.
    #[inline(always)]
    fn is_next_hop(&self, via: &Ip, node: u32, fib: &mut bpf_fib_lookup) -> bool {
        fib.ifindex = self.ifindex();
        // The interface checks the packet's length.
        fib.__bindgen_anon_1.tot_len = 1;
        if !self.fib_lookup(&via.any(), via, fib, 0) {
            return false;
        }
        // SAFETY: the lookup has written the next hop.
        let next = unsafe { fib.__bindgen_anon_4.ipv6_dst };
        let next = if fib.family == AF_INET { Ip::from_v4(Ip4(next[0].to_ne_bytes())) } else { Ip::from_words(next) };
        remote(&next).is_some_and(|next| next.flags & REMOTE_NODE != 0 && next.id == node)
    }

    /// Sets the TTL, after a hop.
    #[inline(always)]
    pub(crate) fn set_hops(&self, frame: &Frame, hops: u8) -> Result<(), Malformed> {
        let ip = &frame.ip;
        if ip.v4 {
            let word = |hops| u64::from(u16::from_ne_bytes([hops, ip.proto]));
            self.0
                .l3_csum_replace(ETH_LEN + 10, word(ip.hops.wrapping_sub(1)), word(hops), 2)
                .map_err(|_| Malformed)?;
        }
        self.0.store(ETH_LEN + if ip.v4 { 8 } else { 7 }, &hops, 0).map_err(|_| Malformed)
    }

    #[inline(always)]
    fn tunnel_or_route(&self, frame: &Frame, config: &Config) -> Result<TcVerdict, Malformed> {
        let (verdict, decision) = if config.overlay != 0
            && let Some(remote) = remote(&frame.ip.dst)
            && remote.flags & REMOTE_TUNNEL != 0
        {
            (self.tunnel(frame, &remote.node, config)?, Metric::PodToTunnel)
        } else {
            (self.route(frame, config)?, Metric::PodToLink)
        };
        // Done here because the caller has little stack left.
        if config.flags & CONFIG_FOLLOWED != 0 {
            let decision = if verdict == TcVerdict::Next { Metric::PodToStack } else { decision };
            report_decision(self.raw(), decision as u32);
        }
        Ok(verdict)
    }

    /// Sends the packet to its next hop. The host stack gets the packet, and answers it, if there
    /// is no route through an external interface, the packet is too large, or its TTL has expired.
    #[inline(never)]
    fn route(&self, frame: &Frame, config: &Config) -> Result<TcVerdict, Malformed> {
        let ip = &frame.ip;
        // SAFETY: the struct is made of integers, so zeros are valid.
        let mut fib: bpf_fib_lookup = unsafe { core::mem::zeroed() };
        fib.ifindex = self.ifindex();
        fib.__bindgen_anon_1.tot_len = self.packet_len(frame)?;
        let found = self.fib_lookup(&ip.src, &ip.dst, &mut fib, 0);
        if !found || (config.flags & CONFIG_FOREIGN == 0 && link(fib.ifindex).is_none()) {
            count(Metric::PodToStack, self.len());
            return Ok(TcVerdict::Next);
        }
        count(Metric::PodToLink, self.len());
        self.redirect_by_route(frame, &fib)
    }

    /// Sends a reply through the client's ingress interface if that has a route, and otherwise by
    /// the node's routes: the interface may have been replaced, or routing may be asymmetric. If a
    /// packet must not be fragmented and exceeds the route's MTU, that is written to `mtu` instead.
    #[inline(never)]
    pub(crate) fn route_reply(&self, frame: &Frame, ifindex: u32, mtu: &mut u16) -> Result<TcVerdict, Malformed> {
        let ip = &frame.ip;
        let len = if ip.unfragmented { self.packet_len(frame)? } else { 0 };
        // SAFETY: as above.
        let mut fib: bpf_fib_lookup = unsafe { core::mem::zeroed() };
        (fib.ifindex, fib.__bindgen_anon_1.tot_len) = (ifindex, len);
        // For IPv6, `BPF_FIB_LOOKUP_OUTPUT` ignores rules by source address. Without it, the lookup
        // still prefers this interface among routes of one metric.
        let flags = if ip.v4 { BPF_FIB_LOOKUP_OUTPUT } else { 0 };
        if self.fib_lookup(&ip.src, &ip.dst, &mut fib, flags) {
            if !ip.v4 && fib.ifindex != ifindex {
                prefer_link(&mut fib, ifindex, &ip.dst);
            }
            return self.redirect_by_route(frame, &fib);
        }
        fib.ifindex = self.ifindex();
        if exceeded_mtu(&fib, len) == 0 && self.fib_lookup(&ip.src, &ip.dst, &mut fib, 0) {
            return self.redirect_by_route(frame, &fib);
        }
        *mtu = exceeded_mtu(&fib, len);
        if *mtu == 0 { self.redirect_neigh(frame, ifindex) } else { Ok(TcVerdict::Drop) }
    }

    /// Sends the packet out of an interface. The kernel finds the next hop.
    #[inline(always)]
    fn redirect_neigh(&self, frame: &Frame, ifindex: u32) -> Result<TcVerdict, Malformed> {
        let (dst, src) = frame.macs();
        if !self.hop(frame, dst, src)? {
            return Ok(TcVerdict::Next);
        }
        // SAFETY: a null pointer and length 0 mean that the helper looks up the next hop.
        Ok(TcVerdict::of_redirect(unsafe { bpf_redirect_neigh(ifindex, core::ptr::null_mut(), 0, 0) }))
    }

    /// Replaces `own` by the address of the interface that leads to a backend outside the cluster.
    /// The node's own sockets use that address too.
    #[inline(never)]
    pub(crate) fn select_source(&self, dst: &Ip, own: &mut Ip) {
        if remote(dst).is_some_and(|remote| remote.flags & (REMOTE_PODS | REMOTE_NODE) != 0) {
            return;
        }
        // SAFETY: as above.
        let mut fib: bpf_fib_lookup = unsafe { core::mem::zeroed() };
        fib.ifindex = self.ifindex();
        // The packet's length is checked when it is sent.
        fib.__bindgen_anon_1.tot_len = 1;
        if self.fib_lookup(&dst.any(), dst, &mut fib, 0)
            && let Some(link) = link(fib.ifindex)
        {
            *own = link.addr(dst.is_v4());
        }
    }

    /// As [`fib_lookup`], without the neighbour, which is looked up when the packet is sent.
    #[inline(always)]
    fn fib_lookup(&self, src: &Ip, dst: &Ip, fib: &mut bpf_fib_lookup, flags: u32) -> bool {
        fib_lookup(self.0.as_ptr(), src, dst, fib, BPF_FIB_LOOKUP_SKIP_NEIGH | flags)
    }

    /// Sends the packet by a route that was found.
    #[inline(always)]
    fn redirect_by_route(&self, frame: &Frame, fib: &bpf_fib_lookup) -> Result<TcVerdict, Malformed> {
        let (dst, src) = frame.macs();
        if !self.hop(frame, dst, src)? {
            return Ok(TcVerdict::Next);
        }
        // SAFETY: the lookup has written the next hop.
        let (is_v4, next) = (fib.family == AF_INET, unsafe { fib.__bindgen_anon_4.ipv6_dst });
        note_exit(if is_v4 { Exit::NeighbourV4 } else { Exit::NeighbourV6 }, fib.ifindex, next);
        Ok(redirect_to_neighbour(fib.ifindex, is_v4, next))
    }

    /// Length of the IP packet, or of each segment if the buffer has several.
    #[inline(always)]
    pub(crate) fn packet_len(&self, frame: &Frame) -> Result<u16, Malformed> {
        let segment = self.segment();
        if segment == 0 {
            return Ok(self.len().saturating_sub(ETH_LEN as u32).min(u32::from(u16::MAX)) as u16);
        }
        let transport = if frame.ip.proto == PROTO_TCP {
            let [words] = self.load::<1>(frame.ip.l4 + 12).ok_or(Malformed)?;
            (words >> 4) as usize * 4
        } else {
            UDP_LEN
        };
        // Older kernels give an IPv6 packet of BIG TCP a jumbo payload option (RFC 2675), which its
        // segments do not have.
        let is_jumbo = !frame.ip.v4 && frame.ip.l4 == JUMBO_END && self.len() > u32::from(u16::MAX);
        let headers = frame.ip.l4 - ETH_LEN + transport - if is_jumbo { JUMBO_LEN } else { 0 };
        Ok(headers as u16 + segment as u16)
    }

    /// The tunnel's MTU, if the packet or one of its segments is too large for the tunnel to a
    /// node. A packet without DF fits if the kernel can fragment the outer packet, which must be
    /// IPv4, or if `overlay_egress` can fragment the packet itself.
    #[inline(always)]
    pub(crate) fn exceeded_tunnel_mtu(&self, frame: &Frame, node: &Ip, config: &Config) -> Option<u16> {
        if !frame.ip.unfragmented && (node.is_v4() || self.is_splittable()) {
            return None;
        }
        self.exceeded_device_mtu(config.overlay)
    }

    /// The MTU of an interface, if the packet or one of its segments exceeds it.
    #[inline(always)]
    pub(crate) fn exceeded_device_mtu(&self, ifindex: u32) -> Option<u16> {
        let mut mtu = 0;
        // SAFETY: context and result are valid for the call.
        let fits = unsafe { bpf_check_mtu(self.0.as_ptr(), ifindex, &raw mut mtu, 0, CHECK_SEGMENTS) } == 0;
        if fits { None } else { Some(mtu as u16) }
    }

    /// Sends the packet to a node through the tunnel. If it is too large, the host stack gets it
    /// and fragments or answers it.
    #[inline(never)]
    fn tunnel(&self, frame: &Frame, node: &Ip, config: &Config) -> Result<TcVerdict, Malformed> {
        if self.exceeded_tunnel_mtu(frame, node, config).is_some() || !self.hop(frame, TUNNEL_MAC, TUNNEL_MAC)? {
            count(Metric::PodToStack, self.len());
            return Ok(TcVerdict::Next);
        }
        count(Metric::PodToTunnel, self.len());
        note_exit(Exit::Tunnel, config.overlay, node.words());
        self.redirect_to_tunnel(node, config)
    }

    #[inline(always)]
    pub(crate) fn redirect_to_tunnel(&self, node: &Ip, config: &Config) -> Result<TcVerdict, Malformed> {
        self.set_tunnel_key(node, config)?;
        // SAFETY: the helper takes no pointer.
        Ok(TcVerdict::of_redirect(unsafe { bpf_redirect(config.overlay, 0) }))
    }

    /// Sets the outer headers for the tunnel to a node.
    #[inline(always)]
    fn set_tunnel_key(&self, node: &Ip, config: &Config) -> Result<(), Malformed> {
        // SAFETY: the struct is made of integers, so zeros are valid.
        let mut key: bpf_tunnel_key = unsafe { core::mem::zeroed() };
        key.tunnel_id = config.vni;
        key.tunnel_ttl = TUNNEL_TTL;
        // The receiver knows this node by the address in its Node, whichever route the packet
        // takes.
        let flags = if node.is_v4() {
            // These fields are in host order, unlike the others.
            key.__bindgen_anon_1.remote_ipv4 = u32::from_be(node.v4().to_ne());
            key.__bindgen_anon_3.local_ipv4 = u32::from_be(config.node_v4.v4().to_ne());
            BPF_F_ZERO_CSUM_TX
        } else {
            key.__bindgen_anon_1.remote_ipv6 = node.words();
            key.__bindgen_anon_3.local_ipv6 = config.node_v6.words();
            BPF_F_TUNINFO_IPV6
        };
        let len = size_of::<bpf_tunnel_key>() as u32;
        // SAFETY: buffer and key are valid for the call, and the length is correct.
        let set = unsafe { bpf_skb_set_tunnel_key(self.0.skb.skb, &raw mut key, len, u64::from(flags)) };
        if set == 0 { Ok(()) } else { Err(Malformed) }
    }

    /// The VXLAN network identifier that the packet came with, and its outer source address.
    #[inline(always)]
    pub fn tunnel_origin(&self) -> Option<(u32, Ip)> {
        // SAFETY: the struct is made of integers, so zeros are valid.
        let mut key: bpf_tunnel_key = unsafe { core::mem::zeroed() };
        let len = size_of::<bpf_tunnel_key>() as u32;
        let mut get = |flags| {
            // SAFETY: buffer and key are valid for the call, and the length is correct.
            unsafe { bpf_skb_get_tunnel_key(self.0.skb.skb, &raw mut key, len, flags) == 0 }
        };
        // The kernel requires the family that the key has.
        let is_v4 = get(0);
        if !is_v4 && !get(u64::from(BPF_F_TUNINFO_IPV6)) {
            return None;
        }
        // SAFETY: both members are integers. The IPv4 address is the first word, in host order.
        let words = unsafe { key.__bindgen_anon_1.remote_ipv6 };
        Some((key.tunnel_id, if is_v4 { Ip::from_v4(Ip4(words[0].to_be_bytes())) } else { Ip::from_words(words) }))
    }

    /// Marks the packet as addressed to this host. MAC addresses have no meaning inside the tunnel.
    #[inline(always)]
    pub fn set_packet_host(&self) -> Result<(), Malformed> {
        self.0.change_type(FOR_THIS_HOST).map_err(|_| Malformed)
    }
}
