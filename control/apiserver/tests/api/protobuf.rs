//! Protobuf bodies, as clients with compiled types send them.

use serde_json::{Value, json};

use crate::custom::{FOOS, definition, establish, spec_schema};
use crate::harness::Server;

const HEADERS: &[(&str, &str)] = &[
    ("content-type", "application/vnd.kubernetes.protobuf"),
    (
        "accept",
        "application/vnd.kubernetes.protobuf,application/json",
    ),
];

const NAMESPACES: &str = "/api/v1/namespaces";

/// Encodes a message of short strings and messages by field number. All bytes are ASCII.
fn message(fields: &[(u8, &str)]) -> String {
    let field = |(number, content): &(u8, &str)| {
        let len = u8::try_from(content.len())
            .ok()
            .filter(u8::is_ascii)
            .unwrap();
        format!(
            "{}{}{content}",
            char::from(number << 3 | 2),
            char::from(len)
        )
    };
    fields.iter().map(field).collect()
}

fn body(api_version: &str, kind: &str, object: &str) -> String {
    format!(
        "k8s\0{}",
        message(&[
            (1, &message(&[(1, api_version), (2, kind)])),
            (2, object),
            (3, ""),
            (4, "")
        ])
    )
}

/// Go writes plain values even if they are zero.
fn namespace(name: &str) -> String {
    let label = message(&[(1, "team"), (2, "a")]);
    let meta = message(&[
        (1, name),
        (2, ""),
        (3, ""),
        (4, ""),
        (5, ""),
        (6, ""),
        (8, ""),
        (11, &label),
    ]);
    body(
        "v1",
        "Namespace",
        &message(&[(1, &meta), (2, ""), (3, &message(&[(1, "")]))]),
    )
}

async fn send(server: &Server, method: &str, path: &str, body: &str) -> (u16, Value) {
    let (parts, body) = server.bytes(method, path, HEADERS, body).await;
    assert_eq!(parts.headers["content-type"], skep_protobuf::MEDIA_TYPE);
    (parts.status.as_u16(), skep_protobuf::decode(&body).unwrap())
}

#[tokio::test]
async fn an_object_is_created_replaced_and_deleted() {
    let server = Server::start().await;
    let (code, created) = send(&server, "POST", NAMESPACES, &namespace("a")).await;
    assert_eq!(code, 201, "{created}");
    assert_eq!(created["metadata"]["labels"]["team"], "a");
    assert_eq!(
        (&created["spec"], &created["status"]),
        (
            &json!({"finalizers": ["kubernetes"]}),
            &json!({"phase": "Active"})
        )
    );
    let path = format!("{NAMESPACES}/a");
    let (code, replaced) = send(&server, "PUT", &path, &namespace("a")).await;
    assert_eq!(
        (code, &replaced["metadata"]["uid"]),
        (200, &created["metadata"]["uid"]),
        "{replaced}"
    );
    let options = body("v1", "DeleteOptions", &message(&[(5, "All")]));
    let (code, answer) = send(&server, "DELETE", &path, &options).await;
    assert_eq!(code, 200, "{answer}");
    let (_, read) = server.json("GET", &path, &Value::Null).await;
    assert_eq!(read["status"]["phase"], "Active", "a dry run");
}

/// Covers every kind in discovery that clients have compiled types for.
#[tokio::test]
async fn every_kind_accepts_protobuf() {
    let server = Server::start().await;
    let (_, groups) = server.json("GET", "/apis", &Value::Null).await;
    let versions = groups["groups"]
        .as_array()
        .unwrap()
        .iter()
        .flat_map(|group| group["versions"].as_array().unwrap());
    let mut versions: Vec<&str> = versions
        .map(|version| version["groupVersion"].as_str().unwrap())
        .collect();
    versions.push("v1");
    for version in versions {
        let path = if version == "v1" {
            "/api/v1".to_owned()
        } else {
            format!("/apis/{version}")
        };
        let (_, list) = server.json("GET", &path, &Value::Null).await;
        for resource in list["resources"].as_array().unwrap() {
            let name = resource["name"].as_str().unwrap();
            let kind = resource["kind"].as_str().unwrap();
            if name.contains('/') {
                continue;
            }
            let scope = if resource["namespaced"] == true {
                "/namespaces/default"
            } else {
                ""
            };
            let (_, status) = send(
                &server,
                "POST",
                &format!("{path}{scope}/{name}"),
                &body(version, kind, ""),
            )
            .await;
            let message = status["message"].as_str().unwrap_or_default();
            assert!(!message.contains("no kind"), "{version} {kind}: {message}");
        }
    }
}

