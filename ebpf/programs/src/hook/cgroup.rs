//! Socket-level load balancing for pods and the host. `connect` and `sendmsg` are sent to a
//! backend, and `recvmsg` and `getpeername` show the service's address. `post_bind` protects node
//! ports. IPv6 sockets that connect to mapped IPv4 addresses use the hooks for IPv6; unconnected
//! ones use `sendmsg4`.

use aya_ebpf::{
    EbpfContext as _,
    helpers::bpf_get_netns_cookie,
    macros::{cgroup_sock, cgroup_sock_addr},
    programs::{SockAddrContext, SockContext},
};
use skep_abi::{Be16, Ip, Metric, SCOPE_EXTERNAL, SvcKey};

use crate::hook::sock_addr::{SockAddrHook, SockVerdict};
use crate::maps::{SVC, SealedMap as _, config, count};

const AF_INET6: u32 = 10;

#[cgroup_sock_addr(connect4)]
fn connect4(ctx: SockAddrContext) -> i32 {
    SockAddrHook::<false>(&ctx).connect().finish()
}

#[cgroup_sock_addr(sendmsg4)]
fn sendmsg4(ctx: SockAddrContext) -> i32 {
    SockAddrHook::<false>(&ctx).send().finish()
}

#[cgroup_sock_addr(recvmsg4)]
fn recvmsg4(ctx: SockAddrContext) -> i32 {
    SockAddrHook::<false>(&ctx).show_origin().finish()
}

#[cgroup_sock_addr(getpeername4)]
fn getpeername4(ctx: SockAddrContext) -> i32 {
    SockAddrHook::<false>(&ctx).show_origin().finish()
}

#[cgroup_sock_addr(connect6)]
fn connect6(ctx: SockAddrContext) -> i32 {
    SockAddrHook::<true>(&ctx).connect().finish()
}

#[cgroup_sock_addr(sendmsg6)]
fn sendmsg6(ctx: SockAddrContext) -> i32 {
    SockAddrHook::<true>(&ctx).send().finish()
}

#[cgroup_sock_addr(recvmsg6)]
fn recvmsg6(ctx: SockAddrContext) -> i32 {
    SockAddrHook::<true>(&ctx).show_origin().finish()
}

#[cgroup_sock_addr(getpeername6)]
fn getpeername6(ctx: SockAddrContext) -> i32 {
    SockAddrHook::<true>(&ctx).show_origin().finish()
}

#[cgroup_sock(post_bind4)]
fn post_bind4(ctx: SockContext) -> i32 {
    guard_node_port(&ctx).finish()
}

#[cgroup_sock(post_bind6)]
fn post_bind6(ctx: SockContext) -> i32 {
    guard_node_port(&ctx).finish()
}

/// Denies binding a node port that a Service uses, because the process would never get a
/// connection. Pods have their own port space.
#[inline(always)]
fn guard_node_port(ctx: &SockContext) -> SockVerdict {
    let Some(config) = config() else {
        return SockVerdict::Pass;
    };
    // SAFETY: the context is valid for the whole program.
    let (port, proto, family) = unsafe {
        (
            (*ctx.sock).src_port as u16,
            (*ctx.sock).protocol as u8,
            (*ctx.sock).family,
        )
    };
    if port < config.node_port_min || port > config.node_port_max {
        return SockVerdict::Pass;
    }
    // SAFETY: the helper reads the context that it is given.
    if unsafe { bpf_get_netns_cookie(ctx.as_ptr()) } != config.netns_cookie {
        return SockVerdict::Pass;
    }
    let is_taken = |addr| {
        SVC.contains(SvcKey {
            addr,
            port: Be16::new(port),
            proto,
            scope: SCOPE_EXTERNAL,
        })
    };
    // An IPv6 socket binds its port for IPv4 too, by default.
    if !is_taken(Ip::ANY_V4) && (family != AF_INET6 || !is_taken(Ip::NONE)) {
        return SockVerdict::Pass;
    }
    count(Metric::BindRefused);
    SockVerdict::AddressInUse
}
