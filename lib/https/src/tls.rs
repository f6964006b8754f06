//! TLS settings of a listener whose client CAs can change while it runs.

use std::collections::HashSet;
use std::sync::Arc;

use parking_lot::Mutex;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ResolvesServerCert, WebPkiClientVerifier};
use rustls::{
    DigitallySignedStruct, DistinguishedName, Error, RootCertStore, ServerConfig, SignatureScheme,
};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, UnixTime};
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;

use crate::subject::Credential;
use crate::trust::BundleError;

/// The client certificates that a listener accepts.
#[derive(Clone, Debug)]
pub struct ClientCas {
    webpki: Arc<dyn ClientCertVerifier>,
    pinned: Arc<HashSet<String>>,
}

/// Whether a handshake needs a client certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientAuth {
    /// Clients may authenticate in other ways.
    Optional,
    /// The handshake fails without one.
    Required,
}

/// The TLS settings of a listener. A plain [`ServerConfig`] converts to settings that never change.
#[derive(Clone, Debug)]
pub struct ServerTls(Settings);

#[derive(Clone, Debug)]
enum Settings {
    Fixed(Arc<ServerConfig>),
    Changing {
        certificate: Arc<dyn ResolvesServerCert>,
        cas: watch::Receiver<ClientCas>,
        auth: ClientAuth,
    },
}

impl ClientCas {
    /// Accepts the certificates of the CAs in a PEM bundle. Certificates with one of the `pinned`
    /// [`Credential::fingerprint`]s are accepted until they expire, whoever signed them.
    ///
    /// # Errors
    /// The bundle contains no certificate.
    pub fn new(bundle_pem: &str, pinned: HashSet<String>) -> Result<Self, BundleError> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(
            CertificateDer::pem_slice_iter(bundle_pem.as_bytes()).flatten(),
        );
        let webpki = WebPkiClientVerifier::builder_with_provider(
            Arc::new(roots),
            Arc::new(skep_tls::provider()),
        );
        Ok(Self {
            webpki: webpki.build().map_err(|_| BundleError)?,
            pinned: Arc::new(pinned),
        })
    }

    fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        rest: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        let is_pinned = || {
            let pinned = Credential::of(leaf)
                .filter(|credential| self.pinned.contains(&credential.fingerprint));
            pinned.is_some_and(|pinned| {
                u64::try_from(pinned.not_after_s).is_ok_and(|end| now.as_secs() <= end)
            })
        };
        match self.webpki.verify_client_cert(leaf, rest, now) {
            Err(error) if self.pinned.is_empty() || !is_pinned() => Err(error),
            _ => Ok(()),
        }
    }

    fn is(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.pinned, &other.pinned)
    }
}

impl ServerTls {
    /// Settings that follow `cas`. An open connection whose certificate is no longer accepted takes
    /// no further requests, and is closed soon after.
    #[must_use]
    pub fn new(
        certificate: Arc<dyn ResolvesServerCert>,
        cas: watch::Receiver<ClientCas>,
        auth: ClientAuth,
    ) -> Self {
        Self(Settings::Changing {
            certificate,
            cas,
            auth,
        })
    }
}

impl From<Arc<ServerConfig>> for ServerTls {
    fn from(config: Arc<ServerConfig>) -> Self {
        Self(Settings::Fixed(config))
    }
}

impl From<ServerConfig> for ServerTls {
    fn from(config: ServerConfig) -> Self {
        Arc::new(config).into()
    }
}

/// Performs the handshakes of one listener.
pub(crate) struct Acceptor {
    tls: ServerTls,
    current: Mutex<Handshakes>,
}

/// The settings for one version of the CAs. Each has a session cache of its own, because a resumed
/// session is not verified again.
#[derive(Clone)]
pub(crate) struct Handshakes {
    pub(crate) acceptor: TlsAcceptor,
    /// The CAs in use, and the channel for their updates.
    cas: Option<(ClientCas, watch::Receiver<ClientCas>)>,
}

impl Acceptor {
    pub(crate) fn new(tls: ServerTls) -> Self {
        Self {
            current: Mutex::new(Handshakes::new(&tls)),
            tls,
        }
    }

    pub(crate) fn current(&self) -> Handshakes {
        let mut current = self.current.lock();
        if current
            .cas
            .as_ref()
            .is_some_and(|(used, latest)| !latest.borrow().is(used))
        {
            *current = Handshakes::new(&self.tls);
        }
        current.clone()
    }
}

impl Handshakes {
    fn new(tls: &ServerTls) -> Self {
        let (mut config, cas) = match &tls.0 {
            Settings::Fixed(config) => (ServerConfig::clone(config), None),
            Settings::Changing {
                certificate,
                cas: latest,
                auth,
            } => {
                let cas = latest.borrow().clone();
                let config = ServerConfig::builder_with_provider(Arc::new(skep_tls::provider()))
                    .with_safe_default_protocol_versions()
                    .expect("ring has cipher suites for the default versions")
                    .with_client_cert_verifier(Arc::new(Verifier {
                        cas: cas.clone(),
                        auth: *auth,
                    }))
                    .with_cert_resolver(Arc::clone(certificate));
                (config, Some((cas, latest.clone())))
            }
        };
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        Self {
            acceptor: TlsAcceptor::from(Arc::new(config)),
            cas,
        }
    }

    /// A future that completes when a client's verified chain is no longer accepted. Its expiry
    /// does not count. `None` if the CAs cannot change.
    pub(crate) fn distrust(
        self,
        chain: &[CertificateDer<'static>],
    ) -> Option<impl Future<Output = ()> + use<>> {
        let (used, mut latest) = self.cas?;
        let (leaf, rest) = chain.split_first()?;
        let leaf = leaf.clone();
        let rest = rest.to_vec();
        let verified_at = UnixTime::now();
        Some(async move {
            let is_refused =
                |cas: &ClientCas| !cas.is(&used) && cas.verify(&leaf, &rest, verified_at).is_err();
            if latest.wait_for(is_refused).await.is_err() {
                std::future::pending::<()>().await;
            }
        })
    }
}

#[derive(Debug)]
struct Verifier {
    cas: ClientCas,
    auth: ClientAuth,
}

impl ClientCertVerifier for Verifier {
    fn client_auth_mandatory(&self) -> bool {
        self.auth == ClientAuth::Required
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.cas.webpki.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.cas
            .verify(leaf, intermediates, now)
            .map(|()| ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.cas
            .webpki
            .verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.cas
            .webpki
            .verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.cas.webpki.supported_verify_schemes()
    }
}
