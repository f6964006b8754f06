//! The host's routes (ADR 84).

use aya_ebpf::bindings::{
    BPF_FIB_LKUP_RET_FRAG_NEEDED, BPF_FIB_LKUP_RET_FWD_DISABLED, BPF_FIB_LKUP_RET_NO_NEIGH,
    BPF_FIB_LKUP_RET_NOT_FWDED, BPF_FIB_LKUP_RET_PROHIBIT, BPF_FIB_LKUP_RET_UNREACHABLE,
    BPF_FIB_LKUP_RET_UNSUPP_LWT, BPF_FIB_LOOKUP_SKIP_NEIGH, bpf_fib_lookup, bpf_redir_neigh,
};
use aya_ebpf::btf_maps::lpm_trie::Key;
use aya_ebpf::helpers::{self, bpf_redirect_neigh};
use skep_abi::{ConfigFlags, Ip, Ip4, PROTO_ICMP, PROTO_ICMPV6, RouteKey, Tuple};
use skep_global::global;
use skep_logic::{Cause, IpHeader};

use crate::kernel::packet::AnyPacket;
use crate::maps::{ROUTE_MTU, config};
use crate::step::{Step, Stop};

const AF_INET: u8 = 2;
const AF_INET6: u8 = 10;
const EINVAL: i32 = -22;
/// No IPv6 route has a smaller MTU.
const IPV6_MTU_MIN: u16 = 1_280;
/// A packet length that fits every route.
pub const ANY_LEN: u16 = 1;

/// A route lookup.
#[repr(C, align(8))]
pub struct Route {
    pub fib: bpf_fib_lookup,
    /// `BPF_FIB_LKUP_RET_*`, or a negative `errno`.
    result: i32,
}

impl Route {
    /// Prepares the lookup for a packet of `len` bytes at an interface.
    #[inline(always)]
    pub fn prepare_lookup(&mut self, ifindex: u32, src: &Ip, dst: &Ip, len: u16) -> &mut Self {
        let fib = &mut self.fib;
        fib.ifindex = ifindex;
        fib.__bindgen_anon_1.tot_len = len;
        fib.__bindgen_anon_2.flowinfo = 0;
        fib.l4_protocol = 0;
        fib.sport = 0;
        fib.dport = 0;

        if dst.is_v4() {
            fib.family = AF_INET;
            fib.__bindgen_anon_3.ipv4_src = src.v4().to_ne();
            fib.__bindgen_anon_4.ipv4_dst = dst.v4().to_ne();
        } else {
            fib.family = AF_INET6;
            fib.__bindgen_anon_3.ipv6_src = src.words();
            fib.__bindgen_anon_4.ipv6_dst = dst.words();
        }
        self
    }

    /// As [`Route::prepare_lookup`], with all that `ip rule` and multipath routes select by. Linux
    /// routes between DNAT and SNAT, so the source is from `from`, and the destination from `to`.
    #[inline(always)]
    pub fn prepare_flow_lookup(
        &mut self,
        ifindex: u32,
        ip: &IpHeader,
        from: &Tuple,
        to: &Tuple,
        len: u16,
    ) -> &mut Self {
        let fib = &mut self.prepare_lookup(ifindex, &from.src, &to.dst, len).fib;
        fib.l4_protocol = ip.proto;
        fib.__bindgen_anon_2.flowinfo = ip.flow_info();
        if fib.family == AF_INET && omits_source() {
            fib.__bindgen_anon_3.ipv4_src = 0;
        }

        // The tuple of an echo has its identifier as a port, which routes do not see.
        if !matches!(ip.proto, PROTO_ICMP | PROTO_ICMPV6) {
            fib.sport = from.src_port.to_ne() as u16;
            fib.dport = to.dst_port.to_ne() as u16;
        }
        self
    }

    /// Looks up the route to `dst` and its neighbor.
    #[inline(always)]
    pub fn find_with_neighbor(&mut self, packet: impl AnyPacket, dst: &Ip, flags: u32) -> bool {
        // SAFETY: all members of the union are integers, and the length is that of the struct.
        let len = unsafe {
            let len = self.fib.__bindgen_anon_1.tot_len;
            self.result = helpers::bpf_fib_lookup(
                packet.as_ptr(),
                &raw mut self.fib,
                size_of::<bpf_fib_lookup>() as i32,
                flags,
            ) as i32;
            len
        };
        if len > IPV6_MTU_MIN && self.fib.family == AF_INET6 && self.is_found() {
            check_ipv6_mtu(self, dst, len.into());
        }
        self.result == 0
    }

    /// Looks up the route to `dst`. The kernel resolves the neighbor when it sends the packet.
    #[inline(always)]
    pub fn find(&mut self, packet: impl AnyPacket, dst: &Ip, flags: u32) -> bool {
        find_route(packet, self, dst, flags)
    }

    /// Whether there is a route, even if its neighbor is not resolved.
    #[inline(always)]
    pub fn is_found(&self) -> bool {
        matches!(self.result as u32, 0 | BPF_FIB_LKUP_RET_NO_NEIGH)
    }

    /// Whether the host would keep the packet.
    #[inline(always)]
    pub fn is_local(&self) -> bool {
        self.result < 0
            || matches!(
                self.result as u32,
                BPF_FIB_LKUP_RET_NOT_FWDED | BPF_FIB_LKUP_RET_FWD_DISABLED
            )
    }

    /// Whether the route has an encapsulation, as those through the tunnel do.
    #[inline(always)]
    pub const fn is_encapsulated(&self) -> bool {
        self.result as u32 == BPF_FIB_LKUP_RET_UNSUPP_LWT
    }

