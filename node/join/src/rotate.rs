//! Requests the serving certificate, and renews both certificates before they expire or when their
//! CA is retired. Meanwhile, follows the API servers and their CAs.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use skep_https::{ClusterTrust, TRUST_PATH};
use tokio_util::sync::CancellationToken;

use crate::ca;
use crate::error::Error;
use crate::join::{Identity, client_path, serving_path};
use crate::keypair::KeyPair;
use crate::metrics;
use crate::request::{Purpose, obtain};

/// The subject attribute that holds the user's UID.
const UID_ATTRIBUTE: &str = "1.3.6.1.4.1.57683.2";
const RETRY_MIN: Duration = Duration::from_millis(500);
const RETRY_MAX: Duration = Duration::from_secs(60);
/// The first interval between requests while the signer issues certificates that do not fit.
const UNFIT_RETRY_MIN: Duration = Duration::from_secs(10);
/// The clock is checked at least this often, because a timer does not notice that the clock was
/// changed.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// The interval between checks for a CA rotation.
const TRUST_INTERVAL: Duration = Duration::from_secs(10);

impl Identity {
    /// Renews both certificates and follows the API servers, until `stop`. The Node must be
    /// registered, or the serving certificate is not granted.
    pub async fn rotate(self, stop: CancellationToken) {
        let work = async {
            tokio::join!(
                self.keep_valid(Purpose::Client),
                self.keep_valid(Purpose::Serving),
                self.client.follow(),
                self.follow_trust()
            )
        };
        stop.run_until_cancelled(work).await;
    }

    async fn follow_trust(&self) {
        loop {
            match tokio::time::timeout(TRUST_INTERVAL, self.ask_for_trust()).await {
                // Until the first rotation, the node keeps the CAs that it was given.
                Ok(Ok(trust)) if !trust.version.is_empty() && trust != *self.announced.borrow() => {
                    if let Err(error) = self.apply_trust(trust).await {
                        let error = &error as &dyn std::error::Error;
                        tracing::warn!(
                            error,
                            "failed to store the cluster's CAs; their rotation waits for this node"
                        );
                    }
                }
                Ok(Err(error)) => tracing::debug!(%error, "failed to read the cluster's CAs"),
                Ok(Ok(_)) | Err(_) => {}
            }
            tokio::time::sleep(TRUST_INTERVAL).await;
        }
    }

    async fn ask_for_trust(&self) -> kube::Result<ClusterTrust> {
        let request = http::Request::get(TRUST_PATH)
            .body(Vec::new())
            .map_err(kube::Error::HttpError)?;
        self.client().request(request).await
    }

    async fn apply_trust(&self, trust: ClusterTrust) -> Result<(), Error> {
        let cas = ca::client_cas(&trust.ca_bundle)?;
        ca::replace(&self.options.dir, &trust.ca_bundle)?;
        self.client.trust(&trust.ca_bundle).await?;
        self.cas.send_replace(cas);
        tracing::info!(
            rotation = trust.version,
            "following the rotation of the cluster's CAs"
        );
        self.announced.send_replace(trust);
        self.publish_trust();
        Ok(())
    }

    fn publish_trust(&self) {
        let mut trust = self.announced.borrow().clone();
        if self.is_stale(Purpose::Client) || self.is_stale(Purpose::Serving) {
            trust.version.clear();
        }
        self.followed
            .send_if_modified(|followed| std::mem::replace(followed, trust.clone()) != trust);
    }

    /// Whether the certificate on disk is from a retired CA.
    fn is_stale(&self, purpose: Purpose) -> bool {
        let trust = self.announced.borrow().clone();
        !trust.retired_issuers.is_empty()
            && std::fs::read(self.path(purpose)).is_ok_and(|pem| trust.is_stale_certificate(&pem))
    }

    async fn keep_valid(&self, purpose: Purpose) {
        let mut retry = RETRY_MIN;
        let mut unfit_since = None;
        let mut renew_at = self.load_current(purpose);
        let mut announcements = self.announced.subscribe();
        loop {
            let left = Duration::try_from(renew_at.duration_since(skep_wallclock::now()))
                .unwrap_or(Duration::ZERO);
            if !left.is_zero() && !self.is_stale(purpose) {
                let _woken =
                    tokio::time::timeout(left.min(CHECK_INTERVAL), announcements.changed()).await;
                continue;
            }
            match self.renew(purpose).await {
                Ok((next, true)) => (renew_at, retry, unfit_since) = (next, RETRY_MIN, None),
                // During an upgrade, an older server may still be the signer. The interval grows
                // without a limit, because kube-controller-manager never sets a UID.
                Ok((next, false)) => {
                    let waited = unfit_since.get_or_insert_with(Instant::now).elapsed();
                    let interval = UNFIT_RETRY_MIN.max(waited.mul_f32(0.125));
                    renew_at = skep_wallclock::now()
                        .checked_add(interval)
                        .map_or(next, |soon| soon.min(next));
                    retry = RETRY_MIN;
                }
                Err(error) => {
                    metrics::count_renew_error(purpose);
                    self.warn(purpose, &error, "failed to renew certificate");
                    tokio::time::sleep(retry).await;
                    retry = retry.saturating_mul(2).min(RETRY_MAX);
                }
            }
        }
    }

