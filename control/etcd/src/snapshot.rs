//! Snapshots: an etcd 3 database file followed by its SHA-256. `etcdctl` can read them, and either
//! etcd or Skep's store can be restored from the other's.
//!
//! The bucket `key` has all versions by revision, `lease` the leases, and `meta` the last
//! compaction. The buckets for etcd's members and users are left empty.

#![deny(clippy::indexing_slicing, clippy::string_slice)]

mod bolt;
mod checksum;

use std::fs::File;
use std::io::{self, ErrorKind, Read, Seek, SeekFrom, Write};
use std::ops::ControlFlow;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use prost::Message;
use sha2::{Digest, Sha256};
use skep_store::{Header, KeyValue, Lease, Position, Record, Replica, StoreError};
use tonic::transport::Channel;

pub(crate) use self::checksum::Crc32c;
use crate::etcdserverpb::SnapshotRequest;
use crate::etcdserverpb::maintenance_client::MaintenanceClient;
use crate::mvccpb;

const HASH_LEN: u64 = 32;
/// Database files are a multiple of this size, which makes a trailing hash detectable.
const BLOCK_LEN: u64 = 512;
const CHUNK_LEN: usize = 1 << 20;
const COMPACTED: &[u8] = b"finishedCompactRev";

/// A snapshot's summary, with the names and values of `etcdctl snapshot status`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Summary {
    /// A checksum of all keys and values.
    pub hash: u32,
    /// The newest revision.
    pub revision: u64,
    /// Versions of keys, and other entries.
    pub total_keys: u64,
    /// The size of the file.
    pub size_bytes: u64,
}

/// Encodes a record as etcd stores it. `None` if etcd has no such record.
pub(crate) fn encode(at: Position, record: &Record) -> Option<(Vec<u8>, Vec<u8>)> {
    let mut key = revision_key(at.revision, at.sub).to_vec();
    let value = match record {
        Record::Put(kv) => mvccpb::KeyValue::from(kv.clone()),
        Record::Delete { key: deleted } => {
            key.push(b't');
            mvccpb::KeyValue {
                key: deleted.clone(),
                ..Default::default()
            }
        }
        _ => return None,
    };
    Some((key, value.encode_to_vec()))
}

/// A revision and sub-revision, encoded in etcd's sort order.
fn revision_key(revision: u64, sub: u32) -> [u8; 17] {
    let mut key = [b'_'; 17];
    key[..8].copy_from_slice(&revision.to_be_bytes());
    key[9..].copy_from_slice(&u64::from(sub).to_be_bytes());
    key
}

fn decode(key: &[u8], value: &[u8]) -> io::Result<(Position, Record)> {
    let number = |at: usize| {
        key.get(at..at + 8)
            .and_then(|bytes| bytes.try_into().ok())
            .map(u64::from_be_bytes)
    };
    let sub = number(9).and_then(|sub| u32::try_from(sub).ok());
    let (Some(revision), Some(sub)) = (number(0), sub) else {
        return Err(invalid("invalid revision key"));
    };
    let kv = KeyValue::from(mvccpb::KeyValue::decode(value).map_err(|_| invalid("corrupt value"))?);
    let record = if key.len() > 17 {
        Record::Delete { key: kv.key }
    } else {
        Record::Put(kv)
    };
    Ok((Position { revision, sub }, record))
}

fn invalid(reason: &str) -> io::Error {
    io::Error::new(
        ErrorKind::InvalidData,
        format!("invalid snapshot: {reason}"),
    )
}

/// The output, written while the store is scanned.
struct Output {
    file: bolt::Writer,
    leases: Vec<Lease>,
    result: io::Result<()>,
}

impl Output {
    fn add(&mut self, at: Position, record: Record) -> ControlFlow<()> {
        if let Record::Lease(lease) = record {
            self.leases.push(lease);
        } else if let Some((key, value)) = encode(at, &record) {
            self.result = self.file.put(&key, &value);
        }
        if self.result.is_ok() {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        }
    }

