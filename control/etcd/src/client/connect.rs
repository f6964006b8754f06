//! Connections to the members of a cluster.

use std::fmt;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use http::Uri;
use hyper_util::rt::TokioIo;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use skep_outbound::{Protocol, Stream, proxy_for};
use thiserror::Error;
use tokio::net::UnixStream;
use tokio_rustls::TlsConnector;
use tonic::transport::{Channel, Endpoint};
use url::Url;

use crate::etcdserverpb::kv_client::KvClient;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// etcd closes connections that ping more often than every five seconds.
const KEEP_ALIVE: Duration = Duration::from_secs(10);
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// How to reach an etcd, or a store that speaks its protocol.
#[derive(Clone, Debug, Default)]
pub struct ClientOptions {
    /// The members, e.g. `https://192.0.2.1:2379` or `unix:///var/lib/skep/skep/store.sock`.
    /// Without a scheme, TLS is used if there are credentials.
    pub endpoints: Vec<String>,
    /// The CA and the client certificate.
    pub credentials: Credentials,
}

/// PEM files, reread for each connection so that they can be rotated.
#[derive(Clone, Debug, Default)]
pub struct Credentials {
    /// The servers' CA. `None` means the system roots.
    pub ca: Option<PathBuf>,
    /// The client's certificate and its key.
    pub identity: Option<(PathBuf, PathBuf)>,
}

/// An invalid endpoint.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("invalid endpoint {endpoint:?}: expected https://HOST:PORT")]
pub struct EndpointError {
    /// The endpoint as given.
    pub endpoint: String,
}

/// The members of a cluster. Requests go to one member until it stops responding.
pub(crate) struct Endpoints {
    channels: Vec<(String, Channel)>,
    current: AtomicUsize,
}

impl Endpoints {
    pub(super) fn new(options: &ClientOptions) -> Result<Endpoints, EndpointError> {
        let open = |given: &String| Ok((given.clone(), connect(given, &options.credentials)?));
        let channels: Vec<_> = options
            .endpoints
            .iter()
            .map(open)
            .collect::<Result<_, _>>()?;
        if channels.is_empty() {
            return Err(EndpointError {
                endpoint: String::new(),
            });
        }
        Ok(Endpoints {
            channels,
            current: AtomicUsize::new(0),
        })
    }

    pub(super) fn len(&self) -> usize {
        self.channels.len()
    }

    /// The endpoint for the next request.
    pub(super) fn current(&self) -> (usize, Channel) {
        let at = self.current.load(Ordering::Relaxed) % self.len();
        (at, self.channels[at].1.clone())
    }

    /// Switches to the next endpoint, unless another request already did.
    pub(super) fn leave(&self, at: usize) {
        let next = (at + 1) % self.len();
        let _ = self
            .current
            .compare_exchange(at, next, Ordering::Relaxed, Ordering::Relaxed);
    }
}

impl fmt::Display for Endpoints {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<&str> = self
            .channels
            .iter()
            .map(|(name, _)| name.as_str())
            .collect();
        f.write_str(&names.join(","))
    }
}

pub(super) fn kv(channel: Channel) -> KvClient<Channel> {
    KvClient::new(channel).max_decoding_message_size(usize::MAX)
}

/// Whether a request failed before it left this machine.
pub(super) fn was_not_sent(status: &tonic::Status) -> bool {
    let mut source = std::error::Error::source(status);
    while let Some(error) = source {
        if error.is::<tonic::ConnectError>() {
            return true;
        }
        source = error.source();
    }
    false
}

