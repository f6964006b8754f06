//! APIServices whose group versions another server serves.

use std::net::{Ipv4Addr, TcpListener};
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use futures::StreamExt;
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper_util::rt::TokioIo;
use rustls_pki_types::ServerName;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_util::sync::CancellationToken;

use crate::custom::{message, until};
use crate::extension::{Body, Extension, body};
use crate::harness::{SOON, Server};
use crate::pki::Pki;

const SERVICES: &str = "/apis/apiregistration.k8s.io/v1/apiservices";
const ROOT: &str = "/apis/wardle.example.com/v1alpha1";
const FLUNDERS: &str = "/apis/wardle.example.com/v1alpha1/namespaces/default/flunders";

/// Answers discovery as an API server does, watches with two events, upgrades with an echo, and
/// other requests with what it got.
async fn answer(mut request: Request<Incoming>) -> Response<Body> {
    let path = request.uri().path().to_owned();
    let text = |name: &http::HeaderName| -> Vec<String> {
        request
            .headers()
            .get_all(name)
            .iter()
            .map(|value| value.to_str().unwrap().to_owned())
            .collect()
    };
    let document = match path.as_str() {
        ROOT => {
            json!({
                "kind": "APIResourceList",
                "apiVersion": "v1",
                "groupVersion": "wardle.example.com/v1alpha1",
                "resources": [{
                    "name": "flunders",
                    "singularName": "flunder",
                    "namespaced": true,
                    "kind": "Flunder",
                    "verbs": ["create", "delete", "get", "list", "watch"],
                }],
            })
        }
        "/openapi/v3" => json!({"paths": {"apis/wardle.example.com/v1alpha1":
            {"serverRelativeURL": "/openapi/v3/apis/wardle.example.com/v1alpha1?hash=A"}}}),
        _ if request
            .uri()
            .query()
            .is_some_and(|query| query.contains("watch=true")) =>
        {
            // The second event comes after the first was read.
            let events = futures::stream::iter(["one\n", "two\n"]).then(|line| async move {
                tokio::task::yield_now().await;
                Ok(Frame::data(line.into()))
            });
            let open = futures::stream::pending();
            return Response::new(StreamBody::new(events.chain(open)).boxed_unsync());
        }
        _ if request.headers().contains_key("upgrade") => {
            let upgrade = hyper::upgrade::on(&mut request);
            tokio::spawn(async move {
                let (mut read, mut write) = tokio::io::split(TokioIo::new(upgrade.await.unwrap()));
                tokio::io::copy(&mut read, &mut write).await
            });
            let answer = Response::builder()
                .status(StatusCode::SWITCHING_PROTOCOLS)
                .header("connection", "upgrade");
            return answer.header("upgrade", "echo").body(body("")).unwrap();
        }
        _ => {
            let headers: serde_json::Map<String, Value> = request
                .headers()
                .keys()
                .map(|name| (name.to_string(), json!(text(name))))
                .collect();
            let method = request.method().to_string();
            let uri = request.uri().path_and_query().unwrap().to_string();
            let sent = request.into_body().collect().await.unwrap().to_bytes();
            json!({
                "method": method,
                "uri": uri,
                "headers": headers,
                "body": String::from_utf8_lossy(&sent),
            })
        }
    };
    Response::builder()
        .header("content-type", "application/json")
        .body(body(document.to_string()))
        .unwrap()
}

struct Cluster {
    server: Server,
    extension: Extension,
    pki: Pki,
}

impl Cluster {
    /// The APIService exists, but not its Service.
    async fn start() -> Self {
        let pki = Pki::new().unwrap();
        let identity = Arc::clone(
            &pki.client_tls("front-proxy-client", None)
                .unwrap()
                .client_auth_cert_resolver,
        );
        let server = Server::start_with_proxy(identity).await;
        let extension = Extension::start("wardle.default.svc", Some(&pki.ca), answer).await;
        let service = json!({
            "metadata": {"name": "v1alpha1.wardle.example.com"},
            "spec": {
                "group": "wardle.example.com",
                "version": "v1alpha1",
                "groupPriorityMinimum": 2000,
                "versionPriority": 200,
                "service": {"namespace": "default", "name": "wardle"},
                "caBundle": STANDARD.encode(&extension.ca_bundle),
            },
        });
        server.create(SERVICES, &service).await;
        Self {
            server,
            extension,
            pki,
        }
    }

