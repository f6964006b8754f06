//! The cluster's CAs. Only their own certificates and keys are stored. All other certificates are
//! issued at each start, and renewed before they expire or when their CA is replaced.

mod keys;
mod subject;
mod tls;

use std::collections::HashSet;
use std::fs;
use std::net::IpAddr;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use parking_lot::{Mutex, RwLock};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PublicKeyData, SanType, SerialNumber,
};
use rustls::client::WebPkiServerVerifier;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use serde_json::json;
use skep_https::ClientCas;
use time::{Duration, OffsetDateTime};
use tokio::sync::watch;

pub(crate) use self::keys::{Files, Pki, ROTATION_FILE};
pub use self::keys::{Phase, Version};
pub(crate) use self::subject::Subject;
use self::tls::server_verifier;

const CA_VALID: Duration = Duration::days(3650);
const LEAF_VALID: Duration = Duration::days(365);
/// Certificates are valid from this long before their creation, because clients' clocks may be
/// behind.
const BACKDATE: Duration = Duration::hours(1);

/// Rotations of the CA that a client can miss and still verify a server. After more, a node that
/// was offline needs a token.
#[doc(alias = "limit")]
const CHAIN_LEN_MAX: usize = 4;

/// The CAs of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Ca {
    /// Signs the certificates of the API server and of its clients.
    Cluster,
    /// Signs the nodes' serving certificates. Nodes choose their own names and addresses, so no
    /// client of the API may trust it.
    Nodes,
    /// The front proxy's CA. Extension API servers trust the identity headers of its clients, so it
    /// must sign no other certificates.
    FrontProxy,
    /// Signs only the certificates of store members.
    Store,
    /// For etcd's API, whose clients may do everything.
    Etcd,
}

impl Ca {
    pub(crate) const ALL: [Ca; 5] = [Ca::Cluster, Ca::Nodes, Ca::FrontProxy, Ca::Store, Ca::Etcd];

    fn name(self) -> &'static str {
        match self {
            Ca::Cluster => "ca",
            Ca::Nodes => "node-ca",
            Ca::FrontProxy => "front-proxy-ca",
            Ca::Store => "store-ca",
            Ca::Etcd => "etcd-ca",
        }
    }

    pub(crate) fn certificate_file(self) -> String {
        format!("{}.crt", self.name())
    }

    fn key_file(self) -> String {
        format!("{}.key", self.name())
    }

    /// The file with this CA's key as certified by its predecessor, and so on.
    fn chain_file(self) -> String {
        format!("{}-chain.crt", self.name())
    }

    pub(crate) fn files(self) -> [String; 3] {
        [self.certificate_file(), self.key_file(), self.chain_file()]
    }
}

/// A CA. Its key changes in a rotation.
pub(crate) struct CertificateAuthority {
    keys: RwLock<Arc<Keys>>,
    pinned: Mutex<HashSet<String>>,
    clients: watch::Sender<ClientCas>,
}

/// A CA in one phase of a rotation.
struct Keys {
    issuer: Issuer<'static, KeyPair>,
    /// The certificate of `issuer`, then the other one that is trusted, if any.
    bundle_pem: String,
    chain_pem: String,
    servers: Arc<WebPkiServerVerifier>,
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
        write_private(
            &path,
            &serde_saphyr::to_string(&config).context("encode the key for Secrets")?,
        )?;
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

impl Keys {
    fn read(dir: &Path, ca: Ca, other_pem: &str) -> Result<Self> {
        let [certificate_path, key_path, chain_path] = ca.files().map(|name| dir.join(name));
        let certificate_pem = read_if_present(&certificate_path)?;
        let key = KeyPair::from_pem(&read_if_present(&key_path)?);
        let key = key.with_context(|| format!("parse {}", key_path.display()))?;
        let issuer = Issuer::from_ca_cert_pem(&certificate_pem, key)
            .with_context(|| format!("parse {}", certificate_path.display()))?;
        let bundle_pem = format!("{}\n{other_pem}", certificate_pem.trim_end());
        Ok(Self {
            issuer,
            servers: server_verifier(&bundle_pem)?,
            bundle_pem,
            chain_pem: read_if_present(&chain_path)?,
        })
    }

    fn certify(
        &self,
        mut params: CertificateParams,
        subject: Subject<'_>,
        key: &impl PublicKeyData,
    ) -> Result<String> {
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages.push(KeyUsagePurpose::DigitalSignature);
        let is_serving = params
            .extended_key_usages
            .contains(&ExtendedKeyUsagePurpose::ServerAuth);
        let pem = subject.certificate_pem(self.sign(params, key)?.der(), self.issuer.key());
        Ok(pem.context("set the subject of a certificate")?
            + if is_serving { &self.chain_pem } else { "" })
    }

