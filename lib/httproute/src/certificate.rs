//! Certificates with their keys.

use std::sync::Arc;

use rustls::RootCertStore;
use rustls::client::verify_server_name;
use rustls::server::{ClientHello, ParsedCertificate};
use rustls::sign::CertifiedKey;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};

/// Reads the PEM of a TLS Secret.
///
/// # Errors
/// The certificate or the key is invalid, or they do not match.
pub fn certified_key(chain: &str, key: &str) -> Result<CertifiedKey, String> {
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(chain.as_bytes()).collect();
    let chain = chain
        .ok()
        .filter(|chain| !chain.is_empty())
        .ok_or("tls.crt contains no PEM certificate")?;
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes())
        .map_err(|_| "tls.key contains no PEM private key")?;
    CertifiedKey::from_der(chain, key, &skep_tls::provider())
        .map_err(|error| format!("tls.crt and tls.key are not a usable pair: {error}"))
}

/// Reads the PEM of a CA bundle. `None` if it has no usable certificate.
#[must_use]
pub fn trust_anchors(bundle: &str) -> Option<RootCertStore> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(
        CertificateDer::pem_slice_iter(bundle.as_bytes()).map_while(Result::ok),
    );
    Some(roots).filter(|roots| !roots.is_empty())
}

/// Whether a certificate has the name that a client asks for, and a key type that it supports.
pub(crate) fn matches_hello(key: &Arc<CertifiedKey>, hello: &ClientHello<'_>) -> bool {
    let has_name = |name: &str| {
        let parsed = ParsedCertificate::try_from(key.cert.first()?).ok()?;
        verify_server_name(&parsed, &ServerName::try_from(name).ok()?).ok()
    };
    key.key.choose_scheme(hello.signature_schemes()).is_some()
        && hello
            .server_name()
            .is_none_or(|name| has_name(name).is_some())
}
