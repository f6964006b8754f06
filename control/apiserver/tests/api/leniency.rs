//! Requests as clients in other languages than Go write them. The expected responses are those of
//! kube-apiserver 1.34.

use serde_json::{Value, json};

use crate::harness::Server;

const CORE: &str = "/api/v1/namespaces/default";
const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const APPLY: &str = "application/apply-patch+yaml";

fn named(name: &str) -> Value {
    json!({"metadata": {"name": name}})
}

fn pod(name: &str, node: &str) -> Value {
    json!({
        "metadata": {"name": name},
        "spec": {"nodeName": node, "containers": [{"name": "c", "image": "i"}]},
    })
}

#[tokio::test]
async fn pythons_false_is_false() {
    let server = Server::start().await;
    assert_eq!(
        server
            .json("GET", &format!("{MAPS}?watch=False"), &Value::Null)
            .await
            .1["kind"],
        "ConfigMapList"
    );
    for (manager, force, code) in [
        ("one", "False", 201),
        ("two", "False", 409),
        ("two", "True", 200),
    ] {
        let map = json!({
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": {"name": "a"},
            "data": {"by": manager},
        });
        let path = format!("{MAPS}/a?fieldManager={manager}&force={force}");
        assert_eq!(server.patch(&path, APPLY, &map).await.0, code, "{path}");
    }
    let (code, status) = server
        .json(
            "DELETE",
            &format!("{MAPS}/a?orphanDependents=False"),
            &Value::Null,
        )
        .await;
    assert_eq!((code, &status["status"]), (200, &json!("Success")));
}

#[tokio::test]
async fn some_kinds_return_the_deleted_object() {
    let server = Server::start().await;
    let service = json!({"metadata": {"name": "a"}, "spec": {"ports": [{"port": 80}]}});
    for (plural, object, kind) in [
        ("services", service, "Service"),
        ("serviceaccounts", named("a"), "ServiceAccount"),
        ("pods", pod("a", ""), "Pod"),
        ("configmaps", named("a"), "Status"),
    ] {
        server.create(&format!("{CORE}/{plural}"), &object).await;
        for query in ["?dryRun=All", ""] {
            let (code, answer) = server
                .json("DELETE", &format!("{CORE}/{plural}/a{query}"), &Value::Null)
                .await;
            assert_eq!(
                (code, answer["kind"].as_str()),
                (200, Some(kind)),
                "{query}"
            );
            assert_eq!(
                answer["metadata"]["deletionTimestamp"].is_string(),
                kind == "Pod",
                "{answer}"
            );
        }
        assert_eq!(server.code("GET", &format!("{CORE}/{plural}/a")).await, 404);
    }
}

#[tokio::test]
async fn delete_options_come_in_the_query_or_the_body() {
    let server = Server::start().await;
    server.create(&format!("{CORE}/pods"), &pod("a", "n")).await;
    let path = format!("{CORE}/pods/a");
    for (query, code) in [
        ("uid=x", 409),
        ("resourceVersion=1", 409),
        ("dryRun=", 422),
        ("gracePeriodSeconds=", 400),
    ] {
        assert_eq!(
            server.code("DELETE", &format!("{path}?{query}")).await,
            code,
            "{query}"
        );
    }
    let options = json!({
        "kind": "",
        "apiVersion": "apps/v1",
        "gracePeriodSeconds": -1,
        "orphanDependents": false,
    });
    let (code, pending) = server.json("DELETE", &path, &options).await;
    assert_eq!(
        (code, &pending["metadata"]["deletionGracePeriodSeconds"]),
        (202, &json!(1))
    );

    for name in ["a", "b"] {
        server.create(MAPS, &named(name)).await;
    }
    let (_, page) = server
        .json("DELETE", &format!("{MAPS}?limit=1"), &Value::Null)
        .await;
    assert!(page["metadata"]["continue"].is_string(), "{page}");
    assert_eq!(server.code("GET", &format!("{MAPS}/a")).await, 404);
    assert_eq!(server.code("GET", &format!("{MAPS}/b")).await, 200);
}

#[tokio::test]
async fn an_object_is_watched_below_watch() {
    let server = Server::start().await;
    for name in ["a", "b"] {
        server.create(MAPS, &named(name)).await;
    }
    let path = "/api/v1/watch/namespaces/default/configmaps/b";
    let (_, event) = server
        .json("GET", &format!("{path}?timeoutSeconds=1"), &Value::Null)
        .await;
    assert_eq!(
        (&event["type"], &event["object"]["metadata"]["name"]),
        (&json!("ADDED"), &json!("b"))
    );
    assert_eq!(server.code("DELETE", path).await, 405);
    assert_eq!(
        server
            .json("GET", &format!("{MAPS}/b?watch=true"), &Value::Null)
            .await
            .1["kind"],
        "ConfigMap"
    );
}

