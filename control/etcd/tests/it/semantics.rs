//! Edge cases that etcdctl does not reach. Each is also checked against etcd.

use futures::{StreamExt, stream};
use skep_etcd::etcdserverpb::kv_client::KvClient;
use skep_etcd::etcdserverpb::lease_client::LeaseClient;
use skep_etcd::etcdserverpb::request_op::Request;
use skep_etcd::etcdserverpb::watch_client::WatchClient;
use skep_etcd::etcdserverpb::watch_request::RequestUnion;
use skep_etcd::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest,
    RangeRequest, RequestOp, TxnRequest, WatchCreateRequest, WatchRequest, WatchResponse,
};
use skep_testkit::Etcd;
use tonic::transport::Channel;

use crate::harness::{BOUND, Served, etcd_bin_dir};

fn put(key: &'static str, lease: i64) -> PutRequest {
    PutRequest {
        key: key.into(),
        lease,
        ..Default::default()
    }
}

/// The first two responses to a watch of all keys.
async fn watch(channel: &Channel, start_revision: i64) -> [WatchResponse; 2] {
    let create = WatchCreateRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        start_revision,
        ..Default::default()
    };
    let requests = stream::iter([WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create)),
    }]);
    let responses = WatchClient::new(channel.clone())
        .watch(requests.chain(stream::pending()))
        .await
        .unwrap();
    let first = responses
        .into_inner()
        .take(2)
        .map(Result::unwrap)
        .collect::<Vec<_>>();
    tokio::time::timeout(BOUND, first)
        .await
        .unwrap()
        .try_into()
        .unwrap()
}

async fn check(endpoint: &str) {
    let channel = skep_etcd::connect(endpoint, &skep_etcd::Credentials::default()).unwrap();
    let mut kv = KvClient::new(channel.clone());
    let mut leases = LeaseClient::new(channel.clone());

    let shortest = leases
        .lease_grant(LeaseGrantRequest { ttl: 1, id: 1 })
        .await
        .unwrap()
        .into_inner();
    assert_eq!(shortest.ttl, 2);

    leases
        .lease_grant(LeaseGrantRequest { ttl: 600, id: 2 })
        .await
        .unwrap();
    let mut revision = 0;
    for key in ["a", "b", "c"] {
        revision = kv
            .put(put(key, 2))
            .await
            .unwrap()
            .into_inner()
            .header
            .unwrap()
            .revision;
    }
    let all = RangeRequest {
        key: "a".into(),
        range_end: "z".into(),
        ..Default::default()
    };
    let newest = kv
        .range(RangeRequest {
            min_mod_revision: revision,
            ..all
        })
        .await
        .unwrap()
        .into_inner();
    assert_eq!(
        (newest.kvs.len(), newest.count),
        (1, 3),
        "the count ignores filters"
    );

    leases
        .lease_revoke(LeaseRevokeRequest { id: 2 })
        .await
        .unwrap();
    let [_, gone] = watch(&channel, revision + 1).await;
    let revisions: Vec<i64> = gone
        .events
        .into_iter()
        .map(|event| event.kv.unwrap().mod_revision)
        .collect();
    assert_eq!(
        revisions,
        [revision + 1; 3],
        "the keys of a lease go in one revision and one response"
    );

    kv.compact(CompactionRequest {
        revision,
        physical: true,
    })
    .await
    .unwrap();
    let [created, ended] = watch(&channel, 1).await;
    assert!(
        created.created && !created.canceled && ended.canceled,
        "{created:?} {ended:?}"
    );
    let [_, resumed] = watch(&channel, ended.compact_revision).await;
    assert!(
        !resumed.canceled && !resumed.events.is_empty(),
        "it names the revision to start from: {resumed:?}"
    );

    let delete = DeleteRangeRequest {
        key: "a".into(),
        range_end: "c".into(),
        prev_kv: false,
    };
    let steps = [
        Request::RequestPut(put("b", 0)),
        Request::RequestDeleteRange(delete),
    ];
    let success = steps
        .map(|step| RequestOp {
            request: Some(step),
        })
        .into();
    let overlap = kv
        .txn(TxnRequest {
            success,
            ..Default::default()
        })
        .await
        .unwrap_err();
    assert_eq!(
        overlap.message(),
        "etcdserver: duplicate key given in txn request"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn an_etcd_has_these_semantics() {
    check(&Etcd::start(&etcd_bin_dir()).unwrap().endpoint()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_store_has_these_semantics() {
    check(&Served::start().await.endpoint).await;
}
