//! Tells records that the store has lost from records that were changed on purpose.
//!
//! A watch event is a deliberate change. A restore ends all watches, so it shows up only in a list.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use jiff::Timestamp;
use skep_controllers::IssuedCertificateSpec as Record;
use skep_https::Credential;

/// The unknown client certificates that a server has accepted and not yet recorded. Further ones
/// are recorded when they connect again.
#[doc(alias = "limit")]
const UNRECORDED_CERTIFICATES_MAX: usize = 10_000;

/// Records by ID.
pub(super) type Records = BTreeMap<String, Record>;

#[derive(Default)]
pub(super) struct State {
    pub(super) records: Records,
    /// The IDs of the records that the store lacks, or has in an older state.
    lost: BTreeSet<String>,
    /// Clients' certificates that have no record, or outlive it.
    presented: BTreeMap<String, Credential>,
}

/// Adds a revocation and a later renewal to a stored record.
pub(super) fn merge(stored: &Record, known: &Record) -> Record {
    let mut merged = Record {
        revoked: stored.revoked || known.revoked,
        ..stored.clone()
    };
    if known.not_after.0.as_second() > stored.not_after.0.as_second() {
        merged.not_after = known.not_after.clone();
        if !known.fingerprints.is_empty() {
            merged.fingerprints.clone_from(&known.fingerprints);
        }
    }
    merged
}

impl State {
    pub(super) fn new(records: Records) -> Self {
        Self {
            records,
            ..Self::default()
        }
    }

    /// Records that the list lacks are lost, even if they look expired: the clock may be wrong. The
    /// controller deletes those again.
    pub(super) fn relist(&mut self, listed: Records) {
        self.lost = self.records.keys().cloned().collect();
        listed
            .into_iter()
            .for_each(|(id, stored)| self.change(&id, Some(stored)));
    }

    /// Follows the store. A lost record is kept until the store has caught up with it.
    pub(super) fn change(&mut self, id: &str, stored: Option<Record>) {
        let lost = self.records.remove(id).filter(|_| self.lost.remove(id));
        let record = match (&stored, lost) {
            (Some(stored), Some(lost)) => Some(merge(stored, &lost)),
            (stored, lost) => lost.or_else(|| stored.clone()),
        };
        self.lost.extend((record != stored).then(|| id.to_owned()));
        self.records
            .extend(record.map(|record| (id.to_owned(), record)));
        if self
            .presented
            .get(id)
            .is_some_and(|credential| self.covers(credential))
        {
            self.presented.remove(id);
        }
    }

    /// Returns whether the certificate is new.
    pub(super) fn notice(&mut self, credential: &Credential) -> bool {
        let is_queued = self
            .presented
            .get(&credential.id)
            .is_some_and(|it| it.not_after_s >= credential.not_after_s);
        if is_queued || self.covers(credential) {
            return false;
        }
        if self.presented.len() >= UNRECORDED_CERTIFICATES_MAX {
            skep_https::count_refusal("unrecorded certificates", "full");
            return false;
        }
        self.presented
            .insert(credential.id.clone(), credential.clone());
        true
    }

    pub(super) fn revoked(&self) -> HashSet<String> {
        self.records
            .iter()
            .filter(|(_, record)| record.revoked)
            .map(|(id, _)| id.clone())
            .collect()
    }

    /// The lost records, the revoked ones first.
    pub(super) fn lost(&self) -> Vec<(String, Record)> {
        let mut lost: Vec<_> = self
            .lost
            .iter()
            .filter_map(|id| Some((id.clone(), self.records.get(id)?.clone())))
            .collect();
        lost.sort_by_key(|(_, record)| !record.revoked);
        lost
    }

    pub(super) fn presented(&self) -> Vec<Credential> {
        self.presented.values().cloned().collect()
    }

    fn covers(&self, credential: &Credential) -> bool {
        let not_after_s = credential.not_after_s.min(Timestamp::MAX.as_second());
        self.records
            .get(&credential.id)
            .is_some_and(|record| record.not_after.0.as_second() >= not_after_s)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY_S: i64 = 86_400;

    fn credential(id: &str, day: i64) -> Credential {
        let subject = skep_https::Subject {
            user: "jane".to_owned(),
            groups: Vec::new(),
        };
        Credential {
            id: id.to_owned(),
            subject,
            uid: String::new(),
            not_after_s: day * DAY_S,
            fingerprint: "f".to_owned(),
        }
    }

    fn record(day: i64, revoked: bool) -> Record {
        Record {
            revoked,
            ..Record::from(&credential("", day))
        }
    }

    fn records(all: &[(&str, i64, bool)]) -> Records {
        all.iter()
            .map(|&(id, day, revoked)| (id.to_owned(), record(day, revoked)))
            .collect()
    }

    #[test]
    fn a_list_undoes_nothing_but_a_later_event_does() {
        let lost = [
            ("revoked", 9, true),
            ("old", 1, true),
            ("renewed", 9, false),
            ("later", 9, false),
        ];
        let mut state = State::new(records(&[&lost[..], &[("same", 9, false)]].concat()));
        let restored = records(&[
            ("revoked", 9, false),
            ("renewed", 8, false),
            ("same", 9, false),
        ]);
        state.relist(restored);
        assert_eq!(Records::from_iter(state.lost()), records(&lost));
        // The controller may write before the record is repaired.
        for stored in [Some(record(9, false)), None, Some(record(9, true))] {
            state.change("revoked", stored);
            assert!(state.revoked().contains("revoked"));
        }
        assert_eq!(state.lost().len(), 3);
        state.change("revoked", None);
        assert_eq!(Vec::from_iter(state.revoked()), ["old"]);
    }

    #[test]
    fn unknown_certificates_and_renewals_wait_until_they_are_stored() {
        let mut state = State::new(records(&[("a", 8, true)]));
        assert_eq!(
            [8, 9, 9].map(|day| state.notice(&credential("a", day))),
            [false, true, false]
        );
        let renewed = merge(&record(8, true), &(&state.presented()[0]).into());
        assert!(renewed.revoked && renewed.fingerprints.is_empty());
        state.change("a", Some(renewed));
        assert_eq!(state.presented(), []);
        let noticed = (0..=UNRECORDED_CERTIFICATES_MAX)
            .filter(|id| state.notice(&credential(&id.to_string(), 9)));
        assert_eq!(noticed.count(), UNRECORDED_CERTIFICATES_MAX);
    }
}