    /// The error that a router sends after this lookup, if any.
    #[inline(always)]
    pub fn failure(&self) -> Option<Cause> {
        match self.result as u32 {
            BPF_FIB_LKUP_RET_FRAG_NEEDED => Some(Cause(self.exceeded_mtu())),
            BPF_FIB_LKUP_RET_NOT_FWDED => Some(Cause::NO_ROUTE),
            BPF_FIB_LKUP_RET_UNREACHABLE => Some(Cause::UNREACHABLE),
            BPF_FIB_LKUP_RET_PROHIBIT => Some(Cause::PROHIBITED),
            _ => None,
        }
    }

    /// Fails the lookup, because the packet exceeds an MTU.
    #[inline(always)]
    pub const fn exceed(&mut self, mtu: u16) {
        self.fib.__bindgen_anon_1.mtu_result = mtu;
        self.result = BPF_FIB_LKUP_RET_FRAG_NEEDED as i32;
    }

    /// The route's MTU if the packet exceeds it; otherwise 0.
    #[inline(always)]
    pub fn exceeded_mtu(&self) -> u16 {
        // SAFETY: all members are integers.
        if self.result as u32 == BPF_FIB_LKUP_RET_FRAG_NEEDED {
            unsafe { self.fib.__bindgen_anon_1.mtu_result }
        } else {
            0
        }
    }

    /// The gateway, or the destination if that is a neighbor.
    #[inline(always)]
    pub fn next_hop(&self) -> Ip {
        // SAFETY: all members are integers.
        address(
            unsafe { self.fib.__bindgen_anon_4.ipv6_dst },
            self.fib.family == AF_INET,
        )
    }

    /// The neighbor's and the interface's MAC address, as the first words of a frame, after
    /// [`Route::find_with_neighbor`]. `None` if the neighbor is not resolved.
    #[inline(always)]
    pub fn macs(&self) -> Option<[u32; 3]> {
        // SAFETY: `dmac` follows `smac`, which follows whole words.
        let [a, b, c]: [u32; 3] = unsafe {
            (&raw const self.fib)
                .byte_add(core::mem::offset_of!(bpf_fib_lookup, smac))
                .cast::<[u32; 3]>()
                .read()
        };
        (self.result == 0).then_some([b >> 16 | c << 16, c >> 16 | a << 16, a >> 16 | b << 16])
    }

    /// The host's address for the route, after a lookup with `BPF_FIB_LOOKUP_SRC`. An IPv4 route
    /// can have an IPv6 gateway, which changes the family in the result.
    #[inline(always)]
    pub fn source(&self, v4: bool) -> Ip {
        // SAFETY: all members are integers.
        address(unsafe { self.fib.__bindgen_anon_3.ipv6_src }, v4)
    }

    /// Sends the packet to the next hop.
    #[inline(always)]
    pub fn redirect(&self) -> Step {
        // SAFETY: both structs are made of integers, and the length is correct.
        unsafe {
            let mut next: bpf_redir_neigh = core::mem::zeroed();
            next.nh_family = self.fib.family.into();
            next.__bindgen_anon_1.ipv6_nh = self.fib.__bindgen_anon_4.ipv6_dst;
            bpf_redirect_neigh(
                self.fib.ifindex,
                &raw mut next,
                size_of::<bpf_redir_neigh>() as i32,
                0,
            );
        }
        Err(Stop::REDIRECT)
    }
}

/// Whether the lookups of IPv4 flows have no source address, with which this kernel would give
/// all of them the last next hop. Rules may select by the address, and matter more.
#[inline(always)]
fn omits_source() -> bool {
    let relevant = ConfigFlags::MULTIPATH_WITHOUT_SOURCE | ConfigFlags::CUSTOM_ROUTING;
    config().is_some_and(|config| config.flags & relevant == ConfigFlags::MULTIPATH_WITHOUT_SOURCE)
}

#[inline(always)]
const fn address(words: [u32; 4], v4: bool) -> Ip {
    if v4 {
        Ip::from_v4(Ip4::from_ne(words[0]))
    } else {
        Ip::from_words(words)
    }
}

/// Sends the packet out of an interface, and lets the kernel find the next hop.
#[inline(always)]
pub fn redirect_unrouted(ifindex: u32) -> Step {
    // SAFETY: the helper takes a null pointer with length 0.
    unsafe { bpf_redirect_neigh(ifindex, core::ptr::null_mut(), 0, 0) };
    Err(Stop::REDIRECT)
}

#[global]
fn find_route(packet: impl AnyPacket, route: &mut Route, dst: &Ip, flags: u32) -> bool {
    route.find_with_neighbor(packet, dst, flags | BPF_FIB_LOOKUP_SKIP_NEIGH);
    // A kernel without that flag loads the program, and fails the call.
    if route.result == EINVAL {
        route.find_with_neighbor(packet, dst, flags);
    }
    route.is_found()
}

/// The kernel checks the MTU of an IPv6 route only if it is locked.
#[global]
fn check_ipv6_mtu(route: &mut Route, dst: &Ip, len: u32) {
    if config()
        .is_none_or(|config| config.route_mtu_min == 0 || len <= u32::from(config.route_mtu_min))
    {
        return;
    }
    // SAFETY: all members are integers.
    let metric = unsafe { route.fib.__bindgen_anon_2.rt_metric };
    let next = route.next_hop();
    let gateway = if next == *dst { Ip::NONE } else { next };
    let key = Key::new(
        RouteKey::BITS,
        RouteKey {
            ifindex: route.fib.ifindex,
            metric,
            gateway,
            dst: *dst,
        },
    );
    if let Some(&mtu) = ROUTE_MTU.get(&key).filter(|&&mtu| mtu != 0 && len > mtu) {
        route.exceed(mtu as u16);
    }
}
