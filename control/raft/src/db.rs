//! The RocksDB database of a member: its column families and settings.

use std::io;
use std::path::Path;

use rocksdb::{
    BlockBasedOptions, Cache, ColumnFamily, ColumnFamilyDescriptor, DB, DBCompressionType, LogLevel,
};
use rocksdb::{ErrorKind, Options, WriteBatch};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::oneshot;

use crate::OpenError;

/// Raft's log: index to entry.
pub(crate) const LOG: &str = "log";
/// Single values: see the constants below.
pub(crate) const META: &str = "meta";
/// Records of the state machine: position to record.
pub(crate) const STATE: &str = "state";

/// A key of [`META`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct MetaKey(&'static str);

impl MetaKey {
    /// The key as it is stored.
    pub(crate) const fn name(self) -> &'static str {
        self.0
    }
}

/// The member that owns the database, and the format.
pub(crate) const IDENTITY: MetaKey = MetaKey("identity");
pub(crate) const VOTE: MetaKey = MetaKey("vote");
pub(crate) const PURGED: MetaKey = MetaKey("purged");
pub(crate) const APPLIED: MetaKey = MetaKey("applied");
/// Exists while a received snapshot replaces the state.
pub(crate) const INSTALLING: MetaKey = MetaKey("installing");

const MEMTABLE_BYTES: usize = 4 << 20;
const MEMTABLES_BYTES_MAX: usize = 10 << 20;
const BLOCK_CACHE_BYTES: usize = 8 << 20;
const WAL_BYTES_MAX: u64 = 16 << 20;
const FILE_BYTES: u64 = 8 << 20;
const BACKGROUND_JOBS: i32 = 2;
const OPEN_FILES_MAX: i32 = 128;

/// One database for the log and the state. They share a write-ahead log, so after a crash the
/// durable part is always a prefix of what was written.
pub(crate) struct Db {
    rocks: DB,
    /// Dropped after the database, which signals that it is closed.
    _closed: oneshot::Sender<()>,
}

impl Db {
    /// Opens or creates the database at `path`, for the store in `dir`. The receiver completes when
    /// the database is closed.
    pub(crate) fn open(dir: &Path, path: &Path) -> Result<(Db, oneshot::Receiver<()>), OpenError> {
        let cache = Cache::new_lru_cache(BLOCK_CACHE_BYTES);
        let families = [
            (LOG, DBCompressionType::None),
            (META, DBCompressionType::None),
            (STATE, DBCompressionType::Lz4),
        ];
        let families = families.map(|(name, compression)| {
            ColumnFamilyDescriptor::new(name, family_options(&cache, compression))
        });
        let rocks = DB::open_cf_descriptors(&database_options(), path, families)
            .map_err(|source| open_error(dir, &source))?;
        let (closed, on_closed) = oneshot::channel();
        Ok((
            Db {
                rocks,
                _closed: closed,
            },
            on_closed,
        ))
    }

    pub(crate) fn rocks(&self) -> &DB {
        &self.rocks
    }

    pub(crate) fn family(&self, name: &str) -> &ColumnFamily {
        self.rocks
            .cf_handle(name)
            .expect("every column family is created when the database is opened")
    }

    /// Writes a batch atomically. With `sync`, the batch and everything before it are on disk on
    /// return.
    pub(crate) fn write(&self, batch: WriteBatch, sync: bool) -> io::Result<()> {
        self.rocks.write(batch).map_err(io_error)?;
        // RocksDB's `sync` option would make all other writes wait for the disk too.
        if sync {
            self.rocks.flush_wal(true).map_err(io_error)
        } else {
            Ok(())
        }
    }

    pub(crate) fn meta<T: DeserializeOwned>(&self, key: MetaKey) -> io::Result<Option<T>> {
        let bytes = self
            .rocks
            .get_pinned_cf(self.family(META), key.0)
            .map_err(io_error)?;
        bytes.map(|bytes| decode(&bytes)).transpose()
    }