    fn sign(
        &self,
        mut params: CertificateParams,
        key: &impl PublicKeyData,
    ) -> Result<rcgen::Certificate> {
        params.use_authority_key_identifier_extension = true;
        params.serial_number = Some(SerialNumber::from_slice(&rand::random::<[u8; 16]>()));
        params
            .signed_by(key, &self.issuer)
            .context("sign a certificate")
    }
}

impl CertificateAuthority {
    /// Reads a CA from `dir`, or creates it there. `other_pem` is also trusted.
    fn open(
        dir: &Path,
        ca: Ca,
        new_key: impl FnOnce() -> Result<KeyPair, rcgen::Error>,
        other_pem: &str,
    ) -> Result<CertificateAuthority> {
        let certificate_path = dir.join(ca.certificate_file());
        let key_path = dir.join(ca.key_file());
        if !certificate_path.exists() || !key_path.exists() {
            create_private_dir(dir)?;
            let key = new_key().context("generate the CA's key")?;
            let certificate = ca_params(format!("skep-{}", ca.name()))
                .self_signed(&key)
                .context("sign the CA")?;
            write_private(&key_path, &key.serialize_pem())?;
            write_private(&certificate_path, &certificate.pem())?;
        }
        let keys = Keys::read(dir, ca, other_pem)?;
        let clients = watch::Sender::new(ClientCas::new(&keys.bundle_pem, HashSet::new())?);
        Ok(CertificateAuthority {
            keys: RwLock::new(Arc::new(keys)),
            pinned: Mutex::default(),
            clients,
        })
    }

    fn reload(&self, dir: &Path, ca: Ca, other_pem: &str) -> Result<()> {
        let keys = Keys::read(dir, ca, other_pem)?;
        if keys.bundle_pem == self.keys().bundle_pem {
            return Ok(());
        }
        let pinned = self.pinned.lock();
        self.clients
            .send_replace(ClientCas::new(&keys.bundle_pem, pinned.clone())?);
        *self.keys.write() = Arc::new(keys);
        Ok(())
    }

    fn pin(&self, fingerprints: HashSet<String>) -> Result<()> {
        let mut pinned = self.pinned.lock();
        if *pinned != fingerprints {
            self.clients.send_replace(ClientCas::new(
                &self.keys().bundle_pem,
                fingerprints.clone(),
            )?);
            *pinned = fingerprints;
        }
        Ok(())
    }

    /// The files of a new CA, which this one cross-signs. Clients that trust only this CA or an
    /// earlier one then accept the new one's certificates, which carry that chain.
    fn successor(&self, ca: Ca, id: i64) -> Result<Files> {
        let keys = self.keys();
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
            .context("generate the CA's key")?;
        let params = ca_params(format!("skep-{}@{id}", ca.name()));
        let certificate = params.self_signed(&key).context("sign the CA")?;
        let earlier = certificates(&keys.chain_pem)
            .take(CHAIN_LEN_MAX - 1)
            .map(|block| encode(&block));
        let chain = std::iter::once(keys.sign(params, &key)?.pem())
            .chain(earlier)
            .collect();
        Ok(ca
            .files()
            .into_iter()
            .zip([certificate.pem(), key.serialize_pem(), chain])
            .collect())
    }

    fn keys(&self) -> Arc<Keys> {
        Arc::clone(&self.keys.read())
    }

    /// The private key that signs, PKCS#8.
    pub(crate) fn key_der(&self) -> Vec<u8> {
        self.keys().issuer.key().serialize_der()
    }

    /// The certificates that clients should trust, in PEM. The first one signs.
    pub(crate) fn bundle_pem(&self) -> String {
        self.keys().bundle_pem.clone()
    }

    /// When the certificate of the key that signs expires.
    pub(crate) fn expiry(&self) -> Result<jiff::Timestamp> {
        let block = certificates(&self.bundle_pem())
            .next()
            .context("the CA has no certificate")?;
        let (_, certificate) =
            x509_parser::parse_x509_certificate(block.contents()).context("parse the CA")?;
        Ok(jiff::Timestamp::from_second(
            certificate.validity().not_after.timestamp(),
        )?)
    }

    /// Issues a certificate for a server with these `names` and `addresses`.
    ///
    /// # Errors
    /// A name is not a DNS name.
    pub(crate) fn issue_server(
        &self,
        common_name: &str,
        organizations: &[&str],
        names: &[&str],
        addresses: &[IpAddr],
    ) -> Result<Identity> {
        let mut params = params(LEAF_VALID);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        for name in names {
            params
                .subject_alt_names
                .push(SanType::DnsName((*name).try_into().context("server name")?));
        }
        params
            .subject_alt_names
            .extend(addresses.iter().map(|address| SanType::IpAddress(*address)));
        self.issue(
            params,
            Subject {
                user: common_name,
                groups: organizations,
                uid: "",
            },
        )
    }

