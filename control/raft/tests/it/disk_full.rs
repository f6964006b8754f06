use skep_store::{Storage, StoreError, Urgency};
use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use skep_raft::{Options, Store};
use tempfile::TempDir;

use crate::support::{all, delete, put};

/// A small temporary file system.
pub(crate) struct Disk {
    dir: TempDir,
}

impl Disk {
    pub(crate) fn new(mib: u32) -> Disk {
        let dir = TempDir::new().unwrap();
        let options = format!("size={mib}m");
        mount(
            Some("tmpfs"),
            dir.path(),
            Some("tmpfs"),
            MsFlags::empty(),
            Some(options.as_str()),
        )
        .expect("mounting a tmpfs needs root");
        Disk { dir }
    }

    pub(crate) fn path(&self) -> &Path {
        self.dir.path()
    }

    /// Fills the remaining space.
    pub(crate) fn fill(&self) -> PathBuf {
        let path = self.path().join("ballast");
        let mut file = File::create(&path).unwrap();
        for size in [1 << 20, 4096, 1] {
            let block = vec![1; size];
            while match file.write_all(&block) {
                Ok(()) => true,
                Err(error) => {
                    assert_eq!(error.kind(), ErrorKind::StorageFull);
                    false
                }
            } {}
        }
        path
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // Detached, because a failed store may still have open files.
        let _ = umount2(self.path(), MntFlags::MNT_DETACH);
    }
}

fn options(disk: &Disk, reserve_bytes: u64) -> Options {
    Options {
        reserve_bytes,
        ..Options::new(disk.path().join("store"), 1)
    }
}

#[tokio::test]
async fn writes_are_refused_before_the_disk_is_full_and_resume() {
    let disk = Disk::new(192);
    let store = Store::open(options(&disk, 96 << 20)).await.unwrap();
    store.txn(put("kept", "v")).await.unwrap();
    let mut written = 0;
    let full = loop {
        match store
            .txn(put(format!("large/{written}"), vec![7; 1 << 20]))
            .await
        {
            Ok(_) => written += 1,
            Err(error) => break error,
        }
        assert!(written < 200, "the disk should be full by now");
    };
    assert!(matches!(full, StoreError::DiskFull { .. }), "{full:?}");
    assert!(
        full.to_string().contains(disk.path().to_str().unwrap()),
        "{full}"
    );
    assert_eq!(store.range(all(0)).await.unwrap().count, written + 1);
    store.txn(delete("large/", Some("large0"))).await.unwrap();
    let revision = store.read_index().await.unwrap();
    store.compact(revision).await.unwrap();

    let ballast = disk.fill();
    let refused = store.txn(put("kept", "w")).await;
    assert!(
        matches!(refused, Err(StoreError::DiskFull { bytes_free: 0, .. })),
        "{refused:?}"
    );
    fs::remove_file(ballast).unwrap();
    fs::remove_dir_all(disk.path().join("store/snapshots")).unwrap();
    store.shutdown().await.unwrap();
    let store = Store::open(options(&disk, 0)).await.unwrap();
    assert_eq!(
        store.txn(put("kept", "x")).await.unwrap().revision,
        revision + 1
    );
    assert_eq!(store.range(all(0)).await.unwrap().count, 1);
    store.shutdown().await.unwrap();
}

#[tokio::test]
async fn the_ballast_makes_room_for_urgent_writes_when_something_else_fills_the_disk() {
    let disk = Disk::new(384);
    let options = Options {
        ballast_bytes: 32 << 20,
        ..options(&disk, 96 << 20)
    };
    let store = Store::open(options).await.unwrap();
    let write = async |urgency| store.txn(put("lease", "v").with_urgency(urgency)).await;
    let ballast = disk.path().join("store/ballast");
    let wait_for_ballast = async |exists| {
        let changed = async {
            while ballast.exists() != exists {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        let changed = tokio::time::timeout(Duration::from_secs(60), changed);
        changed.await.unwrap();
    };
    wait_for_ballast(true).await;

    // Without an await in between, the store cannot release the ballast while the disk fills.
    let filler = disk.fill();
    wait_for_ballast(false).await;
    for urgency in [Urgency::Ordinary, Urgency::System] {
        let refused = write(urgency).await;
        assert!(matches!(refused, Err(StoreError::DiskFull { .. })));
    }
    assert!(write(Urgency::Vital).await.unwrap().succeeded);

    fs::remove_file(filler).unwrap();
    wait_for_ballast(true).await;
    write(Urgency::Ordinary).await.unwrap();
    store.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_snapshot_that_does_not_fit_stops_nothing() {
    let disk = Disk::new(256);
    let store = Store::open(options(&disk, 96 << 20)).await.unwrap();
    // The database compresses these values, and a snapshot does not: soon it does not fit.
    for number in 0..400 {
        match store
            .txn(put(format!("large/{number}"), vec![7; 1 << 20]))
            .await
        {
            Ok(_) | Err(StoreError::DiskFull { .. }) => {}
            Err(error) => panic!("{error}"),
        }
    }
    let revision = store
        .txn(delete("large/", Some("large0")))
        .await
        .unwrap()
        .revision;
    store.compact(revision).await.unwrap();
    store.shutdown().await.unwrap();
}

#[tokio::test]
async fn without_a_reserve_the_store_fails_and_can_be_reopened() {
    let disk = Disk::new(64);
    let store = Store::open(options(&disk, 0)).await.unwrap();
    let acknowledged = store.txn(put("kept", "v")).await.unwrap().revision;
    let ballast = disk.fill();
    let error = loop {
        // Small writes may still fit into the log's preallocated file.
        if let Err(error) = store.txn(put("more", vec![7; 1 << 10])).await {
            break error;
        }
    };
    assert!(
        matches!(
            error,
            StoreError::DiskFull { .. } | StoreError::Failed { .. }
        ),
        "{error:?}"
    );
    fs::remove_file(ballast).unwrap();
    // The store may have failed permanently. Only data loss matters here.
    let _ = store.shutdown().await;
    let store = Store::open(options(&disk, 0)).await.unwrap();
    assert!(store.read_index().await.unwrap() >= acknowledged);
    store.txn(put("kept", "w")).await.unwrap();
    store.shutdown().await.unwrap();
}
