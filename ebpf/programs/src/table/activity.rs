//! The measured addresses, and the kubelet's connections to them (ADR 411).

use skep_abi::{Activity, Be16, Ip, Probe};
use skep_global::global;
use skep_logic::{is_probe, probe_slot};

use crate::kernel::now;
use crate::maps::{ACTIVITY, PROBES};

/// The row of a local address, if its use is measured.
#[inline(always)]
pub fn find_activity(addr: Ip) -> Option<&'static mut Activity> {
    // SAFETY: the pointer is valid for the element. Racing CPUs write nearly the same time.
    ACTIVITY.get_ptr_mut(&addr).map(|row| unsafe { &mut *row })
}

/// Records a connection of the kubelet.
#[global]
pub fn note_probe(client: &Ip, client_port: u16, server: &Ip) {
    let (row, tag) = probe_slot(client, Be16::new(client_port), server);
    if let Some(row) = PROBES.get_ptr_mut(row) {
        // SAFETY: the pointer is valid for the row.
        unsafe { *row = Probe { tag, tick: now() } };
    }
}

/// Whether [`note_probe`] has recently recorded the connection.
#[global]
pub fn is_probing(client: &Ip, client_port: u16, server: &Ip) -> bool {
    let (row, tag) = probe_slot(client, Be16::new(client_port), server);
    PROBES.get(row).is_some_and(|row| is_probe(row, tag, now()))
}
