//! TLS settings of this process. They follow the CAs through a rotation, and renew their own
//! certificates.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use parking_lot::Mutex;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{ResolvesClientCert, Resumption, WebPkiServerVerifier};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use skep_https::{ClientAuth, ServerTls};
use time::{Duration, OffsetDateTime};

use super::{CertificateAuthority, Identity, Keys, LEAF_VALID, now};

/// Issues a certificate from a CA.
type Issue = dyn Fn(&CertificateAuthority) -> Result<Identity> + Send + Sync;

impl CertificateAuthority {
    /// TLS settings for a server with a certificate of this CA, whose clients have one of
    /// `clients`.
    pub(crate) fn server_tls(
        self: &Arc<Self>,
        clients: &Self,
        auth: ClientAuth,
        issue: impl Fn(&CertificateAuthority) -> Result<Identity> + Send + Sync + 'static,
    ) -> Result<ServerTls> {
        let certificate = RenewableCertificate::new(Arc::clone(self), LEAF_VALID, issue)?;
        Ok(ServerTls::new(
            Arc::new(certificate),
            clients.clients.subscribe(),
            auth,
        ))
    }

    /// TLS settings for a client with a certificate of this CA, whose servers have one of
    /// `servers`.
    pub(crate) fn client_tls(
        self: &Arc<Self>,
        servers: &Arc<Self>,
        issue: impl Fn(&CertificateAuthority) -> Result<Identity> + Send + Sync + 'static,
    ) -> Result<Arc<ClientConfig>> {
        let mut config = ClientConfig::builder_with_provider(Arc::new(skep_tls::provider()))
            .with_safe_default_protocol_versions()?
            .dangerous()
            .with_custom_certificate_verifier(Arc::clone(servers) as _)
            .with_client_cert_resolver(Arc::new(RenewableCertificate::new(
                Arc::clone(self),
                LEAF_VALID,
                issue,
            )?));
        // A resumed session would keep the certificates of both sides beyond a rotation.
        config.resumption = Resumption::disabled();
        Ok(Arc::new(config))
    }
}

pub(super) fn server_verifier(bundle_pem: &str) -> Result<Arc<WebPkiServerVerifier>> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(bundle_pem.as_bytes()) {
        roots.add(certificate.context("parse a CA certificate")?)?;
    }
    Ok(
        WebPkiServerVerifier::builder_with_provider(
            Arc::new(roots),
            Arc::new(skep_tls::provider()),
        )
        .build()?,
    )
}

impl fmt::Debug for CertificateAuthority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CertificateAuthority")
            .finish_non_exhaustive()
    }
}

impl ServerCertVerifier for CertificateAuthority {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        self.keys()
            .servers
            .verify_server_cert(leaf, intermediates, name, ocsp, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.keys()
            .servers
            .verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.keys()
            .servers
            .verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.keys().servers.supported_verify_schemes()
    }
}

/// A certificate for TLS. The first connection after two thirds of its lifetime, after a change of
/// its CA, or after the clock was set back before its creation, gets a new one.
struct RenewableCertificate {
    authority: Arc<CertificateAuthority>,
    issue: Box<Issue>,
    lifetime: Duration,
    current: Mutex<Current>,
}

struct Current {
    certificate: Arc<CertifiedKey>,
    signer: Arc<Keys>,
    /// From its creation until its renewal.
    in_use: Range<OffsetDateTime>,
}

impl RenewableCertificate {
    /// `issue` makes certificates that are valid for `lifetime`.
    fn new(
        authority: Arc<CertificateAuthority>,
        lifetime: Duration,
        issue: impl Fn(&CertificateAuthority) -> Result<Identity> + Send + Sync + 'static,
    ) -> Result<Self> {
        let current = Mutex::new(renewed(&authority, &issue, lifetime)?);
        Ok(Self {
            authority,
            issue: Box::new(issue),
            lifetime,
            current,
        })
    }

    fn current(&self) -> Arc<CertifiedKey> {
        let mut current = self.current.lock();
        if !current.in_use.contains(&now()) || !Arc::ptr_eq(&current.signer, &self.authority.keys())
        {
            match renewed(&self.authority, &*self.issue, self.lifetime) {
                Ok(next) => *current = next,
                Err(error) => {
                    tracing::error!(
                        error = &*error,
                        "failed to renew server certificate; keeping the current one"
                    );
                }
            }
        }
        Arc::clone(&current.certificate)
    }
}

fn renewed(authority: &CertificateAuthority, issue: &Issue, lifetime: Duration) -> Result<Current> {
    let signer = authority.keys();
    let mut identity = issue(authority)?;
    // This process's clients need the chain too: nodes and extension servers may know only an
    // earlier CA.
    if !identity.certificate_pem.ends_with(&signer.chain_pem) {
        identity.certificate_pem.push_str(&signer.chain_pem);
    }
    let (chain, key) = identity.parse()?;
    let key =
        rustls::crypto::ring::sign::any_supported_type(&key).context("load certificate key")?;
    let created = now();
    let renew_at = created.saturating_add(Duration::seconds(lifetime.whole_seconds() / 3 * 2));
    Ok(Current {
        certificate: Arc::new(CertifiedKey::new(chain, key)),
        signer,
        in_use: created..renew_at,
    })
}

impl fmt::Debug for RenewableCertificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RenewableCertificate")
            .field("lifetime", &self.lifetime)
            .finish_non_exhaustive()
    }
}

impl ResolvesServerCert for RenewableCertificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.current())
    }
}

impl ResolvesClientCert for RenewableCertificate {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.current())
    }

    fn has_certs(&self) -> bool {
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pki::{Ca, Phase, Pki};

    #[test]
    fn a_certificate_is_replaced_when_it_is_due_or_its_ca_is() {
        let dir = tempfile::tempdir().unwrap();
        let pki = Pki::open(dir.path().to_owned()).unwrap();
        let certificate = |lifetime| {
            let issue = |ca: &CertificateAuthority| ca.issue_client("a", &[]);
            RenewableCertificate::new(pki.authority(Ca::Cluster).unwrap(), lifetime, issue).unwrap()
        };
        let old = certificate(Duration::ZERO);
        assert_ne!(old.current().cert, old.current().cert);
        let young = certificate(Duration::days(365));
        let before = young.current();
        assert_eq!(young.current().cert, before.cert);
        let future = certificate(Duration::days(365));
        let invalid = future.current();
        future.current.lock().in_use.start = now().saturating_add(Duration::days(1));
        assert_ne!(future.current().cert, invalid.cert);
        pki.begin(1, pki.successors(1).unwrap()).unwrap();
        pki.advance(Phase::Issue).unwrap();
        assert_eq!(
            (before.cert.len(), young.current().cert.len()),
            (1, 2),
            "it carries the chain to the old CA"
        );
    }
}
