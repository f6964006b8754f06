//! Admission webhooks, with a webhook server of the test's own.

mod calls;

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::{Request, Response};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{Api, PostParams};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::Notify;

use crate::audit::{event, options_with};
use crate::custom::{definition, establish};
use crate::extension::{Extension, body};
use crate::harness::{SOON, Server, config_map, extend};
use crate::pki::Pki;

const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const PODS: &str = "/api/v1/namespaces/default/pods";
const CONFIGURATIONS: &str = "/apis/admissionregistration.k8s.io/v1";

/// An API server, and a webhook server that records the requests it gets. Its paths say how it
/// answers: see [`Hooks::answer`].
struct Cluster {
    server: Server,
    extension: Extension,
    hooks: Arc<Hooks>,
}

#[derive(Default)]
struct Hooks {
    /// Paths and AdmissionReviews.
    requests: Mutex<Vec<(String, Value)>>,
    client: Mutex<Option<kube::Client>>,
    /// Lets requests to `/wait` go on.
    released: Notify,
    /// Whether `/restart` was asked before.
    restarted: AtomicBool,
}

impl Hooks {
    /// Starts a server with a certificate for a name.
    async fn listen(self: &Arc<Self>, name: &str) -> Extension {
        let hooks = Arc::clone(self);
        let answer = move |request: Request<Incoming>| {
            let hooks = Arc::clone(&hooks);
            async move {
                let path = request.uri().path().to_owned();
                let connection = request
                    .extensions()
                    .get::<skep_https::Connection>()
                    .unwrap()
                    .clone();
                let review = request.into_body().collect().await.unwrap().to_bytes();
                match path.as_str() {
                    "/error" => {
                        return Response::builder()
                            .status(500)
                            .body(body("broken"))
                            .unwrap();
                    }
                    "/close" => close(&connection).await,
                    "/restart" if !hooks.restarted.swap(true, Ordering::Relaxed) => {
                        close(&connection).await;
                    }
                    _ => {}
                }
                Response::new(body(
                    hooks
                        .answer(&path, serde_json::from_slice(&review).unwrap())
                        .await,
                ))
            }
        };
        Extension::start(name, None, answer).await
    }

    async fn answer(&self, path: &str, review: Value) -> String {
        if path == "/convert" {
            return converted(&review).to_string();
        }
        let request = &review["request"];
        let uid = request["uid"].clone();
        self.requests.lock().push((path.to_owned(), review));
        let (kind, argument) = path[1..].split_once('/').unwrap_or((&path[1..], ""));
        let patched = |patch: Value| {
            json!({
                "uid": uid,
                "allowed": true,
                "patchType": "JSONPatch",
                "patch": STANDARD.encode(patch.to_string()),
            })
        };
        let response = match kind {
            "deny" => {
                json!({
                    "uid": uid,
                    "allowed": false,
                    "status": {"code": 403, "message": "not today"},
                })
            }
            "warn" => json!({"uid": uid, "allowed": true, "warnings": ["mind the gap"]}),
            // Adds a key to the data of a ConfigMap.
            "add" => patched(
                json!([{"op": "add", "path": format!("/data/{argument}"), "value": "added"}]),
            ),
            "patch" => {
                patched(serde_json::from_slice(&STANDARD.decode(argument).unwrap()).unwrap())
            }
            "nonsense" => return "<html>".to_owned(),
            "stranger" => json!({"uid": "other", "allowed": true}),
            // Denies, so that a request only succeeds if the API server has stopped waiting.
            "slow" => {
                tokio::time::sleep(SOON).await;
                json!({"uid": uid, "allowed": false})
            }
            "wait" => {
                self.released.notified().await;
                json!({"uid": uid, "allowed": true})
            }
            // Writes into the namespace of the request.
            "write" => {
                let client = self.client.lock().clone().unwrap();
                let maps: Api<ConfigMap> = Api::default_namespaced(client);
                maps.create(&PostParams::default(), &config_map("by-webhook", "1"))
                    .await
                    .unwrap();
                json!({"uid": uid, "allowed": true})
            }
            _ => json!({"uid": uid, "allowed": true}),
        };
        json!({
            "apiVersion": "admission.k8s.io/v1",
            "kind": "AdmissionReview",
            "response": response,
        })
        .to_string()
    }
}

/// Closes a connection without a response.
async fn close(connection: &skep_https::Connection) {
    connection.closing().cancel();
    std::future::pending::<()>().await;
}

