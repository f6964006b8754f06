//! Per-user limits, over real connections.

use std::convert::Infallible;
use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Full, StreamBody};
use hyper::body::Incoming;
use hyper::client::conn::http2::{SendRequest, handshake};
use hyper_util::rt::{TokioExecutor, TokioIo};
use serde_json::{Value, json};
use skep_apiserver::Body;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::harness::SOON;
use crate::listening::Listening;

const MAPS: &str = "/api/v1/namespaces/default/configmaps";

/// A server at which every authenticated user may do everything.
async fn start() -> Listening {
    let listening = Listening::start().await;
    let binding = json!({
        "metadata": {"name": "all"},
        "roleRef": {
            "apiGroup": "rbac.authorization.k8s.io",
            "kind": "ClusterRole",
            "name": "cluster-admin",
        },
        "subjects": [{"kind": "Group", "name": "system:authenticated"}],
    });
    let path = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings";
    assert_eq!(listening.server.json("POST", path, &binding).await.0, 201);
    assert_eq!(
        listening.server.code("GET", &format!("{path}/all")).await,
        200
    );
    listening
}

async fn tls(listening: &Listening, user: &str, protocol: &str) -> TlsStream<TcpStream> {
    let mut config = listening.pki.client_tls(user, None).unwrap();
    config.alpn_protocols = vec![protocol.into()];
    let stream = TcpStream::connect(listening.url.trim_start_matches("https://"))
        .await
        .unwrap();
    stream.set_nodelay(true).unwrap();
    TlsConnector::from(Arc::new(config))
        .connect("localhost".try_into().unwrap(), stream)
        .await
        .unwrap()
}

async fn connect(listening: &Listening, user: &str) -> SendRequest<Body> {
    let stream = TokioIo::new(tls(listening, user, "h2").await);
    let (sender, connection) = handshake(TokioExecutor::new(), stream).await.unwrap();
    tokio::spawn(connection);
    sender
}

fn request(method: &str, path: &str, body: &Value) -> Request<Body> {
    let text = if body.is_null() {
        String::new()
    } else {
        body.to_string()
    };
    let kind = if method == "PATCH" {
        "application/merge-patch+json"
    } else {
        "application/json"
    };
    let request = Request::builder()
        .method(method)
        .uri(format!("https://localhost{path}"))
        .header("content-type", kind);
    request
        .body(
            Full::new(Bytes::from(text))
                .map_err(|never| match never {})
                .boxed_unsync(),
        )
        .unwrap()
}

async fn text(response: Response<Incoming>) -> String {
    String::from_utf8(
        response
            .into_body()
            .collect()
            .await
            .unwrap()
            .to_bytes()
            .into(),
    )
    .unwrap()
}

/// The message of a 429.
async fn refusal(response: Response<Incoming>) -> String {
    assert_eq!(response.status(), StatusCode::TOO_MANY_REQUESTS);
    assert_eq!(response.headers()["retry-after"], "1");
    serde_json::from_str::<Value>(&text(response).await).unwrap()["message"]
        .as_str()
        .unwrap()
        .to_owned()
}

#[tokio::test]
async fn the_service_accounts_of_a_namespace_share_a_limit_of_watches() {
    let listening = start().await;
    let path = format!("{MAPS}?watch=true&resourceVersion=0");
    let mut socket = tls(&listening, "system:serviceaccount:shop:socket", "http/1.1").await;
    let upgrade = "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
                   Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==";
    socket
        .write_all(format!("GET {path} HTTP/1.1\r\nHost: a\r\n{upgrade}\r\n\r\n").as_bytes())
        .await
        .unwrap();
    let mut head = [0; 12];
    socket.read_exact(&mut head).await.unwrap();
    assert_eq!(&head, b"HTTP/1.1 101");
    let open = async |user: String, count: usize| {
        let mut sender = connect(&listening, &user).await;
        let mut watches = Vec::new();
        for _ in 0..count {
            watches.push(
                sender
                    .send_request(request("GET", &path, &Value::Null))
                    .await
                    .unwrap(),
            );
        }
        watches
    };
    // With the WebSocket, these are 10,000.
    let accounts =
        (0..99).map(|account| open(format!("system:serviceaccount:shop:a{account}"), 101));
    let current = futures::future::join_all(accounts).await;
    assert!(
        current
            .iter()
            .flatten()
            .all(|watch| watch.status() == StatusCode::OK)
    );

    let one = async |user: &str| open(user.to_owned(), 1).await.remove(0);
    let message = refusal(one("system:serviceaccount:shop:new").await).await;
    assert_eq!(
        message,
        "too many watches: the limit for the service accounts of namespace \"shop\" is 10000"
    );
    assert_eq!(
        one("system:serviceaccount:blog:a").await.status(),
        StatusCode::OK
    );
    drop(socket);
    let freed =
        async { while one("system:serviceaccount:shop:new").await.status() != StatusCode::OK {} };
    tokio::time::timeout(SOON, freed).await.unwrap();
}

#[tokio::test]
async fn bodies_that_never_arrive_cost_only_their_user() {
    let listening = start().await;
    let mut sender = connect(&listening, "mallory").await;
    let mut stalled = FuturesUnordered::new();
    // Each counts as 3 MiB and 32 KiB, so the last one is beyond 256 MiB.
    for _ in 0..85 {
        let never = futures::stream::pending::<Result<http_body::Frame<Bytes>, Infallible>>();
        let body = StreamBody::new(never)
            .map_err(|never| match never {})
            .boxed_unsync();
        stalled.push(sender.send_request(request("POST", MAPS, &Value::Null).map(|_| body)));
    }
    let message = refusal(stalled.next().await.unwrap().unwrap()).await;
    assert_eq!(
        message,
        "too many bytes in requests: the limit for user \"mallory\" is 268435456"
    );
    let create = request("POST", MAPS, &json!({"metadata": {"name": "a"}}));
    assert_eq!(
        connect(&listening, "jane")
            .await
            .send_request(create)
            .await
            .unwrap()
            .status(),
        StatusCode::CREATED
    );
    let (_, metrics) = listening.server.raw("GET", "/metrics", &[], "").await;
    assert!(
        metrics.contains(
            "skep_limit_refusals_total{limit=\"bytes_in_requests\",reason=\"account\"} 1"
        )
    );
}

