//! Counts the connections of backends, and reports those that accept none.

use aya_ebpf::bindings::BPF_NOEXIST;
use skep_abi::{BackendKey, LruMap};
use skep_global::global;
use skep_logic::{Query, attempt_slot, copy, note_answer, note_attempt};

use crate::kernel::{atomic_add, coarse_ns, now, random};
use crate::maps::{ATTEMPTS, CONNECTIONS, ROUND_ROBIN, SUSPECTS, seed};
use crate::table::lru::{Owned, new_claim, rank, take_slot};

/// How long a new entry of `CONNECTIONS` is needed without a connection, in seconds.
const UNCONNECTED_S: u32 = 10;

struct OpenConnections;

impl Owned for OpenConnections {
    const MAP: LruMap = LruMap::Connections;
    type Key = BackendKey;

    #[inline(always)]
    fn last_use(key: &BackendKey, added: u32) -> Option<u32> {
        let open = CONNECTIONS.get_ptr(key)?;
        // SAFETY: the word is read at once. That of a reused element only makes the choice worse.
        Some(if unsafe { *open } > 0 { now() } else { added })
    }

    #[inline(always)]
    fn remove(key: &BackendKey) {
        let _ = CONNECTIONS.remove(key);
    }

    #[inline(always)]
    fn rank(row: u32) -> u64 {
        rank_backend(row)
    }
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

/// Gives the chosen backend an entry in `CONNECTIONS`, at the expense of the Service's namespace.
#[inline(always)]
pub fn admit_backend(query: &Query) {
    if !is_known_backend(query) {
        take_backend_slot(query);
        add_backend(query);
    }
}

#[global]
fn is_known_backend(query: &Query) -> bool {
    CONNECTIONS.get_ptr(chosen_backend(query)).is_some()
}

#[global]
fn add_backend(query: &Query) {
    let key = chosen_backend(query);
    // A reference to a constant would take one of the program's 64 maps.
    let open = 0;
    let _ = CONNECTIONS.insert(&key, &open, BPF_NOEXIST.into());
}

#[inline(always)]
const fn chosen_backend(query: &Query) -> BackendKey {
    BackendKey::new(
        query.frontend.service,
        query.backend.addr,
        query.backend.port,
    )
}

#[global]
fn take_backend_slot(query: &Query) {
    let claim = new_claim(LruMap::Connections, query.frontend.namespace, UNCONNECTED_S);
    take_slot::<OpenConnections>(claim, |key| {
        copy(&mut key.addr, &query.backend.addr);
        key.port = query.backend.port;
        key.pad = [0; 2];
        key.service = query.frontend.service;
    });
}

#[global]
fn rank_backend(row: u32) -> u64 {
    rank::<OpenConnections>(row)
}

/// Changes a backend's number of open connections.
#[inline(always)]
pub fn count_connection(backend: &BackendKey, change: i32) {
    let mut open = CONNECTIONS.get_ptr_mut(backend);
    if open.is_none() && change > 0 {
        // The daemon has deleted the entry since `admit_backend`, or the connection is imported.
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
