//! The shared entries in the order of their last change. Snapshots, deltas and resumption are all
//! ranges of this log.

mod patches;

use std::collections::{BTreeMap, HashMap, VecDeque};

use bytes::Bytes;
use prost::Message as _;
use skep_netstream::Key;
use skep_netstream::v1::{Hashes, Kind};
use tokio::time::Instant;

use self::patches::Patches;
use crate::record::Encoded;

/// Deletions of Services, EndpointSlices, Nodes and Namespaces that a server remembers. A node that
/// has missed an older one gets the hashes of all entries instead.
#[doc(alias = "limit")]
const DELETIONS_MAX: usize = 10_000;

/// A revision, and a serial number that orders the changes within it.
type Position = (u64, u64);

#[derive(Default)]
pub(crate) struct Log {
    changes: BTreeMap<Position, Change>,
    /// The positions of the entries that exist.
    positions: HashMap<Key, Position>,
    deletions: VecDeque<Position>,
    serial: u64,
    /// All deletions after this revision are in `changes`.
    pub(crate) floor: u64,
    /// The revision of the last change.
    pub(crate) head: u64,
    /// The wrapping sum of all entries' hashes.
    pub(crate) digest: u64,
}

struct Change {
    /// `None` for a deletion.
    hash: Option<u64>,
    bytes: Bytes,
    patches: Option<Box<Patches>>,
    seen: Instant,
}

/// The changes that bring a node to the head of the log.
#[derive(Default)]
pub(crate) struct Delta {
    pub(crate) entries: Vec<Bytes>,
    /// The hashes of the other entries, if deletions are missing.
    pub(crate) retain: Option<Hashes>,
    /// When the server saw the oldest change.
    pub(crate) since: Option<Instant>,
}

impl Log {
    /// Sets or deletes an entry. Returns whether that changed anything. `revision` must be later
    /// than that of every update that was sent.
    pub(crate) fn set(
        &mut self,
        key: Key,
        entry: Option<Encoded>,
        revision: u64,
        seen: Instant,
    ) -> bool {
        let former = self.positions.get(&key).copied();
        let before = former.and_then(|at| self.changes.get(&at)?.hash);
        let hash = entry.as_ref().map(|it| it.hash);
        if before == hash {
            return false;
        }
        self.digest = self
            .digest
            .wrapping_sub(before.unwrap_or(0))
            .wrapping_add(hash.unwrap_or(0));
        self.serial += 1;
        self.head = self.head.max(revision);
        let position = (revision.max(former.map_or(0, |at| at.0)), self.serial);
        let bytes = entry.map_or_else(|| deletion(&key), |entry| entry.bytes);
        let base = former
            .and_then(|at| self.changes.remove_entry(&at))
            .filter(|_| key.kind == i32::from(Kind::Slice));
        let patches = base.and_then(|(at, base)| {
            base.patches
                .unwrap_or_default()
                .then(base.bytes, at.0, bytes.clone())
        });
        self.changes.insert(
            position,
            Change {
                hash,
                bytes,
                patches: patches.map(Box::new),
                seen,
            },
        );
        if hash.is_some() {
            self.positions.insert(key, position);
            return true;
        }
        self.positions.remove(&key);
        self.deletions.push_back(position);
        if self.deletions.len() > DELETIONS_MAX
            && let Some(oldest) = self.deletions.pop_front()
        {
            self.changes.remove(&oldest);
            self.floor = self.floor.max(oldest.0);
        }
        true
    }

    /// The changes for a node that has all those up to `revision`. 0 gives a snapshot.
    pub(crate) fn since(&self, revision: u64, with_patches: bool) -> Delta {
        let first = (revision.saturating_add(1), 0);
        let is_complete = revision >= self.floor && revision > 0;
        let changes = self.changes.range(first..).map(|(_, change)| change);
        let changes = changes.filter(|change| is_complete || change.hash.is_some());
        let older = || {
            self.changes
                .range(..first)
                .filter_map(|(_, change)| change.hash)
                .collect()
        };
        let patched = |change: &Change| {
            change
                .patches
                .as_ref()
                .filter(|_| with_patches)?
                .since(revision)
        };
        Delta {
            since: changes.clone().next().map(|change| change.seen),
            entries: changes
                .map(|change| patched(change).unwrap_or_else(|| change.bytes.clone()))
                .collect(),
            retain: (!is_complete).then(|| Hashes { hashes: older() }),
        }
    }

    /// When the server saw the first change after `revision`.
    pub(crate) fn first_after(&self, revision: u64) -> Option<Instant> {
        self.changes
            .range((revision.saturating_add(1), 0)..)
            .next()
            .map(|(_, change)| change.seen)
    }
}

/// The encoded entry that makes a node drop `key`.
pub(crate) fn deletion(key: &Key) -> Bytes {
    key.entry(None, 0).encode_to_vec().into()
}
