//! XDP on external interfaces: forwards packets of known flows to other hosts from the driver.

#![no_std]
#![no_main]

use aya_ebpf::{macros::xdp, programs::XdpContext};

#[xdp(frags)]
pub fn host_xdp(ctx: XdpContext) -> u32 {
    skep_programs::forward_xdp(&ctx)
}
