//! Which ports of local pods answer SYNs (ADR 345).

use skep_abi::{Be16, Ip};

use crate::context::Context;

/// Bit of a row of [`Context::listeners`]: the last SYN got no SYN-ACK. The other bits count the
/// SYNs that are still to be checked.
pub const UNANSWERED: u8 = 0x80;

/// Notes a SYN-ACK.
#[inline(always)]
pub fn note_accepted(cx: &mut Context) {
    cx.listeners[hash(&cx.flow.tuple.src, cx.flow.tuple.src_port)] &= !UNANSWERED;
}

/// A number below 4,096.
#[inline(always)]
pub fn hash(addr: &Ip, port: Be16) -> usize {
    ((u64::from(addr.words()[3]) << 16 | u64::from(port.to_ne()))
        .wrapping_mul(0x9e37_79b9_7f4a_7c15)
        >> 52) as usize
}
