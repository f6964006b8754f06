use std::convert::Infallible;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicUsize, Ordering};

use hyper::service::service_fn;
use rustls_pki_types::PrivatePkcs8KeyDer;
use serde_json::{Value, json};
use skep_raft::Store;
use skep_registry::Registry;
use skep_store::{Op, Storage, Txn};
use tokio::net::TcpListener;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::*;

/// A server that answers each document with itself and the request's path, and fails at `/fail`.
struct Webhook {
    address: SocketAddr,
    ca_bundle: Vec<u8>,
    connections: Arc<AtomicUsize>,
    _stop: DropGuard,
}

impl Webhook {
    /// `is_ca` makes a certificate that is its own CA, as `openssl req -x509` does.
    async fn start(name: &str, is_ca: bool) -> Self {
        let mut params = rcgen::CertificateParams::new([name.to_owned()]).unwrap();
        if is_ca {
            params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        }
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let certificate = params.self_signed(&key).unwrap();
        let provider = Arc::new(skep_tls::provider());
        let tls = rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap();
        let key = PrivatePkcs8KeyDer::from(key.serialize_der());
        let tls = tls
            .with_no_client_auth()
            .with_single_cert(vec![certificate.der().clone()], key.into())
            .unwrap();
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let address = listener.local_addr().unwrap();
        let stop = CancellationToken::new();
        let connections = Arc::default();
        let stopped = stop.clone();
        let count = Arc::<AtomicUsize>::clone(&connections);
        tokio::spawn(async move {
            let limits = skep_https::Limits::default();
            skep_https::serve(listener, tls, limits, stopped, move |_| {
                count.fetch_add(1, Ordering::Relaxed);
                service_fn(answer)
            })
            .await;
        });
        Self {
            address,
            ca_bundle: certificate.pem().into_bytes(),
            connections,
            _stop: stop.drop_guard(),
        }
    }

    fn at(&self, path: &str) -> ExtensionServer {
        let url = format!("https://localhost:{}{path}", self.address.port());
        ExtensionServer {
            address: Address::Url(url),
            trust: Trust::Bundle(self.ca_bundle.clone()),
        }
    }
}

async fn answer(request: Request<Incoming>) -> Result<Response<Body>, Infallible> {
    let path = request.uri().to_string();
    let host = request
        .headers()
        .get("host")
        .map(|host| host.to_str().unwrap().to_owned());
    let body = request.into_body().collect().await.unwrap().to_bytes();
    let (code, answer) = match path.as_str() {
        path if path.starts_with("/fail") => (500, "broken".to_owned()),
        path if path.starts_with("/text") => (200, "text".to_owned()),
        path if path.starts_with("/hang") => std::future::pending().await,
        _ => {
            let sent: Value = serde_json::from_slice(&body).unwrap();
            (
                200,
                json!({"sent": sent, "path": path, "host": host}).to_string(),
            )
        }
    };
    Ok(Response::builder()
        .status(code)
        .body(response::full(answer))
        .unwrap())
}

/// A cache that follows a store of its own.
async fn cache() -> (Arc<Cache>, Store, tempfile::TempDir, DropGuard) {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(skep_raft::Options::new(dir.path(), 1))
        .await
        .unwrap();
    let cache = Arc::new(Cache::new(
        Arc::new(Registry::builtin()),
        Vec::new(),
        Default::default(),
    ));
    let stop = CancellationToken::new();
    crate::cache::reflector::start(Arc::clone(&cache), (0, store.clone().into()), stop.clone())
        .await
        .unwrap();
    (cache, store, dir, stop.drop_guard())
}

async fn post(clients: &ExtensionClients, server: &ExtensionServer) -> Result<Value, String> {
    let answer = clients
        .post(server, &json!({"a": 1}), Duration::from_secs(20))
        .await;
    answer.map_err(|error| error.to_string())
}

#[tokio::test]
async fn a_server_is_called_at_its_url() {
    let (cache, ..) = cache().await;
    let clients = ExtensionClients::new(&cache, None);
    for is_ca in [false, true] {
        let webhook = Webhook::start("localhost", is_ca).await;
        for _ in 0..3 {
            let answer = post(&clients, &webhook.at("/x?a=b")).await.unwrap();
            assert_eq!(
                (&answer["sent"], &answer["path"]),
                (&json!({"a": 1}), &json!("/x?a=b&timeout=20s"))
            );
        }
        assert_eq!(
            webhook.connections.load(Ordering::Relaxed),
            1,
            "the connection is kept"
        );
    }
}

