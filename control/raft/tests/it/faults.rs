//! Each member is a separate process with a writer. Faults are injected into the leader one at a
//! time, and the others must make progress. Finally, the test compares what the members have stored
//! with what they acknowledged.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use skep_raft::NodeId;
use skep_store::Revision;

use crate::crash::{Killed, Tear, read_ack, say, say_ack, tear_log};
use crate::disk_full::Disk;
use crate::fleet::{self, Fleet, Line};
use crate::pki::Pki;
use crate::support::{Ack, BOUND, check_history, write_numbers};

/// The directory, the member's ID and address, and the name of its writer.
const MEMBER: &str = "SKEP_TEST_FAULTY_MEMBER";
/// The acknowledgements of each member between two faults.
const WRITES: usize = 20;

#[derive(Clone, Copy, Debug)]
enum Fault {
    /// `kill -9`.
    Kill,
    /// `kill -9`, and the last log record is torn.
    PowerFailure,
    /// A network partition: the member runs, but cannot send or receive messages.
    Cut,
    /// Connections stay open and silent, as when the machine is gone.
    Pause,
    FullDisk,
}

/// A member process. Does nothing in the test process itself.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "started by other tests"]
async fn member() {
    let Ok(member) = std::env::var(MEMBER) else {
        return;
    };
    let [dir, id, address, writer] = member.split(' ').collect::<Vec<_>>()[..] else {
        panic!("{member}")
    };
    let dir = PathBuf::from(dir);
    let id = id.parse().unwrap();
    let address = address.parse().unwrap();
    let line = Arc::new(Line::default());
    let (_, options) =
        fleet::options(&dir, &Pki::read(&dir), id, Some(address), line.clone()).await;
    thread::spawn(move || {
        std::io::stdin()
            .lines()
            .for_each(|order| line.set_cut(order.unwrap() == "cut"));
    });
    let store = fleet::open(options).await;
    let report = |ack| {
        if store.inspect().is_ok_and(|state| state.is_leader) {
            say("leads");
        }
        say_ack(ack)
    };
    write_numbers(&store, writer, 1 << 10, report).await;
}

enum News {
    Ack(Ack),
    Leads,
}

/// The member processes and their output.
struct Members {
    dir: PathBuf,
    addresses: BTreeMap<NodeId, String>,
    disks: BTreeMap<NodeId, Disk>,
    processes: BTreeMap<NodeId, Killed>,
    starts: u64,
    news: (mpsc::Sender<(NodeId, News)>, mpsc::Receiver<(NodeId, News)>),
    leader: NodeId,
    acks: Vec<Ack>,
}

impl Members {
    fn start(&mut self, id: NodeId) {
        self.starts += 1;
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args([
            "--exact",
            "faults::member",
            "--ignored",
            "--nocapture",
            "--test-threads=1",
        ]);
        command.env(
            MEMBER,
            format!(
                "{} {id} {} {}",
                self.dir.display(),
                self.addresses[&id],
                self.starts
            ),
        );
        let mut child = Killed(
            command
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .spawn()
                .unwrap(),
        );
        let lines = BufReader::new(child.0.stdout.take().unwrap()).lines();
        let sender = self.news.0.clone();
        thread::spawn(move || {
            let read = |line: String| {
                if line == "leads" {
                    Some(News::Leads)
                } else {
                    read_ack(&line).map(News::Ack)
                }
            };
            for news in lines.map_while(Result::ok).filter_map(read) {
                // The test may have ended.
                let _ = sender.send((id, news));
            }
        });
        self.processes.insert(id, child);
    }

    /// Waits until these members have acknowledged more writes, and one of them is the leader.
    fn progress(&mut self, ids: &[NodeId]) {
        let mut counts: BTreeMap<NodeId, usize> = ids.iter().map(|id| (*id, 0)).collect();
        let deadline = Instant::now() + BOUND;
        while counts.values().any(|count| *count < WRITES) {
            let left = deadline
                .checked_duration_since(Instant::now())
                .unwrap_or(Duration::ZERO);
            assert!(!left.is_zero(), "writes make no progress: {counts:?}");
            match self.news.1.recv_timeout(left) {
                Ok((id, News::Leads)) => self.leader = id,
                Ok((id, News::Ack(ack))) => {
                    counts
                        .entry(id)
                        .and_modify(|count| *count += usize::from(ids.contains(&self.leader)));
                    self.acks.push(ack);
                }
                Err(_) => {}
            }
        }
    }

