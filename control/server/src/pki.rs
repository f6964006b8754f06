//! The cluster's certificate authorities. Only their own certificates and keys are stored. All
//! other certificates are issued at each start, and renewed before they expire.

mod subject;

use std::fs;
use std::io::Write;
use std::net::IpAddr;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    PublicKeyData, SanType, SerialNumber,
};
use rustls::server::{ClientCertVerifierBuilder, WebPkiClientVerifier};
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use serde_json::json;
use sha2::{Digest as _, Sha256};
use time::{Duration, OffsetDateTime};

pub(crate) use self::subject::Subject;
use crate::renewal::RenewableCertificate;

const AUTHORITY_VALID: Duration = Duration::days(3650);
const LEAF_VALID: Duration = Duration::days(365);
/// Certificates are valid from this long before their creation, because clients' clocks may be
/// behind.
const BACKDATE: Duration = Duration::hours(1);

/// PKCS#8 of an Ed25519 key, up to its 32 bytes (RFC 8410, 10.3).
const ED25519_PREFIX: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";

/// A CA. The cluster's signs the certificates of the API server and of its clients.
pub struct Authority {
    certificate_pem: String,
    issuer: Issuer<'static, KeyPair>,
}

/// The key that signs service account tokens (`sa.key`), PKCS#8 in PEM. The first start creates it.
///
/// # Errors
/// The directory cannot be read or written.
pub(crate) fn service_account_key(dir: &Path) -> Result<String> {
    let path = dir.join("sa.key");
    if !path.exists() {
        let key = KeyPair::generate().context("generate the key for service account tokens")?;
        write_private(&path, &key.serialize_pem())?;
    }
    fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))
}

/// The path of the keys that encrypt Secrets in the store (`encryption.yaml`), upstream's
/// `EncryptionConfiguration`. The first start creates the file, with one key. Secrets that were
/// stored without encryption remain readable.
///
/// # Errors
/// The directory cannot be read or written.
pub(crate) fn encryption_config(dir: &Path) -> Result<PathBuf> {
    let path = dir.join("encryption.yaml");
    if !path.exists() {
        let key: [u8; 32] = rand::random();
        let config = json!({
            "apiVersion": "apiserver.config.k8s.io/v1",
            "kind": "EncryptionConfiguration",
            "resources": [{
                "resources": ["secrets"],
                "providers": [
                    {"secretbox": {"keys": [{"name": "key1", "secret": STANDARD.encode(key)}]}},
                    {"identity": {}},
                ],
            }],
        });
        write_private(&path, &serde_saphyr::to_string(&config).context("encode the key for Secrets")?)?;
    }
    Ok(path)
}

/// A certificate and its key, both in PEM.
#[derive(Clone)]
pub struct Identity {
    /// The certificate.
    pub certificate_pem: String,
    /// The private key, PKCS#8.
    pub key_pem: String,
}

impl Authority {
    /// Reads the cluster's CA from `dir` (`ca.crt`, `ca.key`), or creates it there.
    ///
    /// # Errors
    /// The directory cannot be read or written, or the files have other contents.
    pub fn open(dir: &Path) -> Result<Authority> {
        Authority::open_named(dir, "ca")
    }

    /// Reads the front proxy's CA (`front-proxy-ca.crt`, `front-proxy-ca.key`), or creates it.
    /// Extension API servers believe its certificates when a request names its user in headers. So
    /// no other certificates may come from it.
    pub(crate) fn open_front_proxy(dir: &Path) -> Result<Authority> {
        Authority::open_named(dir, "front-proxy-ca")
    }

    /// Reads the store's CA (`store-ca.crt`, `store-ca.key`), or creates it. Only members of the
    /// store have its certificates.
    pub(crate) fn open_store(dir: &Path) -> Result<Authority> {
        Authority::open_named(dir, "store-ca")
    }

    /// Reads the CA of the nodes' serving certificates (`node-ca.crt`, `node-ca.key`), or creates
    /// it. Nodes choose their own names and addresses, so no client of the API may trust it. Its
    /// key is derived from this CA's, so that all servers create the same one.
    pub(crate) fn open_for_nodes(&self, dir: &Path) -> Result<Authority> {
        let seed = Sha256::new().chain_update("node-ca\0").chain_update(self.issuer.key().serialized_der()).finalize();
        Authority::open_with(dir, "node-ca", || KeyPair::try_from([ED25519_PREFIX, &seed[..]].concat()))
    }

    pub(crate) fn open_named(dir: &Path, name: &str) -> Result<Authority> {
        Authority::open_with(dir, name, KeyPair::generate)
    }