/// The answer to a ConversionReview. In version 1, `data` is called `former`.
fn converted(review: &Value) -> Value {
    let request = &review["request"];
    let convert = |object: &Value| {
        let mut new = object.clone();
        let (from, to) = if request["desiredAPIVersion"] == "example.com/v1" {
            ("data", "former")
        } else {
            ("former", "data")
        };
        new["apiVersion"] = request["desiredAPIVersion"].clone();
        new[to] = new.as_object_mut().unwrap().remove(from).unwrap();
        new
    };
    let objects: Vec<Value> = request["objects"]
        .as_array()
        .unwrap()
        .iter()
        .map(convert)
        .collect();
    let response = json!({
        "uid": request["uid"],
        "result": {"status": "Success"},
        "convertedObjects": objects,
    });
    json!({"kind": "ConversionReview", "apiVersion": review["apiVersion"], "response": response})
}

impl Cluster {
    async fn start() -> Self {
        Self::of(Server::start().await).await
    }

    async fn of(server: Server) -> Self {
        let hooks = Arc::new(Hooks::default());
        *hooks.client.lock() = Some(server.client());
        let extension = hooks.listen("localhost").await;
        Self {
            server,
            extension,
            hooks,
        }
    }

    fn client(&self, path: &str) -> Value {
        let url = format!("https://localhost:{}{path}", self.extension.address.port());
        json!({"url": url, "caBundle": STANDARD.encode(&self.extension.ca_bundle)})
    }

    /// A webhook for all operations on a resource, at a path of the webhook server. `more` replaces
    /// fields.
    fn hook(&self, path: &str, resource: &str, more: Value) -> Value {
        let name = match path[1..].split_once('/') {
            Some((kind, argument)) if argument.len() < 10 => format!("{kind}-{argument}"),
            Some((kind, _)) => kind.to_owned(),
            None => path[1..].to_owned(),
        };
        let mut hook = json!({
            "name": format!("{name}.example.com"),
            "sideEffects": "None",
            "admissionReviewVersions": ["v1"],
            "clientConfig": self.client(path),
            "rules": [{
                "apiGroups": ["*"],
                "apiVersions": ["*"],
                "resources": [resource],
                "operations": ["*"],
            }],
        });
        extend(&mut hook, &more);
        hook
    }

    async fn configure(&self, kind: &str, name: &str, hooks: Vec<Value>) {
        let path = format!("{CONFIGURATIONS}/{kind}webhookconfigurations");
        self.server
            .create(
                &path,
                &json!({"metadata": {"name": name}, "webhooks": hooks}),
            )
            .await;
    }

    async fn validating(&self, hooks: Vec<Value>) {
        self.configure("validating", "a", hooks).await;
    }

    async fn mutating(&self, hooks: Vec<Value>) {
        self.configure("mutating", "a", hooks).await;
    }

    async fn create_map(&self, name: &str) -> (u16, Value) {
        self.server
            .json(
                "POST",
                MAPS,
                &json!({"metadata": {"name": name}, "data": {"a": "b"}}),
            )
            .await
    }

    /// Limits the number of objects in the namespace.
    async fn limit(&self, hard: Value) {
        let path = "/api/v1/namespaces/default/resourcequotas";
        let mut quota = self
            .server
            .create(
                path,
                &json!({"metadata": {"name": "q"}, "spec": {"hard": hard}}),
            )
            .await;
        let used: serde_json::Map<String, Value> = hard
            .as_object()
            .unwrap()
            .keys()
            .map(|resource| (resource.clone(), json!("0")))
            .collect();
        quota["status"] = json!({"hard": hard, "used": used});
        assert_eq!(
            self.server
                .json("PUT", &format!("{path}/q/status"), &quota)
                .await
                .0,
            200
        );
    }

    /// The requests since the last call.
    fn requests(&self) -> Vec<(String, Value)> {
        std::mem::take(&mut *self.hooks.requests.lock())
    }

    fn paths(&self) -> Vec<String> {
        self.requests().into_iter().map(|(path, _)| path).collect()
    }
}

fn refusal((code, status): (u16, Value)) -> (u16, String) {
    (
        code,
        status["message"].as_str().unwrap_or_default().to_owned(),
    )
}

