//! Signs approved certificate requests.

#![deny(clippy::indexing_slicing, clippy::string_slice)]

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use rcgen::{
    CertificateParams, ExtendedKeyUsagePurpose, KeyUsagePurpose, SanType, SubjectPublicKeyInfo,
};
use skep_apiserver::ApiServer;
use skep_controllers::{CertificateOrder, Sign, SignToken};
use skep_https::Credential;
use skep_registry::CertificateRequest;

use crate::pki::{CertificateAuthority, Subject};

/// Certificates are valid from this long before their creation, because clocks may differ, or from
/// a tenth of their lifetime if that is shorter.
const BACKDATE_MAX: Duration = Duration::from_secs(300);

/// Signs with the cluster's CAs.
pub(crate) struct RequestSigner {
    /// The CA of client certificates.
    pub(crate) clients: Arc<CertificateAuthority>,
    /// The CA of the nodes' serving certificates.
    pub(crate) nodes: Arc<CertificateAuthority>,
    /// The longest lifetime of a certificate.
    pub(crate) lifetime_max: Duration,
}

/// Issues tokens for Secrets, with the API server's key.
pub(crate) struct SecretTokens(pub(crate) ApiServer);

impl SignToken for SecretTokens {
    fn sign(&self, namespace: &str, account: (&str, &str), secret: &str) -> Result<String, String> {
        self.0.secret_token(namespace, account, secret)
    }
}

impl Sign for RequestSigner {
    fn sign(&self, order: &CertificateOrder) -> Result<String, String> {
        self.issue(order).map_err(|error| format!("{error:#}"))
    }
}

impl RequestSigner {
    fn issue(&self, order: &CertificateOrder) -> Result<String> {
        let request = &order.request;
        let (authority, purpose) = match order.is_serving {
            true => (&self.nodes, ExtendedKeyUsagePurpose::ServerAuth),
            false => (&self.clients, ExtendedKeyUsagePurpose::ClientAuth),
        };
        let lifetime = order
            .lifetime
            .map_or(self.lifetime_max, |wanted| wanted.min(self.lifetime_max));
        // The holder replaces its certificate with this one, and is locked out if that is invalid.
        ensure!(
            skep_wallclock::read().is_steady(),
            "the server's clock has jumped; request the certificate again later"
        );
        let now = crate::pki::now();
        let signed = |duration: Duration| duration.try_into().unwrap_or(time::Duration::MAX);
        let mut params = CertificateParams::default();
        params.not_before = now.saturating_sub(signed(
            BACKDATE_MAX.min(skep_clock::fraction(lifetime, 1, 10)),
        ));
        params.not_after = now.saturating_add(signed(lifetime));
        params.key_usages.extend(
            order
                .enciphers_keys
                .then_some(KeyUsagePurpose::KeyEncipherment),
        );
        params.extended_key_usages = vec![purpose];
        params.subject_alt_names =
            alternative_names(request).context("the alternative names must be ASCII")?;
        let key = SubjectPublicKeyInfo::from_der(&request.public_key)
            .context("the key must be RSA, ECDSA or Ed25519")?;
        let groups: Vec<&str> = request.organizations.iter().map(String::as_str).collect();
        let pem = authority.certify(
            params,
            Subject {
                user: &request.common_name,
                groups: &groups,
                uid: &order.uid,
            },
            &key,
        )?;
        // The servers' own parser decides the certificate's identity.
        let Credential { subject, uid, .. } =
            Credential::of_pem(pem.as_bytes()).context("the subject needs a common name")?;
        let is_approved =
            subject.user == request.common_name && subject.groups == groups && uid == order.uid;
        ensure!(
            is_approved,
            "the certificate's subject would differ from the request's"
        );
        Ok(pem)
    }
}

