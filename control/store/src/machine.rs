//! The state machine.

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::index::{Index, Version};
use crate::lease::Leases;
use crate::watch_log::WatchLog;
use crate::{
    Backend, BackendMut, Compare, CompareTarget, Error, Event, KeyValue, Lease, LeaseOp, Op,
    OpResult, Position, Range, RangeResult, Record, Refusal, Revision, Txn, TxnResult, WatchBatch,
    WatchLogLimits,
};

/// The state that is not in the records. Must be stored with each change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Header {
    /// The newest revision.
    pub revision: Revision,
    /// The revision of the last compaction. 0 if there was none.
    pub compact_revision: Revision,
}

/// Keys with their versions. The same calls in the same order have the same results and records
/// everywhere.
///
/// A call that changes something writes to the given backend, and changes the index at once. If the
/// backend's writes are not stored afterwards, the state machine must be discarded and
/// [restored](StateMachine::restore).
#[derive(Debug, Default)]
pub struct StateMachine {
    header: Header,
    index: Index,
    leases: Leases,
    cluster_id: u64,
    recent: WatchLog,
}

impl StateMachine {
    /// An empty state machine.
    #[must_use]
    pub fn new(limits: WatchLogLimits) -> StateMachine {
        StateMachine {
            recent: WatchLog::new(limits),
            ..StateMachine::default()
        }
    }

    /// Builds the index from the backend's records.
    ///
    /// # Errors
    /// The backend's error if a read fails.
    pub fn restore<B: Backend>(
        header: Header,
        limits: WatchLogLimits,
        backend: &B,
    ) -> Result<Self, B::Error> {
        let mut machine = StateMachine {
            header,
            ..StateMachine::new(limits)
        };
        backend.scan(Position::default(), &mut |at, record| {
            match &record {
                Record::Lease(lease) => machine.leases.insert(*lease),
                Record::Cluster(id) => machine.cluster_id = *id,
                Record::Put(KeyValue { key, .. }) | Record::Delete { key } => {
                    machine.index.push(key, Version::of(at, &record));
                }
            }
            ControlFlow::Continue(())
        })?;
        if !machine.leases.is_empty() {
            for (key, version) in machine.index.range(
                &Bytes::new(),
                Some(&Bytes::from_static(b"\0")),
                header.revision,
            ) {
                machine.leases.attach(version.lease, key);
            }
        }
        Ok(machine)
    }

    /// The revision and the last compaction.
    #[must_use]
    pub fn header(&self) -> Header {
        self.header
    }

    /// The number of keys with versions, including deleted ones.
    #[must_use]
    pub fn key_count(&self) -> usize {
        self.index.len()
    }

    /// Applies a transaction. The batch has its changes, if there are any.
    ///
    /// # Errors
    /// After [`Error::Refused`], nothing has changed. After any other error, the state machine must
    /// be discarded.
    pub fn apply<B: BackendMut>(
        &mut self,
        txn: &Txn,
        backend: &mut B,
    ) -> Result<(TxnResult, Option<Arc<WatchBatch>>), Error<B::Error>> {
        txn.check()?;
        let mut path = Vec::new();
        self.decide(txn, backend, &mut path)?;
        let mut change = self.change();
        let (succeeded, results) = self.run(txn, &mut path.into_iter(), &mut change, backend)?;
        let batch = self.commit(change);
        Ok((
            TxnResult {
                revision: self.header.revision,
                succeeded,
                results,
            },
            batch,
        ))
    }

    /// Applies a lease operation. Returns the lease, or `None` if it is gone.
    ///
    /// # Errors
    /// After [`Error::Refused`], nothing has changed. After any other error, the state machine must
    /// be discarded.
    pub fn apply_lease<B: BackendMut>(
        &mut self,
        op: LeaseOp,
        backend: &mut B,
    ) -> Result<Option<Lease>, Error<B::Error>> {
        let found = |id| {
            self.leases
                .get(id)
                .map(|(lease, _)| lease)
                .ok_or(Refusal::LeaseNotFound { id })
        };
        let lease = match op {
            LeaseOp::Grant { id, ttl_s, renewal } => match found(id) {
                Ok(_) => return Err(Refusal::LeaseExists { id }.into()),
                Err(_) => Lease { id, ttl_s, renewal },
            },
            LeaseOp::Renew { id, renewal } => Lease {
                renewal,
                ..found(id)?
            },
            LeaseOp::Revoke { id } => {
                return found(id)
                    .map_err(Error::Refused)
                    .and_then(|_| self.end(id, backend));
            }
            LeaseOp::Expire { id, renewal } => match found(id) {
                Ok(lease) if lease.renewal == renewal => return self.end(id, backend),
                other => return Ok(other.ok()),
            },
        };
        self.leases.insert(lease);
        backend.put(Position::of_lease(lease.id), Record::Lease(lease));
        Ok(Some(lease))
    }

