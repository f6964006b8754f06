//! Certificates of this process that are replaced before they expire.

use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::{Context as _, Result};
use rustls::client::ResolvesClientCert;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use time::{Duration, OffsetDateTime};

use crate::pki::Identity;

type Issue = Box<dyn Fn() -> Result<Identity> + Send + Sync>;

/// A certificate for TLS. The first connection after two thirds of its lifetime gets a new one.
pub(crate) struct RenewableCertificate {
    issue: Issue,
    lifetime: Duration,
    current: Mutex<Current>,
}

struct Current {
    certificate: Arc<CertifiedKey>,
    renew_at: OffsetDateTime,
}

impl RenewableCertificate {
    /// `issue` makes certificates that are valid for `lifetime`.
    ///
    /// # Errors
    /// The first certificate cannot be issued.
    pub(crate) fn new(
        lifetime: Duration,
        issue: impl Fn() -> Result<Identity> + Send + Sync + 'static,
    ) -> Result<Self> {
        let current = Mutex::new(renewed(&issue, lifetime)?);
        Ok(Self { issue: Box::new(issue), lifetime, current })
    }

    fn current(&self) -> Arc<CertifiedKey> {
        let mut current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        if OffsetDateTime::now_utc() >= current.renew_at {
            match renewed(&self.issue, self.lifetime) {
                Ok(next) => *current = next,
                Err(error) => tracing::error!(error = &*error, "cannot renew a certificate of this server"),
            }
        }
        Arc::clone(&current.certificate)
    }
}

fn renewed(issue: impl Fn() -> Result<Identity>, lifetime: Duration) -> Result<Current> {
    let (chain, key) = issue()?.parse()?;
    let key = rustls::crypto::ring::sign::any_supported_type(&key).context("a certificate's key")?;
    let certificate = Arc::new(CertifiedKey::new(chain, key));
    Ok(Current {
        certificate,
        renew_at: OffsetDateTime::now_utc().saturating_add(Duration::seconds(lifetime.whole_seconds() / 3 * 2)),
    })
}

impl fmt::Debug for RenewableCertificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RenewableCertificate").field("lifetime", &self.lifetime).finish_non_exhaustive()
    }
}

impl ResolvesServerCert for RenewableCertificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.current())
    }
}

impl ResolvesClientCert for RenewableCertificate {
    fn resolve(&self, _: &[&[u8]], _: &[rustls::SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.current())
    }

    fn has_certs(&self) -> bool {
        true
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::pki::Authority;

    #[test]
    fn a_certificate_is_replaced_when_it_is_due() {
        let dir = tempfile::tempdir().unwrap();
        let authority = Arc::new(Authority::open(dir.path()).unwrap());
        let certificate = |lifetime| {
            let authority = Arc::clone(&authority);
            RenewableCertificate::new(lifetime, move || authority.issue_client("a", &[])).unwrap()
        };
        let young = certificate(Duration::days(365));
        assert_eq!(young.current().cert, young.current().cert);
        let old = certificate(Duration::ZERO);
        assert_ne!(old.current().cert, old.current().cert);
    }
}