/// A client with compiled types reads the same in JSON and in protobuf.
#[tokio::test]
async fn answers_in_protobuf_say_the_same_as_json() {
    let server = Server::start().await;
    let (_, _) = send(&server, "POST", NAMESPACES, &namespace("a")).await;
    let definition = definition("foos", "Foo", &spec_schema());
    establish(&server, &definition).await;
    let metadata = "as=PartialObjectMetadataList;g=meta.k8s.io;v=v1";
    for (path, form) in [
        (NAMESPACES, ""),
        (NAMESPACES, metadata),
        ("/api/v1/namespaces/a", ""),
        ("/api/v1/namespaces/a", metadata),
        ("/api/v1/services?limit=1", ""),
        (
            "/apis/apiextensions.k8s.io/v1/customresourcedefinitions",
            "",
        ),
        ("/apis/rbac.authorization.k8s.io/v1/clusterroles", ""),
        ("/apis/flowcontrol.apiserver.k8s.io/v1/flowschemas", ""),
        ("/api/v1", ""),
        ("/apis", ""),
        ("/apis/apps", ""),
        ("/api/v1/namespaces/none", ""),
    ] {
        let get = async |kind: &str| {
            server
                .bytes("GET", path, &[("accept", &format!("{kind};{form}"))], "")
                .await
        };
        // Lists have the store's revision, which the server's own writes increase.
        let ((json_parts, json), (parts, protobuf)) = loop {
            let before = get("application/json").await;
            let answer = get(skep_protobuf::MEDIA_TYPE).await;
            if get("application/json").await.1 == before.1 {
                break (before, answer);
            }
        };
        assert_eq!(parts.status, json_parts.status, "{path}");
        assert_eq!(
            parts.headers["content-type"],
            skep_protobuf::MEDIA_TYPE,
            "{path}"
        );
        let value: Value = serde_json::from_slice(&json).unwrap();
        // The discovery document of the core group has no version.
        let version = value["apiVersion"].as_str().unwrap_or("v1");
        let encoded = skep_protobuf::encode(version, value["kind"].as_str().unwrap(), &json)
            .unwrap()
            .unwrap();
        assert_eq!(protobuf, encoded, "{path}");
    }
}

#[tokio::test]
async fn watches_are_streams_of_messages() {
    let server = Server::start().await;
    let accept = (
        "accept",
        "application/vnd.kubernetes.protobuf;stream=watch, application/json",
    );
    let initial =
        "sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true";
    let path = format!(
        "{NAMESPACES}?watch=true&fieldSelector=metadata.name%3Ddefault&timeoutSeconds=1&{initial}"
    );
    let (parts, body) = server.bytes("GET", &path, &[accept], "").await;
    assert_eq!(
        parts.headers["content-type"],
        "application/vnd.kubernetes.protobuf;stream=watch"
    );
    let mut rest = &body[..];
    let mut seen = Vec::new();
    while let Some((len, after)) = rest.split_first_chunk() {
        let (event, after) = after.split_at(u32::from_be_bytes(*len) as usize);
        let object = event
            .windows(4)
            .position(|window| window == b"k8s\0")
            .unwrap();
        let object = skep_protobuf::decode(&event[object..]).unwrap();
        seen.push((
            String::from_utf8(event[2..2 + usize::from(event[1])].to_vec()).unwrap(),
            object,
        ));
        rest = after;
    }
    let [(added, namespace), (bookmark, end), ..] = &seen[..] else {
        panic!("{seen:?}")
    };
    assert_eq!(
        (&**added, &namespace["metadata"]["name"]),
        ("ADDED", &json!("default"))
    );
    assert_eq!(
        (
            &**bookmark,
            &end["metadata"]["annotations"]["k8s.io/initial-events-end"]
        ),
        ("BOOKMARK", &json!("true"))
    );
}