    /// Sets the cluster ID if it is unset, and starts an empty store at revision 1 like etcd, whose
    /// clients treat revision 0 as an error.
    pub fn found<B: BackendMut>(&mut self, cluster_id: u64, backend: &mut B) {
        if self.cluster_id == 0 {
            self.cluster_id = cluster_id;
            backend.put(Position::CLUSTER, Record::Cluster(cluster_id));
        }
        self.header.revision = self.header.revision.max(1);
    }

    /// The cluster's ID. 0 before [`StateMachine::found`].
    #[must_use]
    pub fn cluster_id(&self) -> u64 {
        self.cluster_id
    }

    /// A lease with its keys.
    #[must_use]
    pub fn lease(&self, id: i64) -> Option<(Lease, Vec<Bytes>)> {
        self.leases
            .get(id)
            .map(|(lease, keys)| (lease, keys.iter().cloned().collect()))
    }

    /// All leases.
    pub fn leases(&self) -> impl Iterator<Item = Lease> {
        self.leases.iter()
    }

    /// Reads a range.
    ///
    /// # Errors
    /// [`Error::Refused`] for a compacted or future revision; others if the backend fails.
    pub fn range<B: Backend>(
        &self,
        range: &Range,
        backend: &B,
    ) -> Result<RangeResult, Error<B::Error>> {
        self.check_readable(range.revision)?;
        self.read(range, self.header.revision, backend)
    }

    /// Removes versions that were superseded, and keys that were deleted, at or before `revision`.
    /// That revision can still be read, and the changes after it can still be watched.
    ///
    /// # Errors
    /// [`Refusal::Compacted`] or [`Refusal::FutureRevision`].
    pub fn compact<B: BackendMut>(
        &mut self,
        revision: Revision,
        backend: &mut B,
    ) -> Result<(), Refusal> {
        let Header {
            revision: current,
            compact_revision,
        } = self.header;
        if revision <= compact_revision {
            return Err(Refusal::Compacted { compact_revision });
        }
        if revision > current {
            return Err(Refusal::FutureRevision { revision, current });
        }
        self.header.compact_revision = revision;
        self.recent.compact(revision);
        for at in self.index.compact(revision) {
            backend.delete(at);
        }
        Ok(())
    }

    /// Up to `limit` revisions starting at `from`, without gaps. Empty if `from` is in the future.
    /// Revision 1 may have no changes: see [`StateMachine::found`].
    ///
    /// # Errors
    /// [`Refusal::Compacted`] if `from` is not after the last compaction, which removed the
    /// previous versions of its keys; others if the backend fails.
    pub fn changes<B: Backend>(
        &self,
        from: Revision,
        limit: usize,
        backend: &B,
    ) -> Result<Vec<Arc<WatchBatch>>, Error<B::Error>> {
        let Header {
            revision,
            compact_revision,
        } = self.header;
        if from <= compact_revision {
            return Err(Refusal::Compacted { compact_revision }.into());
        }
        if from > revision {
            return Ok(Vec::new());
        }
        if let Some(batches) = self.recent_changes(from, limit) {
            return Ok(batches);
        }
        let mut batches: Vec<WatchBatch> = Vec::new();
        if from == 1 {
            batches.push(WatchBatch {
                revision: 1,
                events: Vec::new(),
            });
        }
        for (at, record) in history(from, limit, backend)? {
            let Some(event) = self.event(at, record, backend)? else {
                continue;
            };
            match batches
                .last_mut()
                .filter(|batch| batch.revision == at.revision)
            {
                Some(batch) => batch.events.push(event),
                None => batches.push(WatchBatch {
                    revision: at.revision,
                    events: vec![event],
                }),
            }
        }
        Ok(batches.into_iter().map(Arc::new).collect())
    }

    /// Like [`StateMachine::changes`], from memory only. `None` if the backend is needed.
    #[must_use]
    pub fn recent_changes(&self, from: Revision, limit: usize) -> Option<Vec<Arc<WatchBatch>>> {
        if from > self.header.revision {
            Some(Vec::new())
        } else {
            self.recent.read(from, limit)
        }
    }

    fn check_readable(&self, revision: Revision) -> Result<(), Refusal> {
        let Header {
            revision: current,
            compact_revision,
        } = self.header;
        if revision > current {
            return Err(Refusal::FutureRevision { revision, current });
        }
        if revision != 0 && revision < compact_revision {
            return Err(Refusal::Compacted { compact_revision });
        }
        Ok(())
    }

