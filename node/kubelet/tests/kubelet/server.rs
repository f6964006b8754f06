//! The kubelet API under a flood of connections.

use std::sync::Arc;

use rcgen::{CertificateParams, DnType, KeyPair};
use rustls::server::WebPkiClientVerifier;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use rustls_pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::Site;
use crate::api::Api;

/// Settings of the server, an administrator and a stranger. One certificate serves for all roles.
fn tls() -> (ServerConfig, [ClientConfig; 2]) {
    let mut params = CertificateParams::new(["localhost".to_owned()]).unwrap();
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    params
        .distinguished_name
        .push(DnType::OrganizationName, "system:masters");
    let chain = vec![params.self_signed(&key).unwrap().der().clone()];
    let key = PrivateKeyDer::from(PrivatePkcs8KeyDer::from(key.serialize_der()));
    let mut roots = RootCertStore::empty();
    roots.add(chain[0].clone()).unwrap();
    let roots = Arc::new(roots);
    let provider = Arc::new(skep_tls::provider());
    let verifier =
        WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider));
    let server = ServerConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions();
    let server = server
        .unwrap()
        .with_client_cert_verifier(verifier.allow_unauthenticated().build().unwrap());
    let server = server
        .with_single_cert(chain.clone(), key.clone_key())
        .unwrap();
    let client = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap();
    let client = client.with_root_certificates(roots);
    (
        server,
        [
            client.clone().with_client_auth_cert(chain, key).unwrap(),
            client.with_no_client_auth(),
        ],
    )
}

async fn healthz(port: u16, client: ClientConfig) -> String {
    let stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    let handshake =
        TlsConnector::from(Arc::new(client)).connect("localhost".try_into().unwrap(), stream);
    let mut stream = handshake.await.unwrap();
    stream
        .write_all(b"GET /healthz HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n")
        .await
        .unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    answer
}

#[tokio::test]
async fn unauthenticated_connections_do_not_keep_the_api_server_out() {
    let site = Site::start().await;
    let api = Api::new();
    let (server, [administrator, stranger]) = tls();
    let kubelet = site.kubelet_with(&api, |options| {
        (options.tls, options.kubelet_port) = (Some(server.into()), 0);
    });
    let port = |api: &Api| {
        api.get("nodes", "", "node")?["status"]["daemonEndpoints"]["kubeletEndpoint"]["Port"]
            .as_u64()
    };
    let port = u16::try_from(api.wait("the node's port", port).await).unwrap();
    let mut flood = Vec::new();
    for _ in 0..=2_048 {
        flood.push(TcpStream::connect(("127.0.0.1", port)).await.unwrap());
    }
    assert!(healthz(port, administrator).await.ends_with("\r\n\r\nok"));
    assert!(healthz(port, stranger).await.starts_with("HTTP/1.1 401"));
    let evicted = "skep_limit_refusals_total{limit=\"kubelet_connections\",reason=\"evicted\"}";
    assert!(
        skep_telemetry::Registry::global()
            .encode()
            .contains(evicted)
    );
    kubelet.stop().await;
    site.end().await;
}
