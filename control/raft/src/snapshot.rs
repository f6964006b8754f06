//! Snapshots: the whole state in one file, for members that lag too far behind for the log.

mod file;
#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;

use std::fs::{self, File};
use std::io::{self, Seek};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use rocksdb::{IteratorMode, WriteBatch};
use skep_store::Position;

use self::file::{Reader, Writer, invalid, verify};
use crate::config::SnapshotMeta;
use crate::db::{self, Db, META, STATE, decode, encode, io_error};
use crate::space::free_bytes;
use crate::state::Applied;

const LOAD_BATCH_BYTES: usize = 1 << 20;
/// The number of bytes written between two free space checks.
const SPACE_CHECK_BYTES: usize = 1 << 20;

/// The directory of snapshots: the current one and unfinished ones.
pub(crate) struct Snapshots {
    dir: PathBuf,
    bytes: AtomicU64,
    /// The free space that a new snapshot must leave on the disk.
    spared_bytes: u64,
    /// Whether the last snapshot was abandoned for lack of disk space.
    pub(crate) is_owed: AtomicBool,
    /// Held while `current` is replaced.
    replace: Mutex<()>,
}

impl Snapshots {
    pub(crate) fn open(dir: PathBuf, spared_bytes: u64) -> io::Result<Snapshots> {
        fs::create_dir_all(&dir)?;
        let (bytes, is_owed, replace) = Default::default();
        let snapshots = Snapshots {
            dir,
            bytes,
            spared_bytes,
            is_owed,
            replace,
        };
        for unfinished in [snapshots.path("building"), snapshots.path("received")] {
            match fs::remove_file(unfinished) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
        snapshots.measure();
        Ok(snapshots)
    }

    /// The size of the current snapshot. 0 if there is none.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// The current snapshot, with its file rewound. `None` if it is missing or unreadable: a new
    /// one will be created.
    pub(crate) fn current(&self) -> Option<(SnapshotMeta, File)> {
        let mut file = File::open(self.path("current")).ok()?;
        let applied = read_applied(&file)
            .map(|(applied, _)| applied)
            .and_then(|applied| file.rewind().map(|()| applied));
        match applied {
            Ok(applied) => Some((meta_of(&applied), file)),
            Err(error) => {
                tracing::warn!(
                    dir = %self.dir.display(),
                    %error,
                    "failed to read the snapshot; will recreate it"
                );
                None
            }
        }
    }

    /// Creates a file for a snapshot from another member.
    pub(crate) fn receive(&self) -> io::Result<File> {
        File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(true)
            .open(self.path("received"))
    }

    /// Syncs a received snapshot. If it is not in the file from [`Snapshots::receive`], it is
    /// copied there.
    pub(crate) fn store_received(&self, mut file: File) -> io::Result<()> {
        let inode = |found: fs::Metadata| (found.dev(), found.ino());
        if Some(inode(file.metadata()?)) == fs::metadata(self.path("received")).ok().map(inode) {
            return file.sync_all();
        }
        let mut received = self.receive()?;
        file.rewind()?;
        io::copy(&mut file, &mut received)?;
        received.sync_all()
    }

    /// Reads the metadata of a received snapshot. Fails if it is corrupt.
    pub(crate) fn received(&self) -> io::Result<SnapshotMeta> {
        let path = self.path("received");
        verify(&path)?;
        let (applied, _) = read_applied(File::open(&path)?)?;
        Ok(meta_of(&applied))
    }

    /// Writes a snapshot of the current state and makes it the current snapshot.
    pub(crate) fn build(&self, db: &Db) -> io::Result<(SnapshotMeta, File)> {
        let path = self.path("building");
        let applied =
            write(db, &path, self.spared_bytes).inspect_err(|_| drop(fs::remove_file(&path)))?;
        let meta = meta_of(&applied);
        self.replace(&path, &meta)?;
        Ok((meta, File::open(self.path("current"))?))
    }

    /// Like [`Snapshots::build`], but keeps the previous snapshot and the log if the disk is full.
    /// Raft would stop after an error, but ignores a snapshot that is not newer.
    pub(crate) fn build_if_room(&self, db: &Db) -> io::Result<(SnapshotMeta, File)> {
        let built = self.build(db);
        let is_full = built
            .as_ref()
            .is_err_and(|error| error.kind() == io::ErrorKind::StorageFull);
        self.is_owed.store(is_full, Ordering::Relaxed);
        if !is_full {
            return built;
        }
        tracing::warn!(
            dir = %self.dir.display(),
            "not enough disk space for a snapshot; keeping the log"
        );
        self.current()
            .map_or_else(|| Ok((SnapshotMeta::default(), File::open(&self.dir)?)), Ok)
    }

    /// Makes the [received](Snapshots::received) snapshot the current one.
    pub(crate) fn accept(&self, meta: &SnapshotMeta) -> io::Result<()> {
        let path = self.path("received");
        let (applied, _) = read_applied(File::open(&path)?)?;
        if applied.log_id != meta.last_log_id {
            return Err(invalid("the received snapshot does not match its metadata"));
        }
        self.replace(&path, meta)
    }

    /// Replaces the state with the current snapshot. After an interruption, [`Snapshots::resume`]
    /// starts again.
    pub(crate) fn load(&self, db: &Db) -> io::Result<Applied> {
        let mut batch = WriteBatch::default();
        db.put_meta(&mut batch, db::INSTALLING, &());
        db.write(batch, true)?;
        self.replace_state(db)
    }

    /// Finishes an interrupted [`Snapshots::load`]. Also loads a snapshot that is newer than the
    /// state: snapshots are synced when they are complete, and the state only with the next entry.
    pub(crate) fn resume(&self, db: &Db) -> io::Result<()> {
        let applied = db
            .meta::<Applied>(db::APPLIED)?
            .and_then(|applied| applied.log_id);
        let is_newer = self
            .current()
            .is_some_and(|(snapshot, _)| snapshot.last_log_id > applied);
        if is_newer || db.meta::<()>(db::INSTALLING)?.is_some() {
            verify(&self.path("current"))?;
            self.replace_state(db)?;
        }
        Ok(())
    }

    fn replace_state(&self, db: &Db) -> io::Result<Applied> {
        let (applied, mut frames) = read_applied(File::open(self.path("current"))?)?;
        let mut batch = WriteBatch::default();
        batch.delete_range_cf(
            db.family(STATE),
            [0; Position::LEN],
            [u8::MAX; Position::LEN],
        );
        while let Some(frame) = frames.next()? {
            let (at, record) = frame
                .split_at_checked(Position::LEN)
                .ok_or_else(|| invalid("truncated record"))?;
            batch.put_cf(db.family(STATE), at, record);
            if batch.size_in_bytes() > LOAD_BATCH_BYTES {
                db.write(std::mem::take(&mut batch), false)?;
            }
        }
        db.put_meta(&mut batch, db::APPLIED, &applied);
        db.delete_meta(&mut batch, db::INSTALLING);
        db.write(batch, true)?;
        Ok(applied)
    }

    /// Renames a complete snapshot to `current`, unless that is newer.
    fn replace(&self, path: &Path, meta: &SnapshotMeta) -> io::Result<()> {
        let _guard = self.replace.lock();
        if self
            .current()
            .is_some_and(|(current, _)| current.last_log_id > meta.last_log_id)
        {
            return fs::remove_file(path);
        }
        fs::rename(path, self.path("current"))?;
        File::open(&self.dir)?.sync_all()?;
        self.measure();
        Ok(())
    }

    fn measure(&self) {
        let bytes = fs::metadata(self.path("current")).map_or(0, |meta| meta.len());
        self.bytes.store(bytes, Ordering::Relaxed);
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }
}

fn meta_of(applied: &Applied) -> SnapshotMeta {
    SnapshotMeta {
        last_log_id: applied.log_id,
        last_membership: applied.membership.clone(),
    }
}

fn read_applied<R: io::Read>(file: R) -> io::Result<(Applied, Reader<R>)> {
    let mut frames = Reader::new(file)?;
    let first = frames
        .next()?
        .ok_or_else(|| invalid("the snapshot is empty"))?;
    Ok((decode(&first)?, frames))
}

/// Writes the current state. Other writes may continue meanwhile.
fn write(db: &Db, path: &Path, spared_bytes: u64) -> io::Result<Applied> {
    let view = db.rocks().snapshot();
    let applied = view
        .get_cf(db.family(META), db::APPLIED.name())
        .map_err(io_error)?;
    let applied: Applied = applied
        .map(|bytes| decode(&bytes))
        .transpose()?
        .unwrap_or_default();
    let mut out = Writer::create(path)?;
    out.frame(&[&encode(&applied)])?;
    let mut unseen_bytes = 0;
    for row in view.iterator_cf(db.family(STATE), IteratorMode::Start) {
        let (at, record) = row.map_err(io_error)?;
        unseen_bytes += at.len() + record.len();
        if unseen_bytes >= SPACE_CHECK_BYTES
            && free_bytes(path) < spared_bytes + std::mem::take(&mut unseen_bytes) as u64
        {
            return Err(io::ErrorKind::StorageFull.into());
        }
        out.frame(&[&at, &record])?;
    }
    out.finish()?;
    Ok(applied)
}
