//! Per-CPU service stats.

use aya_ebpf::bindings::BPF_NOEXIST;
use skep_abi::ServiceFigures;
use skep_logic::latency_bucket;

use crate::maps::{FIGURES, NO_FIGURES};

/// Kind for [`add_figure`]: a flow or a UDP socket.
pub(crate) const FLOW: u32 = 0;
/// A TCP connection, by its latency in microseconds.
pub(crate) const ESTABLISHED: u32 = 1;
/// A refusal because there is no backend.
pub(crate) const REFUSED: u32 = 2;
/// A number of retransmitted segments.
pub(crate) const RETRANSMITS: u32 = 3;

/// Adds to the stats of a service.
#[unsafe(no_mangle)]
#[inline(never)]
pub(crate) extern "C" fn add_figure(service: u32, kind: u32, value: u32) -> i32 {
    if service == 0 {
        return 0;
    }
    let mut figures = FIGURES.get_ptr_mut(&service);
    if figures.is_none()
        && let Some(none) = NO_FIGURES.get(0)
    {
        // Another CPU may have added it meanwhile.
        let _ = FIGURES.insert(&service, none, BPF_NOEXIST.into());
        figures = FIGURES.get_ptr_mut(&service);
    }
    let Some(figures) = figures else { return 0 };
    // SAFETY: the pointer is valid for this CPU's element. If an interrupt changes it at the same
    // time, one event may not be counted.
    change(unsafe { &mut *figures }, kind, value);
    0
}

#[inline(always)]
fn change(figures: &mut ServiceFigures, kind: u32, value: u32) {
    match kind {
        REFUSED => figures.refused += 1,
        RETRANSMITS => figures.retransmits += u64::from(value),
        ESTABLISHED => {
            figures.connections += 1;
            if let Some(count) = figures.latency.get_mut(latency_bucket(value)) {
                *count = count.wrapping_add(1);
            }
        }
        _ => figures.connections += 1,
    }
}
