//! Reads where the sequences of ids stand (ADR 366).

use skep_abi::{NAME_LAST_ID, NAME_POLICY, NAMES, NameKey};
use skep_netmodel::IdSequence;

use crate::error::Error;
use crate::inspect::Inspector;

impl Inspector {
    /// The sequence that new ids of the policy tables must continue.
    ///
    /// # Errors
    /// The map cannot be read.
    pub fn policy_id_sequence(&self) -> Result<IdSequence, Error> {
        self.id_sequence(NAME_POLICY)
    }

    /// The sequence of the ids of one `NAME_*` kind.
    pub(crate) fn id_sequence(&self, kind: u32) -> Result<IdSequence, Error> {
        let record = self.maps[NAMES].get(&last_id_key(kind))?;
        if let Some(last) = record.and_then(|text| text.as_str().parse().ok()) {
            return Ok(IdSequence::after(last));
        }

        // Earlier versions recorded nothing, and the ids of their deleted objects may be above the
        // highest one in use. The gap exceeds the objects that a node can have.
        let gap = 1 << 20;
        let highest = self.names(kind)?.into_keys().max().unwrap_or(0);
        Ok(IdSequence::after(highest.wrapping_add(gap)))
    }
}

/// The entry of `NAMES` that records the sequence of one kind.
pub(crate) const fn last_id_key(kind: u32) -> NameKey {
    NameKey {
        kind: NAME_LAST_ID,
        id: kind,
    }
}
