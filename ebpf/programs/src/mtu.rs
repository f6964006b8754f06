//! Packets that exceed the MTU of their route. The host stack cannot answer translated ones,
//! because their source is not the sender's address.

use aya_ebpf::{
    bindings::{__sk_buff, BPF_F_INGRESS, BPF_FIB_LOOKUP_SKIP_NEIGH, bpf_fib_lookup},
    btf_maps::lpm_trie::Key,
    helpers::bpf_redirect,
};
use skep_abi::{Ip, Mac, RouteKey};
use skep_logic::{Frame, Malformed};

use crate::checked::{TcCode, arguments};
use crate::event::drop_packet;
use crate::maps::ROUTE_MTU;
use crate::route::fib_lookup;
use crate::{DropReason, Skb, TcVerdict, config, link};

/// No IPv6 route has a smaller MTU.
const IPV6_MTU_MIN: u16 = 1_280;

/// An external interface.
#[derive(Default)]
struct Exit {
    ifindex: u32,
    mac: Mac,
}

/// Whether an IPv6 packet of `len` bytes fits the route that was found for it. If not, `fib` gets
/// the MTU, as from the kernel, which checks only a locked one (ADR 84).
#[inline(always)]
pub(crate) fn fits_ipv6_route(fib: &mut bpf_fib_lookup, dst: &Ip, len: u16) -> bool {
    len <= IPV6_MTU_MIN || check_route_mtu(fib, dst, len.into())
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn check_route_mtu(fib: *mut bpf_fib_lookup, dst: *const Ip, len: u32) -> bool {
    arguments!(mut fib or true);
    arguments!(dst or true);
    if config().is_none_or(|config| config.route_mtu_min == 0 || len <= config.route_mtu_min) {
        return true;
    }
    // SAFETY: the lookup has written the metric and the next hop.
    let (metric, next) = unsafe { (fib.__bindgen_anon_2.rt_metric, Ip::from_words(fib.__bindgen_anon_4.ipv6_dst)) };
    let gateway = if next == *dst { Ip::NONE } else { next };
    let key = Key::new(RouteKey::BITS, RouteKey { ifindex: fib.ifindex, metric, gateway, dst: *dst });
    match ROUTE_MTU.get(&key) {
        Some(&mtu) if mtu != 0 && len > mtu => {
            fib.__bindgen_anon_1.mtu_result = mtu as u16;
            false
        }
        _ => true,
    }
}

/// The MTU that a failed route lookup for a packet of `len` bytes reports; 0 if it failed for
/// another reason.
#[inline(always)]
pub(crate) fn exceeded_mtu(fib: &bpf_fib_lookup, len: u16) -> u16 {
    // SAFETY: both members are integers. The kernel overwrites the length with the MTU.
    let mtu = unsafe { fib.__bindgen_anon_1.mtu_result };
    if mtu < len { mtu } else { 0 }
}

/// The MTU of the packet's route if the packet exceeds it; otherwise 0.
#[unsafe(no_mangle)]
#[inline(never)]
pub(crate) extern "C" fn exceeded_route_mtu(skb: *mut __sk_buff, frame: *const Frame) -> u32 {
    arguments!(frame or 0);
    let Ok(len) = Skb::of(skb).packet_len(frame) else { return 0 };
    // SAFETY: the struct is made of integers, so zeros are valid.
    let mut fib: bpf_fib_lookup = unsafe { core::mem::zeroed() };
    (fib.ifindex, fib.__bindgen_anon_1.tot_len) = (Skb::of(skb).ifindex(), len);
    let found = fib_lookup(skb.cast(), &frame.ip.src, &frame.ip.dst, &mut fib, BPF_FIB_LOOKUP_SKIP_NEIGH);
    if found { 0 } else { exceeded_mtu(&fib, len).into() }
}

impl Skb {
    /// Turns a translated packet into the ICMP error that a router on its path would send. The
    /// error enters at the route's interface, and is translated back like any other.
    #[inline(always)]
    pub(crate) fn report_mtu(&self, frame: &Frame, mtu: u16) -> Result<TcVerdict, Malformed> {
        report_mtu(self.raw(), frame, mtu).decode()
    }
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn report_mtu(skb: *mut __sk_buff, frame: *const Frame, mtu: u16) -> TcCode {
    arguments!(frame or TcCode::Malformed);
    TcCode::encode(report(&Skb::of(skb), frame, mtu))
}

#[inline(always)]
fn report(skb: &Skb, frame: &Frame, mtu: u16) -> Result<TcVerdict, Malformed> {
    let mut exit = Exit::default();
    find_exit(skb, frame, &mut exit);
    if link(exit.ifindex).is_none() || skb.reject(frame, mtu, false)? != TcVerdict::Redirect {
        return Ok(drop_packet(skb, DropReason::NoRoute));
    }
    skb.0.store(0, &exit.mac, 0).map_err(|_| Malformed)?;
    // SAFETY: the helper takes no pointer. It replaces the target that `reject` has set.
    Ok(TcVerdict::of_redirect(unsafe { bpf_redirect(exit.ifindex, BPF_F_INGRESS.into()) }))
}

/// Finds the interface of the packet's route. Not inlined, to save stack.
#[inline(never)]
fn find_exit(skb: &Skb, frame: &Frame, exit: &mut Exit) {
    // SAFETY: the struct is made of integers, so zeros are valid.
    let mut fib: bpf_fib_lookup = unsafe { core::mem::zeroed() };
    (fib.ifindex, fib.__bindgen_anon_1.tot_len) = (skb.ifindex(), 1);
    // The interface is also set if the neighbour is unknown.
    fib_lookup(skb.raw().cast(), &frame.ip.src, &frame.ip.dst, &mut fib, 0);
    (exit.ifindex, exit.mac) = (fib.ifindex, fib.smac);
}
