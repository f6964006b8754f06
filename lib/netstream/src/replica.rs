//! A node's copy of its entries, and the changes that each reader has yet to see.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use prost::Message as _;
use skep_netmodel::ObjectName;
use skep_netmodel::slice::Slice;
use tokio::sync::{Notify, watch};

use crate::client::{Diverged, Sink};
use crate::entry::Key;
use crate::patch;
use crate::v1::{Commit, Entry, Hashes, Kind, Partial};

/// A reader with this many more pending keys than there are entries gets a new list instead.
const PENDING_EXCESS_MAX: usize = 1_024;

/// A node's copy of the entries that concern it. Clones share it.
#[derive(Clone)]
pub struct Replica(Arc<Shared>);

struct Shared {
    node: String,
    state: Mutex<State>,
    /// The revision that all readers have marked.
    marked: watch::Sender<u64>,
    /// A later one that they have marked for most namespaces.
    partial: watch::Sender<Option<Partial>>,
}

#[derive(Default)]
pub(crate) struct State {
    entries: BTreeMap<Key, StoredEntry>,
    /// `None` before the first update, and 0 if the entries are not from the stream.
    revision: Option<u64>,
    /// Whether the next stream must begin with a snapshot.
    has_diverged: bool,
    digest: u64,
    pub(crate) cursors: HashMap<u64, Cursor>,
    next_cursor: u64,
}

struct StoredEntry {
    hash: u64,
    encoded: Bytes,
}

/// A changed slice, which the first reader decodes for all. Only the readers that have yet to see
/// the change hold it, so the replica itself keeps no decoded object.
pub(crate) type SharedSlice = Arc<OnceLock<Option<Arc<Slice>>>>;

/// An entry in a batch.
pub(crate) struct Applied {
    pub(crate) kind: i32,
    pub(crate) encoded: Bytes,
    /// `None` for other kinds, and in a list.
    pub(crate) slice: Option<SharedSlice>,
}

/// The position of a reader.
pub(crate) struct Cursor {
    kinds: Vec<Kind>,
    /// The keys that have changed. `None` if the reader needs a list.
    pub(crate) pending: Option<BTreeMap<Key, Option<SharedSlice>>>,
    /// Whether acknowledgements wait for this reader.
    marks: bool,
    /// The number of batches that the reader has taken, and the number of the last marked one.
    taken: u64,
    done: u64,
    /// The revision in the kernel while the reader is not settled.
    marked: u64,
    /// The number of a later batch that is written except for some namespaces.
    partial: Option<(u64, Partial)>,
    pub(crate) wake: Arc<Notify>,
}

/// The changes since a reader's last batch.
pub(crate) struct Batch {
    /// Whether it has all entries of the reader's kinds.
    pub(crate) is_list: bool,
    /// Sorted by key.
    pub(crate) applied: Vec<Applied>,
    /// In reverse order, so that policies go before their peers.
    pub(crate) deleted: Vec<Key>,
    pub(crate) number: u64,
    pub(crate) revision: u64,
}

impl Cursor {
    fn is_settled(&self) -> bool {
        self.pending.as_ref().is_some_and(BTreeMap::is_empty) && self.done == self.taken
    }

    /// The latest revision that the reader has partly written. `revision` is the replica's.
    fn partial(&self, revision: u64) -> Partial {
        match self.partial.clone() {
            Some((number, partial))
                if number == self.taken
                    && self.pending.as_ref().is_some_and(BTreeMap::is_empty) =>
            {
                Partial {
                    revision,
                    ..partial
                }
            }
            Some((_, partial)) => partial,
            None => Partial::whole(self.marked),
        }
    }

    fn wants(&self, key: &Key) -> bool {
        self.kinds.iter().any(|kind| i32::from(*kind) == key.kind)
    }
}

impl Replica {
    /// An empty replica for the node with this name. Readers get nothing before the first update.
    pub fn new(node: &str) -> Self {
        let (state, marked, partial) = Default::default();
        Self(Arc::new(Shared {
            node: node.to_owned(),
            state,
            marked,
            partial,
        }))
    }

    /// Whether the readers of a kind have written a revision to the kernel.
    pub fn has_marked(&self, kind: Kind, revision: u64) -> bool {
        let is_behind = |cursor: &Cursor| !cursor.is_settled() && cursor.marked < revision;
        !self
            .state()
            .cursors
            .values()
            .any(|cursor| cursor.marks && cursor.kinds.contains(&kind) && is_behind(cursor))
    }

    pub(crate) fn node(&self) -> &str {
        &self.0.node
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock()
    }

