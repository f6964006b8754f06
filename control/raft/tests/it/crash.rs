//! A child process writes and reports what was acknowledged. The test kills it at some point,
//! leaves a torn record in the write-ahead log as a power failure may, and checks the store.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use skep_raft::{Options, Store};
use skep_store::{Revision, Storage};
use tempfile::TempDir;

use crate::support::{Ack, check_history, write_numbers};

const CHILD_DIR: &str = "SKEP_TEST_CRASH_DIR";
const ROUNDS: u32 = 12;
const WRITERS: u32 = 4;
/// Large enough that the rounds together create snapshots and purge the log.
const VALUE_BYTES: usize = 8 << 10;

/// The child process. Does nothing in the test process itself.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "started by another test"]
async fn child() {
    let Some(dir) = std::env::var_os(CHILD_DIR) else {
        return;
    };
    let store = Store::open(Options::new(dir, 1)).await.unwrap();
    say(&format!("open {}", store.read_index().await.unwrap()));
    let writers = (0..WRITERS).map(|writer| {
        let store = store.clone();
        tokio::spawn(async move {
            write_numbers(&store, &writer.to_string(), VALUE_BYTES, say_ack).await;
        })
    });
    futures::future::join_all(writers).await;
}

/// Prints an acknowledged write.
pub(crate) fn say_ack(Ack { revision, key, n }: Ack) -> bool {
    say(&format!("ack {revision} {key} {n}"));
    true
}

/// The reverse of [`say_ack`].
pub(crate) fn read_ack(line: &str) -> Option<Ack> {
    let ["ack", revision, key, n] = line.split(' ').collect::<Vec<_>>()[..] else {
        return None;
    };
    Some(Ack {
        revision: revision.parse().unwrap(),
        key: key.to_owned(),
        n: n.parse().unwrap(),
    })
}

/// Prints a separate line, whatever the test runner has printed, and flushes it. The child exits if
/// the pipe is closed.
pub(crate) fn say(line: &str) {
    let mut out = std::io::stdout().lock();
    if out
        .write_all(format!("\n{line}\n").as_bytes())
        .and_then(|()| out.flush())
        .is_err()
    {
        std::process::exit(0);
    }
}

/// A process that does not outlive the test.
pub(crate) struct Killed(pub(crate) Child);

impl Drop for Killed {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// The part of an unsynced write that reached the disk.
#[derive(Clone, Copy)]
pub(crate) enum Tear {
    /// The first half.
    Short,
    /// A part of its header.
    Header,
    /// The file has grown by the whole record, but its second half is zeros.
    Hole,
}

/// Ends the write-ahead log of a killed store with a torn record.
pub(crate) fn tear_log(dir: &Path, tear: Tear) {
    let files = fs::read_dir(dir.join("db"))
        .unwrap()
        .map(|file| file.unwrap().path());
    let newest = files
        .filter(|path| path.extension().is_some_and(|kind| kind == "log"))
        .max()
        .unwrap();
    // RocksDB's header: a checksum, the length, and the type of a record in one piece.
    let mut record = [&[0x5a; 4][..], &200u16.to_le_bytes(), &[1], &[b'v'; 100]].concat();
    match tear {
        Tear::Short => {}
        Tear::Header => record.truncate(5),
        Tear::Hole => record.extend([0; 100]),
    }
    File::options()
        .append(true)
        .open(newest)
        .unwrap()
        .write_all(&record)
        .unwrap();
}

/// Runs a child, kills it after `kill_after` acknowledgements, and returns all acknowledgements.
fn run(dir: &Path, kill_after: usize) -> Vec<Ack> {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command
        .args([
            "--exact",
            "crash::child",
            "--ignored",
            "--nocapture",
            "--test-threads=1",
        ])
        .env(CHILD_DIR, dir);
    let mut child = Killed(command.stdout(Stdio::piped()).spawn().unwrap());
    let lines = BufReader::new(child.0.stdout.take().unwrap()).split(b'\n');
    let mut acks = Vec::new();
    let mut opened = false;
    for line in lines {
        let line = String::from_utf8(line.unwrap()).unwrap();
        opened |= line.starts_with("open ");
        acks.extend(read_ack(&line));
        // Acknowledgements that are still in the pipe after the kill count too.
        if opened && acks.len() >= kill_after {
            child.0.kill().unwrap();
        }
    }
    assert!(opened, "the child did not open the store");
    acks
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_store_keeps_acknowledged_writes() {
    let dir = TempDir::new().unwrap();
    let mut random = 0x2545_f491_4f6c_dd1d_u64;
    let mut last = 0;
    for round in 0..ROUNDS {
        random ^= random << 13;
        random ^= random >> 7;
        random ^= random << 17;
        let kill_after = usize::try_from(random % 600).unwrap();
        let path = dir.path().to_owned();
        let acks = tokio::task::spawn_blocking(move || run(&path, kill_after))
            .await
            .unwrap();
        if let Some(tear) = [
            None,
            Some(Tear::Short),
            Some(Tear::Header),
            Some(Tear::Hole),
        ][round as usize % 4]
        {
            tear_log(dir.path(), tear);
        }
        let revision = check(dir.path(), &acks, last).await;
        eprintln!(
            "round {round}: {} acknowledged, revision {revision}",
            acks.len()
        );
        last = revision;
    }
}

/// Opens the store, and compares it with the acknowledgements and with its own history.
async fn check(dir: &Path, acks: &[Ack], last: Revision) -> Revision {
    let store = Store::open(Options::new(dir, 1)).await.unwrap();
    let revision = check_history(&store, acks).await;
    assert!(
        revision >= last,
        "revision went back from {last} to {revision}"
    );
    assert!(
        acks.iter().all(|ack| ack.revision > last),
        "a revision of the run before is repeated"
    );
    store.shutdown().await.unwrap();
    revision
}
