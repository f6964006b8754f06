//! The entries that a member applies are a prefix of one sequence, and lead to the same state.

use std::collections::BTreeMap;
use std::sync::Arc;

use skep_raft::{EntryId, LogEntry, MemberState, Replay};
use skep_store::{Header, Revision, WatchBatch};

/// The entries that any member has applied, and what they lead to.
#[derive(Default)]
pub(super) struct Applied {
    entries: Vec<(EntryId, Header)>,
    replay: Replay,
    /// The changes of each revision.
    pub(super) changes: BTreeMap<Revision, Arc<WatchBatch>>,
}

impl Applied {
    /// Checks what a member has applied. `entries` are those of its log that were not checked yet.
    pub(super) fn check(
        &mut self,
        state: &MemberState,
        entries: &[LogEntry],
    ) -> Result<(), String> {
        let Some(applied) = state.applied else {
            return Ok(());
        };
        for entry in entries
            .iter()
            .filter(|entry| entry.id.index <= applied.index)
        {
            match self.entry(entry.id.index) {
                Some((known, _)) if known != entry.id => {
                    return Err(format!("{}, and others {known}", entry.id));
                }
                Some(_) => {}
                None => self.append(entry)?,
            }
        }
        match self.entry(applied.index) {
            Some((known, header)) if (known, header) == (applied, state.header) => Ok(()),
            Some((known, header)) => Err(format!(
                "{applied} leads to {:?}, but {known} leads to {header:?}",
                state.header
            )),
            None => Err(format!(
                "{applied} comes after entries that nobody has applied"
            )),
        }
    }

    pub(super) fn newest_revision(&self) -> Revision {
        self.replay.header().revision
    }

    fn entry(&self, index: u64) -> Option<(EntryId, Header)> {
        self.entries.get(usize::try_from(index).ok()?).copied()
    }

    fn append(&mut self, entry: &LogEntry) -> Result<(), String> {
        if entry.id.index != self.entries.len() as u64 {
            return Err(format!(
                "{} comes after entries that nobody has applied",
                entry.id
            ));
        }
        let changes = self
            .replay
            .apply(entry)
            .map_err(|error| format!("{}: {error}", entry.id))?;
        self.changes
            .extend(changes.into_iter().map(|batch| (batch.revision, batch)));
        self.entries.push((entry.id, self.replay.header()));
        Ok(())
    }
}