    /// Changes the state, and publishes the revision that all readers have marked.
    pub(crate) fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state();
        let changed = change(&mut state);
        let unsettled = state
            .cursors
            .values()
            .filter(|cursor| cursor.marks && !cursor.is_settled());
        let revision = state.revision.unwrap_or(0);
        let marked = unsettled
            .clone()
            .map(|cursor| cursor.marked)
            .fold(revision, u64::min);
        let partial = unsettled
            .map(|cursor| cursor.partial(revision))
            .fold(Partial::whole(revision), Partial::and);
        let partial = (partial.revision > marked).then_some(partial);
        self.0
            .marked
            .send_if_modified(|it| std::mem::replace(it, marked) != marked);
        self.0
            .partial
            .send_if_modified(|it| std::mem::replace(it, partial) != *it);
        changed
    }

    /// Applies entries from another source than the stream. With `is_all`, all others are dropped.
    pub(crate) fn load(&self, entries: &[Entry], is_all: bool) {
        let none = is_all.then(Hashes::default);
        let commit = Commit {
            retain_shared: none.clone(),
            retain_private: none,
            ..Commit::default()
        };
        let encoded = entries
            .iter()
            .map(|entry| (entry.clone(), entry.encode_to_vec().into()));
        self.change(|state| state.apply(state.plan(encoded, &commit), 0));
    }
}

impl Sink for Replica {
    fn position(&self) -> (u64, u64) {
        let state = self.state();
        if state.has_diverged {
            (0, 0)
        } else {
            (state.revision.unwrap_or(0), state.digest)
        }
    }

    fn apply(&self, entries: Vec<Bytes>, commit: &Commit) -> Result<(), Diverged> {
        // A copy, because a slice would keep the whole message allocated.
        let decode = |encoded: &Bytes| {
            Some((
                Entry::decode(encoded.clone()).ok()?,
                Bytes::copy_from_slice(encoded),
            ))
        };
        let entries = entries.iter().map(decode).collect::<Option<Vec<_>>>();
        self.change(|state| {
            let entries: Option<Vec<_>> =
                entries.and_then(|all| all.into_iter().map(|it| state.expand(it)).collect());
            let changes = entries.map(|entries| state.plan(entries, commit));
            let changes = changes.filter(|changes| state.digest_after(changes) == commit.digest);
            state.has_diverged = changes.is_none();
            state.apply(changes.ok_or(Diverged)?, commit.revision);
            Ok(())
        })
    }

    fn marked(&self) -> watch::Receiver<u64> {
        self.0.marked.subscribe()
    }

    fn partial(&self) -> watch::Receiver<Option<Partial>> {
        self.0.partial.subscribe()
    }
}

/// New entries by key. `None` drops one.
type Changes = HashMap<Key, Option<StoredEntry>>;

impl State {
    /// Applies an entry's patches, if it has any, to the current value.
    fn expand(&self, (entry, encoded): (Entry, Bytes)) -> Option<(Entry, Bytes)> {
        if entry.patches.is_empty() {
            return Some((entry, encoded));
        }
        let key = Key {
            kind: entry.kind,
            name: ObjectName::new(&entry.namespace, &entry.name),
        };
        let entry = patch::expand(
            &key,
            &entry,
            Entry::decode(self.entries.get(&key)?.encoded.clone()).ok()?,
        )?;
        let encoded = entry.encode_to_vec().into();
        Some((entry, encoded))
    }

    fn plan(&self, entries: impl IntoIterator<Item = (Entry, Bytes)>, commit: &Commit) -> Changes {
        let mut changes = Changes::new();
        for (
            Entry {
                kind,
                namespace,
                name,
                value,
                hash,
                ..
            },
            encoded,
        ) in entries
        {
            changes.insert(
                Key {
                    kind,
                    name: ObjectName { namespace, name },
                },
                value.map(|_| StoredEntry { hash, encoded }),
            );
        }
        for (is_shared, retain) in [
            (true, &commit.retain_shared),
            (false, &commit.retain_private),
        ] {
            let Some(retain) = retain else { continue };
            let retain: HashSet<u64> = retain.hashes.iter().copied().collect();
            for (key, entry) in &self.entries {
                if key.is_shared() == is_shared && !retain.contains(&entry.hash) {
                    changes.entry(key.clone()).or_default();
                }
            }
        }
        changes.retain(|key, new| {
            self.entries.get(key).map(|entry| entry.hash) != new.as_ref().map(|new| new.hash)
        });
        changes
    }

