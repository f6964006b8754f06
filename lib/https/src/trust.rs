//! TLS to servers whose CA the caller knows, such as webhooks.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{ResolvesClientCert, WebPkiServerVerifier, verify_server_name};
use rustls::crypto::CryptoProvider;
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use x509_parser::prelude::{FromDer, X509Certificate};

/// The CA bundle contains no usable certificate.
#[derive(Debug, thiserror::Error)]
#[error("unable to load root certificates: unable to parse bytes as PEM block")]
pub struct BundleError;

/// TLS settings for clients of a server whose certificate is signed by a CA in `bundle`, or is
/// itself in it. `bundle` is PEM; an empty one means the system's CAs. `identity` is sent to
/// servers that ask for a client certificate.
///
/// # Errors
/// [`BundleError`] if the bundle contains no certificate.
///
/// # Panics
/// Never: ring has cipher suites for the default versions.
pub fn client(bundle: &[u8], identity: Option<Arc<dyn ResolvesClientCert>>) -> Result<ClientConfig, BundleError> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let given: Vec<CertificateDer<'static>> = match bundle {
        [] => skep_outbound::system_cas(),
        bundle => CertificateDer::pem_slice_iter(bundle).flatten().collect(),
    };
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(given.iter().cloned());
    let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&provider));
    let webpki = verifier.build().map_err(|_| BundleError)?;
    let mut config = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()
        .expect("ring has cipher suites for the default versions")
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(Verifier { webpki, given, provider }))
        .with_no_client_auth();
    if let Some(identity) = identity {
        config.client_auth_cert_resolver = identity;
    }
    Ok(config)
}

/// Like webpki, but also accepts a server certificate that is itself in the bundle.
/// `openssl req -x509` creates CA certificates, which webpki rejects for servers.
#[derive(Debug)]
struct Verifier {
    webpki: Arc<WebPkiServerVerifier>,
    given: Vec<CertificateDer<'static>>,
    provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if !self.given.contains(certificate) {
            return self.webpki.verify_server_cert(certificate, intermediates, name, ocsp, now);
        }
        let (_, parsed) = X509Certificate::from_der(certificate).map_err(|_| CertificateError::BadEncoding)?;
        let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
        if now > parsed.validity().not_after.timestamp() {
            return Err(CertificateError::Expired.into());
        }
        if now < parsed.validity().not_before.timestamp() {
            return Err(CertificateError::NotValidYet.into());
        }
        verify_server_name(&ParsedCertificate::try_from(certificate)?, name)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls12_signature(message, certificate, signature, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls13_signature(message, certificate, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}