/// AdmissionWebhook should be able to deny pod and configmap creation
#[tokio::test]
async fn a_validating_webhook_sees_and_denies_requests() {
    let cluster = Cluster::start().await;
    assert_eq!(cluster.create_map("before").await.0, 201);
    cluster
        .validating(vec![cluster.hook("/deny", "configmaps", json!({}))])
        .await;
    let denied = (
        403,
        "admission webhook \"deny.example.com\" denied the request: not today".to_owned(),
    );
    assert_eq!(refusal(cluster.create_map("x").await), denied);
    let (_, review) = cluster.requests().pop().unwrap();
    assert_eq!(
        (&review["kind"], &review["apiVersion"]),
        (&json!("AdmissionReview"), &json!("admission.k8s.io/v1"))
    );
    let mut request = review["request"].clone();
    let object = request["object"].take();
    assert_eq!(
        (&object["kind"], &object["data"]),
        (&json!("ConfigMap"), &json!({"a": "b"}))
    );
    request
        .as_object_mut()
        .unwrap()
        .retain(|key, _| key != "uid" && key != "object");
    let kind = json!({"group": "", "version": "v1", "kind": "ConfigMap"});
    let resource = json!({"group": "", "version": "v1", "resource": "configmaps"});
    let expected = json!({
        "kind": kind,
        "resource": resource,
        "requestKind": kind,
        "requestResource": resource,
        "name": "x",
        "namespace": "default",
        "operation": "CREATE",
        "userInfo": {
            "username": "system:kube-test",
            "groups": ["system:masters", "system:authenticated"],
        },
        "oldObject": null,
        "dryRun": false,
        "options": {"kind": "CreateOptions", "apiVersion": "meta.k8s.io/v1"},
    });
    assert_eq!(request, expected);

    let change = json!({"data": {"a": "c"}});
    let path = format!("{MAPS}/before?dryRun=All&fieldManager=me");
    assert_eq!(
        refusal(
            cluster
                .server
                .patch(&path, "application/merge-patch+json", &change)
                .await
        ),
        denied
    );
    let request = cluster.requests().pop().unwrap().1["request"].clone();
    assert_eq!(
        (&request["operation"], &request["dryRun"]),
        (&json!("UPDATE"), &json!(true))
    );
    assert_eq!(
        (
            &request["object"]["data"]["a"],
            &request["oldObject"]["data"]["a"]
        ),
        (&json!("c"), &json!("b"))
    );
    let options = json!({
        "kind": "UpdateOptions",
        "apiVersion": "meta.k8s.io/v1",
        "dryRun": ["All"],
        "fieldManager": "me",
    });
    assert_eq!(request["options"], options);

    let path = format!("{MAPS}/before?gracePeriodSeconds=3");
    assert_eq!(
        refusal(cluster.server.json("DELETE", &path, &Value::Null).await),
        denied
    );
    let request = cluster.requests().pop().unwrap().1["request"].clone();
    assert_eq!(
        (&request["operation"], &request["object"]),
        (&json!("DELETE"), &Value::Null)
    );
    assert_eq!(request["oldObject"]["metadata"]["name"], "before");
    assert_eq!(request["options"]["gracePeriodSeconds"], 3);
    // Other kinds do not pass it.
    let secret = json!({"metadata": {"name": "s"}});
    assert_eq!(
        cluster
            .server
            .json("POST", "/api/v1/namespaces/default/secrets", &secret)
            .await
            .0,
        201
    );
    assert_eq!(cluster.paths(), Vec::<String>::new());
}

/// AdmissionWebhook should mutate configmap
#[tokio::test]
async fn mutating_webhooks_run_in_order_and_again_if_needed() {
    let cluster = Cluster::start().await;
    let again = json!({"reinvocationPolicy": "IfNeeded"});
    // Configurations are sorted by name.
    cluster
        .configure(
            "mutating",
            "b",
            vec![cluster.hook("/add/third", "configmaps", json!({}))],
        )
        .await;
    cluster
        .configure(
            "mutating",
            "a",
            vec![
                cluster.hook("/add/first", "configmaps", again),
                cluster.hook("/add/second", "configmaps", json!({})),
            ],
        )
        .await;
    let (code, created) = cluster.create_map("x").await;
    assert_eq!(code, 201, "{created}");
    assert_eq!(
        created["data"],
        json!({"a": "b", "first": "added", "second": "added", "third": "added"})
    );
    let requests = cluster.requests();
    let paths: Vec<&str> = requests.iter().map(|(path, _)| path.as_str()).collect();
    assert_eq!(
        paths,
        ["/add/first", "/add/second", "/add/third", "/add/first"]
    );
    assert_eq!(
        requests[1].1["request"]["object"]["data"],
        json!({"a": "b", "first": "added"})
    );
    assert_eq!(requests[3].1["request"]["object"]["data"], created["data"]);
    // Nothing changes any more, so nobody is called again.
    let (code, _) = cluster
        .server
        .json("PUT", &format!("{MAPS}/x"), &created)
        .await;
    assert_eq!((code, cluster.paths().len()), (200, 3));
}

