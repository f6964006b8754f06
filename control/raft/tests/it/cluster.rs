//! Multi-member clusters: any member serves requests, and the loss of one is tolerated.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use futures::future::try_join_all;
use parking_lot::Mutex;
use skep_raft::{NodeId, Store, Tls, Transport, TransportError};
use skep_store::{Compare, CompareOp, CompareTarget, Op, Revision, Storage, StoreError, Txn};
use tokio::task::JoinHandle;

use crate::fleet::Fleet;
use crate::pki::Pki;
use crate::support::{Ack, Fixture, all, check_history, next, pairs, put, write_numbers};

#[tokio::test(flavor = "multi_thread")]
async fn any_member_serves_requests() {
    let mut fleet = Fleet::calm(3).await;
    for (id, revision) in [1, 2, 3, 2, 1].into_iter().zip(1..) {
        let store = fleet.store(id);
        let mut watch = store.watch(Bytes::from("a"), None, 0);
        assert_eq!(
            store
                .txn(put("a", revision.to_string()))
                .await
                .unwrap()
                .revision,
            revision
        );
        assert_eq!(
            next(&mut watch).await.unwrap().revision,
            revision,
            "watches follow the local member"
        );
        for id in fleet.ids() {
            let now = fleet.store(id).range(all(0)).await.unwrap();
            assert_eq!(
                (now.revision, pairs(&now)),
                (revision, vec![("a".into(), revision.to_string())])
            );
        }
    }
    for (id, revision) in [(1, 1), (2, 2), (3, 3)] {
        let store = fleet.store(id);
        store.compact(revision).await.unwrap();
        let compacted = StoreError::Compacted {
            compact_revision: revision,
        };
        assert_eq!(
            next(&mut store.watch(Bytes::new(), None, 1)).await,
            Err(compacted.clone())
        );
        assert_eq!(store.compact(revision).await, Err(compacted));
    }
    for round in 0..10u64 {
        let claim = |writer: u64| {
            let key = Bytes::from("lock");
            let compare = vec![Compare {
                key: key.clone(),
                target: CompareTarget::Version(round),
                op: CompareOp::Equal,
            }];
            let op = Op::Put {
                key,
                value: writer.to_string().into(),
                lease: 0,
            };
            fleet.store(1 + writer % 3).txn(Txn {
                compare,
                success: vec![op],
                failure: vec![],
            })
        };
        let results = try_join_all((0..30).map(claim)).await.unwrap();
        assert_eq!(results.iter().filter(|result| result.succeeded).count(), 1);
    }
    fleet.shutdown().await;
    for id in 1..=3 {
        fleet.start(id).await;
    }
    for id in 1..=3 {
        assert_eq!(
            fleet.store(id).read_index().await,
            Ok(15),
            "all data survives a restart of all members"
        );
    }
    assert_eq!(
        fleet.store(3).txn(put("b", "1")).await.unwrap().revision,
        16
    );
}

/// A writer on each member.
struct Load {
    stop: Arc<AtomicBool>,
    acks: Arc<Mutex<Vec<Ack>>>,
    writers: BTreeMap<NodeId, JoinHandle<()>>,
}

impl Load {
    fn start(fleet: &Fleet, name: &str) -> Load {
        let stop = Arc::new(AtomicBool::new(false));
        let acks = Arc::new(Mutex::new(Vec::new()));
        let writer = |id: NodeId| {
            let store = fleet.store(id).clone();
            let name = format!("{name}{id}");
            let stop = stop.clone();
            let acks = acks.clone();
            let writing = async move {
                let report = |ack| {
                    acks.lock().push(ack);
                    !stop.load(Ordering::Relaxed)
                };
                write_numbers(&store, &name, 64, report).await;
            };
            (id, tokio::spawn(writing))
        };
        let writers = fleet.ids().into_iter().map(writer).collect();
        Load {
            stop,
            acks,
            writers,
        }
    }

    /// Aborts a writer, which may be waiting for a response, and drops its store handle.
    async fn abort(&mut self, id: NodeId) {
        let writer = self.writers.remove(&id).unwrap();
        writer.abort();
        assert!(writer.await.unwrap_err().is_cancelled());
    }

    /// Waits until each writer has got more responses.
    async fn progress(&self, fleet: &Fleet) {
        let count = |id: &NodeId| {
            let writer = format!("{id}/");
            let acks = self.acks.lock();
            acks.iter()
                .filter(|ack| ack.key.split_once(':').unwrap().1.starts_with(&writer))
                .count()
        };
        let before: BTreeMap<NodeId, usize> =
            self.writers.keys().map(|id| (*id, count(id))).collect();
        fleet
            .wait_for("all writers write", async |_| {
                before.iter().all(|(id, before)| count(id) > before + 20)
            })
            .await;
    }

