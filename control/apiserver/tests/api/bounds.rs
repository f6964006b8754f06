//! Whatever is stored can be read, listed, watched, updated and deleted.

use futures::StreamExt as _;
use kube::api::{Api, ApiResource, DynamicObject, GroupVersionKind, WatchEvent, WatchParams};
use serde_json::{Value, json};
use skep_json::{OBJECT_DEPTH_MAX, RESERVED_KEY};

use crate::custom::{CRDS, FOOS, establish, foo, message, plain_definition};
use crate::harness::Server;

const JSON_PATCH: &str = "application/json-patch+json";
const MERGE_PATCH: &str = "application/merge-patch+json";
pub(crate) const OBJECT_BYTES_MAX: usize = (3 << 20) - (64 << 10);

fn nested(levels: usize) -> Value {
    (0..levels).fold(json!(1), |inner, _| json!({"a": inner}))
}

async fn serve(spec: Value) -> Server {
    let server = Server::start().await;
    establish(
        &server,
        &plain_definition(&json!({"type": "object", "properties": {"spec": spec}})),
    )
    .await;
    server
}

async fn serve_any() -> Server {
    serve(json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true})).await
}

async fn create_with_finalizer(server: &Server, collection: &str, mut object: Value) {
    object["metadata"]["finalizers"] = json!(["example.com/hold"]);
    let (code, status) = server.json("POST", collection, &object).await;
    assert_eq!(code, 201, "{}", message(&status));
}

/// Lists and watches the only object of a collection.
async fn assert_readable(server: &Server, collection: &str, name: &str) {
    let yaml = "application/yaml";
    let table = "application/json;as=Table;v=v1;g=meta.k8s.io";
    let protobuf = "application/vnd.kubernetes.protobuf,application/json";
    for accept in [yaml, table, protobuf] {
        assert_eq!(
            server
                .bytes("GET", collection, &[("accept", accept)], "")
                .await
                .0
                .status,
            200,
            "{accept}"
        );
    }
    let (_, list) = server.json("GET", collection, &Value::Null).await;
    let object = &list["items"][0];
    assert_eq!(object["metadata"]["name"], name);

    let api_version = list["apiVersion"]
        .as_str()
        .unwrap()
        .split_once('/')
        .unwrap();
    let kind = GroupVersionKind::gvk(api_version.0, api_version.1, "");
    let resource = ApiResource::from_gvk_with_plural(&kind, collection.rsplit('/').next().unwrap());
    let api = Api::<DynamicObject>::all_with(server.client(), &resource);
    let mut events = api
        .watch(&WatchParams::default(), "0")
        .await
        .unwrap()
        .boxed();
    assert!(matches!(
        events.next().await,
        Some(Ok(WatchEvent::Added(_)))
    ));
}

/// Takes an object with a finalizer through the rest of its life.
async fn assert_usable(server: &Server, collection: &str, name: &str) {
    assert_readable(server, collection, name).await;
    let path = format!("{collection}/{name}");
    assert!(matches!(
        server.json("DELETE", &path, &json!({})).await.0,
        200 | 202
    ));
    let (_, mut object) = server.json("GET", &path, &Value::Null).await;
    object["metadata"]["finalizers"] = json!([]);
    let (code, status) = server.json("PUT", &path, &object).await;
    assert_eq!(code, 200, "{}", message(&status));
    assert_eq!(server.code("GET", &path).await, 404);
}

#[tokio::test]
async fn no_write_exceeds_the_depth_of_objects() {
    let server = serve_any().await;
    let path = format!("{FOOS}/a");
    create_with_finalizer(&server, FOOS, foo("a", nested(OBJECT_DEPTH_MAX - 1))).await;
    let beyond = foo("a", nested(OBJECT_DEPTH_MAX));
    let moved = json!([
        {"op": "add", "path": "/spec/b", "value": {}},
        {"op": "move", "from": "/spec/a", "path": "/spec/b/c"},
    ]);
    for (code, status) in [
        server.json("POST", FOOS, &beyond).await,
        server.patch(&path, MERGE_PATCH, &beyond).await,
        server
            .patch(
                &format!("{path}?fieldManager=m&force=true"),
                "application/apply-patch+yaml",
                &beyond,
            )
            .await,
        server.patch(&path, JSON_PATCH, &moved).await,
        server
            .patch(
                &path,
                JSON_PATCH,
                &json!([{"op": "copy", "from": "/spec", "path": "/spec/b"}]),
            )
            .await,
    ] {
        assert!(
            matches!(code, 400 | 422) && message(&status).contains("100 levels deep"),
            "{}",
            message(&status)
        );
    }
    assert_usable(&server, FOOS, "a").await;
}

#[tokio::test]
async fn raw_extensions_have_the_same_limit() {
    let server = Server::start().await;
    let revisions = "/apis/apps/v1/namespaces/default/controllerrevisions";
    let revision =
        |levels| json!({"metadata": {"name": "a"}, "revision": 1, "data": nested(levels)});
    assert_eq!(
        server
            .json("POST", revisions, &revision(OBJECT_DEPTH_MAX))
            .await
            .0,
        422
    );
    create_with_finalizer(&server, revisions, revision(OBJECT_DEPTH_MAX - 1)).await;
    assert_usable(&server, revisions, "a").await;
}

#[tokio::test]
async fn the_deepest_definition_is_served() {
    let server = Server::start().await;
    // The schema is the sixth level of a definition.
    let list = (8..OBJECT_DEPTH_MAX).fold(
        json!({"type": "string"}),
        |items, _| json!({"type": "array", "items": items}),
    );
    establish(
        &server,
        &plain_definition(&json!({"type": "object", "properties": {"spec": list}})),
    )
    .await;
    for document in ["/openapi/v2", "/openapi/v3/apis/example.com/v1"] {
        assert_eq!(server.raw("GET", document, &[], "").await.0, 200);
    }
    assert_readable(&server, CRDS, "foos.example.com").await;
    assert_eq!(
        server
            .json("DELETE", &format!("{CRDS}/foos.example.com"), &json!({}))
            .await
            .0,
        200
    );
}

