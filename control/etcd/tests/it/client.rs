//! Tests the store's contract against etcd.

use futures::StreamExt;
use skep_etcd::{Client, ClientOptions};
use skep_store::{
    Compare, CompareOp, CompareTarget, Event, Op, Range, Storage, StoreError, Txn, TxnResult,
};
use skep_testkit::Etcd;

use crate::harness::{BOUND, Served, etcd_bin_dir};

fn put(key: &'static str, value: &'static str) -> Op {
    Op::Put {
        key: key.into(),
        value: value.into(),
        lease: 0,
    }
}

fn txn(ops: Vec<Op>) -> Txn {
    Txn {
        success: ops,
        ..Txn::default()
    }
}

fn client(endpoints: &[&str]) -> Client {
    let endpoints = endpoints
        .iter()
        .map(|endpoint| (*endpoint).to_owned())
        .collect();
    Client::new(&ClientOptions {
        endpoints,
        ..ClientOptions::default()
    })
    .unwrap()
}

/// Runs the same requests on any store.
async fn results(store: &dyn Storage) -> Vec<String> {
    let mut results = Vec::new();
    let mut note = |result: Result<TxnResult, StoreError>| results.push(format!("{result:?}"));
    note(store.txn(txn(vec![put("a", "1"), put("b", "2")])).await);
    note(
        store
            .txn(txn(vec![
                put("a", "3"),
                Op::Delete {
                    start: "b".into(),
                    end: Some("\0".into()),
                },
            ]))
            .await,
    );
    note(store.txn(txn(vec![put("a", "4"), put("a", "5")])).await);
    for (target, op) in [
        (CompareTarget::Version(2), CompareOp::Equal),
        (CompareTarget::CreateRevision(2), CompareOp::NotEqual),
        (CompareTarget::ModRevision(9), CompareOp::Less),
        (CompareTarget::Value("2".into()), CompareOp::Greater),
        (
            CompareTarget::Each {
                end: "z".into(),
                target: Box::new(CompareTarget::Lease(0)),
            },
            CompareOp::Equal,
        ),
    ] {
        let compare = vec![Compare {
            key: "a".into(),
            target,
            op,
        }];
        let read = Op::Range(Range {
            start: "a".into(),
            ..Range::default()
        });
        let inner = Txn {
            compare: compare.clone(),
            success: vec![read.clone()],
            failure: vec![],
        };
        note(
            store
                .txn(Txn {
                    compare,
                    success: vec![read, Op::Txn(Box::new(inner))],
                    failure: vec![],
                })
                .await,
        );
    }
    let update = |value: Option<&'static str>| Op::Update {
        key: "a".into(),
        value: value.map(Into::into),
        lease: None,
    };
    note(store.txn(txn(vec![update(Some("6"))])).await);
    for range in [
        Range {
            end: Some("\0".into()),
            ..Range::default()
        },
        Range {
            end: Some("\0".into()),
            revision: 2,
            limit: 1,
            keys_only: true,
            ..Range::default()
        },
        Range {
            start: "a".into(),
            end: Some("b".into()),
            count_only: true,
            ..Range::default()
        },
        Range {
            start: "a".into(),
            revision: 99,
            ..Range::default()
        },
    ] {
        results.push(format!("{:?}", store.range(range).await));
    }
    results
}

#[tokio::test(flavor = "multi_thread")]
async fn etcd_matches_the_embedded_store() {
    let etcd = Etcd::start(&etcd_bin_dir()).unwrap();
    let served = Served::start().await;
    let embedded = results(&served.store).await;
    assert!(
        embedded
            .iter()
            .any(|result| result.contains("DuplicateKey"))
    );
    assert_eq!(results(&client(&[&etcd.endpoint()])).await, embedded);
    // Also through the etcd protocol, on a store that has served it from the start.
    let second = Served::start().await;
    assert_eq!(results(&client(&[&second.endpoint])).await, embedded);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_resumes_after_a_crash() {
    let mut etcd = Etcd::start(&etcd_bin_dir()).unwrap();
    // The first endpoint does not exist.
    let store = client(&["http://127.0.0.1:1", &etcd.endpoint()]);
    store.ready().await;
    let first = store.txn(txn(vec![put("a", "0")])).await.unwrap().revision;
    let mut watch = store.watch("a".into(), None, first);
    let mut next = async || {
        loop {
            let batch = tokio::time::timeout(BOUND, watch.next())
                .await
                .unwrap()
                .unwrap()
                .unwrap();
            if let [Event::Put { kv, .. }] = &batch.events[..] {
                return (batch.revision, kv.value.clone());
            }
        }
    };
    assert_eq!(next().await, (first, "0".into()));
    etcd.kill().unwrap();
    assert!(matches!(
        store.read_index().await,
        Err(StoreError::Unavailable { .. })
    ));
    etcd.resume().unwrap();
    store.ready().await;
    let second = store.txn(txn(vec![put("a", "1")])).await.unwrap().revision;
    assert_eq!(next().await, (second, "1".into()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_compacted_watch_ends() {
    let etcd = Etcd::start(&etcd_bin_dir()).unwrap();
    let store = client(&[&etcd.endpoint()]);
    for value in ["1", "2", "3"] {
        store.txn(txn(vec![put("a", value)])).await.unwrap();
    }
    store.compact(3).await.unwrap();
    assert!(matches!(
        store.compact(3).await,
        Err(StoreError::Compacted { .. })
    ));
    let ended = store.watch("a".into(), None, 1).next().await.unwrap();
    assert_eq!(
        ended,
        Err(StoreError::Compacted {
            compact_revision: 3
        })
    );
    let gone = Range {
        start: "a".into(),
        revision: 2,
        ..Range::default()
    };
    assert!(matches!(
        store.range(gone).await,
        Err(StoreError::Compacted { .. })
    ));
    let missing = store
        .txn(txn(vec![Op::Update {
            key: "b".into(),
            value: None,
            lease: None,
        }]))
        .await;
    assert!(
        matches!(&missing, Err(StoreError::Failed { reason }) if reason.contains("key not found")),
        "{missing:?}"
    );
    assert!(
        matches!(store.txn(txn(vec![])).await.map(|done| done.results), Ok(results) if results.is_empty())
    );
}