    /// Issues a certificate for the user `common_name` in the groups `organizations`.
    ///
    /// # Errors
    /// Signing failed.
    pub(crate) fn issue_client(
        &self,
        common_name: &str,
        organizations: &[&str],
    ) -> Result<Identity> {
        self.issue_user(Subject {
            user: common_name,
            groups: organizations,
            uid: "",
        })
    }

    pub(crate) fn issue_user(&self, subject: Subject<'_>) -> Result<Identity> {
        let mut params = params(LEAF_VALID);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        self.issue(params, subject)
    }

    fn issue(&self, params: CertificateParams, subject: Subject<'_>) -> Result<Identity> {
        let key =
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).context("generate a key")?;
        Ok(Identity {
            certificate_pem: self.certify(params, subject, &key)?,
            key_pem: key.serialize_pem(),
        })
    }

    /// Signs an end-entity certificate for a key. Returns PEM; for a server, with the chain to
    /// earlier CAs.
    pub(crate) fn certify(
        &self,
        params: CertificateParams,
        subject: Subject<'_>,
        key: &impl PublicKeyData,
    ) -> Result<String> {
        self.keys().certify(params, subject, key)
    }
}

impl Identity {
    pub(crate) fn parse(&self) -> Result<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)> {
        let chain = CertificateDer::pem_slice_iter(self.certificate_pem.as_bytes())
            .collect::<Result<_, _>>();
        let key = PrivateKeyDer::from_pem_slice(self.key_pem.as_bytes()).context("parse a key")?;
        Ok((chain.context("parse a certificate")?, key))
    }
}

/// Generates a key, and a CSR for it with this subject. Returns both in PEM, the request first.
pub(crate) fn request(user: &str, groups: &[&str]) -> Result<(String, String)> {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).context("generate a key")?;
    let request = CertificateParams::default()
        .serialize_request(&key)
        .context("encode a certificate request")?;
    Ok((
        Subject {
            user,
            groups,
            uid: "",
        }
        .request_pem(request.der(), &key)?,
        key.serialize_pem(),
    ))
}

fn ca_params(common_name: String) -> CertificateParams {
    let mut params = params(CA_VALID);
    params
        .distinguished_name
        .push(DnType::CommonName, common_name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![
        KeyUsagePurpose::DigitalSignature,
        KeyUsagePurpose::KeyCertSign,
        KeyUsagePurpose::CrlSign,
    ];
    params
}

/// The time for new certificates, which a short jump of the wall clock does not change.
pub(crate) fn now() -> OffsetDateTime {
    std::time::SystemTime::from(skep_wallclock::now()).into()
}

fn params(valid: Duration) -> CertificateParams {
    let mut params = CertificateParams::default();
    let now = now();
    params.not_before = now.saturating_sub(BACKDATE);
    params.not_after = now.saturating_add(valid);
    params
}

/// The blocks of a PEM text.
pub(crate) fn certificates(pem: &str) -> impl Iterator<Item = pem::Pem> + use<> {
    pem::parse_many(pem).unwrap_or_default().into_iter()
}

pub(crate) fn encode(block: &pem::Pem) -> String {
    pem::encode_config(
        block,
        pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF),
    )
}

/// The text of a file, or nothing if it is missing.
pub(crate) fn read_if_present(path: &Path) -> Result<String> {
    match fs::read_to_string(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(String::new()),
        read => read.with_context(|| format!("read {}", path.display())),
    }
}

/// Creates a directory that only its owner can enter. Missing parents get the usual mode, because
/// containers in user namespaces must pass through the state directory.
pub(crate) fn create_private_dir(dir: &Path) -> Result<()> {
    let parent = dir.parent().map_or(Ok(()), fs::create_dir_all);
    let created = parent.and_then(|()| {
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(dir)
    });
    created.with_context(|| format!("create {}", dir.display()))
}

/// Writes a file atomically and durably. Only its owner can read it.
pub(crate) fn write_private(path: &Path, text: &str) -> Result<()> {
    skep_durable::write(path, text.as_bytes(), 0o600)
        .with_context(|| format!("write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn the_first_start_makes_a_key_for_secrets() {
        let dir = tempfile::tempdir().unwrap();
        let path = encryption_config(dir.path()).unwrap();
        let text = fs::read_to_string(&path).unwrap();
        skep_encryption::Encryption::parse(&text).unwrap();
        assert_eq!(
            fs::metadata(&path).unwrap().permissions().mode() & 0o777,
            0o600
        );
        assert_eq!(
            fs::read_to_string(encryption_config(dir.path()).unwrap()).unwrap(),
            text,
            "the key is kept"
        );
        let other = tempfile::tempdir().unwrap();
        assert_ne!(
            fs::read_to_string(encryption_config(other.path()).unwrap()).unwrap(),
            text
        );
    }
}
