//! Parses certificate signing requests (PKCS#10) and certificates.

use std::net::IpAddr;

use x509_parser::certificate::X509Certificate;
use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::pem::{Pem, parse_x509_pem};
use x509_parser::prelude::FromDer;
use x509_parser::x509::AttributeTypeAndValue;

use self::CertificateRequestError::Ambiguous;

/// The label of the PEM block that holds a request.
const LABEL: &str = "CERTIFICATE REQUEST";

/// Why a certificate signing request is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CertificateRequestError {
    /// The text is not PEM, or the block has another label.
    #[error("PEM block type must be CERTIFICATE REQUEST")]
    NotPem,
    /// The block does not hold a PKCS#10 request.
    #[error("the block is not a PKCS#10 certificate request")]
    Malformed,
    /// The request is not signed by its own key.
    #[error("the request is not signed by its own key")]
    Signature,
    /// Parsers could disagree about what the request asks for.
    #[error("the request is ambiguous: {0}")]
    Ambiguous(&'static str),
}

/// The fields that a certificate takes from a request. Admission, the approver and the signer read
/// requests only through this type.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CertificateRequest {
    /// The subject's common name: a user.
    pub common_name: String,
    /// The subject's organizations: groups.
    pub organizations: Vec<String>,
    /// DNS names.
    pub dns_names: Vec<String>,
    /// IP addresses.
    pub addresses: Vec<IpAddr>,
    /// Email addresses.
    pub emails: Vec<String>,
    /// URIs.
    pub uris: Vec<String>,
    /// The public key: a `SubjectPublicKeyInfo` in DER (RFC 5280, 4.1).
    pub public_key: Vec<u8>,
}

impl CertificateRequest {
    /// Reads one PEM block, and checks that the request is signed by the key in it. Other
    /// attributes of the subject, other kinds of names and other extensions are ignored.
    ///
    /// # Errors
    /// [`CertificateRequestError`] if the request is malformed, ambiguous or wrongly signed.
    pub fn from_pem(pem: &[u8]) -> Result<Self, CertificateRequestError> {
        let (after, block) = parse_x509_pem(pem).map_err(|_| CertificateRequestError::NotPem)?;
        if block.label != LABEL {
            return Err(CertificateRequestError::NotPem);
        }
        let (trailing, request) = X509CertificationRequest::from_der(&block.contents)
            .map_err(|_| CertificateRequestError::Malformed)?;
        if !trailing.is_empty() || parse_x509_pem(after).is_ok() {
            return Err(Ambiguous(
                "expected one PEM block, with nothing after the request",
            ));
        }
        request
            .verify_signature()
            .map_err(|_| CertificateRequestError::Signature)?;
        let info = &request.certification_request_info;
        let mut common_names = texts(info.subject.iter_common_name())?;
        if common_names.len() > 1 {
            return Err(Ambiguous("the subject may have only one common name"));
        }
        let mut found = Self {
            common_name: common_names.pop().unwrap_or_default(),
            organizations: texts(info.subject.iter_organization())?,
            public_key: info.subject_pki.raw.to_vec(),
            ..Self::default()
        };
        let mut lists = request
            .requested_extensions()
            .into_iter()
            .flatten()
            .filter_map(|extension| match extension {
                ParsedExtension::SubjectAlternativeName(names) => Some(&names.general_names),
                _ => None,
            });
        lists
            .next()
            .into_iter()
            .flatten()
            .try_for_each(|name| found.add(name))?;
        lists.next().map_or(Ok(found), |_| {
            Err(Ambiguous(
                "only one subject alternative name extension is allowed",
            ))
        })
    }

    fn add(&mut self, name: &GeneralName<'_>) -> Result<(), CertificateRequestError> {
        match name {
            GeneralName::DNSName(name) => self.dns_names.push((*name).to_owned()),
            GeneralName::RFC822Name(email) => self.emails.push((*email).to_owned()),
            GeneralName::URI(uri) => self.uris.push((*uri).to_owned()),
            GeneralName::IPAddress(bytes) => self.addresses.push(address(bytes)?),
            _ => {}
        }
        Ok(())
    }
}

fn texts<'a>(
    attributes: impl Iterator<Item = &'a AttributeTypeAndValue<'a>>,
) -> Result<Vec<String>, CertificateRequestError> {
    let text = |attribute: &AttributeTypeAndValue<'_>| {
        attribute
            .as_str()
            .ok()
            .filter(|text| !text.contains(char::is_control))
            .map(str::to_owned)
    };
    let why = "the common name and the organizations must be UTF-8 without control characters";
    attributes
        .map(text)
        .collect::<Option<_>>()
        .ok_or(Ambiguous(why))
}

fn address(bytes: &[u8]) -> Result<IpAddr, CertificateRequestError> {
    let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from))
        .or(Err(CertificateRequestError::Malformed))
}

/// A certificate in DER, with nothing after it.
pub(crate) fn parse_certificate(der: &[u8]) -> Option<X509Certificate<'_>> {
    let (trailing, certificate) = X509Certificate::from_der(der).ok()?;
    trailing.is_empty().then_some(certificate)
}

/// Upstream's error for a CA bundle (PEM) without a usable certificate. `None` if it has one.
#[must_use]
pub fn ca_bundle_error(bundle: &[u8]) -> Option<String> {
    let mut problem = "unable to parse bytes as PEM block";
    for block in Pem::iter_from_buffer(bundle).flatten() {
        problem = match block.parse_x509() {
            _ if block.label != "CERTIFICATE" => "no valid certificate authority data seen",
            Ok(_) => return None,
            Err(_) => "failed to parse certificate: x509: malformed certificate",
        };
    }
    Some(format!("unable to load root certificates: {problem}"))
}
