//! The traffic of connections that have ended (ADR 344).

use aya_ebpf::bindings::BPF_NOEXIST;
use skep_abi::{CtEntry, Metric, TrafficBytes, TrafficKey};
use skep_global::global;

use crate::kernel::atomic_add_u64;
use crate::maps::{CONNTRACK, CT_BYTES, TRAFFIC, count};

/// Loads a connection's counters into the CPU's cache, while it still waits for the connection's
/// row. The atomic addition would wait for them alone.
#[inline(always)]
pub fn prefetch_bytes(entry: &CtEntry) {
    if let Some(bytes) = CT_BYTES.get_ptr(entry.row) {
        // SAFETY: the pointer is valid for the row.
        unsafe { (&raw const (*bytes).sent).read_volatile() };
    }
}

/// Moves the bytes of a connection whose row this CPU owns.
#[global]
pub fn settle_connection(entry: &CtEntry) {
    let (Some(row), Some(bytes)) = (CONNTRACK.get(entry.row), CT_BYTES.get_ptr_mut(entry.row))
    else {
        return;
    };
    // SAFETY: the pointer is valid for the row, whose connection no packet finds any more.
    let bytes = unsafe { &mut *bytes };
    if bytes.sent | bytes.received != 0 {
        add_traffic(&TrafficKey::of_connection(row, entry), bytes);
        *bytes = TrafficBytes::default();
    }
}

/// Adds the bytes of a connection that has ended.
#[inline(always)]
pub fn add_traffic(key: &TrafficKey, bytes: &TrafficBytes) {
    let mut total = TRAFFIC.get_ptr_mut(key);
    if total.is_none() {
        if TRAFFIC.insert(key, bytes, BPF_NOEXIST.into()).is_ok() {
            return;
        }
        // Another CPU may have added it meanwhile.
        total = TRAFFIC.get_ptr_mut(key);
    }
    let Some(total) = total else {
        return count(Metric::TrafficNotKept);
    };
    // SAFETY: the pointer is valid for the element.
    unsafe {
        atomic_add_u64(&raw mut (*total).sent, bytes.sent);
        atomic_add_u64(&raw mut (*total).received, bytes.received);
    }
}