#[tokio::test]
async fn every_way_to_write_takes_gos_forms() {
    let server = Server::start().await;
    let text = r#"{"apiVersion": "/v1", "metadata": {"name": "a"}, "data": {"cut": "\ud83d"}}"#;
    assert_eq!(
        server
            .raw("POST", MAPS, &[("content-type", "Application/JSON")], text)
            .await
            .0,
        201
    );
    for (key, kind) in [
        ("a", APPLY),
        ("b", "application/strategic-merge-patch+json"),
    ] {
        let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "binaryData": {key: "aG\nk=\n"}});
        let (_, map) = server
            .patch(&format!("{MAPS}/a?fieldManager=m"), kind, &map)
            .await;
        assert_eq!(
            (&map["binaryData"][key], &map["data"]["cut"]),
            (&json!("aGk="), &json!("\u{fffd}")),
            "{map}"
        );
    }
    server.create(&format!("{CORE}/pods"), &pod("a", "")).await;
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "spec": {"activeDeadlineSeconds": 5.0}});
    let (_, pod) = server
        .patch(&format!("{CORE}/pods/a?fieldManager=m"), APPLY, &pod)
        .await;
    assert_eq!(pod["spec"]["activeDeadlineSeconds"], 5, "{pod}");
    let eviction = json!({"apiVersion": "policy/v1beta1", "kind": null, "metadata": {"name": "a"}});
    server
        .create(&format!("{CORE}/pods/a/eviction"), &eviction)
        .await;
}

#[tokio::test]
async fn a_strategic_merge_patch_may_name_another_kind() {
    let server = Server::start().await;
    let path = format!("{CORE}/replicationcontrollers");
    let template = json!({"metadata": {"labels": {"a": "b"}}, "spec": pod("a", "")["spec"]});
    server
        .create(
            &path,
            &json!({"metadata": {"name": "a"}, "spec": {"template": template}}),
        )
        .await;
    for (replicas, name, kind) in [(2, "a/scale", "Scale"), (3, "a", "ReplicationController")] {
        let path = format!("{path}/{name}");
        let patch =
            json!({"apiVersion": "apps/v1", "kind": "Deployment", "spec": {"replicas": replicas}});
        assert!(
            server
                .patch(&path, "application/merge-patch+json", &patch)
                .await
                .0
                >= 400,
            "{path}"
        );
        let (_, patched) = server
            .patch(&path, "application/strategic-merge-patch+json", &patch)
            .await;
        assert_eq!(
            (&patched["kind"], &patched["spec"]["replicas"]),
            (&json!(kind), &json!(replicas)),
            "{patched}"
        );
    }
}

#[tokio::test]
async fn subresources_report_unknown_fields() {
    let server = Server::start().await;
    server.create(&format!("{CORE}/pods"), &pod("a", "")).await;
    server
        .create(&format!("{CORE}/serviceaccounts"), &named("a"))
        .await;
    let template = json!({"metadata": {"labels": {"a": "b"}}, "spec": pod("a", "")["spec"]});
    let controller = json!({"metadata": {"name": "a"}, "spec": {"template": template}});
    server
        .create(&format!("{CORE}/replicationcontrollers"), &controller)
        .await;
    for (method, path, code, mut body) in [
        ("PUT", "replicationcontrollers/a/scale", 200, named("a")),
        ("POST", "serviceaccounts/a/token", 201, named("a")),
        (
            "POST",
            "pods/a/binding",
            201,
            json!({"metadata": {"name": "a"}, "target": {"name": "n"}}),
        ),
        ("POST", "pods/a/eviction", 201, named("a")),
    ] {
        body["typo"] = json!(1);
        let path = format!("{CORE}/{path}");
        assert_eq!(
            server
                .json(method, &format!("{path}?fieldValidation=Strict"), &body)
                .await
                .0,
            400,
            "{path}"
        );
        let expected = (code, vec!["unknown field \"typo\"".to_owned()]);
        assert_eq!(
            server
                .warnings(method, &path, "application/json", &body)
                .await,
            expected,
            "{path}"
        );
    }
}

#[tokio::test]
async fn finalize_writes_the_metadata_and_checks_the_finalizers() {
    let server = Server::start().await;
    let path = "/api/v1/namespaces/n";
    let with_finalizer = json!({"metadata": {"name": "n", "finalizers": ["example.com/hold"]}});
    server.create("/api/v1/namespaces", &with_finalizer).await;
    server.code("DELETE", path).await;
    let invalid = json!({"metadata": {"name": "n"}, "spec": {"finalizers": ["a"]}});
    assert_eq!(
        server
            .json("PUT", &format!("{path}/finalize"), &invalid)
            .await
            .0,
        422
    );
    assert_eq!(
        server
            .json("PUT", &format!("{path}/finalize"), &named("n"))
            .await
            .0,
        200
    );
    assert_eq!(server.code("GET", path).await, 404);
}

#[tokio::test]
async fn an_event_never_waits_for_the_garbage_collector() {
    let server = Server::start().await;
    let event = json!({"metadata": {"name": "a"}, "involvedObject": {"namespace": "default"}});
    for policy in ["Foreground", "Orphan"] {
        server.create(&format!("{CORE}/events"), &event).await;
        assert_eq!(
            server
                .code(
                    "DELETE",
                    &format!("{CORE}/events/a?propagationPolicy={policy}")
                )
                .await,
            200
        );
        assert_eq!(
            server.code("GET", &format!("{CORE}/events/a")).await,
            404,
            "{policy}"
        );
    }
}

#[tokio::test]
async fn mistakes_that_would_go_unnoticed_are_refused() {
    let server = Server::start().await;
    server.create(MAPS, &named("a")).await;
    let wipe = json!({"metadata": null});
    assert_eq!(
        server
            .patch(&format!("{MAPS}/a"), "application/merge-patch+json", &wipe)
            .await
            .0,
        400
    );
    for (kind, code) in [("container", 422), ("Container", 201)] {
        let range = json!({"metadata": {"name": "a"}, "spec": {"limits": [{"type": kind}]}});
        assert_eq!(
            server
                .json("POST", &format!("{CORE}/limitranges"), &range)
                .await
                .0,
            code,
            "{kind}"
        );
    }
}
