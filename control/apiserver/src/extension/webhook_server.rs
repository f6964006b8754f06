//! Webhooks that are configured by a kubeconfig, in upstream's format.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rustls::client::ResolvesClientCert;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::cache::Cache;
use crate::extension::{Address, CallError, ExtensionClients, ExtensionServer, Trust};

/// The delays between the attempts of a review, as in upstream.
const RETRY_DELAYS_MS: [u64; 4] = [500, 750, 1125, 1688];

/// A server with its CA, and with the client certificate for it.
pub(crate) struct WebhookServer {
    clients: ExtensionClients,
    server: ExtensionServer,
}

/// The fields of a kubeconfig that webhooks have.
#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Kubeconfig {
    #[serde(default)]
    clusters: Vec<NamedCluster>,
    #[serde(default)]
    users: Vec<NamedUser>,
    #[serde(default)]
    contexts: Vec<NamedContext>,
    #[serde(default)]
    current_context: String,
}

#[derive(Deserialize)]
struct NamedCluster {
    name: String,
    cluster: Cluster,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Cluster {
    server: String,
    proxy_url: Option<String>,
    certificate_authority: Option<String>,
    certificate_authority_data: Option<String>,
    #[serde(default)]
    insecure_skip_tls_verify: bool,
}

#[derive(Deserialize)]
struct NamedContext {
    name: String,
    context: Context,
}

#[derive(Deserialize)]
struct Context {
    cluster: String,
    #[serde(default)]
    user: String,
}

#[derive(Deserialize)]
struct NamedUser {
    name: String,
    #[serde(default)]
    user: User,
}

/// Bearer tokens and passwords are not supported.
#[derive(Default, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
struct User {
    client_certificate: Option<String>,
    client_certificate_data: Option<String>,
    client_key: Option<String>,
    client_key_data: Option<String>,
}

impl WebhookServer {
    /// Reads a kubeconfig: the cluster of its current context is the webhook.
    ///
    /// # Errors
    /// The file is unreadable or invalid. The error names the field.
    pub(crate) fn open(kubeconfig: &Path, cache: &Arc<Cache>) -> Result<Self, String> {
        let text = std::fs::read_to_string(kubeconfig).map_err(|error| error.to_string())?;
        Self::parse(&text, kubeconfig, cache)
    }

    /// The same, from the text of the file.
    pub(crate) fn parse(text: &str, kubeconfig: &Path, cache: &Arc<Cache>) -> Result<Self, String> {
        let config: Kubeconfig = serde_saphyr::from_str(text).map_err(|error| error.to_string())?;
        let dir = kubeconfig.parent().unwrap_or(Path::new(""));
        let current = &config.current_context;
        let context = config
            .contexts
            .iter()
            .find(|named| named.name == *current)
            .map(|named| &named.context);
        let context =
            context.ok_or_else(|| format!("current-context: context {current:?} not found"))?;
        let cluster = config
            .clusters
            .iter()
            .find(|named| named.name == context.cluster)
            .map(|named| &named.cluster);
        let cluster =
            cluster.ok_or_else(|| format!("clusters: cluster {:?} not found", context.cluster))?;
        if !cluster.server.starts_with("https://") {
            return Err("clusters: the server of a webhook must start with https://".to_owned());
        }
        let data = &cluster.certificate_authority_data;
        let file = &cluster.certificate_authority;
        let trust = match cluster.insecure_skip_tls_verify {
            true => Trust::Any,
            false => {
                Trust::Bundle(read(dir, "certificate-authority", data, file)?.unwrap_or_default())
            }
        };
        let user = config
            .users
            .iter()
            .find(|named| named.name == context.user)
            .map(|named| &named.user);
        let identity = user.map(|user| identity(dir, user)).transpose()?.flatten();
        let server = ExtensionServer {
            address: Address::Url(cluster.server.clone()),
            trust,
        };
        let proxy = cluster
            .proxy_url
            .as_deref()
            .filter(|url| !url.is_empty())
            .map(str::parse)
            .transpose();
        let proxy = proxy.map_err(|error| format!("proxy-url: {error}"))?;
        Ok(Self {
            clients: ExtensionClients {
                proxy,
                ..ExtensionClients::new(cache, identity)
            },
            server,
        })
    }

    /// Posts a document and decodes the response.
    pub(crate) async fn post<T: DeserializeOwned>(
        &self,
        document: &impl Serialize,
        timeout: Duration,
    ) -> Result<T, CallError> {
        self.clients.post(&self.server, document, timeout).await
    }

    /// Posts a TokenReview or a SubjectAccessReview, and retries transient errors until `timeout`.
    pub(crate) async fn review<T: Serialize + DeserializeOwned>(
        &self,
        review: &T,
        timeout: Duration,
    ) -> Result<T, CallError> {
        let began = Instant::now();
        let mut delays = RETRY_DELAYS_MS.into_iter().map(Duration::from_millis);
        let left = || timeout.saturating_sub(began.elapsed());
        let mut answer = self.post(review, timeout).await;
        while answer.as_ref().is_err_and(CallError::is_transient)
            && let Some(delay) = delays.next().filter(|delay| *delay < left())
        {
            tokio::time::sleep(delay).await;
            answer = self.post(review, left()).await;
        }
        answer
    }
}

/// A part of a kubeconfig: base64, or a file relative to the kubeconfig.
fn read(
    dir: &Path,
    field: &str,
    data: &Option<String>,
    file: &Option<String>,
) -> Result<Option<Vec<u8>>, String> {
    match (data, file) {
        (Some(data), _) => STANDARD
            .decode(data)
            .map(Some)
            .map_err(|error| format!("{field}-data: {error}")),
        (None, Some(file)) => std::fs::read(dir.join(file))
            .map(Some)
            .map_err(|error| format!("{field} {file}: {error}")),
        (None, None) => Ok(None),
    }
}

/// The client certificate of a user. `None` if it has none.
fn identity(dir: &Path, user: &User) -> Result<Option<Arc<dyn ResolvesClientCert>>, String> {
    let chain = read(
        dir,
        "client-certificate",
        &user.client_certificate_data,
        &user.client_certificate,
    )?;
    let key = read(dir, "client-key", &user.client_key_data, &user.client_key)?;
    let Some((chain, key)) = chain.zip(key) else {
        return Ok(None);
    };
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&chain).collect();
    let chain = chain.map_err(|error| format!("client-certificate: {error}"))?;
    let key =
        PrivateKeyDer::from_pem_slice(&key).map_err(|error| format!("client-key: {error}"))?;
    let provider = skep_tls::provider();
    let certified = CertifiedKey::from_der(chain, key, &provider)
        .map_err(|error| format!("client-key: {error}"))?;
    Ok(Some(Arc::new(SingleCertAndKey::from(certified))))
}
