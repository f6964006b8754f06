//! Counts the connections of backends, and reports those that accept none.

use aya_ebpf::bindings::BPF_NOEXIST;
use skep_abi::{BackendKey, last_used_row};
use skep_global::global;
use skep_logic::{attempt_slot, note_answer, note_attempt};

use crate::kernel::{atomic_add, coarse_ns, random};
use crate::maps::{ATTEMPTS, CONNECTIONS, LAST_USED, POLICY_STATE, ROUND_ROBIN, SUSPECTS};

/// The node's secret, so that no tenant can hide a backend behind one of its own in the same row.
#[inline(always)]
pub fn seed() -> u32 {
    POLICY_STATE.get(0).map_or(0, |state| state.seed)
}

/// Records a SYN to a backend.
#[inline(always)]
pub fn attempted(backend: &BackendKey) {
    let (row, tag) = attempt_slot(backend, seed());
    let Some(row) = ATTEMPTS.get_ptr_mut(row) else {
        return;
    };
    // SAFETY: the pointer is valid for the row. If another CPU writes
    // it at the same time, a report is lost or needless.
    if unsafe { note_attempt(&mut *row, tag, (coarse_ns() / 1_000_000) as u32) } {
        // If the buffer is full, a later SYN reports the backend again.
        let _ = SUSPECTS.output(backend, 0);
    }
}

/// Records a SYN-ACK from a backend.
#[inline(always)]
pub fn answered(backend: &BackendKey) {
    let (row, tag) = attempt_slot(backend, seed());
    if let Some(row) = ATTEMPTS.get_ptr_mut(row) {
        // SAFETY: as above.
        note_answer(unsafe { &mut *row }, tag);
    }
}

/// Records that a service that scales to zero is in use.
#[global]
pub fn note_use(service: u32) {
    let (Some(last), now) = (LAST_USED.get_ptr_mut(last_used_row(service)), coarse_ns()) else {
        return;
    };
    // SAFETY: the pointer is valid for the row, which is one aligned word.
    unsafe {
        if *last < now {
            *last = now;
        }
    }
}

/// Changes a backend's number of open connections.
#[inline(always)]
pub fn count_connection(backend: &BackendKey, change: i32) {
    let mut open = CONNECTIONS.get_ptr_mut(backend);
    if open.is_none() && change > 0 {
        // Another CPU may have added it meanwhile.
        let _ = CONNECTIONS.insert(backend, 0, BPF_NOEXIST.into());
        open = CONNECTIONS.get_ptr_mut(backend);
    }
    if let Some(open) = open {
        // SAFETY: the pointer is valid for the element.
        unsafe { atomic_add(open, change) };
    }
}

/// A service's position for round robin. Two CPUs may get the same one. The first is random, so
/// that nodes differ, and so that a full map makes the choice random.
#[inline(always)]
pub fn next_round_robin(service: u32) -> u32 {
    let Some(position) = ROUND_ROBIN.get_ptr_mut(&service) else {
        let first = random() >> 1;
        let _ = ROUND_ROBIN.insert(&service, first + 1, BPF_NOEXIST.into());
        return first;
    };
    // SAFETY: the pointer is valid for the element, and one aligned word is written.
    unsafe { position.replace((*position).wrapping_add(1)) }
}