#[tokio::test]
async fn the_reserved_key_is_never_stored() {
    let server = serve_any().await;
    let path = format!("{FOOS}/a");
    create_with_finalizer(&server, FOOS, foo("a", json!({}))).await;
    let object = foo("a", json!({"a": 1, RESERVED_KEY: 1}));
    let added = json!([{"op": "add", "path": format!("/spec/{RESERVED_KEY}"), "value": 1}]);
    for (_, status) in [
        server.json("POST", FOOS, &object).await,
        server.patch(&path, MERGE_PATCH, &object).await,
        server
            .patch(
                &format!("{path}?fieldManager=m"),
                "application/apply-patch+yaml",
                &object,
            )
            .await,
        server.patch(&path, JSON_PATCH, &added).await,
    ] {
        assert!(message(&status).contains("is reserved"), "{status}");
    }
}

#[tokio::test]
async fn patches_do_not_grow_an_object_beyond_its_size() {
    let server = serve_any().await;
    let path = format!("{FOOS}/a");
    create_with_finalizer(
        &server,
        FOOS,
        foo("a", json!({"a": "a".repeat(OBJECT_BYTES_MAX - 1024)})),
    )
    .await;
    let (code, status) = server
        .patch(
            &path,
            MERGE_PATCH,
            &json!({"spec": {"b": "b".repeat(1024)}}),
        )
        .await;
    assert_eq!(code, 413, "{}", message(&status));
    assert_usable(&server, FOOS, "a").await;
}

#[tokio::test]
async fn defaults_do_not_grow_an_object_without_bound() {
    let item = json!({
        "type": "object",
        "properties": {"text": {"type": "string", "default": "a".repeat(1 << 16)}},
    });
    let server = serve(json!({"type": "array", "items": item})).await;
    let (code, status) = server
        .json("POST", FOOS, &foo("a", json!(vec![json!({}); 24])))
        .await;
    assert!(
        code == 422 && message(&status).contains("with the defaults of its schema"),
        "{}",
        message(&status)
    );
    let (code, created) = server
        .json("POST", FOOS, &foo("a", json!(vec![json!({}); 23])))
        .await;
    assert_eq!(
        (code, created["spec"][22]["text"].as_str().map(str::len)),
        (201, Some(1 << 16))
    );
}

#[tokio::test]
async fn the_number_of_errors_is_limited() {
    let server = serve(json!({"type": "array", "items": {"type": "string"}})).await;
    let (_, status) = server
        .json(
            "POST",
            FOOS,
            &foo("a", json!(vec![0; skep_registry::FIELD_ERRORS_MAX + 1])),
        )
        .await;
    assert_eq!(
        status["details"]["causes"].as_array().unwrap().len(),
        skep_registry::FIELD_ERRORS_MAX
    );
}

#[tokio::test]
async fn clients_cannot_invent_any_number_of_managers() {
    let server = serve_any().await;
    for (name, given, kept) in [("a", 256, 257), ("b", 257, 1)] {
        let entry = |i: usize| {
            json!({
                "manager": format!("m{i}"), "operation": "Apply", "apiVersion": "example.com/v1",
                "fieldsType": "FieldsV1", "fieldsV1": {"f:other": {}},
            })
        };
        let mut object = foo(name, json!({"a": 1}));
        object["metadata"]["managedFields"] = (0..given).map(entry).collect();
        let (_, created) = server.json("POST", FOOS, &object).await;
        assert_eq!(
            created["metadata"]["managedFields"]
                .as_array()
                .map(Vec::len),
            Some(kept)
        );
    }
}

#[tokio::test]
async fn streamed_fields_and_selectors_are_bounded() {
    let server = Server::start().await;
    // Each label takes 64 bytes.
    let labels = |kib: usize| {
        (0..kib * 16)
            .map(|number| (format!("{number:058}"), ""))
            .collect::<Value>()
    };
    let containers = json!([{"name": "c", "image": "i"}]);
    let ports = json!([{"port": 80}]);
    let terms = json!([{"topologyKey": "zone", "labelSelector": {"matchLabels": labels(16)}}]);
    let affinity =
        json!({"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": terms}});
    let pods = ("api", "pods");
    let services = ("api", "services");
    for ((group, plural), mut object, field) in [
        (
            pods,
            json!({"metadata": {"labels": labels(64)}, "spec": {"containers": containers}}),
            "metadata.labels",
        ),
        (
            pods,
            json!({"spec": {"containers": containers, "affinity": affinity}}),
            "podAntiAffinity",
        ),
        (
            services,
            json!({"spec": {"ports": ports, "loadBalancerIP": "a".repeat(2047)}}),
            "spec.loadBalancerIP",
        ),
        (
            ("apis/policy", "poddisruptionbudgets"),
            json!({"spec": {"selector": {"matchLabels": labels(16)}}}),
            "selector",
        ),
        (
            ("apis/networking.k8s.io", "networkpolicies"),
            json!({"spec": {"podSelector": {"matchLabels": labels(1024)}}}),
            "spec",
        ),
    ] {
        object["metadata"]["name"] = "a".into();
        let (code, status) = server
            .json(
                "POST",
                &format!("/{group}/v1/namespaces/default/{plural}"),
                &object,
            )
            .await;
        assert!(
            code == 403 && message(&status).contains(&format!("{field}: has")),
            "{field}: {}",
            message(&status)
        );
    }
}