/// Connects to one member when the channel is first used, and again when the connection is lost.
/// For the clients in [`crate::etcdserverpb`].
///
/// # Errors
/// [`EndpointError`] if the endpoint is malformed.
pub fn connect(endpoint: &str, credentials: &Credentials) -> Result<Channel, EndpointError> {
    let malformed = || EndpointError {
        endpoint: endpoint.to_owned(),
    };
    let timed = |uri: Uri| {
        Endpoint::from(uri)
            .connect_timeout(CONNECT_TIMEOUT)
            .http2_keep_alive_interval(KEEP_ALIVE)
            .keep_alive_timeout(KEEP_ALIVE)
    };
    if let Some(path) = endpoint.strip_prefix("unix:") {
        let path = PathBuf::from(path.strip_prefix("//").unwrap_or(path));
        let connector = tower::service_fn(move |_: Uri| {
            let path = path.clone();
            async move { UnixStream::connect(path).await.map(TokioIo::new) }
        });
        return Ok(
            timed(Uri::from_static("http://localhost")).connect_with_connector_lazy(connector)
        );
    }
    let has_credentials = credentials.ca.is_some() || credentials.identity.is_some();
    let (tls, address) = match endpoint.split_once("://") {
        Some(("https", address)) => (true, address),
        Some(("http", address)) => (false, address),
        Some(_) => return Err(malformed()),
        None => (has_credentials, endpoint),
    };
    let url: Url = format!("http://{address}")
        .parse()
        .map_err(|_| malformed())?;
    if url.path() != "/" || url.query().is_some() {
        return Err(malformed());
    }
    let host = url
        .host_str()
        .ok_or_else(malformed)?
        .trim_matches(['[', ']'])
        .to_owned();
    let port = url.port().unwrap_or(2379);
    let uri: Uri = format!("http://{}:{port}", url.host_str().unwrap_or_default())
        .parse()
        .map_err(|_| malformed())?;
    let name = ServerName::try_from(host.clone()).map_err(|_| malformed())?;
    let credentials = Arc::new(credentials.clone());
    let connector = tower::service_fn(move |_: Uri| {
        let host = host.clone();
        let name = name.clone();
        let credentials = Arc::clone(&credentials);
        async move {
            let stream = skep_outbound::connect(
                proxy_for(Protocol::Https, &host, port).as_ref(),
                &host,
                port,
            )
            .await?;
            let stream: Box<dyn Stream> = if tls {
                Box::new(credentials.connector()?.connect(name, stream).await?)
            } else {
                stream
            };
            Ok::<_, io::Error>(TokioIo::new(stream))
        }
    });
    Ok(timed(uri).connect_with_connector_lazy(connector))
}

impl Credentials {
    fn connector(&self) -> io::Result<TlsConnector> {
        let read = |path: &PathBuf| {
            std::fs::read(path).map_err(|source| {
                io::Error::new(source.kind(), format!("{}: {source}", path.display()))
            })
        };
        let ca = self.ca.as_ref().map(read).transpose()?.unwrap_or_default();
        let identity = match &self.identity {
            Some((certificate, key)) => {
                let chain: Vec<_> = CertificateDer::pem_slice_iter(&read(certificate)?)
                    .flatten()
                    .collect();
                let key = PrivateKeyDer::from_pem_slice(&read(key)?).map_err(io::Error::other)?;
                let certified = CertifiedKey::from_der(chain, key, &skep_tls::provider())
                    .map_err(io::Error::other)?;
                Some(Arc::new(SingleCertAndKey::from(certified)) as _)
            }
            None => None,
        };
        let mut config = skep_https::client(&ca, identity).map_err(io::Error::other)?;
        config.alpn_protocols = vec![b"h2".to_vec()];
        Ok(TlsConnector::from(Arc::new(config)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn endpoints_have_a_host() {
        let credentials = Credentials::default();
        for good in [
            "https://192.0.2.1:2379",
            "http://[2001:db8::1]:2379/",
            "etcd.example",
            "localhost:1",
            "unix:///a",
        ] {
            connect(good, &credentials).unwrap();
        }
        for bad in ["", "ftp://a:1", "https://", "https://a/b", "https://a:b"] {
            assert_eq!(connect(bad, &credentials).unwrap_err().endpoint, bad);
        }
    }
}
