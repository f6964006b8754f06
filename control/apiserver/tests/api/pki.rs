//! A temporary CA.

use std::sync::Arc;

use anyhow::{Context, Result};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

/// The CA, in PEM.
pub(crate) struct Pki {
    pub(crate) ca: String,
    issuer: Issuer<'static, KeyPair>,
}

/// A client certificate and its key, in PEM.
pub(crate) struct Client {
    pub(crate) certificate: String,
    pub(crate) key: String,
}

impl Pki {
    pub(crate) fn new() -> Result<Self> {
        let mut params = CertificateParams::default();
        params
            .distinguished_name
            .push(DnType::CommonName, "test-ca");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![
            KeyUsagePurpose::KeyCertSign,
            KeyUsagePurpose::DigitalSignature,
        ];
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let ca = params.self_signed(&key)?.pem();
        Ok(Self {
            ca,
            issuer: Issuer::new(params, key),
        })
    }

    pub(crate) fn client(&self, user: &str, group: Option<&str>) -> Result<Client> {
        self.client_until(user, group, 2999)
    }

    /// A client certificate that is valid from 2020 to a year.
    pub(crate) fn client_until(
        &self,
        user: &str,
        group: Option<&str>,
        year: i32,
    ) -> Result<Client> {
        let mut params = CertificateParams::default();
        params.distinguished_name = rcgen::DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, user);
        if let Some(group) = group {
            params
                .distinguished_name
                .push(DnType::OrganizationName, group);
        }
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        params.not_before = rcgen::date_time_ymd(2020, 1, 1);
        params.not_after = rcgen::date_time_ymd(year, 1, 1);
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let certificate = params.signed_by(&key, &self.issuer)?.pem();
        Ok(Client {
            certificate,
            key: key.serialize_pem(),
        })
    }

    /// Client certificates are optional.
    pub(crate) fn server_tls(&self) -> Result<Arc<ServerConfig>> {
        self.named_server_tls("kube-apiserver")
    }

    /// The same, with this common name in the certificate, which is for loopback.
    pub(crate) fn named_server_tls(&self, name: &str) -> Result<Arc<ServerConfig>> {
        let mut params =
            CertificateParams::new(vec!["127.0.0.1".to_owned(), "localhost".to_owned()])?;
        params.distinguished_name.push(DnType::CommonName, name);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let provider = Arc::new(skep_tls::provider());
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(self.ca.as_bytes())?)?;
        let verifier =
            WebPkiClientVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&provider))
                .allow_unauthenticated()
                .build()?;
        let chain = vec![params.signed_by(&key, &self.issuer)?.der().clone()];
        let key = PrivateKeyDer::from_pem_slice(key.serialize_pem().as_bytes())?;
        let config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_client_cert_verifier(verifier)
            .with_single_cert(chain, key)
            .context("the server's certificate")?;
        Ok(Arc::new(config))
    }

    /// TLS settings of a client with that name.
    pub(crate) fn client_tls(
        &self,
        user: &str,
        group: Option<&str>,
    ) -> Result<rustls::ClientConfig> {
        let client = self.client(user, group)?;
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(self.ca.as_bytes())?)?;
        let provider = Arc::new(skep_tls::provider());
        let chain = vec![CertificateDer::from_pem_slice(
            client.certificate.as_bytes(),
        )?];
        let key = PrivateKeyDer::from_pem_slice(client.key.as_bytes())?;
        let config = rustls::ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?;
        config
            .with_root_certificates(roots)
            .with_client_auth_cert(chain, key)
            .context("the client's certificate")
    }

    pub(crate) fn kubeconfig(&self, server: &str, client: Option<&Client>) -> String {
        let ca = STANDARD.encode(&self.ca);
        let user = client.map(|client| {
            let certificate = STANDARD.encode(&client.certificate);
            let key = STANDARD.encode(&client.key);
            serde_json::json!({"client-certificate-data": certificate, "client-key-data": key})
        });
        serde_json::json!({
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{
                "name": "test",
                "cluster": {"server": server, "certificate-authority-data": ca},
            }],
            "users": [{"name": "test", "user": user.unwrap_or_else(|| serde_json::json!({}))}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        })
        .to_string()
    }
}
