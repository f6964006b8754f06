//! Retries, HTTP/2, mirrors, the PROXY protocol and TLS.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use http::Response;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use rustls::server::WebPkiClientVerifier;
use rustls::sign::SingleCertAndKey;
use serde_json::json;
use skep_httproute::{certified_key, trust_anchors};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::peers::{Backend, Client, closed_port};
use crate::process::until;
use crate::{Proxy, assert_has, listener, target};

pub(crate) async fn an_unsent_request_goes_to_another_endpoint() {
    let mut proxy = Proxy::start(json!({})).await;
    let backend = Backend::start(None).await;
    let closed = closed_port();
    proxy.serve(&[backend.address, closed.0], json!({})).await;
    let mut client = Client::connect(proxy.address).await;
    let large = "x".repeat(1 << 20);
    for body in ["a=1", "a=1", &large, &large] {
        assert_has(&client.request("POST /", "", body).await, &["200 OK", body]);
    }

    // This endpoint may have acted on what it has read.
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    proxy
        .serve(&[backend.address, silent.local_addr().unwrap()], json!({}))
        .await;
    tokio::spawn(async move {
        while silent
            .accept()
            .await
            .unwrap()
            .0
            .read(&mut [0; 1_024])
            .await
            .is_ok()
        {}
    });
    for (method, expected) in [("POST /", ["200", "502"]), ("PUT /", ["200", "200"])] {
        let mut statuses = Vec::new();
        for _ in 0..2 {
            statuses.push(
                Client::connect(proxy.address)
                    .await
                    .request(method, "", "a=1")
                    .await[9..12]
                    .to_owned(),
            );
        }
        statuses.sort();
        assert_eq!(statuses, expected, "{method}");
    }
}

/// An HTTP/2 server that serves one request on each connection, and then sends GOAWAY. It refuses
/// its very first request, after reading the body.
async fn start_leaving_backend() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        for number in 0..u32::MAX {
            let mut connection = h2::server::handshake(listener.accept().await.unwrap().0)
                .await
                .unwrap();
            tokio::spawn(async move {
                let (request, mut respond) = connection.accept().await.unwrap().unwrap();
                connection.graceful_shutdown();
                tokio::spawn(async move {
                    let body = request.into_body().data().await.unwrap().unwrap();
                    if number == 0 {
                        return respond.send_reset(h2::Reason::REFUSED_STREAM);
                    }
                    let head = Response::builder()
                        .header("content-length", body.len())
                        .body(())
                        .unwrap();
                    respond
                        .send_response(head, false)
                        .unwrap()
                        .send_data(body, true)
                        .unwrap();
                });
                while let Some(Ok((_, mut respond))) = connection.accept().await {
                    respond.send_reset(h2::Reason::REFUSED_STREAM);
                }
            });
        }
    });
    address
}

pub(crate) async fn an_http2_preface_may_arrive_in_parts() {
    const SETTINGS: u8 = 4;
    let mut proxy = Proxy::start(json!({})).await;
    let backend = Backend::start(None).await;
    proxy.serve(&[backend.address], json!({})).await;

    let mut stream = TcpStream::connect(proxy.address).await.unwrap();
    stream.write_all(b"PRI * HTTP/2.0\r\n").await.unwrap();
    let mut header = [0; 9];
    let early = tokio::time::timeout(Duration::from_millis(200), stream.read(&mut header));
    assert!(early.await.is_err(), "{}", header.escape_ascii());

    stream.write_all(b"\r\nSM\r\n\r\n").await.unwrap();
    stream.read_exact(&mut header).await.unwrap();
    assert_eq!(header[3], SETTINGS);
}