    /// Evaluates the comparisons of a transaction and of those nested in its chosen branch. Appends
    /// the results to `path`, and checks that the chosen steps can run.
    fn decide<B: Backend>(
        &self,
        txn: &Txn,
        backend: &B,
        path: &mut Vec<bool>,
    ) -> Result<(), Error<B::Error>> {
        let mut succeeded = true;
        for compare in &txn.compare {
            succeeded = succeeded && self.compare(compare, backend)?;
        }
        path.push(succeeded);
        for op in txn.branch(succeeded) {
            match op {
                Op::Put { lease, .. } => self.check_lease(*lease)?,
                Op::Update { key, lease, .. } => {
                    self.check_lease(lease.unwrap_or_default())?;
                    if self.index.get(key, self.header.revision).is_none() {
                        return Err(Refusal::KeyNotFound { key: key.clone() }.into());
                    }
                }
                Op::Delete { .. } => {}
                Op::Range(range) => self.check_readable(range.revision)?,
                Op::Txn(txn) => self.decide(txn, backend, path)?,
            }
        }
        Ok(())
    }

    fn check_lease(&self, id: i64) -> Result<(), Refusal> {
        if id == 0 || self.leases.get(id).is_some() {
            Ok(())
        } else {
            Err(Refusal::LeaseNotFound { id })
        }
    }

