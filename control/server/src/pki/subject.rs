//! Subjects of certificates and requests. rcgen holds one value for each attribute, but a user has
//! an organization for each group. So rcgen builds the rest, and the subject is replaced here.

use anyhow::Result;
use rcgen::SigningKey;
use yasna::models::ObjectIdentifier;
use yasna::{ASN1Result, BERReader};

const COMMON_NAME: [u64; 4] = [2, 5, 4, 3];
const ORGANIZATION: [u64; 4] = [2, 5, 4, 10];
/// The position of the subject in a `TBSCertificate` (RFC 5280, 4.1).
const IN_CERTIFICATE: usize = 5;
/// The position of the subject in a `CertificationRequestInfo` (RFC 2986, 4.1).
const IN_REQUEST: usize = 1;

/// A user, as the subject of a certificate.
#[derive(Clone, Copy, Default)]
pub(crate) struct Subject<'a> {
    pub(crate) user: &'a str,
    pub(crate) groups: &'a [&'a str],
    /// Empty for none.
    pub(crate) uid: &'a str,
}

impl Subject<'_> {
    /// The certificate `der` with this subject, signed again with its issuer's key, in PEM.
    pub(crate) fn certificate_pem(self, der: &[u8], issuer: &impl SigningKey) -> Result<String> {
        self.replace(der, IN_CERTIFICATE, issuer, "CERTIFICATE")
    }

    /// The same for a request, with its own key.
    pub(crate) fn request_pem(self, der: &[u8], key: &impl SigningKey) -> Result<String> {
        self.replace(der, IN_REQUEST, key, "CERTIFICATE REQUEST")
    }

    fn replace(
        self,
        der: &[u8],
        position: usize,
        key: &impl SigningKey,
        label: &str,
    ) -> Result<String> {
        let (mut fields, algorithm) = yasna::parse_der(der, |signed| {
            signed.read_sequence(|signed| {
                let parts = (elements(signed.next())?, signed.next().read_der()?);
                signed.next().read_der().map(|_signature| parts)
            })
        })?;
        fields
            .iter_mut()
            .skip(position)
            .take(1)
            .for_each(|subject| *subject = self.to_der());
        let content = sequence(&fields);
        let signature = key.sign(&content)?;
        let signature = yasna::construct_der(|writer| {
            writer.write_bitvec_bytes(&signature, 8 * signature.len());
        });
        Ok(super::encode(&pem::Pem::new(
            label,
            sequence(&[content, algorithm, signature]),
        )))
    }

    fn to_der(self) -> Vec<u8> {
        let groups = self.groups.iter().map(|group| (&ORGANIZATION[..], *group));
        let others = [
            (&COMMON_NAME[..], self.user),
            (&skep_https::UID_ATTRIBUTE[..], self.uid),
        ];
        let attributes = groups
            .chain(others)
            .filter(|(_, text)| !text.is_empty())
            .map(|(kind, text)| {
                yasna::construct_der(|writer| {
                    writer.write_set(|set| {
                        set.next().write_sequence(|pair| {
                            pair.next().write_oid(&ObjectIdentifier::from_slice(kind));
                            pair.next().write_utf8_string(text);
                        });
                    });
                })
            });
        sequence(&attributes.collect::<Vec<_>>())
    }
}

fn elements(sequence: BERReader<'_, '_>) -> ASN1Result<Vec<Vec<u8>>> {
    sequence.collect_sequence_of(|element| element.read_der())
}

fn sequence(elements: &[Vec<u8>]) -> Vec<u8> {
    yasna::construct_der(|writer| {
        writer.write_sequence(|sequence| {
            elements
                .iter()
                .for_each(|element| sequence.next().write_der(element));
        });
    })
}
