//! Protection of node ports.

use aya_ebpf::{EbpfContext as _, helpers::bpf_get_netns_cookie, programs::SockContext};
use skep_abi::{Be16, Ip, Metric, SCOPE_EXTERNAL, SvcKey};
use skep_logic::Tables as _;

use crate::{Kernel, SockVerdict, config, count};

const AF_INET6: u32 = 10;

/// Denies binding a node port that a Service uses, because the process would never get a
/// connection. Pods have their own port space.
#[inline(always)]
pub fn guard_node_port(ctx: &SockContext) -> SockVerdict {
    let Some(config) = config() else { return SockVerdict::Pass };
    // SAFETY: the context is valid for the whole program.
    let (port, proto, family) =
        unsafe { ((*ctx.sock).src_port as u16, (*ctx.sock).protocol as u8, (*ctx.sock).family) };
    if port < config.node_port_min || port > config.node_port_max {
        return SockVerdict::Pass;
    }
    // SAFETY: the helper reads the context that it is given.
    if unsafe { bpf_get_netns_cookie(ctx.as_ptr()) } != config.netns_cookie {
        return SockVerdict::Pass;
    }
    let kernel = Kernel::at_link();
    let is_taken = |addr| {
        let key = SvcKey { addr, port: Be16::new(port), proto, scope: SCOPE_EXTERNAL };
        kernel.service(&key).is_some()
    };
    // An IPv6 socket binds its port for IPv4 too, by default.
    if !is_taken(Ip::ANY_V4) && (family != AF_INET6 || !is_taken(Ip::NONE)) {
        return SockVerdict::Pass;
    }
    count(Metric::BindRefused, 0);
    SockVerdict::AddressInUse
}
