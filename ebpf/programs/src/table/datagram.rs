//! Traces of pods' untracked UDP flows, so that a later flow through a Service to the same backend
//! leaves them their port (ADR 222). A flow whose trace is overwritten is remapped instead.

use aya_ebpf::btf_maps::Array;
use aya_ebpf::macros::btf_map;
use skep_abi::{CtState, Tuple};
use skep_global::global;

use crate::kernel::now;
use crate::maps::config;

const ROW_BITS: u32 = 14;
/// A trace is renewed at most once in this many ticks.
const RENEW_TICKS: u32 = 4;

/// A flow's hash and its last tick. Not pinned: the next datagram restores it.
#[btf_map]
static UDP_TRACES: Array<[u32; 2], { 1 << ROW_BITS }> = Array::new();

/// Records a datagram.
#[global]
pub fn trace_datagram(tuple: &Tuple) {
    let hash = hash(tuple);
    let now = now();
    let Some(row) = UDP_TRACES.get_ptr_mut(hash >> (32 - ROW_BITS)) else {
        return;
    };
    // SAFETY: the pointer is valid for the row, which is only a hint.
    unsafe {
        if (*row)[0] != hash || now.wrapping_sub((*row)[1]) >= RENEW_TICKS {
            *row = [hash, now];
        }
    }
}

/// Whether netfilter might still track a flow.
#[inline(always)]
pub fn is_traced(tuple: &Tuple, now: u32) -> bool {
    let hash = hash(tuple);
    let timeout = config().map_or(0, |config| config.ct_timeouts[CtState::STREAM.0 as usize]);
    UDP_TRACES
        .get(hash >> (32 - ROW_BITS))
        .is_some_and(|[it, seen]| *it == hash && now.wrapping_sub(*seen) <= timeout)
}

#[inline(always)]
fn hash(tuple: &Tuple) -> u32 {
    let mix = |sum: u64, word: u32| {
        (sum ^ u64::from(word))
            .wrapping_mul(0x9e37_79b9_7f4a_7c15)
            .rotate_left(32)
    };
    let [_, high, middle, low] = tuple.dst.words();
    mix(
        mix(mix(mix(0, tuple.src.words()[3]), high ^ middle), low),
        tuple.ports(),
    ) as u32
}
