//! Where the TLS of an Ingress ends, and responses that are cut off.

use std::sync::Arc;

use bytes::Bytes;
use http::Response;
use rustls::ClientConfig;
use serde_json::{Value, json};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::peers::{Backend, Client};
use crate::protocols::Ca;
use crate::{Proxy, assert_has, listener, policy, target};

impl Proxy {
    async fn for_ingresses() -> Self {
        let mut https = listener();
        https["tls"] = true.into();
        Self::with(json!({"listeners": [https], "frontend": {"has_self_signed": true}})).await
    }

    /// The response for `a.test`, on a connection for `name`. `None` if the handshake fails.
    async fn get_securely(&self, name: &'static str, ca: Option<&Ca>) -> Option<String> {
        let trusting = |ca: &Ca| {
            Arc::<ClientConfig>::new(skep_https::client(ca.0.pem().as_bytes(), None).unwrap())
        };
        let connector = TlsConnector::from(ca.map_or_else(skep_https::insecure_client, trusting));
        let stream = connector.connect(
            name.try_into().unwrap(),
            TcpStream::connect(self.address).await.unwrap(),
        );
        Some(
            Client::over(stream.await.ok()?)
                .request("GET /", "", "")
                .await,
        )
    }
}

fn certificates(host: &str, [chain, key]: [String; 2]) -> Value {
    json!([{"hosts": [[listener()["socket"], host]], "chain": chain, "key": key}])
}

pub(crate) async fn no_tenant_replaces_the_default_certificate_of_another() {
    let mut proxy = Proxy::for_ingresses().await;
    let [admin, own, other] = ["admin", "own", "other"].map(Ca::new);
    let part = |object: &str, host, pair| {
        json!({
            "rank": [1, object],
            "certificates": certificates(host, pair),
        })
    };
    proxy
        .set("ingress-1", part("a/1", "a.test", Default::default()))
        .await;
    assert!(
        proxy.get_securely("a.test", None).await.is_some(),
        "self-signed"
    );
    proxy
        .set("ingress-2", part("b/1", "*.test", other.issue("a.test")))
        .await;
    proxy
        .set("ingress-3", part("b/2", "", other.issue("b.example")))
        .await;
    assert!(
        proxy.get_securely("a.test", Some(&other)).await.is_some(),
        "the class names no default yet"
    );
    assert!(
        proxy
            .get_securely("b.example", Some(&other))
            .await
            .is_some()
    );

    proxy.gateway["certificates"] = certificates("", admin.issue("a.test"));
    proxy.set("gateway-1", proxy.gateway.clone()).await;
    assert!(proxy.get_securely("a.test", Some(&admin)).await.is_some());
    assert!(
        proxy
            .get_securely("b.example", Some(&other))
            .await
            .is_none()
    );
    proxy
        .set("ingress-4", part("a/2", "a.test", own.issue("a.test")))
        .await;
    assert!(proxy.get_securely("a.test", Some(&own)).await.is_some());

    proxy
        .set(
            "gateway-1",
            json!({"listeners": proxy.gateway["listeners"]}),
        )
        .await;
    proxy.set("ingress-3", Value::Null).await;
    assert!(
        proxy.get_securely("b.example", None).await.is_none(),
        "a Gateway has no default"
    );
}

pub(crate) async fn a_host_is_passed_through_for_its_source_ranges() {
    let mut proxy = Proxy::for_ingresses().await;
    let ca = Ca::new("ca");
    let config = rustls::ServerConfig::builder_with_provider(skep_tls::provider().into())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_cert_resolver(ca.identity("a.test"));
    let backend = Backend::start(Some(TlsAcceptor::from(Arc::new(config)))).await;
    let mut passing = proxy.gateway["listeners"][0].clone();
    passing["mode"] = "Passthrough".into();
    let route = json!({
        "listeners": [passing],
        "hostnames": ["a.test", "*.test", ""],
        "single_label": true,
        "rules": [{"backends": [{"weight": 1, "target": target("a/web")}]}],
    });
    for (annotation, is_served) in [
        (("allowlist-source-range", "127.0.0.1"), true),
        (("allowlist-source-range", "127.0.0.2"), false),
        (("denylist-source-range", "127.0.0.1"), false),
    ] {
        proxy
            .serve(
                &[backend.address],
                json!({"routes": [route], "policy": policy(&[annotation])}),
            )
            .await;
        let response = proxy.get_securely("a.test", Some(&ca)).await;
        assert_eq!(
            response.map(|it| it.contains("200 OK")),
            is_served.then_some(true),
            "{annotation:?}"
        );
    }
    assert_has(&proxy.get_securely("b.test", None).await.unwrap(), &["421"]);
}

pub(crate) async fn a_reset_response_is_complete_only_after_its_end() {
    let mut proxy = Proxy::start(json!({})).await;
    let backend = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut route = proxy.route();
    route["routes"][0]["rules"][0]["backends"][0]["target"]["h2c"] = true.into();
    proxy.serve(&[backend.local_addr().unwrap()], route).await;
    for is_whole in [false, true] {
        // The backend responds before the end of the request, which is what NO_ERROR is for.
        let mut client = Client::connect(proxy.address).await;
        client
            .write("POST / HTTP/1.1\r\nhost: a.test\r\ncontent-length: 2\r\n\r\na")
            .await;
        let mut connection = h2::server::handshake(backend.accept().await.unwrap().0)
            .await
            .unwrap();
        let (request, mut respond) = connection.accept().await.unwrap().unwrap();
        tokio::spawn(async move { connection.accept().await.is_some() });
        let mut body = respond.send_response(Response::new(()), false).unwrap();
        body.send_data(Bytes::from("start"), false).unwrap();
        while client.line().await != "start\r\n" {}
        match is_whole {
            true => body.send_data(Bytes::new(), true).unwrap(),
            false => body.send_reset(h2::Reason::NO_ERROR),
        }
        // This resets a stream whose response has ended.
        drop((request, respond, body));
        assert_eq!(client.line().await, if is_whole { "0\r\n" } else { "" });
    }
}
