//! Signed tokens (JWT) with ES256 or RS256.

#![deny(clippy::indexing_slicing, clippy::string_slice)]

mod der;
mod provider;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey, Header, Validation};
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair, RsaKeyPair};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

const COORDINATE_LEN: usize = 32;
/// The lengths of the RSA moduli with which ring verifies, in bytes.
const MODULUS_LENS: std::ops::RangeInclusive<usize> = 256..=1_024;

/// Why a key cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    /// The text is not PEM.
    #[error("service account key is not valid PEM: {0}")]
    Pem(pem::PemError),
    /// The text has no key of the needed kind.
    #[error("found no unencrypted {0} for service account tokens")]
    Missing(&'static str),
    /// The key has another algorithm or size.
    #[error("service account key must be ECDSA P-256, or RSA with 2,048 to 4,096 bits")]
    Unsupported,
    /// The system's random number generator failed.
    #[error("failed to generate service account key")]
    Random,
}

/// Verifies tokens.
#[derive(Clone)]
pub(crate) struct PublicKey {
    algorithm: Algorithm,
    decoding: DecodingKey,
    id: String,
    jwk: Value,
}

/// Signs tokens.
#[derive(Clone)]
pub(crate) struct SigningKey {
    encoding: EncodingKey,
    pub(crate) public: PublicKey,
}

impl PublicKey {
    /// All keys in a PEM text, which may be public or private ones. There is at least one.
    pub(crate) fn all_from_pem(text: &str) -> Result<Vec<Self>, KeyError> {
        let mut keys = Vec::new();
        for block in pem::parse_many(text).map_err(KeyError::Pem)? {
            let der = block.contents();
            match block.tag() {
                "PUBLIC KEY" => {
                    let (algorithm, key) =
                        der::decode_key_info(der).ok_or(KeyError::Unsupported)?;
                    keys.push(Self::new(algorithm, &key)?);
                }
                "RSA PUBLIC KEY" => keys.push(Self::new(Algorithm::RS256, der)?),
                _ => keys.extend(SigningKey::from_block(&block)?.map(|key| key.public)),
            }
        }

        if keys.is_empty() {
            return Err(KeyError::Missing("public or private key"));
        }
        Ok(keys)
    }

    /// `key` is PKCS#1 for RSA, or else an uncompressed point.
    fn new(algorithm: Algorithm, key: &[u8]) -> Result<Self, KeyError> {
        provider::install();
        let text = |bytes: &[u8]| URL_SAFE_NO_PAD.encode(bytes);
        let (decoding, mut jwk) = match (algorithm, key) {
            (Algorithm::RS256, _) => {
                let (n, e) = der::decode_rsa(key)
                    .filter(|(n, _)| MODULUS_LENS.contains(&n.len()))
                    .ok_or(KeyError::Unsupported)?;
                let jwk = json!({"kty": "RSA", "alg": "RS256", "n": text(&n), "e": text(&e)});
                (DecodingKey::from_rsa_der(key), jwk)
            }
            (_, [4, point @ ..]) if point.len() == 2 * COORDINATE_LEN => {
                let (x, y) = point.split_at(COORDINATE_LEN);
                let jwk = json!({
                    "kty": "EC", "alg": "ES256", "crv": "P-256", "x": text(x), "y": text(y),
                });
                (DecodingKey::from_ec_der(key), jwk)
            }
            _ => return Err(KeyError::Unsupported),
        };

        // As upstream, so that tools which compute a JWKS from the key file get the same ID.
        let info = der::encode_key_info(algorithm, key);
        let id = text(ring::digest::digest(&ring::digest::SHA256, &info).as_ref());
        if let Some(members) = jwk.as_object_mut() {
            members.insert("use".to_owned(), "sig".into());
            members.insert("kid".to_owned(), id.as_str().into());
        }
        Ok(Self {
            algorithm,
            decoding,
            id,
            jwk,
        })
    }

    /// The `kid` in the headers of its tokens.
    pub(crate) fn id(&self) -> &str {
        &self.id
    }

    /// The key as a JWK (RFC 7517).
    pub(crate) fn jwk(&self) -> &Value {
        &self.jwk
    }

    /// Verifies the signature and returns the claims. The caller checks expiry and audience.
    pub(crate) fn verify<T: DeserializeOwned>(
        &self,
        token: &str,
    ) -> Result<T, jsonwebtoken::errors::Error> {
        let mut validation = Validation::new(self.algorithm);
        validation.required_spec_claims.clear();
        (validation.validate_exp, validation.validate_aud) = (false, false);
        jsonwebtoken::decode(token, &self.decoding, &validation).map(|data| data.claims)
    }
}

impl SigningKey {
    /// The first private key in a PEM text.
    pub(crate) fn from_pem(text: &str) -> Result<Self, KeyError> {
        let blocks = pem::parse_many(text).map_err(KeyError::Pem)?;
        let mut keys = blocks
            .iter()
            .filter_map(|block| Self::from_block(block).transpose());
        keys.next().ok_or(KeyError::Missing("private key"))?
    }

    /// Generates a random key. It is lost when the process ends.
    pub(crate) fn generate() -> Result<Self, KeyError> {
        let key =
            EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &SystemRandom::new());
        Self::from_pkcs8(key.map_err(|_| KeyError::Random)?.as_ref())
    }

    /// `None` if the block is no private key, such as the parameters that `openssl ecparam` writes.
    fn from_block(block: &pem::Pem) -> Result<Option<Self>, KeyError> {
        let der = block.contents();
        let key = match block.tag() {
            "PRIVATE KEY" => Self::from_pkcs8(der),
            "RSA PRIVATE KEY" => Self::from_pkcs8(&der::encode_pkcs8(Algorithm::RS256, der)),
            "EC PRIVATE KEY" => Self::from_pkcs8(&der::encode_pkcs8(Algorithm::ES256, der)),
            _ => return Ok(None),
        };
        key.map(Some)
    }

    fn from_pkcs8(der: &[u8]) -> Result<Self, KeyError> {
        if let Ok(pair) = RsaKeyPair::from_pkcs8(der) {
            return Ok(Self {
                encoding: EncodingKey::from_rsa_der(der),
                public: PublicKey::new(Algorithm::RS256, pair.public_key().as_ref())?,
            });
        }

        let pair =
            EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, der, &SystemRandom::new());
        let pair = pair.map_err(|_| KeyError::Unsupported)?;
        Ok(Self {
            encoding: EncodingKey::from_ec_der(der),
            public: PublicKey::new(Algorithm::ES256, pair.public_key().as_ref())?,
        })
    }

    pub(crate) fn sign<T: Serialize>(
        &self,
        claims: &T,
    ) -> Result<String, jsonwebtoken::errors::Error> {
        let header = Header {
            typ: None,
            kid: Some(self.public.id.clone()),
            ..Header::new(self.public.algorithm)
        };
        jsonwebtoken::encode(&header, claims, &self.encoding)
    }
}

#[cfg(test)]
mod tests {
    use jsonwebtoken::errors::ErrorKind;

    use super::*;

    #[test]
    fn only_own_tokens_are_verified() {
        let key = SigningKey::generate().unwrap();
        let other = SigningKey::generate().unwrap().public;
        let token = key.sign(&json!({"sub": "a"})).unwrap();
        let key = key.public;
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
        assert_eq!(key.jwk()["x"].as_str().unwrap().len(), 43);
    }
}