    /// Stops each writer after its next response.
    async fn finish(self) -> Vec<Ack> {
        self.stop.store(true, Ordering::Relaxed);
        try_join_all(self.writers.into_values()).await.unwrap();
        std::mem::take(&mut *self.acks.lock())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_loss_of_the_leader_loses_nothing() {
    let mut fleet = Fleet::new(3).await;
    let mut acks = Vec::new();
    for round in 0..2 {
        let (leader, term) = fleet.leader().await;
        let mut load = Load::start(&fleet, &format!("round {round}:"));
        load.progress(&fleet).await;
        load.abort(leader).await;
        fleet.kill(leader);
        load.progress(&fleet).await;
        let (next, later) = fleet.leader().await;
        assert!(next != leader && later > term);
        acks.extend(load.finish().await);
        fleet.start(leader).await;
    }
    let revisions: BTreeSet<Revision> = acks.iter().map(|ack| ack.revision).collect();
    assert_eq!(revisions.len(), acks.len(), "a revision was assigned twice");
    for id in fleet.ids() {
        check_history(fleet.store(id), &acks).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn members_behind_the_log_get_a_snapshot() {
    let mut fleet = Fleet::new(3).await;
    let last = fleet.store(3).log_from(0).unwrap().last().unwrap().id.index;
    fleet.kill(3);
    let value = vec![7; 1 << 20];
    for n in 0..30 {
        let write = async |fleet: &Fleet| {
            let txn = put(format!("large/{}", n % 3), value.clone());
            fleet.store(1).txn(txn).await.is_ok()
        };
        fleet.wait_for("the log grows", write).await;
    }
    for id in [1, 2] {
        let done =
            async |fleet: &Fleet| first_index(fleet.store(id)) > last + 1 && parts(fleet, id) > 12;
        fleet
            .wait_for("old entries are removed, and there is a new snapshot", done)
            .await;
    }
    let expected = fleet.store(1).range(all(0)).await.unwrap();
    fleet.start(3).await;
    fleet.add(4).await;
    for id in [3, 4] {
        assert_eq!(fleet.store(id).range(all(0)).await.unwrap(), expected);
        assert!(
            first_index(fleet.store(id)) > last + 1,
            "it began with a snapshot"
        );
    }
    // One chunk was lost in transit (two with two leaders), and some during membership changes.
    let sent = fleet
        .ids()
        .into_iter()
        .map(|id| fleet.line(id).chunks())
        .sum::<u64>();
    let needed = parts(&fleet, 3) + parts(&fleet, 4);
    assert!(
        sent > 10 && sent < needed + 6,
        "{sent} chunks were sent for {needed}: an interrupted transfer must resume"
    );

    // Member 4 replaces member 1, even if that is the leader.
    fleet.store(4).remove_member(1).await.unwrap();
    fleet.kill(1);
    let members: Vec<_> = fleet
        .store(4)
        .members()
        .await
        .unwrap()
        .into_iter()
        .map(|member| member.id)
        .collect();
    assert_eq!(members, [2, 3, 4]);
    fleet.kill(2);
    // If member 2 was the leader, a write may be lost with it.
    fleet
        .wait_for("two of three write", async |fleet| {
            fleet.store(3).txn(put("b", "1")).await.is_ok()
        })
        .await;
}

/// The size of a member's snapshot in MiB.
fn parts(fleet: &Fleet, id: NodeId) -> u64 {
    let file = fleet
        .dir
        .path()
        .join(id.to_string())
        .join("snapshots/current");
    std::fs::metadata(file)
        .map_or(0, |meta| meta.len())
        .div_ceil(1 << 20)
}

/// The oldest entry in a member's log.
fn first_index(store: &Store) -> u64 {
    store
        .log_from(0)
        .unwrap()
        .first()
        .map_or(u64::MAX, |entry| entry.id.index)
}

/// A disk that stalls for a second also causes an election, so the test makes several attempts.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_was_cut_off_does_not_depose_the_leader() {
    let fleet = Fleet::new(3).await;
    let stays = async |fleet: &Fleet| {
        let leader = fleet.leader().await;
        let other = 1 + leader.0 % 3;
        let before = fleet.line(other).pre_votes();
        fleet.line(other).set_cut(true);
        let refused = fleet.store(other).txn(put("a", "lost")).await;
        assert!(
            matches!(refused, Err(StoreError::Unavailable { .. })),
            "{refused:?}"
        );
        let tries = async |fleet: &Fleet| fleet.line(other).pre_votes() > before + 1;
        fleet.wait_for("the member starts a pre-vote", tries).await;
        fleet.line(other).set_cut(false);
        fleet.store(other).ready().await.unwrap();
        fleet.leader().await == leader
    };
    let mut attempts = 1;
    while !stays(&fleet).await {
        attempts += 1;
        assert!(attempts < 5, "there is an election each time");
    }

    let leader = fleet.leader().await.0;
    let other = 1 + leader % 3;
    fleet.line(leader).set_cut(true);
    fleet
        .wait_for("others elect a leader", async |fleet| {
            fleet.store(other).txn(put("a", "2")).await.is_ok()
        })
        .await;
    fleet.line(leader).set_cut(false);
    fleet.store(leader).ready().await.unwrap();
    assert_eq!(
        pairs(&fleet.store(leader).range(all(0)).await.unwrap()),
        [("a".into(), "2".into())]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn leadership_can_be_transferred() {
    let fleet = Fleet::new(5).await;
    for to in [3, 1, 5] {
        let transfer = async |fleet: &Fleet| {
            fleet.store(1).transfer_leadership(Some(to)).await.is_ok()
                && fleet.leader().await.0 == to
        };
        fleet.wait_for("the member is the leader", transfer).await;
    }
    let refused = fleet.store(1).transfer_leadership(Some(9)).await;
    assert!(
        matches!(refused, Err(StoreError::Invalid { .. })),
        "{refused:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_that_was_alone_becomes_the_first_member() {
    let alone = Fixture::new().await;
    alone.put("a", "1").await;
    alone.store.shutdown().await.unwrap();
    let mut fleet = Fleet::new(1).await;
    fleet.shutdown().await;
    let dir = fleet.dir.path().join("1");
    std::fs::remove_dir_all(&dir).unwrap();
    std::fs::rename(&alone.options.dir, &dir).unwrap();
    fleet.start(1).await;
    fleet.add(2).await;
    assert_eq!(
        pairs(&fleet.store(2).range(all(0)).await.unwrap()),
        [("a".into(), "1".into())]
    );
    fleet.store(2).remove_member(2).await.unwrap();
    let refused = fleet.store(1).remove_member(1).await;
    assert!(
        matches!(refused, Err(StoreError::Invalid { .. })),
        "{refused:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 8)]
async fn a_membership_change_is_listed_as_soon_as_it_returns() {
    for size in [1, 3] {
        let fleet = Fleet::calm(size).await;
        let store = fleet.store(size);
        let is_listed = async |id| {
            store
                .members()
                .await
                .unwrap()
                .iter()
                .any(|member| member.id == id)
        };
        for id in 10..60 {
            store.add_member(id, "127.0.0.1:1").await.unwrap();
            assert!(
                is_listed(id).await,
                "member {id} was added to a cluster of {size}"
            );
            store.remove_member(id).await.unwrap();
            assert!(
                !is_listed(id).await,
                "member {id} was removed from a cluster of {size}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removal_that_would_lose_the_majority_is_refused() {
    let mut fleet = Fleet::calm(3).await;
    let (leader, _) = fleet.leader().await;
    let dead = leader % 3 + 1;
    let follower = (leader + 1) % 3 + 1;
    fleet.kill(dead);
    for alive in [leader, follower] {
        let refused = fleet.store(leader).remove_member(alive).await;
        assert!(
            matches!(refused, Err(StoreError::Invalid { .. })),
            "{refused:?}"
        );
    }
    fleet.store(leader).remove_member(dead).await.unwrap();
    fleet.store(follower).txn(put("a", "1")).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_without_a_certificate_are_refused() {
    let fleet = Fleet::new(1).await;
    let pki = Pki::read(fleet.dir.path());
    let address = fleet.addresses[&1].to_string();
    let listen = || std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let member = Tls::new(listen(), pki.server(), pki.client()).unwrap();
    // This request asks for the last applied entry, and has no content.
    let request = Bytes::from_static(&[5]);
    assert!(member.call(1, &address, request.clone()).await.is_ok());
    let stranger = Tls::new(listen(), pki.server(), pki.client_without_certificate()).unwrap();
    assert!(
        stranger
            .call(1, &address, request.clone())
            .await
            .unwrap_err()
            .to_string()
            .contains("member certificate is required")
    );
    let stranger = Tls::new(listen(), pki.server(), Pki::new().client()).unwrap();
    let error = stranger.call(1, &address, request).await.unwrap_err();
    assert!(
        matches!(error, TransportError::NotSent(_)),
        "the handshake must fail: {error}"
    );
}
