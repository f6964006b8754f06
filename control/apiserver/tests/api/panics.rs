//! A panic fails one request, and background tasks continue.

use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use http::Request;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{Api, PostParams};
use serde_json::json;
use skep_apiserver::{ApiServer, Body, Caller, Options, Site};
use skep_codec::from_value;
use skep_registry::Registry;
use skep_store::{
    Range, RangeResult, Revision, Statistics, Storage, StoreError, Txn, TxnResult, WatchBatch,
};

use crate::harness::{SOON, Server, options, refusal};
use crate::listening::Listening;

/// A store that panics at writes and events of objects with certain names.
struct Planted(Arc<dyn Storage>);

impl Storage for Planted {
    fn txn(&self, txn: Txn) -> BoxFuture<'_, Result<TxnResult, StoreError>> {
        assert!(!format!("{txn:?}").contains("panic-in-write"), "planted");
        self.0.txn(txn)
    }

    fn range(&self, range: Range) -> BoxFuture<'_, Result<RangeResult, StoreError>> {
        self.0.range(range)
    }

    fn read_index(&self) -> BoxFuture<'_, Result<Revision, StoreError>> {
        self.0.read_index()
    }

    fn watch(
        &self,
        start: Bytes,
        end: Option<Bytes>,
        from: Revision,
    ) -> BoxStream<'static, Result<WatchBatch, StoreError>> {
        let batches = self.0.watch(start, end, from);
        batches
            .inspect(|batch| assert!(!format!("{batch:?}").contains("panic-in-event"), "planted"))
            .boxed()
    }

    fn compact(&self, revision: Revision) -> BoxFuture<'_, Result<(), StoreError>> {
        self.0.compact(revision)
    }

    fn statistics(&self) -> Option<Statistics> {
        self.0.statistics()
    }
}

async fn start() -> Server {
    let mut server = Server::start().await;
    server.api.shutdown();
    let options = Options {
        requests_max: 1,
        ..options(&["ServiceAccount"])
    };
    let store = Planted(Arc::clone(&server.store));
    server.api = ApiServer::start(options, Arc::new(Registry::builtin()), store)
        .await
        .unwrap();
    server
}

async fn create(maps: &Api<ConfigMap>, name: &str) -> kube::Result<ConfigMap> {
    maps.create(
        &PostParams::default(),
        &from_value(json!({"metadata": {"name": name}})).unwrap(),
    )
    .await
}

#[tokio::test]
async fn a_panic_in_a_write_gives_500_and_holds_neither_seat_nor_quota() {
    let listening = Listening::of(start().await).await;
    let server = &listening.server;
    let binding = json!({
        "metadata": {"name": "jane"},
        "roleRef": {
            "apiGroup": "rbac.authorization.k8s.io",
            "kind": "ClusterRole",
            "name": "cluster-admin",
        },
        "subjects": [{"kind": "User", "name": "jane"}],
    });
    assert_eq!(
        server
            .json(
                "POST",
                "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings",
                &binding
            )
            .await
            .0,
        201
    );
    let quotas = "/api/v1/namespaces/default/resourcequotas";
    let hard = json!({"configmaps": "1"});
    assert_eq!(
        server
            .json(
                "POST",
                quotas,
                &json!({"metadata": {"name": "q"}, "spec": {"hard": hard}})
            )
            .await
            .0,
        201
    );
    let status = json!({"status": {"hard": hard, "used": {"configmaps": "0"}}});
    assert_eq!(
        server
            .patch(
                &format!("{quotas}/q/status"),
                "application/merge-patch+json",
                &status
            )
            .await
            .0,
        200
    );

    let remote = listening.client(&listening.pki, Some(("jane", None))).await;
    let clients =
        [remote, server.api.client("jane", &[])].map(|client| Api::namespaced(client, "default"));
    for maps in clients.iter().cycle().take(20) {
        let status = refusal(create(maps, "panic-in-write").await);
        assert_eq!(
            (status.code, status.reason.as_str()),
            (500, "InternalError")
        );
        assert!(!status.message.contains("planted"), "{}", status.message);
    }
    create(&clients[0], "a").await.unwrap();
    assert_eq!(
        refusal(create(&clients[0], "b").await).code,
        403,
        "the quota applies"
    );
}

#[tokio::test]
async fn a_panic_before_the_write_gives_500_too() {
    let server = Server::start().await;
    let chunks = futures::stream::poll_fn(
        |_| -> std::task::Poll<Option<Result<http_body::Frame<Bytes>, _>>> { panic!("planted") },
    );
    let request = Request::post("/api/v1/namespaces/default/configmaps")
        .header("content-type", "application/json");
    let request = request
        .body(Body::new(http_body_util::StreamBody::new(chunks)))
        .unwrap();
    let caller = server.api.caller(skep_apiserver::UserInfo::authenticated(
        "root",
        &["system:masters"],
    ));
    assert_eq!(caller.send(request).await.status(), 500);
}

#[tokio::test]
async fn the_watch_cache_is_reloaded_after_a_panic() {
    let server = start().await;
    let maps = server.config_maps();
    create(&maps, "panic-in-event").await.unwrap();
    tokio::time::timeout(SOON, async {
        while maps.get("panic-in-event").await.is_err() {}
    })
    .await
    .unwrap();
    create(&maps, "later").await.unwrap();
    maps.get("later").await.unwrap();
}

struct Broken;

impl Site for Broken {
    fn prefix(&self) -> &str {
        "broken"
    }

    fn answer(&self, _: Request<Body>, _: Caller) -> BoxFuture<'static, http::Response<Body>> {
        Box::pin(async { panic!("planted") })
    }
}

#[tokio::test]
async fn a_panic_in_a_site_gives_500_with_a_status() {
    let mut server = Server::start().await;
    server.api = server.api.clone().with_site(Arc::new(Broken));
    let listening = Listening::of(server).await;
    let client = listening.client(&listening.pki, Some(("jane", None))).await;
    let status = refusal(
        client
            .request_text(Request::get("/broken/").body(Vec::new()).unwrap())
            .await,
    );
    assert_eq!(
        (status.code, status.reason.as_str()),
        (500, "InternalError")
    );
}
