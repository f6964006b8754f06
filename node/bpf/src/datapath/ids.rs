//! Records the sequences of ids for the next daemon, and deletes the counters of ids that have
//! ended (ADR 366).

use skep_abi::{NAME_POLICY, NAME_SERVICE, NAMES, Name};

use crate::datapath::Datapath;
use crate::error::Error;
use crate::inspect::Inspector;
use crate::inspect::ids::last_id_key;
use crate::loader::options::BY_SERVICE;

impl Datapath {
    /// Deletes the counters of deleted Services. They are deleted with their Service too, but
    /// programs add them again, for example when an old socket retransmits.
    ///
    /// # Errors
    /// A map cannot be read or written.
    pub fn sweep_deleted_services(&self) -> Result<(), Error> {
        let kernel = self.inspect();
        for spec in &BY_SERVICE {
            let map = kernel.maps.raw(spec);
            let mut ids = Vec::new();
            map.visit(|key, _| ids.extend(key.first_chunk().copied().map(u32::from_ne_bytes)))?;

            // Ids do not come back, so the lock is not needed for the system calls.
            let state = self.state();
            ids.retain(|id| !state.tables.has_id(*id));
            drop(state);

            for id in ids {
                map.delete(&id.to_ne_bytes())?;
            }
        }
        Ok(())
    }
}

/// Starts the sequences in new maps at 1.
pub(super) fn start_sequences(kernel: &Inspector) -> Result<(), Error> {
    // `CONFIG` may have been replaced while the other maps were kept.
    if kernel.maps.raw(&NAMES).count()? > 0 {
        return Ok(());
    }
    for kind in [NAME_SERVICE, NAME_POLICY] {
        match put_last_id(kernel, kind, 0) {
            // The map cannot grow yet. Without a record, the sequence only starts higher.
            Err(Error::Full(_)) => {}
            written => written?,
        }
    }
    Ok(())
}

/// Records the ids of a plan. Call it before anything else of the plan is written, so that the
/// record covers every id in the kernel even if the daemon is killed.
pub(super) fn record_ids(
    kernel: &Inspector,
    kind: u32,
    added: &[(u32, String)],
    removed: &[u32],
) -> Result<(), Error> {
    // A removal counts, because a missing record is derived from the names that are left.
    if added.is_empty() && removed.is_empty() {
        return Ok(());
    }

    let mut sequence = kernel.id_sequence(kind)?;
    for (id, _) in added {
        sequence.advance_to(*id);
    }
    put_last_id(kernel, kind, sequence.last())
}

fn put_last_id(kernel: &Inspector, kind: u32, last: u32) -> Result<(), Error> {
    kernel.maps[NAMES].put(&last_id_key(kind), &Name::new(&last.to_string()))
}
