//! Server behaviour that etcdctl does not show.

use std::time::Duration;

use skep_etcd::etcdserverpb::kv_client::KvClient;
use skep_etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use skep_etcd::etcdserverpb::watch_client::WatchClient;
use skep_etcd::etcdserverpb::watch_request::RequestUnion;
use skep_etcd::etcdserverpb::{
    AlarmRequest, PutRequest, WatchCancelRequest, WatchCreateRequest, WatchProgressRequest,
    WatchRequest, WatchResponse,
};
use skep_store::{LeaseOp, Op, Replica, Storage, Txn};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::Channel;

use crate::harness::{BOUND, Served};

fn put(key: &str, value: Vec<u8>, lease: i64) -> Txn {
    let op = Op::Put {
        key: key.to_owned().into(),
        value: value.into(),
        lease,
    };
    Txn {
        success: vec![op],
        ..Txn::default()
    }
}

fn channel(served: &Served) -> Channel {
    skep_etcd::connect(&served.endpoint, &skep_etcd::Credentials::default()).unwrap()
}

/// A stream of watches.
struct Watches {
    requests: mpsc::Sender<WatchRequest>,
    responses: Streaming<WatchResponse>,
}

impl Watches {
    async fn new(served: &Served) -> Watches {
        let (requests, receiver) = mpsc::channel(9);
        let responses = WatchClient::new(channel(served))
            .watch(ReceiverStream::new(receiver))
            .await;
        Watches {
            requests,
            responses: responses.unwrap().into_inner(),
        }
    }

    async fn ask(&self, request: RequestUnion) {
        self.requests
            .send(WatchRequest {
                request_union: Some(request),
            })
            .await
            .unwrap();
    }

    async fn create(
        &mut self,
        key: &'static str,
        change: impl FnOnce(&mut WatchCreateRequest),
    ) -> WatchResponse {
        let mut request = WatchCreateRequest {
            key: key.into(),
            ..Default::default()
        };
        change(&mut request);
        self.ask(RequestUnion::CreateRequest(request)).await;
        let created = self.next().await;
        assert!(created.created, "{created:?}");
        created
    }

