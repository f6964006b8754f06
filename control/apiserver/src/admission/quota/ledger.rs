//! The quotas of a namespace, including the charges of writes in progress.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use skep_registry::Object;

type Entries = HashMap<Bytes, Entry>;

/// Quotas by store key. Holds only those that a write in progress is charged to.
#[derive(Default)]
pub(crate) struct Ledger {
    entries: Arc<Mutex<Entries>>,
}

struct Entry {
    /// The value after the last write.
    value: Bytes,
    quota: Box<dyn Object>,
    /// The number of writes that are charged and not finished.
    writes: usize,
    /// Identifies a chain of writes that build on each other. A write that fails ends its chain.
    chain: Arc<()>,
}

impl Ledger {
    pub(super) fn is_empty(&self) -> bool {
        self.entries.lock().is_empty()
    }

    /// Locks the ledger for one write.
    pub(super) fn lock(&self) -> LockedLedger<'_> {
        LockedLedger {
            entries: self.entries.lock(),
            ledger: self,
        }
    }
}

pub(super) struct LockedLedger<'a> {
    entries: MutexGuard<'a, Entries>,
    ledger: &'a Ledger,
}

impl LockedLedger<'_> {
    /// A quota after the last write.
    pub(super) fn find(&self, key: &Bytes) -> Option<(Bytes, Box<dyn Object>)> {
        self.entries
            .get(key)
            .map(|entry| (entry.value.clone(), entry.quota.clone_object()))
    }

    /// Records how one more write changes a quota.
    pub(super) fn record(
        &mut self,
        key: Bytes,
        value: Bytes,
        quota: Box<dyn Object>,
    ) -> PendingCharge {
        let (writes, chain) = match self.entries.remove(&key) {
            Some(entry) => (entry.writes + 1, entry.chain),
            None => (1, Arc::default()),
        };
        let entry = Entry {
            value,
            quota,
            writes,
            chain: Arc::clone(&chain),
        };
        self.entries.insert(key.clone(), entry);
        PendingCharge {
            entries: Arc::clone(&self.ledger.entries),
            key,
            chain,
            committed: false,
        }
    }
}

/// A write's charge in the ledger. Unless committed, dropping it ends the chain.
pub(super) struct PendingCharge {
    entries: Arc<Mutex<Entries>>,
    key: Bytes,
    chain: Arc<()>,
    committed: bool,
}

impl PendingCharge {
    /// Keeps the charge: the store and the cache have it.
    pub(super) fn commit(mut self) {
        self.committed = true;
    }
}

impl Drop for PendingCharge {
    fn drop(&mut self) {
        let mut entries = self.entries.lock();
        let Some(entry) = entries
            .get_mut(&self.key)
            .filter(|entry| Arc::ptr_eq(&entry.chain, &self.chain))
        else {
            return;
        };
        entry.writes -= 1;
        if entry.writes == 0 || !self.committed {
            entries.remove(&self.key);
        }
    }
}

#[cfg(test)]
mod tests {
    use skep_registry::Registry;

    use super::*;

    fn note(ledger: &Ledger, value: &'static str) -> PendingCharge {
        let registry = Registry::builtin();
        let quota = registry.get("", "v1", "resourcequotas").unwrap();
        let quota = quota
            .strategy
            .decode(serde_json::json!({"metadata": {"name": "q"}}))
            .unwrap()
            .object;
        ledger.lock().record(
            Bytes::from_static(b"q"),
            Bytes::from_static(value.as_bytes()),
            quota,
        )
    }

    fn pending(ledger: &Ledger) -> Option<Bytes> {
        ledger
            .lock()
            .find(&Bytes::from_static(b"q"))
            .map(|(value, _)| value)
    }

    #[test]
    fn concurrent_writes_build_on_each_other() {
        let ledger = Ledger::default();
        let first = note(&ledger, "1");
        let second = note(&ledger, "2");
        first.commit();
        assert_eq!(pending(&ledger).unwrap(), "2");
        second.commit();
        assert!(ledger.is_empty());
    }

    #[test]
    fn a_failed_write_ends_its_chain() {
        let ledger = Ledger::default();
        let first = note(&ledger, "1");
        let second = note(&ledger, "2");
        drop(first);
        assert_eq!(pending(&ledger), None);
        let third = note(&ledger, "3");
        second.commit();
        assert_eq!(
            pending(&ledger).unwrap(),
            "3",
            "the third write belongs to another chain"
        );
        third.commit();
        assert!(ledger.is_empty());
    }
}
