//! API clients: anonymous, with a bootstrap token, and with the node's certificate.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::{HeaderValue, header};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Client, Config};
use serde_json::{Value, json};

use crate::error::Error;
use crate::keypair::KeyPair;

/// The node's User-Agent. The API server uses the part before the slash as the field manager.
const AGENT: &str = concat!("kubelet/skep-", env!("CARGO_PKG_VERSION"));

/// A client that does not verify the server's certificate. The caller must authenticate the
/// response.
pub(crate) async fn unchecked(server: &str) -> Result<Client, Error> {
    client(json!({"server": server, "insecure-skip-tls-verify": true}), json!({})).await
}

/// A client that authenticates with a bootstrap token.
pub(crate) async fn with_token(server: &str, ca_pem: &str, token: &str) -> Result<Client, Error> {
    client(checked(server, ca_pem), json!({"token": token})).await
}

/// A client that authenticates with the node's certificate.
pub(crate) async fn with_certificate(server: &str, ca_pem: &str, pair: &KeyPair) -> Result<Client, Error> {
    let user = json!({
        "client-certificate-data": STANDARD.encode(&pair.chain_pem),
        "client-key-data": STANDARD.encode(&pair.key_pem),
    });
    client(checked(server, ca_pem), user).await
}

fn checked(server: &str, ca_pem: &str) -> Value {
    json!({"server": server, "certificate-authority-data": STANDARD.encode(ca_pem)})
}

async fn client(cluster: Value, user: Value) -> Result<Client, Error> {
    let bad = |error: &dyn std::fmt::Display| Error::malformed("API client configuration", error);
    let config: Kubeconfig = serde_json::from_value(json!({
        "clusters": [{"name": "cluster", "cluster": cluster}],
        "users": [{"name": "user", "user": user}],
        "contexts": [{"name": "context", "context": {"cluster": "cluster", "user": "user"}}],
        "current-context": "context",
    }))
    .map_err(|error| bad(&error))?;
    let config = Config::from_custom_kubeconfig(config, &KubeConfigOptions::default()).await;
    let mut config = config.map_err(|error| bad(&error))?;
    config.headers.push((header::USER_AGENT, HeaderValue::from_static(AGENT)));
    Client::try_from(config).map_err(|error| bad(&error))
}