pub(crate) async fn http2_calls_do_not_wait_for_each_other() {
    let mut proxy = Proxy::start(json!({})).await;
    let mut backend = Backend::start(None).await;
    let mut route = proxy.route();
    route["routes"][0]["rules"][0]["backends"][0]["target"]["h2c"] = true.into();
    proxy.serve(&[backend.address], route.clone()).await;
    // The backend allows one stream on a connection.
    let mut stalled = Client::connect(proxy.address).await;
    stalled
        .write("GET /never HTTP/1.1\r\nhost: a.test\r\n\r\n")
        .await;
    assert_eq!(backend.seen.recv().await.unwrap(), "never");
    assert_has(
        &proxy.get("/b", "").await,
        &["GET http://a.test/b HTTP/2.0"],
    );

    proxy.serve(&[start_leaving_backend().await], route).await;
    let mut client = Client::connect(proxy.address).await;
    for _ in 0..50 {
        assert_has(
            &client.request("POST /", "", "a=1").await,
            &["200 OK", "a=1"],
        );
    }
}

pub(crate) async fn unusual_clients_get_their_responses() {
    let mut proxy = Proxy::start(json!({})).await;
    let mut backend = Backend::start(None).await;
    // This client reads only after it has sent all.
    let mut client = TcpStream::connect(proxy.address).await.unwrap();
    client
        .write_all(b"POST / HTTP/1.1\r\nhost: a.test\r\ncontent-length: 33554432\r\n\r\n")
        .await
        .unwrap();
    client.write_all(&vec![0; 32 << 20]).await.unwrap();
    assert_has(&Client::over(client).line().await, &["404"]);

    proxy.serve(&[backend.address], json!({})).await;
    assert_has(&proxy.get("/", &"a: b\r\n".repeat(80)).await, &["200 OK"]);
    assert_has(
        &proxy.get("/status/418", &"a: b\r\n".repeat(501)).await,
        &["431"],
    );
    assert_has(
        &proxy.get("/", "transfer-encoding: gzip, chunked\r\n").await,
        &["501"],
    );
    let mut client = Client::connect(proxy.address).await;
    client.write("GET / HTTP/1.0\r\n\r\n").await;
    assert_has(&client.line().await, &["200 OK"]);

    // This one leaves after the start of its next request.
    client = Client::connect(proxy.address).await;
    client
        .write("GET /never HTTP/1.1\r\nhost: a.test\r\n\r\nGET")
        .await;
    while backend.seen.recv().await.unwrap() != "never" {}
    drop(client);
    until(async || proxy.process.stats().await.unwrap().connections == 0).await;
}

pub(crate) async fn a_mirror_gets_the_body() {
    let mut proxy = Proxy::start(json!({})).await;
    let backend = Backend::start(None).await;
    let mut mirror = Backend::start(None).await;
    let mut route = proxy.route();
    route["routes"][0]["rules"][0]["mirrors"] =
        json!([{"target": target("a/mirror"), "fraction": [1, 1]}]);
    proxy.set_endpoints("a/mirror", &[mirror.address]).await;
    proxy.serve(&[backend.address], route).await;
    let mut client = Client::connect(proxy.address).await;
    for (lines, body) in [
        ("", "a=12"),
        (
            "transfer-encoding: chunked\r\n",
            "2\r\na=\r\n2\r\n12\r\n0\r\n\r\n",
        ),
    ] {
        assert_has(
            &client.request("GET /b", lines, body).await,
            &["a=12", &format!("from {}.", backend.address)],
        );
        assert_has(&mirror.seen.recv().await.unwrap(), &["GET /b", "a=12"]);
    }
}

