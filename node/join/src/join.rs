//! Joins a cluster, or loads the identity from disk.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use kube::Client;
use skep_clock::InstantExt as _;
use skep_https::{ClientAuth, ClientCas, ClusterTrust, ServerTls};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::error::{Error, tls_error};
use crate::keypair::KeyPair;
use crate::options::Options;
use crate::request::{Purpose, submit};
use crate::servers::ClusterClient;
use crate::serving::ServingCertificate;
use crate::{ca, client};

/// How long to wait for the API server.
const SERVER_WITHIN: Duration = Duration::from_secs(60);
/// How long to wait for one server before trying the next.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(30);
/// A node with a certificate starts without the server after this timeout.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY: Duration = Duration::from_millis(250);

/// A node's identity in its cluster.
#[derive(Clone)]
pub struct Identity {
    pub(crate) options: Options,
    pub(crate) client: ClusterClient,
    pub(crate) serving: Arc<ServingCertificate>,
    /// The client CAs of the kubelet API.
    pub(crate) cas: watch::Sender<ClientCas>,
    /// The trust bundle that the API server last announced.
    pub(crate) announced: watch::Sender<ClusterTrust>,
    /// The announced bundle, without a version while a node certificate is from a retired CA.
    pub(crate) followed: watch::Sender<ClusterTrust>,
}

impl Identity {
    /// Loads the identity from disk, or requests one with the bootstrap token if there is none
    /// that is valid.
    ///
    /// # Errors
    /// The server is unreachable or has another CA, the token is rejected, or the request is
    /// denied. Each error says what to do.
    pub async fn join(options: Options) -> Result<Self, Error> {
        let ca_pem = ca::find(&options).await?;
        let path = client_path(&options);
        let key = KeyPair::load(&path)?;
        let usable = match &key {
            Some(pair) if pair.lifetime()?.is_over(skep_wallclock::now()) => false,
            Some(pair) => options.token.is_none() || !is_refused(&options, &ca_pem, pair).await,
            None => false,
        };
        let pair = match key {
            Some(pair) if usable => pair,
            _ => {
                let pair = bootstrap(&options, &ca_pem).await?;
                pair.save(&path)?;
                pair
            }
        };
        let client = ClusterClient::new(&options, &ca_pem, pair).await?;
        let serving = Arc::new(ServingCertificate::default());
        let cas = watch::Sender::new(ca::client_cas(&ca_pem)?);
        let [announced, followed] = [(); 2].map(|()| watch::Sender::default());
        Ok(Self {
            options,
            client,
            serving,
            cas,
            announced,
            followed,
        })
    }

    /// A client that always uses the node's current certificate and a reachable API server.
    #[must_use]
    pub fn client(&self) -> Client {
        self.client.client()
    }

    /// As [`Identity::client`], for gRPC. Both use the same connection.
    #[must_use]
    pub fn transport(&self) -> crate::Transport {
        self.client.transport()
    }

    /// The TLS settings of the kubelet API, which accepts client certificates of the cluster, and
    /// the rotation of keys that the node follows.
    #[must_use]
    pub fn credentials(&self) -> (ServerTls, watch::Receiver<ClusterTrust>) {
        let certificate = Arc::clone(&self.serving);
        (
            ServerTls::new(certificate, self.cas.subscribe(), ClientAuth::Optional),
            self.followed.subscribe(),
        )
    }
}

/// A client with the bootstrap token, for a server of the cluster that the options trust. For hosts
/// that join without becoming a node.
///
/// # Errors
/// As for [`Identity::join`].
pub async fn connect(options: &Options) -> Result<Client, Error> {
    let ca_pem = ca::find(options).await?;
    let token = options.token.as_deref().ok_or(Error::NoToken)?;
    let ca_pem = ca_pem.as_str();
    retried(options, |server| async move {
        let client = client::with_token(server, ca_pem, token)?;
        let version = client.apiserver_version().await;
        version.map_err(|error| Error::api(server, "get the server's version", error))?;
        Ok(client)
    })
    .await
}

pub(crate) fn client_path(options: &Options) -> PathBuf {
    options.dir.join("client.pem")
}

pub(crate) fn serving_path(options: &Options) -> PathBuf {
    options.dir.join("serving.pem")
}

/// Whether the first server refuses the certificate, as after the deletion of the Node, or a
/// rotation of the CA that the node has missed.
async fn is_refused(options: &Options, ca_pem: &str, pair: &KeyPair) -> bool {
    let ask = async {
        let client = client::with_certificate(options.servers.first()?, ca_pem, pair).ok()?;
        client.apiserver_version().await.err()
    };
    match tokio::time::timeout(CHECK_TIMEOUT, ask).await {
        Ok(Some(kube::Error::Api(status))) => status.code == 401,
        Ok(Some(error)) => matches!(tls_error(&error), Some(rustls::Error::AlertReceived(_))),
        Ok(None) | Err(_) => false,
    }
}

