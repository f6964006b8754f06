//! What XDP has found out about a packet, for the next ones of its flow (ADR 383).
//!
//! XDP runs before GRO, so it gets each segment of a bulk flow alone. A row lasts until the
//! kernel's next timer tick, or until another flow with its hash replaces it.

use skep_abi::{CtEntry, Tuple};
use skep_logic::copy;

use crate::context::Context;
use crate::kernel::jiffies;

const ROW_BITS: u32 = 4;

/// The rows of one CPU.
pub type Bursts = [Burst; 1 << ROW_BITS];

/// A row.
#[repr(C)]
pub struct Burst {
    jiffies: u64,
    key: Tuple,
    entry: CtEntry,
    /// The tick of the connection table.
    now: u32,
    /// Routes may depend on the type of service.
    flow_info: u32,
    /// Bytes of a frame that has fit the route.
    len_max: u32,
    macs: [u32; 3],
}

/// Stores the connection and `cx.macs` of a frame of `len` bytes, which is not translated yet.
#[inline(always)]
pub fn store_burst(cx: &mut Context, len: u32) {
    let burst = &mut cx.bursts[row(&cx.flow.tuple)];
    burst.jiffies = jiffies();
    burst.key.set(&cx.flow.tuple);
    copy(&mut burst.entry, &cx.conn.entry);
    burst.now = cx.now;
    burst.flow_info = cx.ip.flow_info();
    burst.len_max = len;
    copy(&mut burst.macs, &cx.macs);
}

/// Sets `cx.conn`, `cx.now` and `cx.macs` for a frame of `len` bytes. If it returns `false`, they
/// may hold anything.
#[inline(always)]
pub fn find_burst(cx: &mut Context, len: u32) -> bool {
    let burst = &cx.bursts[row(&cx.flow.tuple)];
    let is_found = burst.key == cx.flow.tuple
        && burst.jiffies == jiffies()
        && burst.flow_info == cx.ip.flow_info()
        && len <= burst.len_max;
    if !is_found {
        return false;
    }

    copy(&mut cx.conn.entry, &burst.entry);
    copy(&mut cx.macs, &burst.macs);
    cx.now = burst.now;
    cx.conn.reread()
}

#[inline(always)]
fn row(tuple: &Tuple) -> usize {
    let words = tuple.src.words()[3] ^ tuple.ports();
    (words.wrapping_mul(0x9e37_79b1) >> (u32::BITS - ROW_BITS)) as usize
}