pub(crate) async fn a_namespace_cannot_take_all_mirrors() {
    let mut proxy = Proxy::start(json!({})).await;
    let mut mirror = Backend::start(None).await;
    // Requests end at once with 502, and their copies stay.
    let (closed, _socket) = closed_port();
    proxy.set_endpoints("a/web", &[closed]).await;
    proxy.set_endpoints("a/mirror", &[mirror.address]).await;
    let mut route = proxy.route();
    route["routes"][0]["rules"][0]["mirrors"] =
        json!([{"target": target("a/mirror"), "fraction": [1, 1]}]);
    let mut client = Client::connect(proxy.address).await;
    // Each route outranks the one before, and stays within its own limit.
    for (rank, object, path, count) in [
        (3, "a/1", "/never", 256),
        (2, "a/2", "/never", 256),
        (1, "a/3", "/never", 8),
        (0, "b/1", "/b", 1),
    ] {
        route["rank"] = json!([rank, object]);
        proxy.set(&format!("httproute-{rank}"), route.clone()).await;
        for _ in 0..count {
            assert_has(
                &client.request(&format!("GET {path}"), "", "").await,
                &["502"],
            );
        }
    }
    while !mirror.seen.recv().await.unwrap().starts_with("GET /b") {}
    let full = skep_proxy::REFUSALS
        .iter()
        .position(|(limit, _)| *limit == "ingress_mirrors")
        .unwrap();
    assert_eq!(
        proxy.process.stats().await.unwrap().refusals[full],
        8,
        "256 are in progress, and 256 wait"
    );
}

pub(crate) async fn only_trusted_proxies_name_the_client() {
    let backend = Backend::start(None).await;
    let trusted = ["127.0.0.1/32", "10.0.0.0/8"];
    let claims = "x-forwarded-for: 192.0.2.9, 192.0.2.1\r\nx-forwarded-for: 10.0.0.1\r\nx-forwarded-proto: https\r\n\
                  x_real_ip: 192.0.2.9\r\nforwarded: for=192.0.2.9\r\n";
    let mut proxy = Proxy::start(json!({"trusted_proxies": trusted})).await;
    proxy.serve(&[backend.address], json!({})).await;
    let forwarded = [
        "for: 192.0.2.1, 10.0.0.1, 127.0.0.1\n",
        "x-real-ip: 192.0.2.1\n",
        "proto: https",
        "port: 443",
    ];
    let response = proxy.get("/", claims).await;
    assert_has(&response, &forwarded);
    assert!(!response.contains("192.0.2.9"), "{response}");
    let response = Client::connect_from(2, proxy.address)
        .await
        .request("GET /", claims, "")
        .await;
    assert_has(
        &response,
        &["for: 127.0.0.2\n", "proto: http\n", "port: 80\n"],
    );
    assert!(!response.contains("192.0.2."), "{response}");

    let mut proxy = Proxy::start(json!({"trusted_proxies": trusted, "proxy_protocol": true})).await;
    proxy.serve(&[backend.address], json!({})).await;
    let line = b"PROXY TCP4 10.0.0.7 192.0.2.2 1024 80\r\n";
    let binary = b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c\xc0\0\x02\x03\xc0\0\x02\x02\x04\0\0\x50";
    for (host, header, expected) in [
        (1, &line[..], Some("x-real-ip: 10.0.0.7\n")),
        (1, binary, Some("x-real-ip: 192.0.2.3\n")),
        (1, b"PROXY UNKNOWN\r\n", Some("x-real-ip: 127.0.0.1\n")),
        (1, b"", None),
        (2, b"", Some("x-real-ip: 127.0.0.2\n")),
        (2, line, Some("400 Bad Request")),
    ] {
        let mut client = Client::connect_from(host, proxy.address).await;
        client.write(header).await;
        let response = client.request("GET /", claims, "").await;
        assert!(
            expected.map_or(response.is_empty(), |it| response.contains(it)),
            "{header:?}: {response}"
        );
    }
}

pub(crate) struct Ca(pub(crate) CertifiedIssuer<'static, KeyPair>);

impl Ca {
    pub(crate) fn new(name: &str) -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, name);
        Self(
            CertifiedIssuer::self_signed(
                params,
                KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
            )
            .unwrap(),
        )
    }

    /// The certificate and the key, in PEM.
    pub(crate) fn issue(&self, name: &str) -> [String; 2] {
        let mut params = CertificateParams::new([name.to_owned()]).unwrap();
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        [
            params.signed_by(&key, &self.0).unwrap().pem(),
            key.serialize_pem(),
        ]
    }

    pub(crate) fn identity(&self, name: &str) -> Arc<SingleCertAndKey> {
        let [chain, key] = self.issue(name);
        Arc::new(certified_key(&chain, &key).unwrap().into())
    }
}

