//! The monotonic clock, which programs use too.

use std::time::Duration;

use skep_abi::CT_TICK_BITS;

fn read_ns(clock: libc::clockid_t) -> u64 {
    let mut time = libc::timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    // SAFETY: the buffer is a valid timespec, which the call fills.
    unsafe { libc::clock_gettime(clock, &raw mut time) };
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}

/// Nanoseconds of the monotonic clock, which the programs use too.
pub fn now_ns() -> u64 {
    read_ns(libc::CLOCK_MONOTONIC)
}

/// The monotonic clock after `duration`.
pub(crate) fn deadline_ns(duration: Duration) -> u64 {
    now_ns().saturating_add(duration.as_nanos().try_into().unwrap_or(u64::MAX))
}

/// For deadlines. Programs compare them with the coarse clock, which is some milliseconds behind.
pub(crate) fn now_s() -> u32 {
    (read_ns(libc::CLOCK_MONOTONIC_COARSE) / 1_000_000_000) as u32
}

/// A time in the unit of the connection table.
pub(crate) const fn ticks(ns: u64) -> u32 {
    (ns >> CT_TICK_BITS) as u32
}
