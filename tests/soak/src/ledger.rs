//! The oracle for writes: the states that one writer's objects may be in.
//!
//! A write with an unknown outcome may take effect at any later time. Two rules of the writer keep
//! this simple: it creates a name only once, and it makes updates and deletes conditional on the
//! resource version that it knows. So at most one of an object's pending writes can take effect,
//! and none can after the object has changed.

use std::collections::{BTreeMap, BTreeSet};

/// An object as a server returned it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Version {
    /// Unique to the write that stored it.
    pub(crate) value: u64,
    pub(crate) resource_version: String,
}

#[derive(Default)]
pub(crate) struct Ledger {
    /// The last state that was acknowledged or read, of each object that exists.
    known: BTreeMap<String, Version>,
    /// The values of writes with an unknown outcome. `None` is a delete.
    pending: BTreeMap<String, Vec<Option<u64>>>,
}

impl Ledger {
    pub(crate) fn known(&self) -> &BTreeMap<String, Version> {
        &self.known
    }

    /// Records an acknowledged write. `None` is a delete.
    pub(crate) fn acknowledged(&mut self, name: &str, state: Option<Version>) {
        self.pending.remove(name);
        match state {
            Some(version) => self.known.insert(name.to_owned(), version),
            None => self.known.remove(name),
        };
    }

    /// Records a write with an unknown outcome. `None` is a delete.
    pub(crate) fn unknown(&mut self, name: &str, value: Option<u64>) {
        self.pending.entry(name.to_owned()).or_default().push(value);
    }

    /// Compares a consistent list of all objects with the ledger, and describes each difference
    /// that no pending write explains. The ledger then continues from the list.
    pub(crate) fn audit(&mut self, listed: &BTreeMap<String, Version>) -> Vec<String> {
        let names: BTreeSet<String> = self.known.keys().chain(listed.keys()).cloned().collect();
        let mut differences = Vec::new();
        for name in names {
            let known = self.known.get(&name);
            let found = listed.get(&name);
            if known == found {
                continue;
            }
            let value = found.map(|version| version.value);
            if !self
                .pending
                .get(&name)
                .is_some_and(|values| values.contains(&value))
            {
                differences.push(format!(
                    "{name} is {}, but should be {}",
                    describe(found),
                    describe(known)
                ));
            }
            self.acknowledged(&name, found.cloned());
        }
        differences
    }
}

fn describe(state: Option<&Version>) -> String {
    state.map_or("absent".to_owned(), |it| {
        format!("{} at resource version {}", it.value, it.resource_version)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn version(value: u64) -> Version {
        Version {
            value,
            resource_version: value.to_string(),
        }
    }

    /// The number of differences if the object `a` is listed with this value.
    fn audit(ledger: &mut Ledger, value: Option<u64>) -> usize {
        ledger
            .audit(
                &value
                    .map(|value| ("a".to_owned(), version(value)))
                    .into_iter()
                    .collect(),
            )
            .len()
    }

    #[test]
    fn lost_creates_updates_and_deletes_are_found() {
        for (writes, listed) in [
            (&[Some(1)][..], None),
            (&[Some(1), Some(2)], Some(1)),
            (&[Some(1), None], Some(1)),
        ] {
            let mut ledger = Ledger::default();
            writes
                .iter()
                .for_each(|value| ledger.acknowledged("a", value.map(version)));
            assert_eq!(audit(&mut ledger, writes[writes.len() - 1]), 0);
            assert_eq!(audit(&mut ledger, listed), 1, "{writes:?}");
        }
    }

    #[test]
    fn an_unknown_write_may_take_effect_late_but_not_be_undone() {
        for pending in [Some(2), None] {
            let mut ledger = Ledger::default();
            ledger.acknowledged("a", Some(version(1)));
            ledger.unknown("a", pending);
            assert_eq!(
                [Some(1), pending, Some(1)].map(|listed| audit(&mut ledger, listed)),
                [0, 0, 1]
            );
        }
    }

    #[test]
    fn an_unknown_write_cannot_take_effect_after_a_later_one() {
        let mut ledger = Ledger::default();
        ledger.acknowledged("a", Some(version(1)));
        ledger.unknown("a", Some(2));
        ledger.acknowledged("a", Some(version(3)));
        assert_eq!(audit(&mut ledger, Some(2)), 1);
    }
}