    /// The file, without its hash.
    fn finish(mut self, header: Header) -> io::Result<File> {
        self.result?;
        self.file.end_bucket("key")?;
        self.leases.sort_by_key(|lease| lease.id.cast_unsigned());
        for Lease { id, ttl_s, .. } in self.leases {
            let stored = mvccpb::StoredLease {
                id,
                ttl: ttl_s.cast_signed(),
                remaining_ttl: 0,
            };
            self.file.put(&id.to_be_bytes(), &stored.encode_to_vec())?;
        }
        self.file.end_bucket("lease")?;
        self.file.put(b"consistent_index", &1u64.to_be_bytes())?;
        if header.compact_revision > 0 {
            self.file
                .put(COMPACTED, &revision_key(header.compact_revision, 0))?;
            self.file.put(
                b"scheduledCompactRev",
                &revision_key(header.compact_revision, 0),
            )?;
        }
        self.file.put(b"term", &1u64.to_be_bytes())?;
        self.file.end_bucket("meta")?;
        for empty in [
            "alarm",
            "auth",
            "authRoles",
            "authUsers",
            "cluster",
            "members",
            "members_removed",
        ] {
            self.file.end_bucket(empty)?;
        }
        self.file.finish()
    }
}

/// Writes a snapshot of the store's current state into an empty file, with its hash. Returns the
/// rewound file and its size.
///
/// # Errors
/// The store's error, or [`StoreError::Failed`] if the file cannot be written.
pub async fn write(store: &dyn Replica, file: File) -> Result<(File, u64), StoreError> {
    let failed = |source: io::Error| StoreError::Failed {
        reason: format!("failed to write a snapshot: {source}"),
    };
    let file = bolt::Writer::new(file).map_err(failed)?;
    let output = Arc::new(Mutex::new(Some(Output {
        file,
        leases: Vec::new(),
        result: Ok(()),
    })));
    let shared = Arc::clone(&output);
    let visit = move |at, record| {
        let mut output = shared.lock();
        output
            .as_mut()
            .map_or(ControlFlow::Break(()), |output| output.add(at, record))
    };
    let header = store.scan(Box::new(visit)).await?;
    let output = output.lock().take();
    let finish = move || {
        let file = output
            .ok_or_else(|| invalid("already written"))?
            .finish(header)?;
        add_hash(file)
    };
    tokio::task::spawn_blocking(finish)
        .await
        .map_err(io::Error::other)
        .flatten()
        .map_err(failed)
}

fn add_hash(mut file: File) -> io::Result<(File, u64)> {
    file.rewind()?;
    let (hash, len) = hash(&mut file, u64::MAX)?;
    file.write_all(&hash)?;
    file.sync_all()?;
    file.rewind()?;
    Ok((file, len + HASH_LEN))
}

/// Hashes up to `len_max` bytes. Returns the hash and the byte count.
fn hash(file: &mut File, len_max: u64) -> io::Result<([u8; 32], u64)> {
    let mut hash = Sha256::new();
    let mut len = 0;
    let mut chunk = vec![0; CHUNK_LEN];
    loop {
        let read = Read::by_ref(file).take(len_max - len).read(&mut chunk)?;
        if read == 0 {
            return Ok((hash.finalize().into(), len));
        }
        hash.update(chunk.get(..read).unwrap_or_default());
        len += read as u64;
    }
}

/// Fetches a snapshot from a member and writes it atomically to `path`.
///
/// # Errors
/// A gRPC or I/O error, or `InvalidData` if the snapshot is corrupt.
pub async fn save(member: Channel, path: &Path) -> io::Result<Summary> {
    let mut client = MaintenanceClient::new(member).max_decoding_message_size(usize::MAX);
    let answered = |status: tonic::Status| {
        io::Error::other(format!("the store is unavailable: {}", status.message()))
    };
    let mut parts = client
        .snapshot(SnapshotRequest {})
        .await
        .map_err(answered)?
        .into_inner();
    let unfinished = PathBuf::from(format!("{}.part", path.display()));
    // The snapshot has all of the cluster's objects, and a leftover file would keep its mode.
    let _missing = std::fs::remove_file(&unfinished);
    let mut file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&unfinished)?;
    while let Some(part) = parts.message().await.map_err(answered)? {
        file.write_all(&part.blob)?;
    }
    file.sync_all()?;
    let path = path.to_owned();
    let check = move || {
        let summary = status(&unfinished)?;
        skep_durable::rename(&unfinished, &path)?;
        Ok(summary)
    };
    tokio::task::spawn_blocking(check)
        .await
        .map_err(io::Error::other)
        .flatten()
}

