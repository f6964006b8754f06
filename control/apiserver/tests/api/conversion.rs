//! Custom resources with a conversion webhook.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use futures::StreamExt;
use http::{Request, Response};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use serde_json::{Value, json};
use skep_store::Storage;

use crate::custom::{CRDS, definition, establish, message};
use crate::extension::{Body, Extension, body};
use crate::harness::{SOON, Server};

const V1: &str = "/apis/example.com/v1/namespaces/default/addresses";
const V2: &str = "/apis/example.com/v2/namespaces/default/addresses";

/// In version 1, an address is `hostPort`. In version 2, it is `host` and `port`.
#[derive(Default)]
struct Webhook {
    reviews: AtomicUsize,
    objects: AtomicUsize,
    broken: AtomicBool,
    silent: AtomicBool,
}

impl Webhook {
    fn seen(&self) -> (usize, usize) {
        (
            self.reviews.load(Ordering::Relaxed),
            self.objects.load(Ordering::Relaxed),
        )
    }

    async fn answer(self: Arc<Self>, request: Request<Incoming>) -> Response<Body> {
        if self.silent.load(Ordering::Relaxed) {
            return std::future::pending().await;
        }
        let review = request.into_body().collect().await.unwrap().to_bytes();
        let review: Value = serde_json::from_slice(&review).unwrap();
        let objects = review["request"]["objects"].as_array().unwrap();
        self.reviews.fetch_add(1, Ordering::Relaxed);
        self.objects.fetch_add(objects.len(), Ordering::Relaxed);
        let version = &review["request"]["desiredAPIVersion"];
        let converted: Vec<Value> = objects
            .iter()
            .map(|object| converted(object, version.as_str().unwrap()))
            .collect();
        let result = match self.broken.load(Ordering::Relaxed) {
            true => json!({"status": "Failure", "message": "out of order"}),
            false => json!({"status": "Success"}),
        };
        let answer = json!({
            "kind": "ConversionReview",
            "apiVersion": review["apiVersion"],
            "response": {
                "uid": review["request"]["uid"],
                "result": result,
                "convertedObjects": converted,
            },
        });
        Response::new(body(answer.to_string()))
    }
}

fn converted(object: &Value, version: &str) -> Value {
    let mut new = object.clone();
    assert_ne!(
        object["apiVersion"], version,
        "an object in the right version was sent"
    );
    new["apiVersion"] = version.into();
    new["metadata"]["labels"]["seen-in"] = version.rsplit('/').next().into();
    let spec = &object["spec"];
    new["spec"] = match version {
        "example.com/v2" => {
            let (host, port) = spec["hostPort"].as_str().unwrap().split_once(':').unwrap();
            json!({"host": host, "port": port})
        }
        _ => {
            json!({
                "hostPort": format!(
                    "{}:{}",
                    spec["host"].as_str().unwrap(),
                    spec["port"].as_str().unwrap()
                ),
            })
        }
    };
    new
}

async fn start() -> (Server, Arc<Webhook>, Extension) {
    let server = Server::start().await;
    let webhook = Arc::new(Webhook::default());
    let answering = Arc::clone(&webhook);
    let extension = Extension::start("localhost", None, move |request| {
        Arc::clone(&answering).answer(request)
    })
    .await;
    let mut crd = definition("addresses", "Address", &Value::Null);
    let schema = |spec: Value| {
        let status = json!({"type": "object", "properties": {"phase": {"type": "string"}}});
        json!({
            "openAPIV3Schema": {
                "type": "object",
                "properties": {
                    "spec": {"type": "object", "properties": spec},
                    "status": status,
                },
            },
        })
    };
    let text = json!({"type": "string"});
    crd["spec"]["versions"] = json!([
        {
            "name": "v1",
            "served": true,
            "storage": true,
            "subresources": {"status": {}},
            "schema": schema(json!({"hostPort": text})),
        },
        {
            "name": "v2",
            "served": true,
            "storage": false,
            "subresources": {"status": {}},
            "schema": schema(json!({"host": text, "port": text})),
        },
    ]);
    let client = json!({"url": format!("https://localhost:{}/convert", extension.address.port()),
        "caBundle": STANDARD.encode(&extension.ca_bundle)});
    crd["spec"]["conversion"] = json!({"strategy": "Webhook",
        "webhook": {"clientConfig": client, "conversionReviewVersions": ["v1"]}});
    establish(&server, &crd).await;
    (server, webhook, extension)
}

fn address(version: &str, name: &str, spec: Value) -> Value {
    json!({
        "apiVersion": format!("example.com/{version}"),
        "kind": "Address",
        "metadata": {"name": name},
        "spec": spec,
    })
}