/// Clients then send JSON.
#[tokio::test]
async fn custom_resources_refuse_protobuf() {
    let server = Server::start().await;
    establish(&server, &definition("foos", "Foo", &spec_schema())).await;
    let foo = body(
        "example.com/v1",
        "Foo",
        &message(&[(1, &message(&[(1, "a")]))]),
    );
    for (method, path) in [("POST", FOOS), ("PUT", &format!("{FOOS}/a"))] {
        let (code, status) = send(&server, method, path, &foo).await;
        assert_eq!(
            (code, status["reason"].as_str()),
            (415, Some("UnsupportedMediaType")),
            "{status}"
        );
        let offered = "accepted media types include: application/json, application/yaml";
        assert!(
            status["message"].as_str().unwrap().ends_with(offered),
            "{status}"
        );
    }
}

#[tokio::test]
async fn invalid_bodies_are_explained() {
    let server = Server::start().await;
    let cut = namespace("a");
    for (body, why) in [
        ("", "empty data"),
        (
            "{}",
            "provided data does not appear to be a protobuf message",
        ),
        (
            &body("v1", "Nothing", ""),
            "no kind \"Nothing\" is registered for version \"v1\"",
        ),
        (&body("v1", "Pod", ""), "cannot be handled as a Namespace"),
        (
            &body("v1", "Namespace", &message(&[(1, &message(&[(7, "x")]))])),
            "metadata.generation: the field has the wrong",
        ),
        (&cut[..cut.len() - 9], "the protobuf envelope is malformed"),
    ] {
        let (code, status) = send(&server, "POST", NAMESPACES, body).await;
        assert_eq!(
            (code, status["reason"].as_str()),
            (400, Some("BadRequest")),
            "{status}"
        );
        assert!(
            status["message"].as_str().unwrap().contains(why),
            "{status}"
        );
    }
}

/// Each pair is a spec as a manifest has it, and as client-go 1.36 sends it back.
#[tokio::test]
async fn what_gos_types_leave_out_or_add_is_no_change() {
    let server = Server::start().await;
    let plain = json!({
        "restartPolicy": "Never",
        "containers": [{"name": "c", "image": "i", "env": [{"name": "A"}]}],
    });
    let zeros = json!({
        "restartPolicy": "Never",
        "hostNetwork": false,
        "nodeSelector": {},
        "containers": [{
            "name": "c",
            "image": "i",
            "args": [],
            "env": [{"name": "A", "value": ""}],
        }],
    });
    let template =
        json!({"metadata": {"labels": {"a": "b"}}, "spec": {"containers": plain["containers"]}});
    let selector = json!({"matchLabels": {"a": "b"}});
    for (group, resource, written, returned) in [
        (
            "batch",
            "cronjobs",
            json!({"schedule": "@yearly", "jobTemplate": {"spec": {"template": {"spec": zeros}}}}),
            json!({
                "schedule": "@yearly",
                "jobTemplate": {
                    "metadata": {},
                    "spec": {"template": {"metadata": {}, "spec": plain}},
                },
            }),
        ),
        (
            "apps",
            "statefulsets",
            json!({
                "selector": selector,
                "template": template,
                "ordinals": {},
                "volumeClaimTemplates": [],
            }),
            json!({
                "selector": selector,
                "template": template,
                "ordinals": {"start": 0},
                "serviceName": "",
            }),
        ),
        (
            "resource.k8s.io",
            "resourceclaimtemplates",
            json!({"spec": {}}),
            json!({"metadata": {}, "spec": {"devices": {"requests": null}}}),
        ),
    ] {
        let path = format!("/apis/{group}/v1/namespaces/default/{resource}");
        let created = server
            .create(&path, &json!({"metadata": {"name": "a"}, "spec": written}))
            .await;
        let again = json!({"metadata": created["metadata"], "spec": returned});
        assert_eq!(
            server.json("PUT", &format!("{path}/a"), &again).await,
            (200, created)
        );
    }
}