/// Verifies a snapshot and counts its contents. Blocks the thread.
///
/// # Errors
/// An I/O error, or `InvalidData` if the file is corrupt or not a snapshot.
pub fn status(path: &Path) -> io::Result<Summary> {
    let file = open(path)?;
    let mut checksum = Crc32c::default();
    let mut total_keys = 0;
    for (name, bucket) in file.buckets()? {
        checksum.update(&name);
        file.visit(&bucket, &mut |key, value| {
            checksum.update(key);
            checksum.update(value);
            total_keys += 1;
            Ok(())
        })?;
    }
    let header = records(path, &mut |_, _| Ok(()))?;
    let size_bytes = std::fs::metadata(path)?.len();
    Ok(Summary {
        hash: checksum.finish(),
        revision: header.revision,
        total_keys,
        size_bytes,
    })
}

/// Passes all records of a snapshot to `visit`, sorted by position. Returns its revisions. Blocks
/// the thread.
///
/// # Errors
/// An error from `visit`, an I/O error, or `InvalidData` if the file is corrupt or not a snapshot.
pub fn records(
    path: &Path,
    visit: &mut dyn FnMut(Position, &Record) -> io::Result<()>,
) -> io::Result<Header> {
    let file = open(path)?;
    let buckets = file.buckets()?;
    let bucket = |name: &str| {
        buckets
            .iter()
            .find(|(found, _)| found == name.as_bytes())
            .map(|(_, bucket)| bucket)
    };
    let mut header = Header::default();
    file.visit(
        bucket("key").ok_or_else(|| invalid("missing key bucket"))?,
        &mut |key, value| {
            let (at, record) = decode(key, value)?;
            header.revision = at.revision;
            visit(at, &record)
        },
    )?;
    if let Some(meta) = bucket("meta") {
        file.visit(meta, &mut |key, value| {
            if key == COMPACTED
                && let Some(revision) = value.first_chunk()
            {
                header.compact_revision = u64::from_be_bytes(*revision);
            }
            Ok(())
        })?;
    }
    // The newest record may have been a deletion that was compacted.
    header.revision = header.revision.max(header.compact_revision);
    if let Some(leases) = bucket("lease") {
        let mut found = Vec::new();
        file.visit(leases, &mut |_, value| {
            let stored =
                mvccpb::StoredLease::decode(value).map_err(|_| invalid("corrupt lease"))?;
            found.push(Lease {
                id: stored.id,
                ttl_s: stored.ttl.cast_unsigned(),
                renewal: 0,
            });
            Ok(())
        })?;
        found.sort_by_key(|lease| Position::of_lease(lease.id));
        found
            .into_iter()
            .try_for_each(|lease| visit(Position::of_lease(lease.id), &Record::Lease(lease)))?;
    }
    Ok(header)
}

/// Whether a snapshot of this length ends in a hash. A plain copy of etcd's database has none.
#[must_use]
pub fn has_hash(len: u64) -> bool {
    len % BLOCK_LEN == HASH_LEN
}

/// Opens a snapshot, and checks its hash if it has one.
fn open(path: &Path) -> io::Result<bolt::Reader> {
    let mut file = File::open(path)?;
    let len = file.metadata()?.len();
    if has_hash(len) {
        let (hash, _) = hash(&mut file, len - HASH_LEN)?;
        let mut given = [0; 32];
        file.seek(SeekFrom::Start(len - HASH_LEN))?;
        file.read_exact(&mut given)?;
        if hash != given {
            return Err(io::Error::new(
                ErrorKind::InvalidData,
                "the snapshot is corrupt: SHA-256 mismatch",
            ));
        }
    } else if len % BLOCK_LEN != 0 {
        return Err(invalid(&format!(
            "unexpected size of {len} bytes; the file may be truncated"
        )));
    }
    bolt::Reader::new(file)
}
