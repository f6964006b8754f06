//! Certificates with their keys.

use std::sync::Arc;

use rustls::client::verify_server_name;
use rustls::server::{ClientHello, ParsedCertificate};
use rustls::sign::CertifiedKey;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};

/// Reads the PEM of a TLS Secret.
///
/// # Errors
/// Which of the two is not valid, or that they do not belong together.
pub fn certified_key(chain: &str, key: &str) -> Result<CertifiedKey, String> {
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(chain.as_bytes()).collect();
    let chain = chain.ok().filter(|chain| !chain.is_empty()).ok_or("tls.crt has no certificate in PEM")?;
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).map_err(|_| "tls.key has no private key in PEM")?;
    CertifiedKey::from_der(chain, key, &rustls::crypto::ring::default_provider())
        .map_err(|error| format!("tls.crt and tls.key are not a usable pair: {error}"))
}

/// Whether a client can use a certificate: it has the name, and a kind of key that the client
/// knows.
pub(crate) fn suits(key: &Arc<CertifiedKey>, hello: &ClientHello<'_>) -> bool {
    let has_name = |name: &str| {
        let parsed = ParsedCertificate::try_from(key.cert.first()?).ok()?;
        verify_server_name(&parsed, &ServerName::try_from(name).ok()?).ok()
    };
    key.key.choose_scheme(hello.signature_schemes()).is_some()
        && hello.server_name().is_none_or(|name| has_name(name).is_some())
}