/// AdmissionWebhook should mutate pod and apply defaults after mutation
#[tokio::test]
async fn defaults_and_plugins_follow_a_mutation() {
    let cluster = Cluster::start().await;
    let patch = json!([
        {"op": "add", "path": "/spec/initContainers", "value": [{"name": "added", "image": "b"}]},
        {"op": "add", "path": "/spec/priorityClassName", "value": "system-node-critical"},
        {"op": "remove", "path": "/spec/priority"},
        {"op": "remove", "path": "/spec/preemptionPolicy"},
    ]);
    let path = format!("/patch/{}", STANDARD.encode(patch.to_string()));
    cluster
        .mutating(vec![cluster.hook(&path, "pods", json!({}))])
        .await;
    let pod =
        json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "c", "image": "a"}]}});
    let created = cluster.server.create(PODS, &pod).await;
    let added = &created["spec"]["initContainers"][0];
    assert_eq!(
        (&added["terminationMessagePolicy"], &added["name"]),
        (&json!("File"), &json!("added"))
    );
    assert_eq!(
        created["spec"]["priority"], 2_000_001_000,
        "the plugin Priority runs again"
    );
}

#[tokio::test]
async fn selectors_and_conditions_limit_webhooks() {
    let cluster = Cluster::start().await;
    let condition =
        |expression: &str| json!({"matchConditions": [{"name": "c", "expression": expression}]});
    let labels = |value: &str| json!({"matchLabels": {"kubernetes.io/metadata.name": value}});
    let all = [
        ("/a", json!({"namespaceSelector": labels("default")})),
        ("/b", json!({"namespaceSelector": labels("other")})),
        ("/c", json!({"objectSelector": {"matchLabels": {"l": "1"}}})),
        ("/d", json!({"objectSelector": {"matchLabels": {"l": "2"}}})),
        (
            "/e",
            condition("request.operation == 'CREATE' && object.data.a == 'b' && oldObject == null"),
        ),
        ("/f", condition("object.metadata.name != 'x'")),
        (
            "/g",
            condition("authorizer.group('').resource('secrets').check('get').allowed()"),
        ),
        (
            "/h",
            json!({"rules": [{"apiGroups": [""], "apiVersions": ["v1"], "resources": ["configmaps"],
            "operations": ["UPDATE", "DELETE"]}]}),
        ),
        (
            "/i",
            json!({
                "rules": [{
                    "apiGroups": [""],
                    "apiVersions": ["v1"],
                    "resources": ["*"],
                    "operations": ["CREATE"],
                    "scope": "Cluster",
                }],
            }),
        ),
        ("/j", json!({"rules": []})),
    ];
    cluster
        .validating(
            all.iter()
                .map(|(path, more)| cluster.hook(path, "configmaps", more.clone()))
                .collect(),
        )
        .await;
    let map = json!({"metadata": {"name": "x", "labels": {"l": "1"}}, "data": {"a": "b"}});
    assert_eq!(cluster.server.json("POST", MAPS, &map).await.0, 201);
    let mut paths = cluster.paths();
    paths.sort();
    assert_eq!(paths, ["/a", "/c", "/e", "/g"]);

    // An error in a condition is handled by the failure policy.
    let fails = condition("object.data.missing == 'x'");
    cluster
        .configure(
            "validating",
            "b",
            vec![cluster.hook("/z", "configmaps", fails)],
        )
        .await;
    let (code, why) = refusal(cluster.create_map("y").await);
    assert_eq!(code, 403);
    assert!(why.contains("no such key: missing"), "{why}");
}

/// AdmissionWebhook should reject validating webhook configurations with invalid match conditions
#[tokio::test]
async fn malformed_conditions_are_refused() {
    let cluster = Cluster::start().await;
    let hook = cluster.hook(
        "/a",
        "pods",
        json!({"matchConditions": [{"name": "c", "expression": "... [] bad"}]}),
    );
    for kind in ["validating", "mutating"] {
        let path = format!("{CONFIGURATIONS}/{kind}webhookconfigurations");
        let body = json!({"metadata": {"name": "a"}, "webhooks": [hook]});
        let (code, why) = refusal(cluster.server.json("POST", &path, &body).await);
        assert_eq!(code, 422);
        assert!(
            why.contains("webhooks[0].matchConditions[0].expression: Invalid value"),
            "{why}"
        );
        assert!(why.contains("compilation failed"), "{why}");
    }
}

