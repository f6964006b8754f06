//! The ids of service ports (ADR 366).

use std::collections::HashSet;

use skep_netmodel::IdSequence;

/// The ids that are in use, and the sequence of new ones.
#[derive(Debug, Default)]
pub(crate) struct ServiceIds {
    pub(crate) sequence: IdSequence,
    used: HashSet<u32>,
    /// The most ids that were in use at one time.
    peak: u32,
}

impl ServiceIds {
    pub(crate) fn allocate(&mut self) -> u32 {
        let id = self.sequence.allocate(|id| !self.used.contains(&id));
        self.adopt(id);
        id
    }

    /// Marks an id as in use.
    pub(crate) fn adopt(&mut self, id: u32) {
        self.used.insert(id);
        self.peak = self.peak.max(self.used.len() as u32);
    }

    pub(crate) fn release(&mut self, id: u32) {
        self.used.remove(&id);
    }

    pub(crate) fn contains(&self, id: u32) -> bool {
        self.used.contains(&id)
    }

    pub(crate) const fn peak(&self) -> u32 {
        self.peak
    }
}