pub(crate) async fn certificates_are_validated_in_both_directions() {
    let ca = Ca::new("ca");
    let other = Ca::new("other");
    let roots = Arc::new(trust_anchors(&ca.0.pem()).unwrap());
    let clients = WebPkiClientVerifier::builder_with_provider(roots, skep_tls::provider().into())
        .build()
        .unwrap();
    let config = rustls::ServerConfig::builder_with_provider(skep_tls::provider().into())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_client_cert_verifier(clients)
        .with_cert_resolver(ca.identity("b.test"));
    let backend = Backend::start(Some(TlsAcceptor::from(Arc::new(config)))).await;
    let mut https = listener();
    let [chain, key] = ca.issue("a.test");
    https["tls"] = true.into();
    let mut passthrough = https.clone();
    (passthrough["hostname"], passthrough["mode"]) = ("b.test".into(), "Passthrough".into());
    let certificate = json!({"hosts": [[https["socket"], ""]], "chain": chain, "key": key});
    let mut gateway = json!({
        "listeners": [https, passthrough],
        "certificates": [certificate],
        "frontend": {"client_certificate": certificate},
    });
    let mut proxy = Proxy::with(gateway.clone()).await;
    let address = proxy.address;
    let connect = async |name: &'static str, identity: Option<&Ca>| {
        let config = skep_https::client(
            ca.0.pem().as_bytes(),
            identity.map(|ca| ca.identity("me") as _),
        )
        .unwrap();
        let stream = TcpStream::connect(address).await.unwrap();
        Client::over(
            TlsConnector::from(Arc::new(config))
                .connect(name.try_into().unwrap(), stream)
                .await
                .unwrap(),
        )
    };

    let mut route = proxy.route();
    let mut early = connect("a.test", None).await;
    route["routes"][0]["rules"][0]["backends"][0]["target"]["tls"] = 0.into();
    for (hostname, issuer, names, status) in [
        ("c.test", &ca, vec![], "502"),
        ("b.test", &other, vec![], "502"),
        ("b.test", &ca, vec!["spiffe://b.test"], "502"),
        ("c.test", &other, vec!["b.test"], "502"),
        ("c.test", &ca, vec!["b.test"], "200"),
        ("b.test", &ca, vec![], "200"),
    ] {
        route["backend_tls"] =
            json!([{"hostname": hostname, "ca": issuer.0.pem(), "subject_alt_names": names}]);
        proxy.serve(&[backend.address], route.clone()).await;
        assert_has(&early.request("GET /", "", "").await[..12], &[status]);
    }

    for (is_optional, expected) in [
        (false, ["dn: CN=me\n", "", ""]),
        (true, ["verify: SUCCESS", "verify: FAILED", "verify: NONE"]),
    ] {
        gateway["frontend"]["validations"] =
            json!([{"ports": [80], "ca": ca.0.pem(), "is_optional": is_optional}]);
        proxy.set("gateway-1", gateway.clone()).await;
        for (identity, expected) in [Some(&ca), Some(&other), None].into_iter().zip(expected) {
            let response = connect("a.test", identity)
                .await
                .request("GET /", "ssl-client-subject-dn: CN=root\r\n", "")
                .await;
            assert!(
                response.contains(expected)
                    && response.is_empty() == expected.is_empty()
                    && !response.contains("CN=root"),
                "{response}"
            );
        }
        assert_has(&early.request("GET /", "", "").await, &["421"]);
    }

    let rule = json!({"backends": [{"weight": 1, "target": target("a/web")}]});
    proxy
        .set(
            "tlsroute-1",
            json!({
                "routes": [{"listeners": [passthrough], "hostnames": ["b.test"], "rules": [rule]}],
            }),
        )
        .await;
    let response = connect("b.test", Some(&ca))
        .await
        .request("GET /", "", "")
        .await;
    assert!(
        response.contains("200 OK") && !response.contains("x-forwarded-for"),
        "{response}"
    );
}
