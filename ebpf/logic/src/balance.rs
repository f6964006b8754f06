//! The load-balancing algorithms.
//!
//! Each algorithm gives a position: a random one, the next one, or that of a hash. It is the index
//! of a backend, or a slot of the service's table, in which backends appear as often as their
//! weights say.

use skep_abi::{BackendKey, MaglevRow, SVC_LEAST_CONNECTIONS, SVC_ROUND_ROBIN, Svc};

use crate::backend::{Tables, usable};

/// Whether every usable backend is equally likely, whatever came before.
#[inline(always)]
pub(crate) const fn is_uniform(frontend: &Svc) -> bool {
    frontend.slots == 0 && frontend.flags & (SVC_ROUND_ROBIN | SVC_LEAST_CONNECTIONS) == 0
}

/// Maps a 32-bit number evenly to `0..len`, without a division.
#[inline(always)]
pub(crate) const fn scale(number: u32, len: u32) -> u32 {
    ((number as u64 * len as u64) >> 32) as u32
}

/// The index of a new connection's backend among the usable ones.
#[inline(always)]
pub fn place<T: Tables>(tables: &T, frontend: &Svc) -> u32 {
    let count = usable(frontend);
    let has_table = frontend.slots != 0 && frontend.active != 0;
    let len = if has_table { frontend.slots } else { count };
    let position = if frontend.flags & SVC_ROUND_ROBIN != 0 {
        tables.next_turn(frontend.service).checked_rem(len).unwrap_or(0)
    } else {
        scale(tables.flow_hash().unwrap_or_else(|| tables.random()), len)
    };
    if !has_table {
        return position;
    }
    match tables.maglev(frontend.maglev.wrapping_add(position / MaglevRow::SLOTS as u32)) {
        Some(row) if u32::from(row.slot(position)) < count => row.slot(position).into(),
        // The table is being rewritten.
        _ => scale(tables.random(), count),
    }
}

/// Compares the backend at index `first` with a random other one. Returns the index of the one
/// with fewer connections for its weight, and `first` in a tie.
#[inline(always)]
pub fn less_loaded<T: Tables>(tables: &T, frontend: &Svc, first: u32) -> u32 {
    let count = usable(frontend);
    let step = scale(tables.random(), count.wrapping_sub(1)).wrapping_add(1);
    let second = first.wrapping_add(step).checked_rem(count).unwrap_or(first);
    let (first_open, first_weight) = load(tables, frontend.base.wrapping_add(first));
    let (second_open, second_weight) = load(tables, frontend.base.wrapping_add(second));
    if second_open * first_weight < first_open * second_weight { second } else { first }
}

/// The open connections and the weight of the backend in a row.
#[inline(always)]
fn load<T: Tables>(tables: &T, row: u32) -> (u64, u64) {
    let Some(backend) = tables.backend(row) else { return (0, 0) };
    let open = tables.connections(&BackendKey::new(backend.service, backend.addr, backend.port));
    (open.into(), backend.weight.into())
}
