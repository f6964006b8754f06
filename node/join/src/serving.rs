//! The certificate of the kubelet API, which can be replaced while the server runs.

use std::sync::Arc;

use parking_lot::RwLock;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;

use crate::error::Error;
use crate::keypair::KeyPair;

/// Handshakes fail until there is a certificate.
#[derive(Debug, Default)]
pub(crate) struct ServingCertificate {
    current: RwLock<Option<Arc<CertifiedKey>>>,
}

impl ServingCertificate {
    pub(crate) fn replace(&self, pair: &KeyPair) -> Result<(), Error> {
        let certified = pair.certified()?;
        *self.current.write() = Some(certified);
        Ok(())
    }
}

impl ResolvesServerCert for ServingCertificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.current.read().clone()
    }
}
