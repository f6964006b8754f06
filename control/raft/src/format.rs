//! Compares the disk and wire formats with `format.txt`. Members of two versions interoperate
//! during an upgrade, and a new version opens the old one's database. The encoding has no field
//! names, so a changed field, a moved variant or a library update could break that.
//!
//! Lines of `format.txt` never change. A new variant gets an example here and a line there.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::io::Read;

use bytes::Bytes;
use openraft::raft::{AppendEntriesRequest, VoteResponse};
use openraft::storage::{RaftLogStorage, RaftLogStorageExt, RaftSnapshotBuilder, RaftStateMachine};
use openraft::{BasicNode, EntryPayload};
use rocksdb::IteratorMode;
use serde::Serialize;
use serde::de::DeserializeOwned;
use skep_store::{
    Compare, CompareOp, CompareTarget, KeyValue, Lease, LeaseOp, Op, OpResult, Range, RangeResult,
    Refusal, StoreError, Txn, TxnResult,
};

use crate::Options;
use crate::config::{Command, Config, Entry, LogId, Payload, Response, Vote};
use crate::db::{LOG, META, STATE, decode, encode};
use crate::log::Log;
use crate::message::{Appended, Change, Chunk, Done, Failure, Order, Received, Request};
use crate::open::open_database;

/// Named encodings, in hexadecimal.
#[derive(Default)]
struct Examples(String);

impl Examples {
    fn bytes(&mut self, name: &str, bytes: &[u8]) {
        let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        writeln!(self.0, "{name}: {hex}").unwrap();
    }

    /// Adds values of one type, named by their index.
    fn values<T: Serialize + DeserializeOwned>(
        &mut self,
        name: &str,
        values: impl IntoIterator<Item = T>,
    ) {
        for (at, value) in values.into_iter().enumerate() {
            let bytes = encode(&value);
            assert_eq!(
                encode(&decode::<T>(&bytes).unwrap()),
                bytes,
                "{name} {at} does not round-trip"
            );
            self.bytes(&format!("{name} {at}"), &bytes);
        }
    }
}

// Fields of the same type have different values, so that reordering them is detected.

fn key() -> Bytes {
    "key".into()
}

fn end() -> Option<Bytes> {
    Some("end".into())
}

fn put(key: &'static str, lease: i64) -> Txn {
    Txn {
        success: vec![Op::Put {
            key: key.into(),
            value: "value".into(),
            lease,
        }],
        ..Txn::default()
    }
}

fn log_id(term: u64, node_id: u64, index: u64) -> LogId {
    openraft::testing::log_id::<Config>(term, node_id, index)
}

fn entry(index: u64, command: Command) -> Entry {
    Entry {
        log_id: log_id(2, 1, index),
        payload: EntryPayload::Normal(Payload::new(command).0),
    }
}

fn commands(examples: &mut Examples) {
    let targets = [
        CompareTarget::Version(1),
        CompareTarget::CreateRevision(2),
        CompareTarget::ModRevision(3),
        CompareTarget::Value("value".into()),
        CompareTarget::Lease(-4),
        CompareTarget::Each {
            end: "end".into(),
            target: Box::new(CompareTarget::Version(5)),
        },
    ];
    examples.values("target", targets);
    examples.values(
        "operator",
        [
            CompareOp::Equal,
            CompareOp::NotEqual,
            CompareOp::Greater,
            CompareOp::Less,
        ],
    );
    let range = Range {
        start: key(),
        end: end(),
        revision: 1,
        limit: 2,
        keys_only: true,
        count_only: false,
    };
    let compare = vec![Compare {
        key: key(),
        target: CompareTarget::Version(1),
        op: CompareOp::Less,
    }];
    let ops = [
        Op::Put {
            key: key(),
            value: "value".into(),
            lease: 1,
        },
        Op::Delete {
            start: key(),
            end: end(),
        },
        Op::Range(range),
        Op::Update {
            key: key(),
            value: Some("value".into()),
            lease: Some(1),
        },
        Op::Txn(Box::new(Txn {
            compare,
            ..put("key", 0)
        })),
    ];
    examples.values("step", ops);
    let leases = [
        LeaseOp::Grant {
            id: 1,
            ttl_s: 3,
            renewal: 4,
        },
        LeaseOp::Renew { id: 1, renewal: 3 },
        LeaseOp::Revoke { id: 1 },
        LeaseOp::Expire { id: 1, renewal: 3 },
    ];
    examples.values("lease", leases);
    let commands = [
        Command::Txns(vec![put("key", 0)]),
        Command::Compact(1),
        Command::Lease(leases[2]),
        Command::Found(1),
    ];
    examples.values("command", commands);
}