    fn open_with(dir: &Path, name: &str, new_key: impl FnOnce() -> Result<KeyPair, rcgen::Error>) -> Result<Authority> {
        let (certificate_path, key_path) = (dir.join(format!("{name}.crt")), dir.join(format!("{name}.key")));
        if !certificate_path.exists() || !key_path.exists() {
            create_private_dir(dir)?;
            Authority::create(name, &new_key().context("generate the CA's key")?, &certificate_path, &key_path)?;
        }
        let read = |path: &PathBuf| fs::read_to_string(path).with_context(|| format!("read {}", path.display()));
        let certificate_pem = read(&certificate_path)?;
        let key = KeyPair::from_pem(&read(&key_path)?).with_context(|| format!("parse {}", key_path.display()))?;
        let issuer = Issuer::from_ca_cert_pem(&certificate_pem, key)
            .with_context(|| format!("parse {}", certificate_path.display()))?;
        Ok(Authority { certificate_pem, issuer })
    }

    fn create(name: &str, key: &KeyPair, certificate_path: &Path, key_path: &Path) -> Result<()> {
        let mut params = params(AUTHORITY_VALID);
        params.distinguished_name.push(DnType::CommonName, format!("skep-{name}"));
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages =
            vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let certificate = params.self_signed(key).context("sign the authority")?;
        write_private(key_path, &key.serialize_pem())?;
        write_private(certificate_path, &certificate.pem())
    }

    /// The CA certificate, PEM. Clients trust it.
    #[must_use]
    pub fn certificate_pem(&self) -> &str {
        &self.certificate_pem
    }

    /// Issues a certificate for a server with these `names` and `addresses`.
    ///
    /// # Errors
    /// A name is not a DNS name.
    pub fn issue_server(
        &self,
        common_name: &str,
        organizations: &[&str],
        names: &[&str],
        addresses: &[IpAddr],
    ) -> Result<Identity> {
        let mut params = params(LEAF_VALID);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        for name in names {
            params.subject_alt_names.push(SanType::DnsName((*name).try_into().context("server name")?));
        }
        params.subject_alt_names.extend(addresses.iter().map(|address| SanType::IpAddress(*address)));
        self.issue(params, Subject { user: common_name, groups: organizations, uid: "" })
    }

    /// Issues a certificate for the user `common_name` in the groups `organizations`.
    ///
    /// # Errors
    /// Signing failed.
    pub fn issue_client(&self, common_name: &str, organizations: &[&str]) -> Result<Identity> {
        self.issue_user(Subject { user: common_name, groups: organizations, uid: "" })
    }

    pub(crate) fn issue_user(&self, subject: Subject<'_>) -> Result<Identity> {
        let mut params = params(LEAF_VALID);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        self.issue(params, subject)
    }

    fn issue(&self, params: CertificateParams, subject: Subject<'_>) -> Result<Identity> {
        let key = KeyPair::generate().context("generate a key")?;
        Ok(Identity { certificate_pem: self.certify(params, subject, &key)?, key_pem: key.serialize_pem() })
    }

    /// Signs an end-entity certificate for a key. Returns PEM.
    pub(crate) fn certify(
        &self,
        mut params: CertificateParams,
        subject: Subject<'_>,
        key: &impl PublicKeyData,
    ) -> Result<String> {
        params.is_ca = IsCa::ExplicitNoCa;
        params.use_authority_key_identifier_extension = true;
        params.key_usages.push(KeyUsagePurpose::DigitalSignature);
        params.serial_number = Some(SerialNumber::from_slice(&rand::random::<[u8; 16]>()));
        let certificate = params.signed_by(key, &self.issuer).context("sign a certificate")?;
        subject.certificate_pem(certificate.der(), self.issuer.key()).context("set the subject of a certificate")
    }

    /// TLS settings for a server with the certificates that `issue` makes. Clients may have a
    /// certificate of this CA.
    ///
    /// # Errors
    /// The first certificate cannot be issued.
    pub fn server_config(
        &self,
        issue: impl Fn() -> Result<Identity> + Send + Sync + 'static,
    ) -> Result<Arc<ServerConfig>> {
        self.server_config_with(ClientCertVerifierBuilder::allow_unauthenticated, issue)
    }

    /// TLS settings for a member of the store, as a server and as a client. Both sides need a
    /// certificate of this CA.
    pub(crate) fn member_tls(self: &Arc<Self>) -> Result<(Arc<ServerConfig>, Arc<ClientConfig>)> {
        let (servers, clients) = (Arc::clone(self), Arc::clone(self));
        let serving = move || servers.issue_server(skep_raft::SERVER_NAME, &[], &[skep_raft::SERVER_NAME], &[]);
        let client = move || clients.issue_client(skep_raft::SERVER_NAME, &[]);
        Ok((self.server_config_with(|verifier| verifier, serving)?, self.client_config(client)?))
    }

