//! The traffic of connections that have ended (ADR 344).

use aya_ebpf::bindings::BPF_NOEXIST;
use skep_abi::{Ip, Metric, TrafficBytes, TrafficKey};
use skep_global::global;

use crate::kernel::{atomic_add_u64, coarse_ns};
use crate::maps::{CONNTRACK, ENDPOINTS, TRAFFIC, count};
use crate::table::rate::{
    TRAFFIC_BY_NAMESPACE, TRAFFIC_BY_RECEIVER, TRAFFIC_SHARED, minute, receiver_owner,
};

/// Moves the bytes of a connection whose row this CPU owns.
#[global]
pub fn settle_connection(number: u32) {
    let Some(row) = CONNTRACK.get_ptr_mut(number) else {
        return;
    };
    // SAFETY: the pointer is valid for the row, whose connection no packet finds any more.
    let row = unsafe { &mut *row };
    if row.bytes.sent | row.bytes.received != 0 {
        add_traffic(
            &TrafficKey::of_connection(row),
            &row.bytes,
            &row.original.src,
        );
        row.bytes = TrafficBytes::default();
    }
}

/// Adds the bytes of a connection that has ended. `source` is the address of its client.
#[inline(always)]
pub fn add_traffic(key: &TrafficKey, bytes: &TrafficBytes, source: &Ip) {
    let mut total = TRAFFIC.get_ptr_mut(key);
    if total.is_none() && is_admitted(key, source) {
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

/// Charges a new entry to the shared rate, or else to its owner.
#[inline(always)]
fn is_admitted(key: &TrafficKey, source: &Ip) -> bool {
    let minute = minute(coarse_ns());
    if TRAFFIC_SHARED.take(0, minute) {
        return true;
    }

    match ENDPOINTS.get_ptr(source) {
        // SAFETY: the word is read at once. That of a reused element charges another namespace.
        Some(pod) => TRAFFIC_BY_NAMESPACE.take(unsafe { (*pod).value.namespace }, minute),
        None => {
            TRAFFIC_BY_RECEIVER.take(receiver_owner(key.service, key.server.words()[3]), minute)
        }
    }
}
