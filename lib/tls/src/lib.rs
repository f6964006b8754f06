//! The cryptography of all TLS connections, so that it is chosen in one place.

#![forbid(unsafe_code)]

use rustls::crypto::CryptoProvider;

/// rustls' algorithms from *ring*, which the rest of Skep uses too. They include no post-quantum
/// key exchange.
#[must_use]
#[expect(
    deprecated,
    reason = "rustls recommends aws-lc, which would be a second cryptography library"
)]
pub fn provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}
