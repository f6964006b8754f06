//! The monotonic clock, which programs use too.

use skep_abi::CT_TICK_BITS;

pub(crate) fn now_ns() -> u64 {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the buffer is a valid timespec, which the call fills.
    unsafe { libc::clock_gettime(libc::CLOCK_MONOTONIC, &raw mut time) };
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}

pub(crate) fn now_s() -> u32 {
    (now_ns() / 1_000_000_000) as u32
}

/// A time in the unit of the connection table.
pub(crate) const fn ticks(ns: u64) -> u32 {
    (ns >> CT_TICK_BITS) as u32
}