async fn bootstrap(options: &Options, ca_pem: &str) -> Result<KeyPair, Error> {
    let token = options.token.as_deref().ok_or(Error::NoToken)?;
    match obtain_from_any(options, &|server| client::with_token(server, ca_pem, token)).await {
        Err(Error::Api { source, .. }) if matches!(&*source, kube::Error::Api(status) if status.code == 401) =>
        {
            let id = token.split('.').next().unwrap_or_default().to_owned();
            Err(Error::TokenRefused { id })
        }
        obtained => obtained,
    }
}

/// Makes one request, and follows it at another server if the first fails.
async fn obtain_from_any(
    options: &Options,
    connect: &(dyn Fn(&str) -> Result<Client, Error> + Sync),
) -> Result<KeyPair, Error> {
    let pending = &retried(options, |server| async move {
        let client = connect(server)?;
        submit(&client, server, options, Purpose::Client).await
    })
    .await?;
    let poll = move || {
        retried(options, move |server| async move {
            let client = connect(server)?;
            pending.poll(&client, server).await
        })
    };
    pending.wait(poll).await
}

/// Tries the API servers in turn until one responds, or all were tried and the timeout has expired.
pub(crate) async fn retried<'a, T, F: Future<Output = Result<T, Error>>>(
    options: &'a Options,
    mut attempt: impl FnMut(&'a str) -> F,
) -> Result<T, Error> {
    let deadline = Instant::now().plus(SERVER_WITHIN);
    for (tried, server) in (1_usize..).zip(options.servers.iter().cycle()) {
        let outcome = tokio::time::timeout(ATTEMPT_TIMEOUT, attempt(server)).await;
        match outcome.unwrap_or_else(|_| {
            Err(Error::Timeout {
                server: server.clone(),
            })
        }) {
            Err(error)
                if error.is_transient()
                    && (tried < options.servers.len() || Instant::now() < deadline) =>
            {
                let error = &error as &dyn std::error::Error;
                tracing::debug!(server, error, "API server not reachable yet; retrying");
                tokio::time::sleep(RETRY).await;
            }
            outcome => return outcome,
        }
    }
    Err(Error::NoServer)
}

#[cfg(test)]
mod tests {
    use std::io;

    use http::{Method, Request, Response};
    use kube::client::Body;
    use serde_json::json;

    use super::*;

    /// A server that accepts a request, and then does what its name says.
    fn fake(server: &str) -> Client {
        let server = server.to_owned();
        let service = tower::service_fn(move |request: Request<Body>| {
            let server = server.clone();
            let is_create = request.method() == Method::POST;
            async move {
                let status = match (server.as_str(), is_create) {
                    ("signs", false) => json!({"certificate": "cGVt"}),
                    ("signs", true) => return Err(io::Error::other("a second request")),
                    ("waits", _) | (_, true) => json!({}),
                    ("hangs", _) => std::future::pending().await,
                    _ => return Err(io::Error::from(io::ErrorKind::ConnectionRefused)),
                };
                let csr = json!({
                    "metadata": {"name": "a"},
                    "spec": {"request": "", "signerName": ""},
                    "status": status,
                });
                let is_list = request
                    .uri()
                    .query()
                    .is_some_and(|query| query.contains("fieldSelector"));
                if is_list {
                    std::future::pending().await
                } else {
                    Ok(Response::new(Body::from(csr.to_string().into_bytes())))
                }
            }
        });
        Client::new(service, "default")
    }

    async fn join(servers: &[&str]) -> String {
        let servers = servers.iter().map(ToString::to_string).collect();
        let options = Options {
            servers,
            node: "n".to_owned(),
            addresses: Vec::new(),
            dir: PathBuf::new(),
            token: None,
            trust: None,
        };
        let obtained = obtain_from_any(&options, &|server| Ok(fake(server))).await;
        obtained.map_or_else(|error| error.to_string(), |pair| pair.chain_pem)
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_outlives_its_server() {
        assert_eq!(join(&["exits", "signs"]).await, "pem");
        assert_eq!(join(&["hangs", "hangs", "hangs", "signs"]).await, "pem");
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_live_server_is_given_time_for_an_approval() {
        assert_eq!(join(&["exits"]).await, "read the certificate request");
        assert_eq!(
            join(&["hangs"]).await,
            "the API server hangs does not respond"
        );
        assert!(
            join(&["waits"])
                .await
                .starts_with("the certificate request a is still pending")
        );
    }
}
