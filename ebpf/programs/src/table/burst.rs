//! What XDP has found out about a packet, for the next ones of its flow (ADR 383).
//!
//! XDP runs before GRO, so it gets each segment of a bulk flow alone. A row lasts until the
//! kernel's next timer tick, or until another flow with its hash replaces it.

use skep_abi::{CtEntry, Tuple};

const ROW_BITS: u32 = 4;

/// The rows of one CPU.
pub type Bursts = [Burst; 1 << ROW_BITS];

/// A row.
#[repr(C)]
pub struct Burst {
    pub jiffies: u64,
    pub key: Tuple,
    pub entry: CtEntry,
    /// The tick of the connection table.
    pub now: u32,
    /// Routes may depend on the type of service.
    pub flow_info: u32,
    /// Bytes of a frame that has fit the route.
    pub len_max: u32,
    pub macs: [u32; 3],
}

/// The index of a flow's row.
#[inline(always)]
pub fn burst_row(tuple: &Tuple) -> usize {
    let words = tuple.src.words()[3] ^ tuple.ports();
    (words.wrapping_mul(0x9e37_79b1) >> (u32::BITS - ROW_BITS)) as usize
}