    fn compare<B: Backend>(&self, compare: &Compare, backend: &B) -> Result<bool, Error<B::Error>> {
        let (end, target) = match &compare.target {
            CompareTarget::Each { end, target } => (Some(end), &**target),
            target => (None, target),
        };
        let keys_only = !matches!(target, CompareTarget::Value(_));
        let mut found = self
            .index
            .range(&compare.key, end, self.header.revision)
            .peekable();
        if found.peek().is_none() {
            return Ok(target.holds(compare.op, None));
        }
        for (key, version) in found {
            if !target.holds(compare.op, Some(&pair(key, version, keys_only, backend)?)) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn change(&self) -> Change {
        Change {
            revision: self.header.revision + 1,
            events: Vec::new(),
        }
    }

    /// Makes the revision of a change the newest one, unless nothing has changed.
    fn commit(&mut self, change: Change) -> Option<Arc<WatchBatch>> {
        (!change.events.is_empty()).then(|| {
            self.header.revision = change.revision;
            let batch = Arc::new(WatchBatch {
                revision: change.revision,
                events: change.events,
            });
            self.recent.push(batch.clone());
            batch
        })
    }

    /// Runs the steps that `path` selects.
    fn run<B: BackendMut>(
        &mut self,
        txn: &Txn,
        path: &mut impl Iterator<Item = bool>,
        change: &mut Change,
        backend: &mut B,
    ) -> Result<(bool, Vec<OpResult>), Error<B::Error>> {
        let succeeded = path.next() == Some(true);
        let ops = txn.branch(succeeded);
        let mut results = Vec::with_capacity(ops.len());
        for op in ops {
            results.push(match op {
                Op::Put { key, value, lease } => {
                    self.put(change, backend, key, Some(value), Some(*lease))?
                }
                Op::Update { key, value, lease } => {
                    self.put(change, backend, key, value.as_ref(), *lease)?
                }
                Op::Delete { start, end } => self.delete(change, backend, start, end.as_ref())?,
                Op::Range(range) => OpResult::Range(self.read(range, change.visible(), backend)?),
                Op::Txn(txn) => {
                    let (succeeded, results) = self.run(txn, path, change, backend)?;
                    OpResult::Txn(TxnResult {
                        revision: change.visible(),
                        succeeded,
                        results,
                    })
                }
            });
        }
        Ok((succeeded, results))
    }

    /// Removes a lease, and deletes its keys in one revision.
    fn end<B: BackendMut>(
        &mut self,
        id: i64,
        backend: &mut B,
    ) -> Result<Option<Lease>, Error<B::Error>> {
        let mut change = self.change();
        for key in self.leases.remove(id) {
            self.delete(&mut change, backend, &key, None)?;
        }
        backend.delete(Position::of_lease(id));
        self.commit(change);
        Ok(None)
    }

    fn put<B: BackendMut>(
        &mut self,
        change: &mut Change,
        backend: &mut B,
        key: &Bytes,
        value: Option<&Bytes>,
        lease: Option<i64>,
    ) -> Result<OpResult, Error<B::Error>> {
        let prev = match self.index.get(key, change.revision) {
            Some(version) => Some(pair(key, version, false, backend)?),
            None => None,
        };
        let old_lease = prev.as_ref().map_or(0, |prev| prev.lease);
        let lease = lease.unwrap_or(old_lease);
        if lease != old_lease {
            self.leases.detach(old_lease, key);
            self.leases.attach(lease, key);
        }
        let kv = KeyValue {
            key: key.clone(),
            value: value
                .or(prev.as_ref().map(|prev| &prev.value))
                .cloned()
                .unwrap_or_default(),
            create_revision: prev
                .as_ref()
                .map_or(change.revision, |prev| prev.create_revision),
            mod_revision: change.revision,
            version: prev.as_ref().map_or(1, |prev| prev.version + 1),
            lease,
        };
        self.record(change.next(), key, Record::Put(kv.clone()), backend);
        change.events.push(Event::Put {
            kv,
            prev: prev.clone(),
        });
        Ok(OpResult::Put { prev })
    }

    fn delete<B: BackendMut>(
        &mut self,
        change: &mut Change,
        backend: &mut B,
        start: &Bytes,
        end: Option<&Bytes>,
    ) -> Result<OpResult, Error<B::Error>> {
        let mut gone = Vec::new();
        for (key, version) in self.index.range(start, end, change.revision) {
            gone.push(pair(key, version, false, backend)?);
        }
        for prev in &gone {
            let key = prev.key.clone();
            self.leases.detach(prev.lease, &key);
            self.record(
                change.next(),
                &key,
                Record::Delete { key: key.clone() },
                backend,
            );
            change.events.push(Event::Delete {
                key,
                revision: change.revision,
                prev: Some(prev.clone()),
            });
        }
        Ok(OpResult::Delete { prev: gone })
    }

    fn record<B: BackendMut>(
        &mut self,
        at: Position,
        key: &Bytes,
        record: Record,
        backend: &mut B,
    ) {
        self.index.push(key, Version::of(at, &record));
        backend.put(at, record);
    }

    fn read<B: Backend>(
        &self,
        range: &Range,
        newest: Revision,
        backend: &B,
    ) -> Result<RangeResult, Error<B::Error>> {
        let revision = if range.revision == 0 {
            newest
        } else {
            range.revision
        };
        let limit = match range.limit {
            _ if range.count_only => 0,
            0 => usize::MAX,
            limit => limit,
        };
        let mut result = RangeResult {
            revision: newest,
            ..RangeResult::default()
        };
        for (key, version) in self.index.range(&range.start, range.end.as_ref(), revision) {
            result.count += 1;
            if result.kvs.len() < limit {
                result
                    .kvs
                    .push(pair(key, version, range.keys_only, backend)?);
            }
        }
        result.more = !range.count_only && result.kvs.len() < result.count;
        Ok(result)
    }

    /// `None` if the record is not part of the history.
    fn event<B: Backend>(
        &self,
        at: Position,
        record: Record,
        backend: &B,
    ) -> Result<Option<Event>, Error<B::Error>> {
        let Some(key) = record.key() else {
            return Ok(None);
        };
        let prev = match self.index.before(key, at) {
            Some(version) => Some(pair(key, version, false, backend)?),
            None => None,
        };
        Ok(match record {
            Record::Put(kv) => Some(Event::Put { kv, prev }),
            Record::Delete { key } => Some(Event::Delete {
                key,
                revision: at.revision,
                prev,
            }),
            Record::Lease(_) | Record::Cluster(_) => None,
        })
    }
}

/// The changes of a transaction in progress.
struct Change {
    revision: Revision,
    events: Vec<Event>,
}

impl Change {
    fn next(&self) -> Position {
        let sub = u32::try_from(self.events.len())
            .expect("a transaction that fits in memory changes fewer keys");
        Position {
            revision: self.revision,
            sub,
        }
    }

    /// The newest revision that reads in the transaction see.
    fn visible(&self) -> Revision {
        if self.events.is_empty() {
            self.revision - 1
        } else {
            self.revision
        }
    }
}

fn pair<B: Backend>(
    key: &Bytes,
    version: Version,
    keys_only: bool,
    backend: &B,
) -> Result<KeyValue, Error<B::Error>> {
    if keys_only {
        return Ok(KeyValue {
            key: key.clone(),
            value: Bytes::new(),
            create_revision: version.create_revision,
            mod_revision: version.at.revision,
            version: version.version,
            lease: version.lease,
        });
    }
    match backend.get(version.at).map_err(Error::Backend)? {
        Some(Record::Put(kv)) => Ok(kv),
        Some(_) | None => Err(Error::Missing(version.at)),
    }
}

fn history<B: Backend>(
    from: Revision,
    limit: usize,
    backend: &B,
) -> Result<Vec<(Position, Record)>, Error<B::Error>> {
    let end = from.saturating_add(limit as Revision);
    let mut records = Vec::new();
    backend
        .scan(Position::first(from), &mut |at, record| {
            if at.revision >= end {
                return ControlFlow::Break(());
            }
            records.push((at, record));
            ControlFlow::Continue(())
        })
        .map_err(Error::Backend)?;
    Ok(records)
}