/// `[sig-api-machinery] CustomResourceConversionWebhook [Privileged:ClusterAdmin] should be able to
/// convert from CR v1 to CR v2`
#[tokio::test]
async fn objects_are_read_in_every_version_and_converted_once() {
    let (server, webhook, _extension) = start().await;
    for name in ["a", "b", "c"] {
        let new = address("v1", name, json!({"hostPort": format!("{name}:80")}));
        let (code, created) = server.json("POST", V1, &new).await;
        assert_eq!(
            (code, &created["spec"]["hostPort"]),
            (201, &json!(format!("{name}:80"))),
            "{created}"
        );
    }
    assert_eq!(
        server.json("GET", V1, &Value::Null).await.1["items"]
            .as_array()
            .unwrap()
            .len(),
        3
    );
    assert_eq!(
        webhook.seen(),
        (0, 0),
        "objects in the stored version need no webhook"
    );

    let (code, list) = server.json("GET", V2, &Value::Null).await;
    assert_eq!(code, 200, "{list}");
    assert_eq!(list["items"][1]["spec"], json!({"host": "b", "port": "80"}));
    assert_eq!(list["items"][1]["apiVersion"], "example.com/v2");
    assert_eq!(webhook.seen(), (1, 3), "one review for the whole list");
    let (_, b) = server.json("GET", &format!("{V2}/b"), &Value::Null).await;
    assert_eq!(b, list["items"][1]);
    let (_, selected) = server
        .json(
            "GET",
            &format!("{V2}?labelSelector=seen-in%3Dv2"),
            &Value::Null,
        )
        .await;
    assert_eq!(
        selected["items"].as_array().unwrap().len(),
        3,
        "selectors see the converted labels"
    );
    let (_, page) = server
        .json(
            "GET",
            &format!("{V2}?limit=2&resourceVersion=0"),
            &Value::Null,
        )
        .await;
    let next = page["metadata"]["continue"].as_str().unwrap();
    let (_, rest) = server
        .json(
            "GET",
            &format!("{V2}?limit=2&continue={next}"),
            &Value::Null,
        )
        .await;
    assert_eq!(rest["items"][0], list["items"][2]);
    assert_eq!(webhook.seen(), (1, 3), "converted objects are kept");
}

#[tokio::test]
async fn objects_are_written_in_every_version() {
    let (server, webhook, _extension) = start().await;
    let new = address("v2", "a", json!({"host": "a", "port": "1", "unknown": 1}));
    let (code, created) = server.json("POST", V2, &new).await;
    assert_eq!(
        (code, &created["spec"]),
        (201, &json!({"host": "a", "port": "1"})),
        "{created}"
    );
    let one = format!("{V2}/a");
    let (_, stored) = server.json("GET", &format!("{V1}/a"), &Value::Null).await;
    assert_eq!(stored["spec"], json!({"hostPort": "a:1"}));
    assert_eq!(
        stored["metadata"]["resourceVersion"],
        created["metadata"]["resourceVersion"]
    );

    let (_, patched) = server
        .patch(
            &one,
            "application/merge-patch+json",
            &json!({"spec": {"port": "2"}}),
        )
        .await;
    assert_eq!(
        patched["spec"],
        json!({"host": "a", "port": "2"}),
        "{patched}"
    );
    assert_eq!(patched["metadata"]["generation"], 2);
    let status = json!({"status": {"phase": "Up"}});
    let (code, patched) = server
        .patch(
            &format!("{one}/status"),
            "application/merge-patch+json",
            &status,
        )
        .await;
    assert_eq!(
        (code, &patched["status"]),
        (200, &status["status"]),
        "{patched}"
    );
    let applied = address("v2", "a", json!({"host": "b"}));
    let apply = format!("{one}?fieldManager=test&force=true");
    let (code, applied) = server
        .patch(&apply, "application/apply-patch+yaml", &applied)
        .await;
    assert_eq!(
        (code, &applied["spec"]),
        (200, &json!({"host": "b", "port": "2"})),
        "{applied}"
    );
    let (_, stored) = server.json("GET", &format!("{V1}/a"), &Value::Null).await;
    assert_eq!(
        (&stored["spec"], &stored["status"]),
        (&json!({"hostPort": "b:2"}), &status["status"])
    );

    let before = webhook.seen();
    let (_, same) = server
        .patch(
            &one,
            "application/merge-patch+json",
            &json!({"spec": {"port": "2"}}),
        )
        .await;
    assert_eq!(
        same["metadata"]["resourceVersion"],
        stored["metadata"]["resourceVersion"]
    );
    assert_eq!(
        webhook.seen(),
        before,
        "nothing changed, so nothing is converted"
    );
    assert_eq!(server.code("DELETE", &one).await, 200);
    assert_eq!(server.code("GET", &format!("{V1}/a")).await, 404);
}

