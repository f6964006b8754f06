//! Socket-level load balancing for pods and the host. `connect` and `sendmsg` are sent to a
//! backend, and `recvmsg` and `getpeername` show the service's address. `post_bind` protects node
//! ports. IPv6 sockets that connect to mapped IPv4 addresses use the hooks for IPv6; unconnected
//! ones use `sendmsg4`.

#![no_std]
#![no_main]

use aya_ebpf::{
    macros::{cgroup_sock, cgroup_sock_addr},
    programs::{SockAddrContext, SockContext},
};
use skep_programs::{SockAddrHook, guard_node_port};

#[cgroup_sock_addr(connect4)]
pub fn connect4(ctx: SockAddrContext) -> i32 {
    SockAddrHook::<false>(&ctx).connect().finish()
}

#[cgroup_sock_addr(sendmsg4)]
pub fn sendmsg4(ctx: SockAddrContext) -> i32 {
    SockAddrHook::<false>(&ctx).send().finish()
}

#[cgroup_sock_addr(recvmsg4)]
pub fn recvmsg4(ctx: SockAddrContext) -> i32 {
    SockAddrHook::<false>(&ctx).show_origin().finish()
}

#[cgroup_sock_addr(getpeername4)]
pub fn getpeername4(ctx: SockAddrContext) -> i32 {
    SockAddrHook::<false>(&ctx).show_origin().finish()
}

#[cgroup_sock_addr(connect6)]
pub fn connect6(ctx: SockAddrContext) -> i32 {
    SockAddrHook::<true>(&ctx).connect().finish()
}

#[cgroup_sock_addr(sendmsg6)]
pub fn sendmsg6(ctx: SockAddrContext) -> i32 {
    SockAddrHook::<true>(&ctx).send().finish()
}

#[cgroup_sock_addr(recvmsg6)]
pub fn recvmsg6(ctx: SockAddrContext) -> i32 {
    SockAddrHook::<true>(&ctx).show_origin().finish()
}

#[cgroup_sock_addr(getpeername6)]
pub fn getpeername6(ctx: SockAddrContext) -> i32 {
    SockAddrHook::<true>(&ctx).show_origin().finish()
}

#[cgroup_sock(post_bind4)]
pub fn post_bind4(ctx: SockContext) -> i32 {
    guard_node_port(&ctx).finish()
}

#[cgroup_sock(post_bind6)]
pub fn post_bind6(ctx: SockContext) -> i32 {
    guard_node_port(&ctx).finish()
}
