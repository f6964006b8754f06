//! The user in a client certificate.

use ring::digest::{SHA256, digest};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use x509_parser::prelude::{AttributeTypeAndValue, FromDer, X509Certificate};

/// The subject of a certificate, as Kubernetes interprets it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Subject {
    /// The common name.
    pub user: String,
    /// The organizations.
    pub groups: Vec<String>,
}

/// The attribute of a subject with the user's UID, as in kube-apiserver (`k8s.io/apiserver`,
/// `AllowParsingUserUIDFromCertAuth`).
pub const UID_ATTRIBUTE: [u64; 8] = [1, 3, 6, 1, 4, 1, 57_683, 2];

/// The identity in a client certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Credential {
    /// The name by which it is revoked, in hexadecimal. Certificates with the same user and UID
    /// share it, so a revocation covers renewals. Without a UID, it is the serial number.
    pub id: String,
    /// The user and the groups.
    pub subject: Subject,
    /// The UID in the subject, or empty.
    pub uid: String,
    /// The expiry, in seconds since the Unix epoch.
    pub not_after_s: i64,
    /// The SHA-256 hash of this one certificate in DER, in hexadecimal.
    pub fingerprint: String,
}

impl Subject {
    /// The subject of [`Credential::of`].
    #[must_use]
    pub fn of(certificate: &CertificateDer<'_>) -> Option<Self> {
        Credential::of(certificate).map(|credential| credential.subject)
    }
}

impl Credential {
    /// `None` unless the certificate has exactly one common name. It is not verified.
    #[must_use]
    pub fn of(certificate: &CertificateDer<'_>) -> Option<Self> {
        let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
        let subject = parsed.subject();
        let mut names = subject.iter_common_name();
        let user = names
            .next()?
            .as_str()
            .ok()
            .filter(|user| !user.is_empty() && names.next().is_none())?;
        let groups = subject
            .iter_organization()
            .filter_map(|group| group.as_str().ok())
            .map(str::to_owned);
        let is_uid = |attribute: &&AttributeTypeAndValue<'_>| {
            attribute
                .attr_type()
                .iter()
                .is_some_and(|arcs| arcs.eq(UID_ATTRIBUTE))
        };
        let uid = subject
            .iter_attributes()
            .find(is_uid)
            .and_then(|uid| uid.as_str().ok())
            .unwrap_or_default();
        let id = match uid {
            "" => hex(parsed.raw_serial().iter().skip_while(|byte| **byte == 0)),
            uid => Self::id_of(user, uid),
        };
        let subject = Subject {
            user: user.to_owned(),
            groups: groups.collect(),
        };
        let uid = uid.to_owned();
        let not_after_s = parsed.validity().not_after.timestamp();
        Some(Self {
            id,
            subject,
            uid,
            not_after_s,
            fingerprint: sha256_hex(certificate),
        })
    }

    /// The ID of the certificates with this user and UID.
    #[must_use]
    pub fn id_of(user: &str, uid: &str) -> String {
        hex(digest(&SHA256, format!("{user}\0{uid}").as_bytes())
            .as_ref()
            .iter()
            .take(16))
    }

    /// As [`Credential::of`], for the first certificate in PEM.
    #[must_use]
    pub fn of_pem(pem: &[u8]) -> Option<Self> {
        Self::of(&CertificateDer::from_pem_slice(pem).ok()?)
    }
}

/// A SHA-256 hash as 64 lower-case hexadecimal digits.
#[must_use]
pub fn sha256_hex(bytes: &[u8]) -> String {
    hex(digest(&SHA256, bytes).as_ref().iter())
}

fn hex<'a>(bytes: impl Iterator<Item = &'a u8>) -> String {
    bytes.fold(String::new(), |text, byte| text + &format!("{byte:02x}"))
}