#[tokio::test]
async fn equivalent_versions_match_and_are_converted() {
    let cluster = Cluster::start().await;
    let rules = json!([{
        "apiGroups": ["autoscaling"],
        "apiVersions": ["v2"],
        "resources": ["horizontalpodautoscalers"],
        "operations": ["CREATE"],
    }]);
    let patch = json!([{
        "op": "replace",
        "path": "/spec/metrics/0/resource/target/averageUtilization",
        "value": 7,
    }]);
    let path = format!("/patch/{}", STANDARD.encode(patch.to_string()));
    let exact = json!({"rules": rules, "matchPolicy": "Exact"});
    cluster
        .mutating(vec![
            cluster.hook(&path, "x", json!({"rules": rules})),
            cluster.hook("/exact", "x", exact),
        ])
        .await;
    let scaler = json!({"metadata": {"name": "h"}, "spec": {
        "maxReplicas": 3, "targetCPUUtilizationPercentage": 50,
        "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "d"}}});
    let path = "/apis/autoscaling/v1/namespaces/default/horizontalpodautoscalers";
    let created = cluster.server.create(path, &scaler).await;
    assert_eq!(
        (
            &created["apiVersion"],
            &created["spec"]["targetCPUUtilizationPercentage"]
        ),
        (&json!("autoscaling/v1"), &json!(7))
    );
    let requests = cluster.requests();
    assert_eq!(requests.len(), 1);
    let request = &requests[0].1["request"];
    assert_eq!(request["object"]["apiVersion"], "autoscaling/v2");
    assert_eq!(
        (
            &request["kind"]["version"],
            &request["requestKind"]["version"]
        ),
        (&json!("v2"), &json!("v1"))
    );
}

/// AdmissionWebhook should be able to deny attaching pod
#[tokio::test]
async fn subresources_have_their_own_objects() {
    let cluster = Cluster::start().await;
    let pod =
        json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "c", "image": "a"}]}});
    assert_eq!(cluster.server.json("POST", PODS, &pod).await.0, 201);
    let template = json!({"metadata": {"labels": {"a": "b"}}, "spec": pod["spec"]});
    let deployment = json!({"metadata": {"name": "d"}, "spec": {
        "replicas": 1, "selector": {"matchLabels": {"a": "b"}}, "template": template}});
    let deployments = "/apis/apps/v1/namespaces/default/deployments";
    assert_eq!(
        cluster
            .server
            .json("POST", deployments, &deployment)
            .await
            .0,
        201
    );
    let patch = json!([{"op": "replace", "path": "/spec/replicas", "value": 9}]);
    let scale = format!("/patch/{}", STANDARD.encode(patch.to_string()));
    cluster
        .mutating(vec![cluster.hook(&scale, "deployments/scale", json!({}))])
        .await;
    cluster
        .validating(vec![cluster.hook("/deny", "pods/*", json!({}))])
        .await;

    let merge = "application/merge-patch+json";
    let (code, scaled) = cluster
        .server
        .patch(
            &format!("{deployments}/d/scale"),
            merge,
            &json!({"spec": {"replicas": 2}}),
        )
        .await;
    assert_eq!(
        (code, &scaled["spec"]["replicas"]),
        (200, &json!(9)),
        "{scaled}"
    );
    let request = cluster.requests().pop().unwrap().1["request"].clone();
    assert_eq!(
        request["kind"],
        json!({"group": "autoscaling", "version": "v1", "kind": "Scale"})
    );
    assert_eq!(
        (
            &request["subResource"],
            &request["object"]["spec"]["replicas"]
        ),
        (&json!("scale"), &json!(2))
    );
    assert_eq!(request["oldObject"]["spec"]["replicas"], 1);

    let node = json!({"metadata": {"name": "p"}, "target": {"kind": "Node", "name": "n"}});
    let eviction = json!({"metadata": {"name": "p"}});
    for (method, path, body, operation, kind) in [
        (
            "POST",
            "p/exec?command=sh&stdin=1&container=c",
            Value::Null,
            "CONNECT",
            "PodExecOptions",
        ),
        (
            "POST",
            "p/attach?stdout=true",
            Value::Null,
            "CONNECT",
            "PodAttachOptions",
        ),
        (
            "GET",
            "p/proxy/a/b",
            Value::Null,
            "CONNECT",
            "PodProxyOptions",
        ),
        ("POST", "p/binding", node, "CREATE", "Binding"),
        ("POST", "p/eviction", eviction, "CREATE", "Eviction"),
    ] {
        let (code, why) = refusal(
            cluster
                .server
                .json(method, &format!("{PODS}/{path}"), &body)
                .await,
        );
        assert_eq!(
            (code, why.ends_with("denied the request: not today")),
            (403, true),
            "{path}: {why}"
        );
        let requests = cluster.requests();
        assert_eq!(requests.len(), 1, "{path}");
        let request = &requests[0].1["request"];
        assert_eq!(
            (&request["operation"], &request["kind"]["kind"]),
            (&json!(operation), &json!(kind))
        );
        assert_eq!(
            (&request["resource"]["resource"], &request["name"]),
            (&json!("pods"), &json!("p"))
        );
        if operation == "CREATE" {
            assert_eq!(request["object"]["metadata"]["namespace"], "default");
        }
        if kind == "PodExecOptions" {
            let options = json!({
                "kind": kind,
                "apiVersion": "v1",
                "stdin": true,
                "container": "c",
                "command": ["sh"],
            });
            assert_eq!(
                (&request["object"], &request["options"]),
                (&options, &Value::Null)
            );
        }
    }
    assert_eq!(
        cluster
            .server
            .json("GET", &format!("{PODS}/p"), &Value::Null)
            .await
            .1["spec"]["nodeName"],
        Value::Null
    );
}