    pub(crate) fn put_meta<T: Serialize>(&self, batch: &mut WriteBatch, key: MetaKey, value: &T) {
        batch.put_cf(self.family(META), key.0, encode(value));
    }

    pub(crate) fn delete_meta(&self, batch: &mut WriteBatch, key: MetaKey) {
        batch.delete_cf(self.family(META), key.0);
    }

    /// Syncs all writes and stops background work.
    pub(crate) fn flush(&self) -> io::Result<()> {
        self.rocks.flush_wal(true).map_err(io_error)?;
        self.rocks.cancel_all_background_work(true);
        Ok(())
    }
}

fn database_options() -> Options {
    let mut options = Options::default();
    options.create_if_missing(true);
    options.create_missing_column_families(true);
    options.set_db_write_buffer_size(MEMTABLES_BYTES_MAX);
    options.set_max_total_wal_size(WAL_BYTES_MAX);
    // Unsynced writes are buffered in the process until the next fsync. This saves system calls,
    // and a killed process loses exactly what a power failure would.
    options.set_manual_wal_flush(true);
    options.set_max_background_jobs(BACKGROUND_JOBS);
    options.set_max_open_files(OPEN_FILES_MAX);
    options.set_bytes_per_sync(1 << 20);
    options.set_log_level(LogLevel::Warn);
    options.set_keep_log_file_num(2);
    options.set_max_log_file_size(1 << 20);
    options.set_stats_dump_period_sec(0);
    options.set_stats_persist_period_sec(0);
    options
}

fn family_options(cache: &Cache, compression: DBCompressionType) -> Options {
    let mut table = BlockBasedOptions::default();
    table.set_block_cache(cache);
    table.set_cache_index_and_filter_blocks(true);
    table.set_pin_l0_filter_and_index_blocks_in_cache(true);
    let mut options = Options::default();
    options.set_block_based_table_factory(&table);
    options.set_compression_type(compression);
    options.set_write_buffer_size(MEMTABLE_BYTES);
    options.set_max_write_buffer_number(2);
    options.set_target_file_size_base(FILE_BYTES);
    // A compaction copies its input files, and the copy must fit in the disk reserve. By default,
    // it would rewrite up to 256 MiB whenever old entries or records were deleted.
    options.set_max_bytes_for_level_base(2 * FILE_BYTES);
    options.set_max_compaction_bytes(4 * FILE_BYTES);
    options
}

fn open_error(dir: &Path, error: &rocksdb::Error) -> OpenError {
    let dir = dir.to_owned();
    let reason = error.to_string();
    if is_no_space(&reason) {
        OpenError::DiskFull { dir }
    } else if reason.contains("lock hold by current process") || reason.contains("/LOCK: ") {
        OpenError::Locked { dir }
    } else if error.kind() == ErrorKind::Corruption {
        OpenError::Corrupt { dir, reason }
    } else {
        OpenError::Io { dir, reason }
    }
}

fn is_no_space(reason: &str) -> bool {
    reason.contains("No space left on device") || reason.contains("Disk quota exceeded")
}

/// RocksDB errors are only text. Maps those that callers distinguish to an error kind.
pub(crate) fn io_error(error: rocksdb::Error) -> io::Error {
    let kind = match error.kind() {
        _ if is_no_space(error.as_ref()) => io::ErrorKind::StorageFull,
        ErrorKind::Incomplete => io::ErrorKind::WouldBlock,
        ErrorKind::Corruption => io::ErrorKind::InvalidData,
        _ => io::ErrorKind::Other,
    };
    io::Error::new(kind, error)
}

pub(crate) fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    postcard::to_vec(value).expect("plain data in memory always encodes")
}

pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    postcard::from_bytes(bytes).map_err(|source| io::Error::new(io::ErrorKind::InvalidData, source))
}

/// Runs disk work on a blocking thread. A single-threaded runtime runs it inline, because
/// simulations use one and must be deterministic.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    if Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread {
        return Ok(work());
    }
    tokio::task::spawn_blocking(work)
        .await
        .map_err(io::Error::other)
}
