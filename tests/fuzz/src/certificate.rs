//! Certificate signing requests and CA bundles.

use std::sync::LazyLock;

use rcgen::{
    CertificateParams, Issuer, KeyPair, PublicKeyData as _, SigningKey as _, SubjectPublicKeyInfo,
};
use skep_registry::CertificateRequest;

/// A fixed Ed25519 key in PKCS #8, so that a corpus stays valid.
static KEY: LazyLock<KeyPair> = LazyLock::new(|| {
    let der = [
        &b"\x30\x2e\x02\x01\0\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20"[..],
        &[1; 32],
    ]
    .concat();
    KeyPair::try_from(der).unwrap()
});

const ED25519: &[u8] = b"\x30\x05\x06\x03\x2b\x65\x70";

fn der(tag: u8, content: &[u8]) -> Vec<u8> {
    let len = match u16::try_from(content.len())
        .unwrap_or(u16::MAX)
        .to_be_bytes()
    {
        [0, low @ ..0x80] => vec![low],
        [0, low] => vec![0x81, low],
        [high, low] => vec![0x82, high, low],
    };
    [&[tag], &len[..], content].concat()
}

/// The input is tried as PEM, as a certificate, and as the content of a `CertificationRequestInfo`
/// (RFC 2986). That is signed here, since no mutation would guess a signature.
pub fn request(input: &[u8]) {
    let _ = CertificateRequest::from_pem(input);
    let _ = skep_registry::ca_bundle_error(input);
    let _ = skep_registry::ca_bundle_error(
        pem::encode(&pem::Pem::new("CERTIFICATE", input)).as_bytes(),
    );

    let info = der(0x30, input);
    let signature = der(0x03, &[&[0], &KEY.sign(&info).unwrap()[..]].concat());
    let signed = der(0x30, &[&info, ED25519, &signature].concat());
    let text = pem::encode(&pem::Pem::new("CERTIFICATE REQUEST", signed));
    // The signer takes the key as it is.
    if let Ok(request) = CertificateRequest::from_pem(text.as_bytes())
        && let Ok(key) = SubjectPublicKeyInfo::from_der(&request.public_key)
    {
        let _ = CertificateParams::default()
            .signed_by(&key, &Issuer::new(CertificateParams::default(), &*KEY));
    }
}

pub fn seeds() -> Vec<Vec<u8>> {
    let params =
        CertificateParams::new(["node.example.com".to_owned(), "192.0.2.1".to_owned()]).unwrap();
    let subject = der(
        0x30,
        &der(
            0x31,
            &der(
                0x30,
                &[&b"\x06\x03\x55\x04\x03"[..], &der(0x0c, b"node")].concat(),
            ),
        ),
    );
    let names = der(
        0x30,
        &[der(0x82, b"node.example.com"), der(0x87, &[192, 0, 2, 1])].concat(),
    );
    let extensions = der(
        0x30,
        &der(
            0x30,
            &[&b"\x06\x03\x55\x1d\x11"[..], &der(0x04, &names)].concat(),
        ),
    );
    let attribute = der(
        0x30,
        &[
            &b"\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x09\x0e"[..],
            &der(0x31, &extensions),
        ]
        .concat(),
    );
    let info = [
        der(0x02, &[0]),
        subject,
        KEY.subject_public_key_info(),
        der(0xa0, &attribute),
    ]
    .concat();
    let request = params.serialize_request(&*KEY).unwrap().pem().unwrap();
    vec![
        info,
        request.into_bytes(),
        params.self_signed(&*KEY).unwrap().der().to_vec(),
    ]
}