fn requests(examples: &mut Examples) {
    let vote = Vote::new_committed(2, 1);
    let last_log_id = Some(log_id(2, 1, 3));
    let entries = vec![entry(4, Command::Compact(5))];
    let requests = [
        Request::Append(AppendEntriesRequest {
            vote,
            prev_log_id: last_log_id,
            entries,
            leader_commit: None,
        }),
        Request::Vote(Vote::new(3, 1), last_log_id),
        Request::PreVote(last_log_id),
        Request::Snapshot(Chunk {
            vote,
            last_log_id,
            size: 5,
            offset: 4,
            data: "data".into(),
        }),
        Request::Campaign,
        Request::Applied,
        Request::Lead(Order::ReadIndex),
    ];
    examples.values("request", requests);
    let orders = [
        Order::Write(Command::Compact(1)),
        Order::ReadIndex,
        Order::Change(Change::Remove(1)),
    ];
    examples.values("order", orders);
    let address = || "host:1".to_owned();
    let changes = [
        Change::Add(1, address()),
        Change::Move(1, address()),
        Change::Remove(1),
        Change::HandOver(Some(1)),
    ];
    examples.values("change", changes);

    let appended = [
        Appended::Success,
        Appended::PartialSuccess(last_log_id),
        Appended::Conflict,
        Appended::HigherVote(vote),
    ];
    examples.values("appended", appended);
    examples.values(
        "voted",
        [VoteResponse::<Config> {
            vote,
            vote_granted: false,
            last_log_id,
        }],
    );
    examples.values(
        "received",
        [Received {
            vote,
            len: 3,
            is_installed: false,
        }],
    );
}

fn results(examples: &mut Examples) {
    let kv = KeyValue {
        key: key(),
        value: "value".into(),
        create_revision: 1,
        mod_revision: 2,
        version: 3,
        lease: 4,
    };
    let done = TxnResult {
        revision: 2,
        succeeded: true,
        results: vec![OpResult::Put { prev: None }],
    };
    let results = [
        OpResult::Put {
            prev: Some(kv.clone()),
        },
        OpResult::Delete {
            prev: vec![kv.clone()],
        },
        OpResult::Range(RangeResult {
            kvs: vec![kv],
            more: true,
            count: 2,
            revision: 3,
        }),
        OpResult::Txn(done.clone()),
    ];
    examples.values("result", results);
    let responses = [
        Response::None,
        Response::Txns(vec![Ok(done), Err(Refusal::EmptyKey)]),
        Response::Compact(Ok(())),
        Response::Lease(Ok(Some(Lease {
            id: 1,
            ttl_s: 3,
            renewal: 4,
        }))),
    ];
    examples.values("response", responses);
    let reason = || "reason".to_owned();
    let outcomes = [
        Ok(Done {
            index: 1,
            response: Response::None,
        }),
        Err(Failure::Retry(reason())),
        Err(Failure::Final(StoreError::Stopped)),
    ];
    examples.values("outcome", outcomes);
    let refusals = [
        Refusal::Compacted {
            compact_revision: 1,
        },
        Refusal::FutureRevision {
            revision: 2,
            current: 1,
        },
        Refusal::DuplicateKey { key: key() },
        Refusal::EmptyKey,
        Refusal::KeyNotFound { key: key() },
        Refusal::LeaseNotFound { id: 1 },
        Refusal::LeaseExists { id: 1 },
    ];
    examples.values("refusal", refusals);
    let errors = [
        StoreError::Compacted {
            compact_revision: 1,
        },
        StoreError::FutureRevision {
            revision: 2,
            current: 1,
        },
        StoreError::InvalidTxn(Refusal::EmptyKey),
        StoreError::TooLarge {
            bytes: 2,
            bytes_max: 1,
        },
        StoreError::DiskFull {
            dir: "/dir".into(),
            bytes_free: 1,
            bytes_needed: 2,
        },
        StoreError::QuotaExceeded { reason: reason() },
        StoreError::Unavailable { reason: reason() },
        StoreError::Stopped,
        StoreError::Failed { reason: reason() },
        StoreError::Invalid { reason: reason() },
    ];
    examples.values("error", errors);
}