    /// The same, if `clients` changes who may connect.
    pub(crate) fn server_config_with(
        &self,
        clients: impl FnOnce(ClientCertVerifierBuilder) -> ClientCertVerifierBuilder,
        issue: impl Fn() -> Result<Identity> + Send + Sync + 'static,
    ) -> Result<Arc<ServerConfig>> {
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(self.roots()?), Arc::clone(&provider));
        let config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_client_cert_verifier(clients(verifier).build().context("client verifier")?)
            .with_cert_resolver(Arc::new(RenewableCertificate::new(LEAF_VALID, issue)?));
        Ok(Arc::new(config))
    }

    /// TLS settings for a client with the certificates that `issue` makes. It trusts servers with
    /// certificates of this CA.
    ///
    /// # Errors
    /// The first certificate cannot be issued.
    pub fn client_config(
        &self,
        issue: impl Fn() -> Result<Identity> + Send + Sync + 'static,
    ) -> Result<Arc<ClientConfig>> {
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_root_certificates(self.roots()?)
            .with_client_cert_resolver(Arc::new(RenewableCertificate::new(LEAF_VALID, issue)?));
        Ok(Arc::new(config))
    }

    fn roots(&self) -> Result<RootCertStore> {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(self.certificate_pem.as_bytes()).context("parse the authority")?)?;
        Ok(roots)
    }
}

impl Identity {
    pub(crate) fn parse(&self) -> Result<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)> {
        let certificate =
            CertificateDer::from_pem_slice(self.certificate_pem.as_bytes()).context("parse a certificate")?;
        let key = PrivateKeyDer::from_pem_slice(self.key_pem.as_bytes()).context("parse a key")?;
        Ok((vec![certificate], key))
    }
}

/// Makes a key, and a request for it with this subject. Returns both in PEM, the request first.
pub(crate) fn request(user: &str, groups: &[&str]) -> Result<(String, String)> {
    let key = KeyPair::generate().context("generate a key")?;
    let request = CertificateParams::default().serialize_request(&key).context("encode a certificate request")?;
    Ok((Subject { user, groups, uid: "" }.request_pem(request.der(), &key)?, key.serialize_pem()))
}

fn params(valid: Duration) -> CertificateParams {
    let mut params = CertificateParams::default();
    let now = OffsetDateTime::now_utc();
    params.not_before = now.saturating_sub(BACKDATE);
    params.not_after = now.saturating_add(valid);
    params
}

/// Creates a directory that only its owner can enter. Missing parents get the usual mode, because
/// containers in user namespaces must pass through the state directory.
pub(crate) fn create_private_dir(dir: &Path) -> Result<()> {
    let parent = dir.parent().map_or(Ok(()), fs::create_dir_all);
    let created = parent.and_then(|()| fs::DirBuilder::new().recursive(true).mode(0o700).create(dir));
    created.with_context(|| format!("create {}", dir.display()))
}

/// Writes a file atomically. Only its owner can read it.
pub(crate) fn write_private(path: &Path, text: &str) -> Result<()> {
    let temporary = path.with_extension("new");
    let write = || -> std::io::Result<()> {
        // An existing file would keep its mode and owner, and a symbolic link would be followed.
        let _missing = fs::remove_file(&temporary);
        let mut file = fs::OpenOptions::new().create_new(true).write(true).mode(0o600).open(&temporary)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&temporary, path)
    };
    write().with_context(|| format!("write {}", path.display()))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn the_first_start_makes_a_key_for_secrets() {
        let dir = tempfile::tempdir().unwrap();
        let path = encryption_config(dir.path()).unwrap();
        let text = fs::read_to_string(&path).unwrap();
        skep_encryption::Encryption::parse(&text).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(fs::read_to_string(encryption_config(dir.path()).unwrap()).unwrap(), text, "the next one keeps it");
        let other = tempfile::tempdir().unwrap();
        assert_ne!(fs::read_to_string(encryption_config(other.path()).unwrap()).unwrap(), text);
    }

    #[test]
    fn all_servers_derive_the_same_ca_for_nodes() {
        let [first, second, stranger] = [(); 3].map(|()| tempfile::tempdir().unwrap());
        let hash = |cluster: &Path, own: &Path| {
            let nodes = Authority::open(cluster).unwrap().open_for_nodes(own).unwrap();
            crate::authority_hash(nodes.certificate_pem()).unwrap()
        };
        assert_eq!(hash(first.path(), first.path()), hash(first.path(), second.path()));
        assert_ne!(hash(first.path(), first.path()), hash(stranger.path(), stranger.path()));
    }
}