#[tokio::test]
async fn many_watchers_need_one_conversion() {
    let (server, webhook, _extension) = start().await;
    let mut watches = Vec::new();
    for _ in 0..8 {
        let request = Request::get(format!("{V2}?watch=true"))
            .body(kube::client::Body::empty())
            .unwrap();
        watches.push(
            server
                .client()
                .send(request)
                .await
                .unwrap()
                .into_body()
                .into_data_stream(),
        );
    }
    let new = address("v1", "a", json!({"hostPort": "a:1"}));
    assert_eq!(server.json("POST", V1, &new).await.0, 201);
    for watch in &mut watches {
        let line = tokio::time::timeout(SOON, watch.next())
            .await
            .unwrap()
            .unwrap()
            .unwrap();
        let event: Value = serde_json::from_slice(&line).unwrap();
        assert_eq!(
            (&event["type"], &event["object"]["spec"]["host"]),
            (&json!("ADDED"), &json!("a")),
            "{event}"
        );
    }
    assert_eq!(webhook.seen(), (1, 1));
    assert_eq!(server.code("DELETE", &format!("{V1}/a")).await, 200);
    for watch in &mut watches {
        let line = tokio::time::timeout(SOON, watch.next())
            .await
            .unwrap()
            .unwrap()
            .unwrap();
        let event: Value = serde_json::from_slice(&line).unwrap();
        assert_eq!(
            (&event["type"], &event["object"]["spec"]["host"]),
            (&json!("DELETED"), &json!("a")),
            "{event}"
        );
    }
    assert_eq!(webhook.seen(), (1, 1), "the last state is known");
}

#[tokio::test]
async fn a_failed_conversion_is_an_error_in_upstreams_words() {
    let (server, webhook, _extension) = start().await;
    let new = address("v1", "a", json!({"hostPort": "a:1"}));
    assert_eq!(server.json("POST", V1, &new).await.0, 201);
    webhook.broken.store(true, Ordering::Relaxed);
    let expected = "conversion webhook for example.com/v1, Kind=Address failed: out of order";
    for path in [V2.to_owned(), format!("{V2}/a")] {
        let (code, status) = server.json("GET", &path, &Value::Null).await;
        assert_eq!((code, message(&status)), (500, expected));
    }
    let new = address("v2", "b", json!({"host": "b", "port": "1"}));
    let (code, status) = server.json("POST", V2, &new).await;
    let expected = "conversion webhook for example.com/v2, Kind=Address failed: out of order";
    assert_eq!((code, message(&status)), (500, expected));
    assert_eq!(server.code("GET", V1).await, 200);
    webhook.broken.store(false, Ordering::Relaxed);
    assert_eq!(
        server.json("GET", &format!("{V2}/a"), &Value::Null).await.1["spec"]["host"],
        "a"
    );
}

/// `[sig-api-machinery] CustomResourceConversionWebhook [Privileged:ClusterAdmin] should be able to
/// convert a non homogeneous list of CRs`
#[tokio::test]
async fn a_list_may_contain_objects_that_are_stored_in_several_versions() {
    let (server, webhook, _extension) = start().await;
    let new = address("v1", "a", json!({"hostPort": "a:1"}));
    assert_eq!(server.json("POST", V1, &new).await.0, 201);
    let crd = format!("{CRDS}/addresses.example.com");
    let patch = json!([{"op": "replace", "path": "/spec/versions/0/storage", "value": false},
        {"op": "replace", "path": "/spec/versions/1/storage", "value": true}]);
    let (code, changed) = server
        .patch(&crd, "application/json-patch+json", &patch)
        .await;
    assert_eq!(
        (code, &changed["status"]["storedVersions"]),
        (200, &json!(["v1", "v2"])),
        "{changed}"
    );
    // After a read, the server has installed the changed definition.
    assert_eq!(server.code("GET", &crd).await, 200);
    let new = address("v2", "b", json!({"host": "b", "port": "2"}));
    assert_eq!(server.json("POST", V2, &new).await.0, 201);
    let before = webhook.seen();
    let (_, list) = server.json("GET", V1, &Value::Null).await;
    assert_eq!(
        (
            &list["items"][0]["spec"]["hostPort"],
            &list["items"][1]["spec"]["hostPort"]
        ),
        (&json!("a:1"), &json!("b:2"))
    );
    let (_, list) = server.json("GET", V2, &Value::Null).await;
    assert_eq!(
        (
            &list["items"][0]["spec"]["host"],
            &list["items"][1]["spec"]["host"]
        ),
        (&json!("a"), &json!("b"))
    );
    assert_eq!(
        webhook.seen(),
        (before.0 + 2, before.1 + 2),
        "each list has one object in another version"
    );
    // A write without a change migrates an object to the new version.
    assert_eq!(
        server
            .patch(
                &format!("{V2}/a"),
                "application/merge-patch+json",
                &json!({})
            )
            .await
            .0,
        200
    );
    let stored = server.store.range(skep_store::Range {
        start: "/registry/example.com/addresses/default/a".into(),
        ..skep_store::Range::default()
    });
    let stored: Value = serde_json::from_slice(&stored.await.unwrap().kvs[0].value).unwrap();
    assert_eq!(stored["apiVersion"], "example.com/v2");
}

#[tokio::test]
async fn a_watch_ends_in_time_although_the_webhook_does_not_answer() {
    let (server, webhook, _extension) = start().await;
    let new = address("v1", "a", json!({"hostPort": "a:80"}));
    assert_eq!(server.json("POST", V1, &new).await.0, 201);
    webhook.silent.store(true, Ordering::Relaxed);
    // Later, the stream would have the error of the webhook's own timeout.
    let watch = server
        .raw("GET", &format!("{V2}?watch=true&timeoutSeconds=1"), &[], "")
        .await;
    assert_eq!(watch, (200, String::new()));
}