    /// Loads the certificate on disk and returns when to renew it: immediately if there is no
    /// usable one.
    fn load_current(&self, purpose: Purpose) -> Timestamp {
        let taken = KeyPair::load(&self.path(purpose)).and_then(|pair| match pair {
            Some(pair) if fits(&pair, purpose, &self.options.addresses) => {
                self.put_in_use(purpose, &pair).map(Some)
            }
            _ => Ok(None),
        });
        match taken {
            Ok(renew_at) => renew_at.unwrap_or(Timestamp::UNIX_EPOCH),
            Err(error) => {
                self.warn(purpose, &error, "failed to load certificate from disk");
                Timestamp::UNIX_EPOCH
            }
        }
    }

    /// Returns when to renew the new certificate, and whether it [`fits`].
    async fn renew(&self, purpose: Purpose) -> Result<(Timestamp, bool), Error> {
        let pair = obtain(
            &self.client(),
            &self.client.server(),
            &self.options,
            purpose,
        )
        .await?;
        pair.save(&self.path(purpose))?;
        let renew_at = match purpose {
            Purpose::Client => {
                self.client.replace(pair.clone()).await?;
                schedule_renewal(purpose, &pair)?
            }
            Purpose::Serving => self.put_in_use(purpose, &pair)?,
        };
        tracing::info!(node = self.options.node, ?purpose, %renew_at, "certificate in use");
        self.publish_trust();
        if self.is_stale(purpose) {
            return Err(Error::RetiredSigner);
        }
        Ok((renew_at, fits(&pair, purpose, &self.options.addresses)))
    }

    fn warn(&self, purpose: Purpose, error: &Error, what: &str) {
        let error = error as &dyn std::error::Error;
        tracing::warn!(node = self.options.node, ?purpose, error, "{what}");
    }

    fn put_in_use(&self, purpose: Purpose, pair: &KeyPair) -> Result<Timestamp, Error> {
        if let Purpose::Serving = purpose {
            self.serving.replace(pair)?;
        }
        schedule_renewal(purpose, pair)
    }

    fn path(&self, purpose: Purpose) -> PathBuf {
        match purpose {
            Purpose::Client => client_path(&self.options),
            Purpose::Serving => serving_path(&self.options),
        }
    }
}

/// Records the expiry of a certificate that is now in use, and returns when to renew it.
fn schedule_renewal(purpose: Purpose, pair: &KeyPair) -> Result<Timestamp, Error> {
    let lifetime = pair.lifetime()?;
    metrics::set_expiry(purpose, lifetime.ends);
    Ok(lifetime.renew_at(rand::random()))
}

/// A client certificate must have a UID, or the cluster has no record by which to revoke it.
///
/// A serving certificate must name the node's current addresses, and not be from the cluster's CA:
/// API servers trust only the CA for nodes.
fn fits(pair: &KeyPair, purpose: Purpose, addresses: &[std::net::IpAddr]) -> bool {
    use x509_parser::extensions::GeneralName;
    use x509_parser::prelude::{FromDer as _, X509Certificate};
    let Ok((_, block)) = x509_parser::pem::parse_x509_pem(pair.chain_pem.as_bytes()) else {
        return false;
    };
    let Ok((_, certificate)) = X509Certificate::from_der(&block.contents) else {
        return false;
    };
    if let Purpose::Client = purpose {
        return certificate
            .subject()
            .iter_attributes()
            .any(|one| one.attr_type().to_id_string() == UID_ATTRIBUTE);
    }
    if certificate
        .issuer()
        .iter_common_name()
        .any(|name| name.as_str().is_ok_and(|name| name == "skep-ca"))
    {
        return false;
    }
    let names = certificate
        .subject_alternative_name()
        .ok()
        .flatten()
        .map(|names| &names.value.general_names);
    let current: Vec<&[u8]> = names
        .into_iter()
        .flatten()
        .filter_map(|name| match name {
            GeneralName::IPAddress(bytes) => Some(*bytes),
            _ => None,
        })
        .collect();
    addresses.iter().all(|address| match address {
        std::net::IpAddr::V4(address) => current.contains(&address.octets().as_slice()),
        std::net::IpAddr::V6(address) => current.contains(&address.octets().as_slice()),
    })
}
