//! Safe wrappers of the kernel's helpers.

pub mod fib;
pub mod frame;
pub mod memory;
pub mod netfilter;
pub mod packet;
pub mod skb;
pub mod socket;
pub mod tunnel;

#[cfg(target_arch = "bpf")]
use core::intrinsics::{
    AtomicOrdering::{Relaxed, SeqCst},
    atomic_cxchg, atomic_xadd,
};
#[cfg(not(target_arch = "bpf"))]
use core::sync::atomic::{
    AtomicI32, AtomicU32, AtomicU64,
    Ordering::{Relaxed, SeqCst},
};

use aya_ebpf::helpers::{
    bpf_get_prandom_u32, bpf_jiffies64, bpf_ktime_get_coarse_ns, bpf_ktime_get_ns,
};

/// Nanoseconds of the monotonic clock.
#[inline(always)]
pub fn now_ns() -> u64 {
    // SAFETY: the helper takes nothing.
    unsafe { bpf_ktime_get_ns() }
}

/// The same, faster and precise to some milliseconds.
#[inline(always)]
pub fn coarse_ns() -> u64 {
    // SAFETY: the helper takes nothing.
    unsafe { bpf_ktime_get_coarse_ns() }
}

/// The same, in ticks of the connection table.
#[inline(always)]
pub fn now() -> u32 {
    (coarse_ns() >> skep_abi::CT_TICK_BITS) as u32
}

/// The kernel's timer ticks, of 1 to 10 ms. Reading them needs no call.
#[inline(always)]
pub fn jiffies() -> u64 {
    // SAFETY: the helper takes nothing.
    unsafe { bpf_jiffies64() }
}

/// A pseudorandom number.
#[inline(always)]
pub fn random() -> u32 {
    // SAFETY: the helper takes nothing.
    unsafe { bpf_get_prandom_u32() }
}

/// Adds atomically. The target has the instruction, but `core` has no `fetch_add` for it.
///
/// # Safety
/// `number` is valid and aligned.
#[inline(always)]
pub unsafe fn atomic_add(number: *mut i32, change: i32) {
    // SAFETY: by the caller.
    unsafe {
        #[cfg(target_arch = "bpf")]
        atomic_xadd::<_, _, { Relaxed }>(number, change);
        #[cfg(not(target_arch = "bpf"))]
        AtomicI32::from_ptr(number).fetch_add(change, Relaxed);
    }
}

/// As [`atomic_add`].
///
/// # Safety
/// `number` is valid and aligned.
#[inline(always)]
pub unsafe fn atomic_add_u64(number: *mut u64, change: u64) {
    // SAFETY: by the caller.
    unsafe {
        #[cfg(target_arch = "bpf")]
        atomic_xadd::<_, _, { Relaxed }>(number, change);
        #[cfg(not(target_arch = "bpf"))]
        AtomicU64::from_ptr(number).fetch_add(change, Relaxed);
    }
}

/// Replaces a word atomically if it is `old`. Returns whether it was.
///
/// # Safety
/// `word` is valid and aligned.
#[inline(always)]
pub unsafe fn compare_and_swap(word: *mut u64, old: u64, new: u64) -> bool {
    // SAFETY: by the caller.
    unsafe {
        #[cfg(target_arch = "bpf")]
        return atomic_cxchg::<_, { SeqCst }, { Relaxed }>(word, old, new).1;
        #[cfg(not(target_arch = "bpf"))]
        AtomicU64::from_ptr(word)
            .compare_exchange(old, new, SeqCst, Relaxed)
            .is_ok()
    }
}

/// As [`compare_and_swap`].
///
/// # Safety
/// `word` is valid and aligned.
#[inline(always)]
pub unsafe fn compare_and_swap_u32(word: *mut u32, old: u32, new: u32) -> bool {
    // SAFETY: by the caller.
    unsafe {
        #[cfg(target_arch = "bpf")]
        return atomic_cxchg::<_, { SeqCst }, { Relaxed }>(word, old, new).1;
        #[cfg(not(target_arch = "bpf"))]
        AtomicU32::from_ptr(word)
            .compare_exchange(old, new, SeqCst, Relaxed)
            .is_ok()
    }
}