    async fn next(&mut self) -> WatchResponse {
        tokio::time::timeout(BOUND, self.responses.message())
            .await
            .unwrap()
            .unwrap()
            .unwrap()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn progress_comes_when_all_watches_have_reached_it() {
    let served = Served::start().await;
    let mut watches = Watches::new(&served).await;
    assert_eq!(watches.create("a", |_| {}).await.watch_id, 0);
    // etcd 3.5 sends nothing more on this stream until the next write.
    assert_eq!(
        watches
            .create("b", |request| request.start_revision = 99)
            .await
            .watch_id,
        1
    );
    let revision = served
        .store
        .txn(put("x", vec![], 0))
        .await
        .unwrap()
        .revision;
    watches
        .ask(RequestUnion::ProgressRequest(WatchProgressRequest {}))
        .await;
    let progress = watches.next().await;
    assert_eq!((progress.watch_id, progress.events.len()), (-1, 0));
    assert!(progress.header.unwrap().revision >= revision.cast_signed());
}

#[tokio::test(flavor = "multi_thread")]
async fn watches_that_are_idle_or_behind_get_each_change_once() {
    const WRITES: usize = 600;
    let served = Served::start().await;
    let mut watches = Watches::new(&served).await;
    let first = served
        .store
        .txn(put("x", vec![], 0))
        .await
        .unwrap()
        .revision
        + 1;
    let writers = ["a", "b", "c"].map(|key| {
        let store = served.store.clone();
        tokio::spawn(async move {
            let mut revisions = Vec::new();
            for _ in 0..WRITES / 3 {
                revisions.push(
                    store
                        .txn(put(key, vec![], 0))
                        .await
                        .unwrap()
                        .revision
                        .cast_signed(),
                );
            }
            revisions
        })
    });
    // All start at the same revision, each after the first watch has got more changes.
    let mut ranges = [("a", ""), ("b", "\0"), ("b", ""), ("a", "c"), ("a", "")].into_iter();
    let mut seen: [Vec<i64>; 5] = Default::default();
    let expected = [1, 2, 1, 2, 1].map(|keys| keys * WRITES / 3);
    while seen.iter().map(Vec::len).ne(expected) {
        if seen[0].len() >= (seen.len() - ranges.len()) * 30
            && let Some((key, end)) = ranges.next()
        {
            let key = key.into();
            let range_end = end.into();
            let start_revision = first.cast_signed();
            let request = WatchCreateRequest {
                key,
                range_end,
                start_revision,
                ..Default::default()
            };
            watches.ask(RequestUnion::CreateRequest(request)).await;
        }
        let response = watches.next().await;
        let revisions = response
            .events
            .into_iter()
            .map(|event| event.kv.unwrap().mod_revision);
        seen[usize::try_from(response.watch_id).unwrap()].extend(revisions);
    }
    let written = futures::future::try_join_all(writers).await.unwrap();
    for (seen, keys) in seen.iter().zip([0..1, 1..3, 1..2, 0..2, 0..1]) {
        let mut revisions = written[keys].concat();
        revisions.sort_unstable();
        assert_eq!(*seen, revisions);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_quiet_watch_outlasts_compactions() {
    let served = Served::start().await;
    let mut watches = Watches::new(&served).await;
    watches.create("quiet", |_| {}).await;
    for _ in 0..3 {
        let revision = served
            .store
            .txn(put("other", vec![], 0))
            .await
            .unwrap()
            .revision;
        watches
            .ask(RequestUnion::ProgressRequest(WatchProgressRequest {}))
            .await;
        assert_eq!(
            watches.next().await.header.unwrap().revision,
            revision.cast_signed()
        );
        served.store.compact(revision).await.unwrap();
    }
    served.store.txn(put("quiet", vec![], 0)).await.unwrap();
    assert_eq!(watches.next().await.events.len(), 1);
    served.store.shutdown().await.unwrap();
    let status = tokio::time::timeout(BOUND, watches.responses.message())
        .await
        .unwrap()
        .unwrap_err();
    assert_eq!(status.code(), tonic::Code::Unavailable, "{status}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_says_why_it_ends() {
    let served = Served::start().await;
    for value in 0..5 {
        served.store.txn(put("a", vec![value], 0)).await.unwrap();
    }
    served.store.compact(3).await.unwrap();
    let mut watches = Watches::new(&served).await;
    let id = watches
        .create("a", |request| {
            (request.start_revision, request.watch_id) = (2, 7);
        })
        .await
        .watch_id;
    let ended = watches.next().await;
    assert_eq!(
        (id, ended.watch_id, ended.canceled, ended.compact_revision),
        (7, 7, true, 4)
    );
    watches
        .create("a", |request| {
            request.start_revision = ended.compact_revision;
        })
        .await;
    assert_eq!(
        watches.next().await.events.len(),
        3,
        "from the revision that it named"
    );

    watches.create("b", |request| request.watch_id = 7).await;
    let twice = watches.create("b", |request| request.watch_id = 7).await;
    assert!(
        twice.canceled
            && twice.watch_id == -1
            && twice.cancel_reason.contains("duplicate watch ID"),
        "{twice:?}"
    );
    watches
        .ask(RequestUnion::CancelRequest(WatchCancelRequest {
            watch_id: 7,
        }))
        .await;
    assert!(watches.next().await.canceled);
    let reversed = watches
        .create("b", |request| request.range_end = "a".into())
        .await;
    assert!(
        reversed.canceled && reversed.cancel_reason.contains("empty"),
        "{reversed:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn large_revisions_come_in_fragments() {
    let served = Served::start().await;
    let mut watches = Watches::new(&served).await;
    watches
        .create("a", |request| {
            (request.fragment, request.range_end) = (true, "b".into());
        })
        .await;
    let large = |key: &'static str| Op::Put {
        key: key.into(),
        value: vec![7; 900_000].into(),
        lease: 0,
    };
    let txn = Txn {
        success: vec![large("a1"), large("a2"), large("a3")],
        ..Txn::default()
    };
    served.store.txn(txn).await.unwrap();
    let first = watches.next().await;
    let last = watches.next().await;
    assert_eq!((first.fragment, first.events.len()), (true, 2));
    assert_eq!((last.fragment, last.events.len()), (false, 1));
    assert_eq!(first.header, last.header);
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_are_deleted_when_their_lease_expires() {
    let served = Served::start().await;
    let mut watches = Watches::new(&served).await;
    watches
        .create("l", |request| request.range_end = "m".into())
        .await;
    served
        .store
        .change_lease(LeaseOp::Grant {
            id: 7,
            // The keys must be attached before the lease expires, even on a busy host.
            ttl_s: 10,
            renewal: 1,
        })
        .await
        .unwrap();
    let attached = |key: &'static str| Op::Put {
        key: key.into(),
        value: "v".into(),
        lease: 7,
    };
    let txn = Txn {
        success: vec![attached("l1"), attached("l2")],
        ..Txn::default()
    };
    served.store.txn(txn).await.unwrap();
    assert_eq!(watches.next().await.events.len(), 2);
    let gone = watches.next().await;
    assert!(
        gone.events.len() == 2 && gone.events.iter().all(|event| event.r#type == 1),
        "{gone:?}"
    );
    assert_eq!(served.store.leases(), Ok(vec![]));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_store_raises_an_alarm_and_reclaims_space() {
    let served = Served::with(|options| options.quota_bytes = 12 << 20).await;
    let mut kv = KvClient::new(channel(&served));
    let mut write = async || {
        let value: Vec<u8> = (0..100_000).map(|_| rand::random()).collect();
        kv.put(PutRequest {
            key: "same".into(),
            value: value.into(),
            ..Default::default()
        })
        .await
    };
    let refused = loop {
        if let Err(status) = write().await {
            break status;
        }
    };
    assert_eq!(
        refused.message(),
        "etcdserver: mvcc: database space exceeded"
    );
    let alarms = MaintenanceClient::new(channel(&served))
        .alarm(AlarmRequest::default())
        .await
        .unwrap()
        .into_inner();
    // The store may have reclaimed space by now, since it is full of history.
    assert!(alarms.alarms.iter().all(|alarm| alarm.alarm == 1));
    let again = async {
        while write().await.is_err() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(BOUND, again).await.unwrap();
}