fn alternative_names(request: &CertificateRequest) -> Result<Vec<SanType>, rcgen::Error> {
    let dns_names = request
        .dns_names
        .iter()
        .map(|name| name.parse().map(SanType::DnsName));
    let emails = request
        .emails
        .iter()
        .map(|email| email.parse().map(SanType::Rfc822Name));
    let uris = request.uris.iter().map(|uri| uri.parse().map(SanType::URI));
    let addresses = request
        .addresses
        .iter()
        .map(|address| Ok(SanType::IpAddress(*address)));
    dns_names
        .chain(addresses)
        .chain(emails)
        .chain(uris)
        .collect()
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, DnType, IsCa, KeyPair};
    use skep_registry::CertificateRequestError;
    use x509_parser::pem::{Pem, parse_x509_pem};

    use super::*;
    use crate::pki::{Ca, Pki};

    fn signer(dir: &std::path::Path) -> RequestSigner {
        let pki = Pki::open(dir.to_owned()).unwrap();
        let [clients, nodes] = [Ca::Cluster, Ca::Nodes].map(|ca| pki.authority(ca).unwrap());
        RequestSigner {
            clients,
            nodes,
            lifetime_max: Duration::from_secs(1000),
        }
    }

    fn order(pem: &str) -> CertificateOrder {
        CertificateOrder {
            request: CertificateRequest::from_pem(pem.as_bytes()).unwrap(),
            ..Default::default()
        }
    }

    fn block(pem: &str) -> Pem {
        parse_x509_pem(pem.as_bytes()).unwrap().1
    }

    #[test]
    fn a_certificate_has_only_the_checked_fields_and_a_limited_lifetime() {
        let dir = tempfile::tempdir().unwrap();
        let signer = signer(dir.path());
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, "jane");
        params
            .distinguished_name
            .push(DnType::OrganizationalUnitName, "unchecked");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let request = params.serialize_request(&key).unwrap().pem().unwrap();
        for (wanted, seconds) in [(None, 1100), (Some(100), 110), (Some(5000), 1100)] {
            let order = CertificateOrder {
                lifetime: wanted.map(Duration::from_secs),
                ..order(&request)
            };
            let issued = block(&signer.sign(&order).unwrap());
            let certificate = issued.parse_x509().unwrap();
            let validity = certificate.validity();
            assert_eq!(
                validity.not_after.timestamp() - validity.not_before.timestamp(),
                seconds
            );
            let purposes = certificate.extended_key_usage().unwrap().unwrap().value;
            assert!(purposes.client_auth && !purposes.server_auth && !certificate.is_ca());
            assert_eq!(certificate.subject().to_string(), "CN=jane");
            assert_eq!(certificate.public_key().raw, order.request.public_key);
        }
    }

    #[test]
    fn all_groups_are_kept_and_renewals_share_an_id() {
        let dir = tempfile::tempdir().unwrap();
        let signer = signer(dir.path());
        let (request, _) = crate::pki::request("jane", &["a", "b", "c"]).unwrap();
        let issue = |uid: &str| {
            let order = CertificateOrder {
                uid: uid.to_owned(),
                ..order(&request)
            };
            Credential::of_pem(signer.sign(&order).unwrap().as_bytes()).unwrap()
        };
        assert_eq!(issue("").subject.groups, ["a", "b", "c"]);
        assert_ne!(issue("").id, issue("").id);
        assert_eq!(issue("1").id, issue("1").id);
        assert_ne!(issue("1").id, issue("2").id);
    }

    #[test]
    fn the_cluster_ca_signs_no_serving_certificate() {
        let dir = tempfile::tempdir().unwrap();
        let signer = signer(dir.path());
        let order = CertificateOrder {
            is_serving: true,
            ..order(&crate::pki::request("a", &[]).unwrap().0)
        };
        let issued = block(&signer.sign(&order).unwrap());
        let is_signed_by = |authority: &CertificateAuthority| {
            let authority = block(&authority.bundle_pem());
            issued
                .parse_x509()
                .unwrap()
                .verify_signature(Some(authority.parse_x509().unwrap().public_key()))
                .is_ok()
        };
        assert!(is_signed_by(&signer.nodes) && !is_signed_by(&signer.clients));
    }

    #[test]
    fn ambiguous_requests_are_refused() {
        let mut params = CertificateParams::default();
        params
            .distinguished_name
            .push(DnType::CustomDnType(vec![2, 5, 4, 3]), "another");
        let two_names = params
            .serialize_request(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap())
            .unwrap()
            .pem()
            .unwrap();
        let two_blocks = crate::pki::request("jane", &[]).unwrap().0.repeat(2);
        for pem in [
            two_names,
            two_blocks,
            crate::pki::request("jane\n", &[]).unwrap().0,
        ] {
            let parsed = CertificateRequest::from_pem(pem.as_bytes());
            assert!(
                matches!(parsed, Err(CertificateRequestError::Ambiguous(_))),
                "{parsed:?}"
            );
        }
    }
}
