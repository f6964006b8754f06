//! Imports external data, such as a snapshot, into a new store.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;

use openraft::vote::leader_id_adv::CommittedLeaderId;
use rocksdb::WriteBatch;
use skep_store::{Header, Position, Record};

use crate::config::{LogId, Membership, Vote};
use crate::db::{self, Db, STATE, encode};
use crate::open::{create_directory, disk_error};
use crate::snapshot::Snapshots;
use crate::state::Applied;
use crate::{NodeId, OpenError, Options};

const BATCH_BYTES: usize = 1 << 20;

/// Creates the store of a new single-member cluster. `records` supplies the records, sorted by
/// position, and then returns the header. Blocks the thread.
///
/// # Errors
/// [`OpenError::Exists`] if the directory has a store; others if `records` or the disk fails.
pub fn import(
    options: &Options,
    records: impl FnOnce(&mut dyn FnMut(Position, &Record) -> io::Result<()>) -> io::Result<Header>,
) -> Result<(), OpenError> {
    let dir = &options.dir;
    create_directory(dir)?;
    let path = dir.join("db");
    if path.exists() {
        return Err(OpenError::Exists { dir: dir.clone() });
    }
    let failed = |source: io::Error| disk_error(dir, &source);
    // Import under a temporary name, and rename when complete.
    let unfinished = dir.join("import");
    match fs::remove_dir_all(&unfinished) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(failed(error)),
        _ => {}
    }
    let (db, _) = Db::open(dir, &unfinished)?;
    let fill = || {
        write(&db, options.node_id, records)?;
        // Joining members need a snapshot, since the records are not in the log.
        Snapshots::open(dir.join("snapshots"), 0)?.build(&db)?;
        db.flush()
    };
    fill().map_err(failed)?;
    drop(db);
    fs::rename(unfinished, path)
        .and_then(|()| File::open(dir)?.sync_all())
        .map_err(failed)
}

fn write(
    db: &Db,
    node_id: NodeId,
    records: impl FnOnce(&mut dyn FnMut(Position, &Record) -> io::Result<()>) -> io::Result<Header>,
) -> io::Result<()> {
    let mut batch = WriteBatch::default();
    let header = records(&mut |at, record| {
        batch.put_cf(db.family(STATE), at.encode(), encode(record));
        if batch.size_in_bytes() > BATCH_BYTES {
            db.write(std::mem::take(&mut batch), false)?;
        }
        Ok(())
    })?;
    // Pretend that the log was purged after a snapshot.
    let log_id = LogId::new(CommittedLeaderId { term: 1, node_id }, 1);
    let members = openraft::Membership::new_with_defaults(vec![BTreeSet::from([node_id])], []);
    let applied = Applied {
        header,
        log_id: Some(log_id),
        membership: Membership::new(Some(log_id), members),
    };
    db.put_meta(&mut batch, db::APPLIED, &applied);
    db.put_meta(&mut batch, db::PURGED, &log_id);
    db.put_meta(&mut batch, db::VOTE, &Vote::new(1, node_id));
    db.write(batch, true)
}