    fn digest_after(&self, changes: &Changes) -> u64 {
        let hash = |entry: Option<&StoredEntry>| entry.map_or(0, |it| it.hash);
        changes
            .iter()
            .filter(|(key, _)| key.is_shared())
            .fold(self.digest, |digest, (key, new)| {
                digest
                    .wrapping_sub(hash(self.entries.get(key)))
                    .wrapping_add(hash(new.as_ref()))
            })
    }

    fn apply(&mut self, changes: Changes, revision: u64) {
        self.digest = self.digest_after(&changes);
        let before = self.revision.replace(revision).unwrap_or(0);
        let share = |key: &Key| (key.kind == i32::from(Kind::Slice)).then(SharedSlice::default);
        let changed = Vec::from_iter(changes.keys().map(|key| (key, share(key))));
        for cursor in self.cursors.values_mut() {
            if revision < before {
                // The store was restored. Marks from before say nothing about the new revisions.
                (cursor.pending, cursor.marked, cursor.done, cursor.partial) =
                    (None, 0, cursor.taken, None);
            } else if cursor.is_settled() {
                cursor.marked = before;
            } else if let Some((number, _)) = cursor.partial {
                cursor.partial = Some((number, cursor.partial(before)));
            }
            let wanted = Vec::from_iter(changed.iter().filter(|(key, _)| cursor.wants(key)));
            if let Some(pending) = &mut cursor.pending {
                pending.extend(
                    wanted
                        .into_iter()
                        .map(|(key, slice)| ((*key).clone(), slice.clone())),
                );
            }
            cursor
                .pending
                .take_if(|pending| pending.len() > self.entries.len() + PENDING_EXCESS_MAX);
            if cursor
                .pending
                .as_ref()
                .is_none_or(|pending| !pending.is_empty())
            {
                cursor.wake.notify_one();
            }
        }
        for (key, new) in changes {
            match new {
                Some(entry) => self.entries.insert(key, entry),
                None => self.entries.remove(&key),
            };
        }
    }

    /// Adds a reader of some kinds, and returns its ID.
    pub(crate) fn add_cursor(&mut self, kinds: Vec<Kind>, marks: bool) -> u64 {
        self.next_cursor += 1;
        let cursor = Cursor {
            kinds,
            pending: None,
            marks,
            taken: 0,
            done: 0,
            marked: 0,
            partial: None,
            wake: Arc::default(),
        };
        self.cursors.insert(self.next_cursor, cursor);
        self.next_cursor
    }

    /// A reader's next batch, if there is one.
    pub(crate) fn take(&mut self, id: u64) -> Option<Batch> {
        let revision = self.revision?;
        let cursor = self.cursors.get_mut(&id)?;
        let pending = cursor.pending.replace(BTreeMap::new());
        if pending.as_ref().is_some_and(BTreeMap::is_empty) {
            return None;
        }

        let is_list = pending.is_none();
        let mut applied = Vec::new();
        let mut deleted = Vec::new();
        let of = |key: &Key, entry: &StoredEntry, slice| Applied {
            kind: key.kind,
            encoded: entry.encoded.clone(),
            slice,
        };
        if is_list {
            let wanted = self.entries.iter().filter(|(key, _)| cursor.wants(key));
            applied.extend(wanted.map(|(key, entry)| of(key, entry, None)));
        }
        for (key, slice) in pending.into_iter().flatten() {
            match self.entries.get(&key) {
                Some(entry) => applied.push(of(&key, entry, slice)),
                None => deleted.push(key),
            }
        }
        deleted.reverse();

        cursor.taken += 1;
        Some(Batch {
            is_list,
            applied,
            deleted,
            number: cursor.taken,
            revision,
        })
    }

    /// Records that a reader has written its batch `number`, which had `revision`.
    pub(crate) fn mark(&mut self, id: u64, number: u64, revision: u64) {
        if let Some(cursor) = self
            .cursors
            .get_mut(&id)
            .filter(|cursor| number > cursor.done)
        {
            (cursor.done, cursor.marked) = (number, revision);
            cursor.partial.take_if(|(partial, _)| *partial <= number);
        }
    }

    /// Records that a reader has written its batch `number`, except for some namespaces.
    pub(crate) fn mark_partial(&mut self, id: u64, number: u64, partial: Partial) {
        if let Some(cursor) = self
            .cursors
            .get_mut(&id)
            .filter(|cursor| number > cursor.done)
        {
            cursor.partial = Some((number, partial));
        }
    }
}

#[cfg(test)]
mod tests;
