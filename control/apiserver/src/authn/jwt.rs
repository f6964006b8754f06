//! Signed tokens (JWT) with ES256.

#![deny(clippy::indexing_slicing, clippy::string_slice)]

mod provider;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey, Header, Validation};
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair};
use rustls_pki_types::PrivatePkcs8KeyDer;
use rustls_pki_types::pem::PemObject;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

/// The bytes before the point of a P-256 key in its `SubjectPublicKeyInfo` (RFC 5480).
const PUBLIC_KEY_HEAD: [u8; 26] = [
    0x30, 0x59, 0x30, 0x13, 0x06, 0x07, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x02, 0x01, 0x06, 0x08, 0x2a,
    0x86, 0x48, 0xce, 0x3d, 0x03, 0x01, 0x07, 0x03, 0x42, 0x00,
];
const COORDINATE_LEN: usize = 32;

/// Why a key cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    /// The key is not PKCS#8 in PEM.
    #[error("service account key is not PKCS#8 in PEM")]
    Pem(#[source] rustls_pki_types::pem::Error),
    /// The key is not a P-256 key.
    #[error("service account key is not an ECDSA P-256 key: {0}")]
    Key(ring::error::KeyRejected),
    /// The system's random number generator failed.
    #[error("failed to generate service account key")]
    Random,
}

/// Signs and verifies tokens.
pub(crate) struct SigningKey {
    encoding: EncodingKey,
    decoding: DecodingKey,
    id: String,
    /// Uncompressed: 4, x, y.
    point: Vec<u8>,
}

impl SigningKey {
    /// All keys in a PEM text.
    pub(crate) fn all_from_pem(pem: &str) -> Result<Vec<Self>, KeyError> {
        let keys = PrivatePkcs8KeyDer::pem_slice_iter(pem.as_bytes());
        keys.map(|der| Self::from_der(der.map_err(KeyError::Pem)?.secret_pkcs8_der()))
            .collect()
    }

    /// The `kid` in the headers of its tokens.
    pub(crate) fn id(&self) -> &str {
        &self.id
    }

    /// Generates a random key. It is lost when the process ends.
    pub(crate) fn generate() -> Result<Self, KeyError> {
        let key =
            EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &SystemRandom::new());
        Self::from_der(key.map_err(|_| KeyError::Random)?.as_ref())
    }

    fn from_der(der: &[u8]) -> Result<Self, KeyError> {
        provider::install();
        let pair =
            EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, der, &SystemRandom::new());
        let point = pair.map_err(KeyError::Key)?.public_key().as_ref().to_vec();
        let info = [&PUBLIC_KEY_HEAD[..], &point].concat();
        let digest = ring::digest::digest(&ring::digest::SHA256, &info);
        Ok(Self {
            encoding: EncodingKey::from_ec_der(der),
            decoding: DecodingKey::from_ec_der(&point),
            id: URL_SAFE_NO_PAD.encode(digest.as_ref()),
            point,
        })
    }

    pub(crate) fn sign<T: Serialize>(
        &self,
        claims: &T,
    ) -> Result<String, jsonwebtoken::errors::Error> {
        let header = Header {
            typ: None,
            kid: Some(self.id.clone()),
            ..Header::new(Algorithm::ES256)
        };
        jsonwebtoken::encode(&header, claims, &self.encoding)
    }

    /// Verifies the signature and returns the claims. The caller checks expiry and audience.
    pub(crate) fn verify<T: DeserializeOwned>(
        &self,
        token: &str,
    ) -> Result<T, jsonwebtoken::errors::Error> {
        let mut validation = Validation::new(Algorithm::ES256);
        validation.required_spec_claims.clear();
        (validation.validate_exp, validation.validate_aud) = (false, false);
        jsonwebtoken::decode(token, &self.decoding, &validation).map(|data| data.claims)
    }

    /// The public key as a JWK (RFC 7517).
    pub(crate) fn public(&self) -> Value {
        let (x, y) = self
            .point
            .get(1..)
            .and_then(|point| point.split_at_checked(COORDINATE_LEN))
            .unwrap_or_default();
        json!({
            "use": "sig", "kty": "EC", "kid": self.id, "crv": "P-256", "alg": "ES256",
            "x": URL_SAFE_NO_PAD.encode(x), "y": URL_SAFE_NO_PAD.encode(y),
        })
    }
}

#[cfg(test)]
mod tests {
    use jsonwebtoken::errors::ErrorKind;

    use super::*;

    #[test]
    fn only_own_tokens_are_verified() {
        let key = SigningKey::generate().unwrap();
        let other = SigningKey::generate().unwrap();
        let token = key.sign(&json!({"sub": "a"})).unwrap();
        assert_eq!(key.verify::<Value>(&token).unwrap(), json!({"sub": "a"}));
        assert!(matches!(
            other.verify::<Value>(&token).unwrap_err().kind(),
            ErrorKind::InvalidSignature
        ));
        let (head, _) = token.rsplit_once('.').unwrap();
        let kind = |token: &str| key.verify::<Value>(token).unwrap_err().into_kind();
        assert!(matches!(kind("a.b.c"), ErrorKind::Base64(_)));
        assert!(matches!(
            kind(&format!("{head}.AAAA")),
            ErrorKind::InvalidSignature
        ));
        for bad in ["", head] {
            assert!(
                matches!(
                    key.verify::<Value>(bad).unwrap_err().kind(),
                    ErrorKind::InvalidToken
                ),
                "{bad}"
            );
        }
        let none = URL_SAFE_NO_PAD.encode(json!({"alg": "none"}).to_string());
        assert!(matches!(
            key.verify::<Value>(&format!("{none}.e30."))
                .unwrap_err()
                .kind(),
            ErrorKind::Json(_)
        ));
        assert_eq!(key.public()["x"].as_str().unwrap().len(), 43);
    }
}