    /// Injects a fault into the leader until the others make progress, then recovers from it.
    fn inject(&mut self, fault: Fault) {
        let id = self.leader;
        let others: Vec<NodeId> = (1..=3).filter(|other| *other != id).collect();
        let pid = Pid::from_raw(self.processes[&id].0.id().cast_signed());
        let tell = |members: &mut Members, order: &str| {
            writeln!(
                members
                    .processes
                    .get_mut(&id)
                    .unwrap()
                    .0
                    .stdin
                    .as_ref()
                    .unwrap(),
                "{order}"
            )
            .unwrap();
        };
        match fault {
            Fault::Kill | Fault::PowerFailure => {
                drop(self.processes.remove(&id));
                if let Fault::PowerFailure = fault {
                    tear_log(&self.dir.join(id.to_string()), Tear::Hole);
                }
                self.progress(&others);
                self.start(id);
            }
            Fault::Cut => {
                tell(self, "cut");
                self.progress(&others);
                tell(self, "heal");
            }
            Fault::Pause => {
                kill(pid, Signal::SIGSTOP).unwrap();
                self.progress(&others);
                kill(pid, Signal::SIGCONT).unwrap();
            }
            Fault::FullDisk => {
                let ballast = self.disks[&id].fill();
                self.progress(&others);
                fs::remove_file(ballast).unwrap();
                // The disk may have become full in the middle of a write, which stops a member.
                drop(self.processes.remove(&id));
                self.start(id);
            }
        }
        self.progress(&[1, 2, 3]);
    }
}

/// With `disks`, each member has its own disk.
async fn survive(faults: &'static [Fault], disks: BTreeMap<NodeId, Disk>) {
    let mut fleet = Fleet::empty();
    for (id, disk) in &disks {
        symlink(disk.path(), fleet.dir.path().join(id.to_string())).unwrap();
    }
    fleet.grow(3).await;
    fleet.shutdown().await;
    let dir = fleet.dir.path().to_owned();
    let addresses = fleet
        .addresses
        .iter()
        .map(|(id, address)| (*id, address.to_string()))
        .collect();
    let run = move || {
        let processes = BTreeMap::new();
        let news = mpsc::channel();
        let acks = Vec::new();
        let mut members = Members {
            dir,
            addresses,
            disks,
            processes,
            starts: 0,
            news,
            leader: 0,
            acks,
        };
        (1..=3).for_each(|id| members.start(id));
        members.progress(&[1, 2, 3]);
        faults.iter().for_each(|fault| members.inject(*fault));
        let Members {
            processes,
            news: (sender, news),
            mut acks,
            disks,
            ..
        } = members;
        drop((processes, sender));
        acks.extend(news.into_iter().filter_map(|(_, news)| {
            if let News::Ack(ack) = news {
                Some(ack)
            } else {
                None
            }
        }));
        (acks, disks)
    };
    let (acks, _disks) = tokio::task::spawn_blocking(run).await.unwrap();
    let revisions: BTreeSet<Revision> = acks.iter().map(|ack| ack.revision).collect();
    assert_eq!(revisions.len(), acks.len(), "a revision was assigned twice");
    for id in 1..=3 {
        fleet.start(id).await;
    }
    for id in 1..=3 {
        let revision = check_history(fleet.store(id), &acks).await;
        eprintln!(
            "member {id}: {} acknowledged, revision {revision}",
            acks.len()
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_members_keep_acknowledged_writes() {
    survive(
        &[Fault::Kill, Fault::PowerFailure, Fault::Kill],
        BTreeMap::new(),
    )
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_that_are_cut_off_keep_acknowledged_writes() {
    survive(&[Fault::Pause, Fault::Cut], BTreeMap::new()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_others_go_on_when_the_leaders_disk_is_full() {
    let disks = (1..=3).map(|id| (id, Disk::new(192))).collect();
    survive(&[Fault::FullDisk], disks).await;
}