    /// Waits until the condition `Available` has a reason, and returns it.
    async fn until(&self, reason: &str) -> Value {
        let path = format!("{SERVICES}/v1alpha1.wardle.example.com");
        let object = until(&self.server, &path, |object| {
            object["status"]["conditions"][0]["reason"] == reason
        })
        .await;
        object["status"]["conditions"][0].clone()
    }

    async fn available() -> Self {
        let cluster = Self::start().await;
        cluster.extension.serve(&cluster.server, "wardle").await;
        let condition = cluster.until("Passed").await;
        assert_eq!(
            (&condition["status"], &condition["message"]),
            (&json!("True"), &json!("all checks passed"))
        );
        cluster
    }
}

#[tokio::test]
async fn the_condition_says_why_a_server_is_not_available() {
    let cluster = Cluster::start().await;
    let condition = cluster.until("ServiceNotFound").await;
    assert_eq!(
        condition["message"],
        "service/wardle in \"default\" is not present"
    );
    let (code, text) = cluster.server.raw("GET", FLUNDERS, &[], "").await;
    assert_eq!((code, text.as_str()), (503, "service unavailable\n"));
    cluster.extension.serve(&cluster.server, "wardle").await;
    cluster.until("Passed").await;
    let Cluster {
        server,
        extension,
        pki,
    } = cluster;
    drop(extension);
    // Another server has taken the address, but nobody trusts it.
    let foreign = Extension::start("wardle.default.svc", None, answer).await;
    foreign.serve(&server, "wardle").await;
    let cluster = Cluster {
        server,
        extension: foreign,
        pki,
    };
    let condition = cluster.until("FailedDiscoveryCheck").await;
    let url = "https://wardle.default.svc:443/apis/wardle.example.com/v1alpha1";
    let expected = format!(
        "failing or missing response from {url}: Get \"{url}\": tls: failed to verify certificate: x509: certificate \
         signed by unknown authority"
    );
    assert_eq!(condition["message"], expected);
}

/// `[sig-api-machinery] Aggregator Should be able to support the 1.17 Sample API Server using the
/// current Aggregator`
#[tokio::test]
async fn requests_are_authorized_and_forwarded_with_their_user() {
    let cluster = Cluster::available().await;
    let headers = [
        ("x-remote-user", "root"),
        ("authorization", "Bearer x"),
        ("content-type", "text/x"),
        ("x-own", "1"),
    ];
    let (code, got) = cluster
        .server
        .raw("POST", &format!("{FLUNDERS}?a=b%20c"), &headers, "sent")
        .await;
    let got: Value = serde_json::from_str(&got).unwrap();
    assert_eq!(
        (code, &got["method"], &got["body"]),
        (200, &json!("POST"), &json!("sent"))
    );
    assert_eq!(got["uri"], format!("{FLUNDERS}?a=b%20c"));
    assert_eq!(got["headers"]["x-remote-user"], json!(["system:kube-test"]));
    assert_eq!(
        got["headers"]["x-remote-group"],
        json!(["system:masters", "system:authenticated"])
    );
    assert_eq!(
        (&got["headers"]["authorization"], &got["headers"]["x-own"]),
        (&Value::Null, &json!(["1"]))
    );

    let other = cluster.server.api.client("jo", &[]);
    let request = Request::get(FLUNDERS)
        .body(kube::client::Body::empty())
        .unwrap();
    let answer = other.send(request).await.unwrap();
    assert_eq!(answer.status(), 403);
    let status: Value =
        serde_json::from_slice(&answer.into_body().collect_bytes().await.unwrap()).unwrap();
    let expected = "flunders.wardle.example.com is forbidden: User \"jo\" cannot list resource \"flunders\" in API group \
                    \"wardle.example.com\" in the namespace \"default\"";
    assert_eq!(message(&status), expected);
}