#[tokio::test]
async fn errors_are_upstreams() {
    let (cache, ..) = cache().await;
    let clients = ExtensionClients::new(&cache, None);
    let webhook = Webhook::start("localhost", false).await;
    let error = post(&clients, &webhook.at("/fail")).await.unwrap_err();
    assert_eq!(
        error,
        "an error on the server (\"broken\") has prevented the request from succeeding"
    );
    let error = post(&clients, &webhook.at("/text")).await.unwrap_err();
    assert!(error.starts_with("failed to decode response: "), "{error}");
    let hang = webhook.at("/hang");
    let error = clients
        .post::<Value>(&hang, &json!({}), Duration::from_secs(1))
        .await
        .unwrap_err()
        .to_string();
    assert!(
        error.ends_with("/hang?timeout=1s\": context deadline exceeded"),
        "{error}"
    );

    let other = Webhook::start("localhost", false).await;
    let foreign = ExtensionServer {
        trust: Trust::Bundle(other.ca_bundle.clone()),
        ..webhook.at("/")
    };
    let error = post(&clients, &foreign).await.unwrap_err();
    assert!(
        error.ends_with(
            "tls: failed to verify certificate: x509: certificate signed by unknown authority"
        ),
        "{error}"
    );
    let any = ExtensionServer {
        trust: Trust::Any,
        ..foreign
    };
    post(&clients, &any).await.unwrap();
    let named = Webhook::start("other.example", true).await;
    let error = post(&clients, &named.at("/")).await.unwrap_err();
    assert!(
        error.ends_with("x509: certificate is valid for other.example, not localhost"),
        "{error}"
    );

    let closed = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))
        .await
        .unwrap()
        .local_addr()
        .unwrap();
    let nobody = ExtensionServer {
        address: Address::Url(format!("https://{closed}/x")),
        trust: Trust::Any,
    };
    let error = post(&clients, &nobody).await.unwrap_err();
    let expected = format!(
        "Post \"https://{closed}/x?timeout=20s\": dial tcp {closed}: connect: connection refused"
    );
    assert_eq!(error, expected);
}

#[tokio::test]
async fn a_service_is_called_at_a_ready_endpoint() {
    let (cache, store, _dir, _stop) = cache().await;
    let clients = ExtensionClients::new(&cache, None);
    let webhook = Webhook::start("hook.default.svc", false).await;
    let address = Address::Service {
        namespace: "default".to_owned(),
        name: "hook".to_owned(),
        port: 443,
        path: "/convert".to_owned(),
    };
    let server = ExtensionServer {
        address,
        trust: Trust::Bundle(webhook.ca_bundle.clone()),
    };
    let url = "Post \"https://hook.default.svc:443/convert?timeout=20s\": ";
    assert_eq!(
        post(&clients, &server).await.unwrap_err(),
        format!("{url}service \"hook\" not found")
    );

    let put = async |key: &str, value: Value| {
        let op = Op::Put {
            key: format!("/registry/{key}").into(),
            value: value.to_string().into(),
            lease: 0,
        };
        let done = store
            .txn(Txn {
                success: vec![op],
                ..Txn::default()
            })
            .await
            .unwrap();
        cache.wait_for(0, done.revision).await.unwrap();
    };
    let meta = |name: &str| {
        json!({
            "resourceVersion": "",
            "name": name,
            "namespace": "default",
            "labels": {"kubernetes.io/service-name": "hook"},
        })
    };
    let service = json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": meta("hook"),
        "spec": {"ports": [{"port": 443, "name": "https"}]},
    });
    put("core/services/default/hook", service).await;
    let error = post(&clients, &server).await.unwrap_err();
    assert_eq!(
        error,
        format!("{url}no endpoints available for service \"hook\"")
    );
    let ready = json!({"addresses": ["127.0.0.1"], "conditions": {"ready": true}});
    let unready = json!({"addresses": ["192.0.2.1"], "conditions": {"ready": false}});
    let slice = json!({
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "metadata": meta("hook-1"),
        "addressType": "IPv4",
        "ports": [{"name": "https", "port": webhook.address.port()}],
        "endpoints": [unready, ready],
    });
    put("discovery.k8s.io/endpointslices/default/hook-1", slice).await;
    for _ in 0..4 {
        let answer = post(&clients, &server).await.unwrap();
        assert_eq!(answer["path"], "/convert?timeout=20s");
        assert_eq!(answer["host"], "hook.default.svc:443");
    }
    assert_eq!(webhook.connections.load(Ordering::Relaxed), 1);
}
