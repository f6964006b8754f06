//! Stats of outgoing TCP connections of pods and the host: latency, retransmits and refusals.

#![no_std]
#![no_main]

use aya_ebpf::{macros::sock_ops, programs::SockOpsContext};

#[sock_ops]
pub fn sock_ops(ctx: SockOpsContext) -> u32 {
    skep_programs::follow_connection(&ctx);
    1
}
