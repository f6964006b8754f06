use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{BoxStream, StreamExt};
use skep_raft::{Options, Store};
use skep_store::{
    Event, KeyValue, Op, Range, RangeResult, Revision, Storage, StoreError, Txn, TxnResult,
    WatchBatch,
};
use tempfile::TempDir;

/// The timeout of each wait. Generous, because it only matters when a test fails.
pub(crate) const BOUND: Duration = Duration::from_secs(60);

pub(crate) fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Txn {
    let op = Op::Put {
        key: key.into(),
        value: value.into(),
        lease: 0,
    };
    Txn {
        success: vec![op],
        ..Txn::default()
    }
}

pub(crate) fn delete(start: &'static str, end: Option<&'static str>) -> Txn {
    let op = Op::Delete {
        start: Bytes::from(start),
        end: end.map(Bytes::from),
    };
    Txn {
        success: vec![op],
        ..Txn::default()
    }
}

pub(crate) fn all(revision: Revision) -> Range {
    Range {
        end: Some(Bytes::from("\0")),
        revision,
        ..Range::default()
    }
}

pub(crate) fn pairs(result: &RangeResult) -> Vec<(String, String)> {
    let text = |bytes: &Bytes| String::from_utf8_lossy(bytes).into_owned();
    result
        .kvs
        .iter()
        .map(|kv| (text(&kv.key), text(&kv.value)))
        .collect()
}

/// A store in a temporary directory.
pub(crate) struct Fixture {
    pub(crate) store: Store,
    pub(crate) options: Options,
    _dir: TempDir,
}

impl Fixture {
    pub(crate) async fn new() -> Fixture {
        Fixture::with(|_| {}).await
    }

    pub(crate) async fn with(change: impl FnOnce(&mut Options)) -> Fixture {
        let dir = TempDir::new().unwrap();
        let mut options = Options::new(dir.path().join("store"), 1);
        change(&mut options);
        let store = Store::open(options.clone()).await.unwrap();
        Fixture {
            store,
            options,
            _dir: dir,
        }
    }

    pub(crate) async fn reopen(&mut self) {
        self.store.shutdown().await.unwrap();
        self.store = Store::open(self.options.clone()).await.unwrap();
    }

    pub(crate) async fn put(&self, key: &'static str, value: &'static str) -> TxnResult {
        self.store.txn(put(key, value)).await.unwrap()
    }
}

pub(crate) type Batches = BoxStream<'static, Result<WatchBatch, StoreError>>;

/// The next item of a watch, with a timeout.
pub(crate) async fn next(watch: &mut Batches) -> Result<WatchBatch, StoreError> {
    tokio::time::timeout(BOUND, watch.next())
        .await
        .expect("a watch item in time")
        .expect("no end before an error")
}

/// An acknowledged write of the number `n`.
#[derive(Clone, Debug)]
pub(crate) struct Ack {
    pub(crate) revision: Revision,
    pub(crate) key: String,
    pub(crate) n: u64,
}

/// Writes numbers to 20 keys of a writer, and reports each that is acknowledged. Ends when the
/// store does, or when `report` returns false.
pub(crate) async fn write_numbers(
    store: &Store,
    writer: &str,
    value_len: usize,
    mut report: impl FnMut(Ack) -> bool,
) {
    for n in 0u64.. {
        let mut value = n.to_be_bytes().to_vec();
        value.resize(value_len, b'v');
        let key = format!("{writer}/{}", n % 20);
        match store.txn(put(key.clone(), value)).await {
            Ok(result)
                if !report(Ack {
                    revision: result.revision,
                    key,
                    n,
                }) =>
            {
                return;
            }
            // The outcome of the write is unknown.
            Ok(_) | Err(StoreError::Unavailable { .. }) => {}
            Err(StoreError::DiskFull { .. }) => tokio::task::yield_now().await,
            Err(StoreError::Stopped | StoreError::Failed { .. }) => return,
            Err(error) => panic!("{error:?}"),
        }
    }
}

/// Compares a store with its own history, and with acknowledged writes of [`write_numbers`].
/// Returns its revision.
pub(crate) async fn check_history(store: &Store, acks: &[Ack]) -> Revision {
    let state = store.range(all(0)).await.unwrap();
    let mut watch = store.watch(Bytes::new(), Some(Bytes::from("\0")), 1);
    let mut replay: BTreeMap<Bytes, KeyValue> = BTreeMap::new();
    let mut history = BTreeMap::new();
    while history.len() as u64 != state.revision {
        let batch = next(&mut watch).await.unwrap();
        assert_eq!(
            batch.revision,
            history.len() as u64 + 1,
            "revisions have no gap"
        );
        let [Event::Put { kv, prev }] = &batch.events[..] else {
            panic!("{batch:?}")
        };
        assert_eq!(replay.insert(kv.key.clone(), kv.clone()), *prev);
        let n = u64::from_be_bytes(kv.value[..8].try_into().unwrap());
        history.insert(batch.revision, (kv.key.clone(), n));
    }
    assert_eq!(state.kvs, replay.into_values().collect::<Vec<_>>());
    for ack in acks {
        let found = history
            .get(&ack.revision)
            .unwrap_or_else(|| panic!("{ack:?} is lost"));
        assert_eq!((&found.0[..], found.1), (ack.key.as_bytes(), ack.n));
    }
    state.revision
}