/// Creates a custom resource whose objects are stored in version 2, sends one in version 1 past a
/// webhook that wants version 2, and returns it.
async fn create_thing(cluster: &Cluster, field: &str, conversion: Value) -> Value {
    let version = |name: &str, field: &str, storage: bool| {
        let texts = json!({"type": "object", "additionalProperties": {"type": "string"}});
        let schema = json!({"openAPIV3Schema": {"type": "object", "properties": {field: texts}}});
        json!({"name": name, "served": true, "storage": storage, "schema": schema})
    };
    let mut crd = definition("things", "Thing", &Value::Null);
    crd["spec"]["versions"] = json!([version("v1", field, false), version("v2", "data", true)]);
    crd["spec"]["conversion"] = conversion;
    establish(&cluster.server, &crd).await;
    let patch = json!([
        {"op": "add", "path": "/pruned", "value": 1},
        {"op": "add", "path": "/data/kept", "value": "1"},
    ]);
    let rules = json!([{
        "apiGroups": ["example.com"],
        "apiVersions": ["v2"],
        "resources": ["things"],
        "operations": ["CREATE"],
    }]);
    let path = format!("/patch/{}", STANDARD.encode(patch.to_string()));
    cluster
        .mutating(vec![cluster.hook(&path, "things", json!({"rules": rules}))])
        .await;
    let thing = json!({
        "apiVersion": "example.com/v1",
        "kind": "Thing",
        "metadata": {"name": "t"},
        field: {"a": "b"},
    });
    let created = cluster
        .server
        .create("/apis/example.com/v1/namespaces/default/things", &thing)
        .await;
    let object = cluster.requests()[0].1["request"]["object"].clone();
    assert_eq!(
        (&object["apiVersion"], &object["data"]),
        (&json!("example.com/v2"), &json!({"a": "b"}))
    );
    created
}

/// AdmissionWebhook should mutate custom resource with different stored version
/// AdmissionWebhook should mutate custom resource with pruning
#[tokio::test]
async fn custom_resources_pass_webhooks() {
    let cluster = Cluster::start().await;
    let created = create_thing(&cluster, "data", json!({"strategy": "None"})).await;
    assert_eq!(
        (&created["data"], &created["pruned"]),
        (&json!({"a": "b", "kept": "1"}), &Value::Null)
    );
}

#[tokio::test]
async fn webhooks_convert_custom_resources_for_webhooks() {
    let cluster = Cluster::start().await;
    let webhook =
        json!({"clientConfig": cluster.client("/convert"), "conversionReviewVersions": ["v1"]});
    let created = create_thing(
        &cluster,
        "former",
        json!({"strategy": "Webhook", "webhook": webhook}),
    )
    .await;
    assert_eq!(created["former"], json!({"a": "b", "kept": "1"}));
}
