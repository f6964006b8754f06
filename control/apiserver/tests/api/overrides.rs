//! Resources in a store of their own.

use futures::{StreamExt as _, TryStreamExt as _};
use k8s_openapi::api::coordination::v1::Lease;
use kube::api::{Api, WatchEvent, WatchParams};
use serde_json::{Value, json};
use skep_apiserver::{ApiServer, Options, StoreOverride};
use skep_store::{Range, Storage};

use crate::harness::{SOON, Server, open, options};

const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/default/leases";
const MAPS: &str = "/api/v1/namespaces/default/configmaps";

fn with_override(resources: &[&str], store: &std::sync::Arc<dyn Storage>) -> Options {
    let resources = resources.iter().map(|&name| name.to_owned()).collect();
    Options {
        overrides: vec![StoreOverride {
            resources,
            store: store.clone(),
        }],
        ..options(&["ServiceAccount"])
    }
}

async fn count(store: &dyn Storage, resource: &str) -> usize {
    let start = format!("/registry/{resource}/default/").into();
    let end = format!("/registry/{resource}/default0").into();
    store
        .range(Range {
            start,
            end: Some(end),
            ..Range::default()
        })
        .await
        .unwrap()
        .kvs
        .len()
}

fn version(object: &Value) -> u64 {
    object["metadata"]["resourceVersion"]
        .as_str()
        .unwrap()
        .parse()
        .unwrap()
}

#[tokio::test]
async fn events_and_leases_have_their_own_store_and_revisions() {
    let dir = tempfile::tempdir().unwrap();
    let (second, _etcd) = open(dir.path()).await;
    let options = with_override(&["/events", "coordination.k8s.io/leases"], &second);
    let server = Server::start_with(options.clone()).await;
    let other = server.restarted_with(options.clone()).await;
    let listed = server.json("GET", LEASES, &Value::Null).await.1;
    let leases = Api::<Lease>::namespaced(other.client("admin", &["system:masters"]), "default");
    let mut watch = leases
        .watch(&WatchParams::default(), &version(&listed).to_string())
        .await
        .unwrap()
        .boxed();

    let map = server
        .create(MAPS, &json!({"metadata": {"name": "a"}}))
        .await;
    for name in ["a", "b", "c"] {
        let lease = server
            .create(LEASES, &json!({"metadata": {"name": name}}))
            .await;
        assert!(
            version(&lease) < version(&map),
            "the main store has all default objects"
        );
        assert!(
            leases.get_opt(name).await.unwrap().is_some(),
            "another server reads it at once"
        );
        let event = tokio::time::timeout(SOON, watch.try_next())
            .await
            .unwrap()
            .unwrap();
        assert!(
            matches!(event, Some(WatchEvent::Added(lease)) if lease.metadata.name.as_deref() == Some(name))
        );
    }
    let first = server
        .json("GET", &format!("{LEASES}?limit=2"), &Value::Null)
        .await
        .1;
    let token = first["metadata"]["continue"].as_str().unwrap();
    let rest = server
        .json(
            "GET",
            &format!("{LEASES}?limit=2&continue={token}"),
            &Value::Null,
        )
        .await
        .1;
    assert_eq!(
        (&rest["items"][0]["metadata"]["name"], version(&rest)),
        (&json!("c"), version(&first))
    );
    let holder = json!({"spec": {"holderIdentity": "x"}});
    assert_eq!(
        server
            .patch(
                &format!("{LEASES}/a"),
                "application/merge-patch+json",
                &holder
            )
            .await
            .0,
        200
    );
    assert_eq!(server.code("DELETE", &format!("{LEASES}/b")).await, 200);
    let missing = "/apis/coordination.k8s.io/v1/namespaces/missing/leases";
    assert_eq!(
        server
            .json("POST", missing, &json!({"metadata": {"name": "a"}}))
            .await
            .0,
        404
    );

    let event =
        json!({"metadata": {"name": "e"}, "involvedObject": {"namespace": "default", "name": "a"}});
    server
        .create("/api/v1/namespaces/default/events", &event)
        .await;
    assert_eq!(
        server
            .code("GET", "/apis/events.k8s.io/v1/namespaces/default/events/e")
            .await,
        200
    );
    for (resource, expected) in [
        ("coordination.k8s.io/leases", [0, 2]),
        ("core/events", [0, 1]),
        ("core/configmaps", [1, 0]),
    ] {
        assert_eq!(
            [
                count(&*server.store, resource).await,
                count(&*second, resource).await
            ],
            expected,
            "{resource}"
        );
    }
    let restarted = server
        .restarted_with(options)
        .await
        .client("admin", &["system:masters"]);
    assert_eq!(
        Api::<Lease>::namespaced(restarted, "default")
            .list(&Default::default())
            .await
            .unwrap()
            .items
            .len(),
        2
    );
}

#[tokio::test]
async fn a_quota_limits_objects_in_another_store() {
    let dir = tempfile::tempdir().unwrap();
    let (second, _etcd) = open(dir.path()).await;
    let server = Server::start_with(with_override(&["/configmaps"], &second)).await;
    let quotas = "/api/v1/namespaces/default/resourcequotas";
    let hard = json!({"configmaps": "2"});
    server
        .create(
            quotas,
            &json!({"metadata": {"name": "q"}, "spec": {"hard": hard}}),
        )
        .await;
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
    let create = async |index| {
        server
            .json(
                "POST",
                MAPS,
                &json!({"metadata": {"name": format!("m{index}")}}),
            )
            .await
            .0
    };
    let codes = futures::future::join_all((0..6).map(create)).await;
    assert_eq!(
        (
            codes.iter().filter(|code| **code == 403).count(),
            count(&*second, "core/configmaps").await
        ),
        (4, 2)
    );
}

#[tokio::test]
async fn a_resource_that_cannot_be_moved_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _etcd) = open(dir.path()).await;
    for (resource, reason) in [
        ("/pods", "must be in the main store"),
        ("leases", "GROUP/RESOURCE"),
        ("a.io/bs", "built-in"),
    ] {
        let registry = skep_registry::Registry::builtin().into();
        let error = ApiServer::start(with_override(&[resource], &store), registry, store.clone())
            .await
            .err()
            .unwrap();
        assert!(
            error.to_string().contains(resource) && error.to_string().contains(reason),
            "{error}"
        );
    }
}
