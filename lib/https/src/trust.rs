//! TLS to servers whose CA the caller knows, such as webhooks.

use std::sync::Arc;

use rustls::ClientConfig;
use rustls::client::ResolvesClientCert;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;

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
pub fn client(
    bundle: &[u8],
    identity: Option<Arc<dyn ResolvesClientCert>>,
) -> Result<ClientConfig, BundleError> {
    let given: Vec<CertificateDer<'static>> = match bundle {
        [] => skep_outbound::system_cas(),
        bundle => CertificateDer::pem_slice_iter(bundle).flatten().collect(),
    };
    let mut config = skep_outbound::trusting(given).ok_or(BundleError)?;
    if let Some(identity) = identity {
        config.client_auth_cert_resolver = identity;
    }
    Ok(config)
}