#[tokio::test]
async fn discovery_and_openapi_include_other_servers() {
    let cluster = Cluster::available().await;
    let get = async |path: &str| cluster.server.json("GET", path, &Value::Null).await.1;
    let groups = get("/apis").await;
    let named = |group: &&Value| group["name"] == "wardle.example.com";
    let group = groups["groups"]
        .as_array()
        .unwrap()
        .iter()
        .find(named)
        .unwrap()
        .clone();
    assert_eq!(
        group["preferredVersion"]["groupVersion"],
        "wardle.example.com/v1alpha1"
    );
    assert_eq!(
        get("/apis/wardle.example.com").await["versions"],
        group["versions"]
    );
    assert_eq!(get(ROOT).await["resources"][0]["name"], "flunders");
    let accept = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";
    let aggregated = async || {
        let (_, text) = cluster
            .server
            .raw("GET", "/apis", &[("accept", accept)], "")
            .await;
        let list: Value = serde_json::from_str(&text).unwrap();
        let items = list["items"].as_array().unwrap();
        items
            .iter()
            .find(|item| item["metadata"]["name"] == "wardle.example.com")
            .unwrap()["versions"][0]
            .clone()
    };
    let version = aggregated().await;
    assert_eq!(
        (&version["freshness"], &version["resources"][0]["resource"]),
        (&json!("Current"), &json!("flunders"))
    );
    let index = get("/openapi/v3").await;
    let url = &index["paths"]["apis/wardle.example.com/v1alpha1"]["serverRelativeURL"];
    assert_eq!(
        get(url.as_str().unwrap()).await["uri"],
        "/openapi/v3/apis/wardle.example.com/v1alpha1?hash=A"
    );

    assert_eq!(
        cluster
            .server
            .code("DELETE", "/api/v1/namespaces/default/services/wardle")
            .await,
        200
    );
    cluster.until("ServiceNotFound").await;
    assert_eq!(
        aggregated().await,
        json!({"version": "v1alpha1", "freshness": "Stale"})
    );
}

#[tokio::test]
async fn watches_and_upgrades_are_passed_on() {
    let cluster = Cluster::available().await;
    let request = Request::get(format!("{FLUNDERS}?watch=true"))
        .body(kube::client::Body::empty())
        .unwrap();
    let mut lines = cluster
        .server
        .client()
        .send(request)
        .await
        .unwrap()
        .into_body()
        .into_data_stream();
    let mut text = String::new();
    while text != "one\ntwo\n" {
        let chunk = tokio::time::timeout(SOON, lines.next())
            .await
            .unwrap()
            .unwrap()
            .unwrap();
        text.push_str(std::str::from_utf8(&chunk).unwrap());
    }

    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let address = listener.local_addr().unwrap();
    let stop = CancellationToken::new();
    tokio::spawn({
        let api = cluster.server.api.clone();
        let tls = cluster.pki.server_tls().unwrap();
        let stop = stop.clone();
        async move { api.serve(listener, tls, stop).await.unwrap() }
    });
    let root = cluster
        .pki
        .client_tls("root", Some("system:masters"))
        .unwrap();
    let stream = TcpStream::connect(address).await.unwrap();
    let name = ServerName::try_from("localhost").unwrap();
    let mut stream = TlsConnector::from(Arc::new(root))
        .connect(name, stream)
        .await
        .unwrap();
    let head = format!(
        "GET {FLUNDERS}/a/connect HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: echo\r\n\r\n"
    );
    stream.write_all(head.as_bytes()).await.unwrap();
    let mut answer = Vec::new();
    while !answer.ends_with(b"\r\n\r\n") {
        answer.push(stream.read_u8().await.unwrap());
    }
    assert!(
        answer.starts_with(b"HTTP/1.1 101"),
        "{}",
        String::from_utf8_lossy(&answer)
    );
    stream.write_all(b"hello").await.unwrap();
    let mut echo = [0; 5];
    stream.read_exact(&mut echo).await.unwrap();
    assert_eq!(&echo, b"hello");
    stop.cancel();
}
