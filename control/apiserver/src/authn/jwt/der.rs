//! The ASN.1 structures around RSA and P-256 keys.

use jsonwebtoken::Algorithm;
use yasna::models::ObjectIdentifier;

const RSA: &[u64] = &[1, 2, 840, 113_549, 1, 1, 1];
const ELLIPTIC_CURVE: &[u64] = &[1, 2, 840, 10_045, 2, 1];
const P256: &[u64] = &[1, 2, 840, 10_045, 3, 1, 7];

/// The algorithm and the key of a `SubjectPublicKeyInfo` (RFC 5280).
pub(super) fn decode_key_info(der: &[u8]) -> Option<(Algorithm, Vec<u8>)> {
    let parsed = yasna::parse_der(der, |reader| {
        reader.read_sequence(|fields| {
            Ok((
                fields.next().read_der()?,
                fields.next().read_bitvec_bytes()?,
            ))
        })
    });
    let (identifier, (key, _bits)) = parsed.ok()?;

    let mut known = [Algorithm::RS256, Algorithm::ES256].into_iter();
    let algorithm = known.find(|algorithm| encode_algorithm(*algorithm) == identifier)?;
    Some((algorithm, key))
}

/// The modulus and the exponent of an `RSAPublicKey` (RFC 8017), big-endian without a leading zero.
pub(super) fn decode_rsa(der: &[u8]) -> Option<(Vec<u8>, Vec<u8>)> {
    let parsed = yasna::parse_der(der, |reader| {
        reader.read_sequence(|fields| {
            let mut number = || {
                let (bytes, _is_positive) = fields.next().read_bigint_bytes()?;
                Ok(bytes.strip_prefix(&[0]).unwrap_or(&bytes).to_vec())
            };
            Ok((number()?, number()?))
        })
    });
    parsed.ok()
}

/// A public key as a `SubjectPublicKeyInfo`.
pub(super) fn encode_key_info(algorithm: Algorithm, key: &[u8]) -> Vec<u8> {
    yasna::construct_der(|writer| {
        writer.write_sequence(|fields| {
            fields.next().write_der(&encode_algorithm(algorithm));
            fields.next().write_bitvec_bytes(key, key.len() * 8);
        });
    })
}

/// A private key of PKCS#1 or SEC 1 as PKCS#8.
pub(super) fn encode_pkcs8(algorithm: Algorithm, key: &[u8]) -> Vec<u8> {
    yasna::construct_der(|writer| {
        writer.write_sequence(|fields| {
            fields.next().write_u8(0);
            fields.next().write_der(&encode_algorithm(algorithm));
            fields.next().write_bytes(key);
        });
    })
}

fn encode_algorithm(algorithm: Algorithm) -> Vec<u8> {
    let oid = ObjectIdentifier::from_slice;
    yasna::construct_der(|writer| {
        writer.write_sequence(|fields| {
            if algorithm == Algorithm::RS256 {
                fields.next().write_oid(&oid(RSA));
                fields.next().write_null();
            } else {
                fields.next().write_oid(&oid(ELLIPTIC_CURVE));
                fields.next().write_oid(&oid(P256));
            }
        });
    })
}
