//! The index: the versions of each key. The values stay in the backend.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;

use bytes::Bytes;

use crate::{Position, Record, Revision};

/// A version in the index, or a deletion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Version {
    pub(crate) at: Position,
    pub(crate) create_revision: Revision,
    /// 0 for a deletion.
    pub(crate) version: u64,
    pub(crate) lease: i64,
}

impl Version {
    pub(crate) fn of(at: Position, record: &Record) -> Version {
        match record {
            Record::Put(kv) => Version {
                at,
                create_revision: kv.create_revision,
                version: kv.version,
                lease: kv.lease,
            },
            _ => Version {
                at,
                create_revision: 0,
                version: 0,
                lease: 0,
            },
        }
    }

    fn live(self) -> Option<Version> {
        (self.version != 0).then_some(self)
    }
}

/// Keys with their versions, oldest first.
#[derive(Debug, Default)]
pub(crate) struct Index {
    keys: BTreeMap<Bytes, Vec<Version>>,
    /// Changes that superseded an older record, in revision order. Compaction scans these.
    superseding: VecDeque<(Revision, Bytes)>,
}

impl Index {
    /// Adds the newest change.
    pub(crate) fn push(&mut self, key: &Bytes, version: Version) {
        match self.keys.get_mut(key) {
            Some(versions) => {
                versions.push(version);
                self.superseding
                    .push_back((version.at.revision, key.clone()));
            }
            None => {
                // Capacity for one, because most keys are written once or twice. The key is copied,
                // because it may be a slice of a larger buffer.
                self.keys.insert(Bytes::copy_from_slice(key), vec![version]);
            }
        }
    }

    /// The version of `key` at `revision`.
    pub(crate) fn get(&self, key: &[u8], revision: Revision) -> Option<Version> {
        self.keys
            .get(key)
            .and_then(|versions| at_revision(versions, revision))
    }

    /// The keys of a range that existed at `revision`, in order. `end` as in [`crate::Range`].
    pub(crate) fn range<'a>(
        &'a self,
        start: &'a Bytes,
        end: Option<&'a Bytes>,
        revision: Revision,
    ) -> impl Iterator<Item = (&'a Bytes, Version)> + 'a {
        let upper = match end {
            None => Bound::Included(start),
            Some(end) if end.as_ref() == b"\0" => Bound::Unbounded,
            Some(end) => Bound::Excluded(end),
        };
        // `BTreeMap::range` panics if the start is after the end.
        let crossed = matches!(upper, Bound::Excluded(end) if end <= start);
        (!crossed)
            .then(|| self.keys.range::<Bytes, _>((Bound::Included(start), upper)))
            .into_iter()
            .flatten()
            .filter_map(move |(key, versions)| Some((key, at_revision(versions, revision)?)))
    }

    /// The version just before the change at `at`.
    pub(crate) fn before(&self, key: &[u8], at: Position) -> Option<Version> {
        let versions = self.keys.get(key)?;
        let before = versions.partition_point(|v| v.at < at);
        versions.get(before.checked_sub(1)?)?.live()
    }

    /// Removes versions that no read at `revision` or later can see. Returns their positions.
    pub(crate) fn compact(&mut self, revision: Revision) -> Vec<Position> {
        let mut gone = Vec::new();
        while let Some((superseded, key)) = self.superseding.pop_front_if(|(at, _)| *at <= revision)
        {
            let Some(versions) = self.keys.get_mut(&key) else {
                continue;
            };
            let old = versions.partition_point(|v| v.at.revision <= superseded);
            let Some(newest) = old.checked_sub(1) else {
                continue;
            };
            let keep_from = if versions[newest].live().is_some() {
                newest
            } else {
                old
            };
            gone.extend(versions.drain(..keep_from).map(|v| v.at));
            if versions.is_empty() {
                self.keys.remove(&key);
            }
        }
        gone
    }

    /// The number of keys with versions.
    pub(crate) fn len(&self) -> usize {
        self.keys.len()
    }
}

fn at_revision(versions: &[Version], revision: Revision) -> Option<Version> {
    let upto = versions.partition_point(|v| v.at.revision <= revision);
    versions.get(upto.checked_sub(1)?)?.live()
}