/// All rows of a database with each kind of entry and record, and its snapshot.
async fn database(examples: &mut Examples) {
    let dir = tempfile::tempdir().unwrap();
    let mut opened = open_database(&Options::new(dir.path(), 7)).unwrap();
    let nodes = BTreeMap::from([
        (1, BasicNode::new("voter:1")),
        (7, BasicNode::new("learner:1")),
    ]);
    let membership = openraft::Membership::new(vec![BTreeSet::from([1])], nodes).unwrap();
    let delete = Txn {
        success: vec![Op::Delete {
            start: "gone".into(),
            end: None,
        }],
        ..Txn::default()
    };
    let entries = [
        Entry {
            log_id: log_id(2, 1, 0),
            payload: EntryPayload::Blank,
        },
        Entry {
            log_id: log_id(2, 1, 1),
            payload: EntryPayload::Membership(membership),
        },
        Entry {
            log_id: log_id(2, 1, 2),
            payload: EntryPayload::Blank,
        },
        entry(3, Command::Found(9)),
        entry(
            4,
            Command::Lease(LeaseOp::Grant {
                id: 5,
                ttl_s: 6,
                renewal: 8,
            }),
        ),
        entry(
            5,
            Command::Txns(vec![put("key", 0), put("key", 5), put("gone", 0), delete]),
        ),
        entry(6, Command::Compact(3)),
    ];
    let db = opened.state.db().clone();
    let mut log = Log::new(db.clone());
    log.save_vote(&Vote::new_committed(2, 1)).await.unwrap();
    log.blocking_append(entries.clone()).await.unwrap();
    log.purge(entries[0].log_id).await.unwrap();
    opened.machine.apply_all(entries.into()).await.unwrap();
    for family in [LOG, META, STATE] {
        for row in db
            .rocks()
            .iterator_cf(db.family(family), IteratorMode::Start)
        {
            let (key, value) = row.unwrap();
            examples.bytes(&format!("row of {family} {}", key.escape_ascii()), &value);
        }
    }
    let mut snapshot = Vec::new();
    let mut built = opened
        .machine
        .get_snapshot_builder()
        .await
        .build_snapshot()
        .await
        .unwrap();
    built.snapshot.read_to_end(&mut snapshot).unwrap();
    examples.bytes("snapshot", &snapshot);
}

#[tokio::test]
async fn other_versions_understand_what_is_stored_and_sent() {
    let mut examples = Examples::default();
    commands(&mut examples);
    requests(&mut examples);
    results(&mut examples);
    database(&mut examples).await;
    let found: BTreeSet<&str> = examples.0.lines().collect();
    let known: BTreeSet<&str> = include_str!("format.txt").lines().collect();
    let lost: Vec<_> = known.difference(&found).collect();
    assert!(
        lost.is_empty(),
        "other versions expect {lost:#?}, and this one has:\n{}",
        examples.0
    );
    let new: Vec<_> = examples
        .0
        .lines()
        .filter(|line| !known.contains(line))
        .collect();
    assert!(new.is_empty(), "add to format.txt:\n{}\n", new.join("\n"));
}