#[tokio::test]
async fn large_requests_of_a_user_are_served_in_every_form() {
    let listening = start().await;
    let sender = connect(&listening, "jane").await;
    let send = |request| sender.clone().send_request(request);
    let watch = send(request("GET", &format!("{MAPS}?watch=true"), &Value::Null))
        .await
        .unwrap();
    // Together they are larger than the connection's window, and more than run at once.
    let data = json!({"large": "x".repeat(200_000), "lines": "a: []\n\n b\n\n"});
    let create = |i| {
        send(request(
            "POST",
            MAPS,
            &json!({"metadata": {"name": format!("m{i}")}, "data": data}),
        ))
    };
    let all = (0..12)
        .map(create)
        .map(async |created| text(created.await.unwrap()).await);
    assert!(
        futures::future::join_all(all)
            .await
            .iter()
            .all(|created| created.len() > 200_000)
    );
    let mut events = watch.into_body().into_data_stream();
    let mut lines = 0;
    while lines < 12 {
        let chunk = tokio::time::timeout(SOON, events.next())
            .await
            .unwrap()
            .unwrap()
            .unwrap();
        lines += chunk.iter().filter(|byte| **byte == b'\n').count();
    }
    drop(events);
    let patched = send(request(
        "PATCH",
        &format!("{MAPS}/m0"),
        &json!({"data": {"new": "1"}}),
    ))
    .await
    .unwrap();
    assert!(text(patched).await.contains("\"new\":\"1\""));

    let list = async |query: &str, accept: &str| {
        let mut request = request("GET", &format!("{MAPS}{query}"), &Value::Null);
        request
            .headers_mut()
            .insert("accept", accept.parse().unwrap());
        text(send(request).await.unwrap()).await
    };
    let plain: Value = serde_json::from_str(&list("", "application/json").await).unwrap();
    assert_eq!(plain["items"].as_array().unwrap().len(), 12);
    assert!(
        list("?pretty=true", "application/json").await
            == serde_json::to_string_pretty(&plain).unwrap()
    );
    assert!(serde_saphyr::from_str::<Value>(&list("", "application/yaml").await).unwrap() == plain);
}

#[tokio::test]
async fn a_large_policy_delays_the_next_one_of_its_author() {
    let listening = start().await;
    let is_delayed = async |user: &str, query: &str, len: u16| {
        let ports: Vec<_> = (1..=len).map(|port| json!({"port": port})).collect();
        let rule = json!({"from": vec![json!({"podSelector": {}}); len.into()], "ports": ports});
        let policy = json!({
            "metadata": {"generateName": "p"},
            "spec": {"podSelector": {}, "ingress": [rule]},
        });
        let path = format!("/apis/networking.k8s.io/v1/namespaces/default/networkpolicies{query}");
        let response = connect(&listening, user)
            .await
            .send_request(request("POST", &path, &policy))
            .await
            .unwrap();
        assert_eq!(response.status(), StatusCode::CREATED);
        response
            .headers()
            .get_all("warning")
            .iter()
            .any(|it| it.to_str().unwrap().contains("was delayed"))
    };
    assert!(!is_delayed("a", "?dryRun=All", 70).await);
    assert!(!is_delayed("a", "", 70).await);
    let next = tokio::join!(
        is_delayed("a", "", 1),
        is_delayed("a", "?dryRun=All", 1),
        is_delayed("b", "", 1)
    );
    assert_eq!(next, (true, false, false));
}

#[tokio::test]
async fn relabeling_beside_large_policies_delays_only_that_user_in_that_namespace() {
    let listening = start().await;
    let ports = Vec::from_iter((1..=320).map(|port| json!({"port": port})));
    let peers = vec![json!({"podSelector": {}}); 128];
    let spec = json!({"podSelector": {}, "ingress": [{"from": peers, "ports": ports}]});
    let policy = json!({"metadata": {"name": "large"}, "spec": spec});
    let path = "/apis/networking.k8s.io/v1/namespaces/default/networkpolicies";
    assert_eq!(listening.server.json("POST", path, &policy).await.0, 201);

    let is_delayed = async |user: &str, namespace: &str, label: &str| {
        let metadata = json!({"generateName": "p-", "labels": {"a": label}});
        let spec = json!({"containers": [{"name": "c", "image": "i"}]});
        let pod = json!({"metadata": metadata, "spec": spec});
        let path = format!("/api/v1/namespaces/{namespace}/pods");
        let mut sender = connect(&listening, user).await;
        let response = sender
            .send_request(request("POST", &path, &pod))
            .await
            .unwrap();
        assert_eq!(response.status(), StatusCode::CREATED);
        let mut warnings = response.headers().get_all("warning").iter();
        warnings.any(|it| it.to_str().unwrap().contains("was delayed"))
    };
    assert!(!is_delayed("a", "default", "1").await);
    let (same, other_user, elsewhere) = tokio::join!(
        is_delayed("a", "default", "2"),
        is_delayed("b", "default", "3"),
        is_delayed("a", "kube-public", "4"),
    );
    assert_eq!([same, other_user, elsewhere], [true, false, false]);
}
