//! Logs match: entries with the same ID are the same on all members, and so are the entries before
//! them.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};

use skep_raft::{EntryId, LogEntry};

#[derive(Default)]
pub(super) struct Logs {
    /// A hash of each entry, and the ID of the one before it, if known.
    entries: BTreeMap<EntryId, (u64, Option<EntryId>)>,
}

impl Logs {
    /// Checks an entry. `previous` is `None` if the log has no entry before it.
    pub(super) fn check(
        &mut self,
        previous: Option<EntryId>,
        entry: &LogEntry,
    ) -> Result<(), String> {
        let mut hash = DefaultHasher::new();
        entry.bytes.hash(&mut hash);
        let hash = hash.finish();
        let (known_hash, known_previous) = self.entries.entry(entry.id).or_insert((hash, previous));
        if *known_hash != hash {
            return Err(format!("{} has other content on another member", entry.id));
        }
        match (*known_previous, previous) {
            (Some(known), Some(previous)) if known != previous => Err(format!(
                "{} comes after {previous}, and on another member after {known}",
                entry.id
            )),
            (None, Some(_)) => {
                *known_previous = previous;
                Ok(())
            }
            _ => Ok(()),
        }
    }
}
