//! Extension servers in this process: webhooks and API servers.

use std::convert::Infallible;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::service::service_fn;
use rustls::RootCertStore;
use rustls::server::WebPkiClientVerifier;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use serde_json::{Value, json};
use skep_store::{Op, Storage, Txn};
use tokio::net::TcpListener;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::harness::Server;

pub(crate) type Body = UnsyncBoxBody<Bytes, Infallible>;

pub(crate) fn body(text: impl Into<Bytes>) -> Body {
    Full::new(text.into()).boxed_unsync()
}

/// An HTTPS server with a self-signed certificate.
pub(crate) struct Extension {
    pub(crate) address: SocketAddr,
    /// PEM.
    pub(crate) ca_bundle: String,
    _stop: DropGuard,
}

impl Extension {
    /// `client_ca` (PEM) makes a client certificate necessary.
    pub(crate) async fn start<F, A>(name: &str, client_ca: Option<&str>, answer: F) -> Self
    where
        F: Fn(Request<Incoming>) -> A + Clone + Send + 'static,
        A: Future<Output = Response<Body>> + Send + 'static,
    {
        let rcgen::CertifiedKey { cert, signing_key } =
            rcgen::generate_simple_self_signed([name.to_owned()]).unwrap();
        let provider = Arc::new(skep_tls::provider());
        let tls = rustls::ServerConfig::builder_with_provider(Arc::clone(&provider));
        let tls = tls.with_safe_default_protocol_versions().unwrap();
        let tls = match client_ca {
            None => tls.with_no_client_auth(),
            Some(pem) => {
                let mut roots = RootCertStore::empty();
                roots
                    .add(CertificateDer::from_pem_slice(pem.as_bytes()).unwrap())
                    .unwrap();
                let verifier =
                    WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider);
                tls.with_client_cert_verifier(verifier.build().unwrap())
            }
        };
        let key = PrivatePkcs8KeyDer::from(signing_key.serialize_der());
        let tls = tls
            .with_single_cert(vec![cert.der().clone()], key.into())
            .unwrap();
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let address = listener.local_addr().unwrap();
        let stop = CancellationToken::new();
        let stopped = stop.clone();
        tokio::spawn(async move {
            let service = move |_: Option<&CertificateDer<'_>>| {
                let answer = answer.clone();
                service_fn(move |request| {
                    let answer = answer(request);
                    async move { Ok::<_, Infallible>(answer.await) }
                })
            };
            skep_https::serve(
                listener,
                tls,
                skep_https::Limits::default(),
                stopped,
                service,
            )
            .await;
        });
        Self {
            address,
            ca_bundle: cert.pem(),
            _stop: stop.drop_guard(),
        }
    }

    /// Makes this server the only endpoint of a Service in the namespace `default`. The slice is
    /// written to the store, because validation refuses loopback addresses.
    pub(crate) async fn serve(&self, server: &Server, name: &str) {
        let service = json!({
            "metadata": {"name": name},
            "spec": {"ports": [{"port": 443, "name": "https"}]},
        });
        let (code, status) = server
            .json("POST", "/api/v1/namespaces/default/services", &service)
            .await;
        assert!(code == 201 || code == 409, "{status}");
        let slice = json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
            "metadata": {"resourceVersion": "", "name": name, "namespace": "default", "uid": name,
                "labels": {"kubernetes.io/service-name": name}},
            "addressType": "IPv4", "ports": [{"name": "https", "port": self.address.port()}],
            "endpoints": [{"addresses": ["127.0.0.1"], "conditions": {"ready": true}}]});
        put(
            server,
            &format!("discovery.k8s.io/endpointslices/default/{name}"),
            &slice,
        )
        .await;
    }
}

pub(crate) async fn put(server: &Server, key: &str, value: &Value) {
    let op = Op::Put {
        key: format!("/registry/{key}").into(),
        value: value.to_string().into(),
        lease: 0,
    };
    server
        .store
        .txn(Txn {
            success: vec![op],
            ..Txn::default()
        })
        .await
        .unwrap();
}
