//! API clients: anonymous, with a bootstrap token, and with the node's certificate.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::{HeaderValue, Request, Uri, header};
use hyper_util::rt::TokioIo;
use kube::client::retry::RetryPolicy;
use kube::client::{Body, ConfigExt as _};
use kube::config::Kubeconfig;
use kube::{Client, Config};
use rustls_pki_types::ServerName;
use serde_json::{Value, json};
use skep_outbound::{Protocol, proxy_for};
use tokio_rustls::TlsConnector;
use tonic::transport::{Channel, Endpoint};
use tower::retry::Retry;
use tower::{BoxError, ServiceExt as _};

use crate::error::Error;
use crate::keypair::KeyPair;

/// The node's User-Agent. The API server uses the part before the slash as the field manager.
const AGENT: &str = concat!("kubelet/skep-", env!("CARGO_PKG_VERSION"));
/// The timeout of the TCP and TLS handshakes.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout of a direct connection if there is a proxy to fall back on.
const DIRECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The interval and the timeout of HTTP/2 pings.
const KEEP_ALIVE: Duration = Duration::from_secs(15);
/// The HTTP/2 window of a stream. The connection's is much larger, so that a watch that is not read
/// does not block other requests.
const WINDOW_BYTES: u32 = 1 << 20;

/// A client that does not verify the server's certificate. The caller must authenticate the
/// response.
pub(crate) fn unchecked(server: &str) -> Result<Client, Error> {
    client(
        json!({"server": server, "insecure-skip-tls-verify": true}),
        json!({}),
    )
}

/// A client that authenticates with a bootstrap token.
pub(crate) fn with_token(server: &str, ca_pem: &str, token: &str) -> Result<Client, Error> {
    client(checked(server, ca_pem), json!({"token": token}))
}

/// A client that authenticates with the node's certificate.
pub(crate) fn with_certificate(
    server: &str,
    ca_pem: &str,
    pair: &KeyPair,
) -> Result<Client, Error> {
    client(checked(server, ca_pem), certificate_user(pair))
}

/// One HTTP/2 connection for all requests of a node, which is opened on demand. kube's own client
/// has only HTTP/1.1, and would cost the server a connection for each watch.
pub(crate) async fn channel(server: &str, ca_pem: &str, pair: &KeyPair) -> Result<Channel, Error> {
    let config = config(checked(server, ca_pem), certificate_user(pair))?;
    let mut tls = config
        .rustls_client_config()
        .map_err(|error| malformed(&error))?;
    tls.alpn_protocols = vec![b"h2".to_vec()];
    let tls = TlsConnector::from(Arc::new(tls));
    let url = config.cluster_url;
    let host = url.host().unwrap_or_default();
    let port = url.port_u16().unwrap_or(443);
    // tonic would add its own TLS to an `https` endpoint.
    let endpoint =
        Endpoint::from_shared(format!("http://{host}:{port}")).and_then(|it| it.user_agent(AGENT));
    let host = host.trim_matches(['[', ']']).to_owned();
    let name = ServerName::try_from(host.clone()).map_err(|error| malformed(&error))?;
    let connector = tower::service_fn(move |_: Uri| {
        let host = host.clone();
        let name = name.clone();
        let tls = tls.clone();
        async move {
            let stream = connect(&host, port).await?;
            tls.connect(name, stream).await.map(TokioIo::new)
        }
    });
    let endpoint = endpoint
        .map_err(|error| malformed(&error))?
        .origin(url)
        .connect_timeout(CONNECT_TIMEOUT);
    let endpoint = endpoint
        .http2_keep_alive_interval(KEEP_ALIVE)
        .keep_alive_timeout(KEEP_ALIVE);
    let endpoint = endpoint
        .initial_stream_window_size(WINDOW_BYTES)
        .initial_connection_window_size(32 * WINDOW_BYTES);
    Ok(endpoint.connect_with_connector_lazy(connector))
}

/// Servers advertise addresses that pods reach directly. So for an address, the proxy is only a
/// fallback, and its outage does not disconnect the node.
async fn connect(host: &str, port: u16) -> std::io::Result<Box<dyn skep_outbound::Stream>> {
    let proxy = proxy_for(Protocol::Https, host, port);
    if proxy.is_some()
        && host.parse::<std::net::IpAddr>().is_ok()
        && let Ok(Ok(stream)) =
            tokio::time::timeout(DIRECT_TIMEOUT, skep_outbound::connect(None, host, port)).await
    {
        return Ok(stream);
    }
    skep_outbound::connect(proxy.as_ref(), host, port).await
}

/// A client on a channel that retries after 429, 503 and 504, as kube's own does.
pub(crate) fn on_channel(channel: Channel) -> Client {
    let service = channel.map_request(|request: Request<Body>| request.map(tonic::body::Body::new));
    Client::new(
        Retry::new(RetryPolicy::server_retry(), service.map_err(root_cause)),
        "default",
    )
}

/// tonic's own message is only "transport error".
pub(crate) fn root_cause(error: tonic::transport::Error) -> BoxError {
    let causes = std::iter::successors(Some(&error as &dyn std::error::Error), |error| {
        error.source()
    });
    causes
        .last()
        .map(ToString::to_string)
        .unwrap_or_default()
        .into()
}

fn certificate_user(pair: &KeyPair) -> Value {
    json!({
        "client-certificate-data": STANDARD.encode(&pair.chain_pem),
        "client-key-data": STANDARD.encode(&pair.key_pem),
    })
}

fn checked(server: &str, ca_pem: &str) -> Value {
    json!({"server": server, "certificate-authority-data": STANDARD.encode(ca_pem)})
}

fn client(cluster: Value, user: Value) -> Result<Client, Error> {
    skep_kubeconfig::client(config(cluster, user)?).map_err(|error| malformed(&error))
}

fn config(cluster: Value, user: Value) -> Result<Config, Error> {
    let config: Kubeconfig = skep_codec::from_value(json!({
        "clusters": [{"name": "cluster", "cluster": cluster}],
        "users": [{"name": "user", "user": user}],
        "contexts": [{"name": "context", "context": {"cluster": "cluster", "user": "user"}}],
        "current-context": "context",
    }))
    .map_err(|error| malformed(&error))?;
    let mut config = skep_kubeconfig::config(config).map_err(|error| malformed(&error))?;
    config
        .headers
        .push((header::USER_AGENT, HeaderValue::from_static(AGENT)));
    Ok(config)
}

fn malformed(error: &dyn std::fmt::Display) -> Error {
    Error::malformed("API client configuration", error)
}
