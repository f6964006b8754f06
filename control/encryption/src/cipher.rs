//! Ciphers with a key from the configuration, in upstream's formats.

use aes::cipher::block_padding::Pkcs7;
use aes::cipher::{
    BlockCipherDecrypt, BlockCipherEncrypt, BlockModeDecrypt, BlockModeEncrypt, KeyIvInit,
};
use aes::{Aes128, Aes192, Aes256};
use aes_gcm::aead::consts::{U12, U16};
use aes_gcm::aead::{self, AeadInOut};
use aes_gcm::{AesGcm, KeyInit};
use crypto_secretbox::{AeadInPlace as _, XSalsa20Poly1305};
use ring::rand::{SecureRandom, SystemRandom};

const GCM_NONCE_LEN: usize = 12;
const SECRETBOX_NONCE_LEN: usize = 24;
const TAG_LEN: usize = 16;
const AES_BLOCK_LEN: usize = 16;

/// The random number generator failed, or a value is corrupt or was encrypted with another key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("wrong key or corrupt value")]
pub(crate) struct CipherError;

/// Random bytes from the operating system.
pub(crate) fn random<const LEN: usize>() -> Result<[u8; LEN], CipherError> {
    let mut bytes = [0; LEN];
    SystemRandom::new()
        .fill(&mut bytes)
        .map_err(|_| CipherError)?;
    Ok(bytes)
}

/// A cipher with its key.
pub(crate) enum Cipher {
    AesGcm(Gcm),
    AesCbc(Cbc),
    Secretbox(Box<XSalsa20Poly1305>),
}

impl Cipher {
    /// Encrypts a value. `path` is bound to it if the cipher can do so.
    pub(crate) fn encrypt(&self, value: &[u8], path: &str) -> Result<Vec<u8>, CipherError> {
        match self {
            Self::AesGcm(gcm) => gcm.encrypt(value, path.as_bytes()),
            Self::AesCbc(cbc) => (cbc.encrypt)(&cbc.key, value),
            Self::Secretbox(key) => {
                let nonce = random::<SECRETBOX_NONCE_LEN>()?;
                let mut text = value.to_vec();
                let tag = key
                    .encrypt_in_place_detached(&nonce.into(), &[], &mut text)
                    .map_err(|_| CipherError)?;
                Ok([&nonce[..], &tag, &text].concat())
            }
        }
    }

    pub(crate) fn decrypt(&self, data: &[u8], path: &str) -> Result<Vec<u8>, CipherError> {
        match self {
            Self::AesGcm(gcm) => gcm.decrypt(data, path.as_bytes()),
            Self::AesCbc(cbc) => (cbc.decrypt)(&cbc.key, data),
            Self::Secretbox(key) => {
                let (nonce, rest) = data
                    .split_first_chunk::<SECRETBOX_NONCE_LEN>()
                    .ok_or(CipherError)?;
                let (tag, text) = rest.split_first_chunk::<TAG_LEN>().ok_or(CipherError)?;
                let mut text = text.to_vec();
                key.decrypt_in_place_detached(nonce.into(), &[], &mut text, tag.into())
                    .map_err(|_| CipherError)?;
                Ok(text)
            }
        }
    }
}

/// AES-GCM: nonce, ciphertext, tag.
pub(crate) struct Gcm(Box<dyn InPlace>);

/// AES-GCM with any key size.
trait InPlace: Send + Sync {
    fn encrypt(
        &self,
        nonce: [u8; GCM_NONCE_LEN],
        bound: &[u8],
        text: &mut [u8],
    ) -> aead::Result<[u8; TAG_LEN]>;
    fn decrypt(
        &self,
        nonce: &[u8; GCM_NONCE_LEN],
        bound: &[u8],
        text: &mut [u8],
        tag: &[u8; TAG_LEN],
    ) -> aead::Result<()>;
}

impl<C: Send + Sync> InPlace for AesGcm<C, U12>
where
    Self: AeadInOut<NonceSize = U12, TagSize = U16>,
{
    fn encrypt(
        &self,
        nonce: [u8; GCM_NONCE_LEN],
        bound: &[u8],
        text: &mut [u8],
    ) -> aead::Result<[u8; TAG_LEN]> {
        self.encrypt_inout_detached(&nonce.into(), bound, text.into())
            .map(Into::into)
    }

    fn decrypt(
        &self,
        nonce: &[u8; GCM_NONCE_LEN],
        bound: &[u8],
        text: &mut [u8],
        tag: &[u8; TAG_LEN],
    ) -> aead::Result<()> {
        self.decrypt_inout_detached(nonce.into(), bound, text.into(), tag.into())
    }
}

impl Gcm {
    /// `None` unless the key has 16, 24 or 32 bytes.
    pub(crate) fn new(key: &[u8]) -> Option<Self> {
        Some(Self(match key.len() {
            16 => Box::new(AesGcm::<Aes128, U12>::new_from_slice(key).ok()?),
            24 => Box::new(AesGcm::<Aes192, U12>::new_from_slice(key).ok()?),
            _ => Box::new(AesGcm::<Aes256, U12>::new_from_slice(key).ok()?),
        }))
    }

    pub(crate) fn encrypt(&self, value: &[u8], bound: &[u8]) -> Result<Vec<u8>, CipherError> {
        let nonce = random::<GCM_NONCE_LEN>()?;
        let mut text = value.to_vec();
        let tag = self
            .0
            .encrypt(nonce, bound, &mut text)
            .map_err(|_| CipherError)?;
        Ok([&nonce[..], &text, &tag].concat())
    }

    pub(crate) fn decrypt(&self, data: &[u8], bound: &[u8]) -> Result<Vec<u8>, CipherError> {
        let (nonce, rest) = data
            .split_first_chunk::<GCM_NONCE_LEN>()
            .ok_or(CipherError)?;
        let (text, tag) = rest.split_last_chunk::<TAG_LEN>().ok_or(CipherError)?;
        let mut text = text.to_vec();
        self.0
            .decrypt(nonce, bound, &mut text, tag)
            .map_err(|_| CipherError)?;
        Ok(text)
    }
}

/// AES-CBC: initialization vector, ciphertext with PKCS#7 padding.
pub(crate) struct Cbc {
    key: Vec<u8>,
    encrypt: fn(&[u8], &[u8]) -> Result<Vec<u8>, CipherError>,
    decrypt: fn(&[u8], &[u8]) -> Result<Vec<u8>, CipherError>,
}

impl Cbc {
    /// `None` unless the key has 16, 24 or 32 bytes.
    pub(crate) fn new(key: Vec<u8>) -> Option<Self> {
        Some(match key.len() {
            16 => Self {
                key,
                encrypt: encrypt_cbc::<Aes128>,
                decrypt: decrypt_cbc::<Aes128>,
            },
            24 => Self {
                key,
                encrypt: encrypt_cbc::<Aes192>,
                decrypt: decrypt_cbc::<Aes192>,
            },
            32 => Self {
                key,
                encrypt: encrypt_cbc::<Aes256>,
                decrypt: decrypt_cbc::<Aes256>,
            },
            _ => return None,
        })
    }
}

fn encrypt_cbc<C>(key: &[u8], value: &[u8]) -> Result<Vec<u8>, CipherError>
where
    C: BlockCipherEncrypt + KeyInit,
{
    let vector = random::<AES_BLOCK_LEN>()?;
    let cipher = cbc::Encryptor::<C>::new_from_slices(key, &vector).map_err(|_| CipherError)?;
    Ok([&vector[..], &cipher.encrypt_padded_vec::<Pkcs7>(value)].concat())
}

fn decrypt_cbc<C>(key: &[u8], data: &[u8]) -> Result<Vec<u8>, CipherError>
where
    C: BlockCipherDecrypt + KeyInit,
{
    let (vector, text) = data
        .split_first_chunk::<AES_BLOCK_LEN>()
        .ok_or(CipherError)?;
    let cipher = cbc::Decryptor::<C>::new_from_slices(key, vector).map_err(|_| CipherError)?;
    let value = cipher
        .decrypt_padded_vec::<Pkcs7>(text)
        .map_err(|_| CipherError)?;
    // A wrong key passes the padding check once in 256 times. Objects are JSON or protobuf.
    if value.starts_with(b"{") || value.starts_with(b"k8s\0") {
        Ok(value)
    } else {
        Err(CipherError)
    }
}

#[cfg(test)]
mod tests {
    use base64::Engine;
    use base64::engine::general_purpose::STANDARD;
    use crypto_secretbox::KeyInit as _;

    use super::*;

    fn ciphers(byte: u8) -> Vec<Cipher> {
        let mut all = vec![Cipher::Secretbox(Box::new(XSalsa20Poly1305::new(
            &[byte; 32].into(),
        )))];
        for len in [16, 24, 32] {
            all.push(Cipher::AesGcm(Gcm::new(&vec![byte; len]).unwrap()));
            all.push(Cipher::AesCbc(Cbc::new(vec![byte; len]).unwrap()));
        }
        all
    }

    #[test]
    fn only_the_same_key_decrypts() {
        let value = br#"{"kind":"Secret"}"#;
        for (cipher, other) in ciphers(1).iter().zip(ciphers(2)) {
            let data = cipher.encrypt(value, "/a").unwrap();
            assert!(!data.windows(6).any(|window| window == b"Secret"));
            assert_ne!(
                data,
                cipher.encrypt(value, "/a").unwrap(),
                "the nonce is new each time"
            );
            assert_eq!(cipher.decrypt(&data, "/a").unwrap(), value);
            assert_eq!(other.decrypt(&data, "/a"), Err(CipherError));
            assert_eq!(cipher.decrypt(&data[..10], "/a"), Err(CipherError));
            if matches!(cipher, Cipher::AesGcm(_)) {
                assert_eq!(
                    cipher.decrypt(&data, "/b"),
                    Err(CipherError),
                    "a value stays at its path"
                );
            }
        }
    }

    /// Go's crypto packages, which upstream uses, generated these values.
    #[test]
    fn values_of_upstream_are_read() {
        for (number, text) in include_str!("../tests/upstream.txt").lines().enumerate() {
            let (name, data) = text.split_once(' ').unwrap();
            let key = [7; 32];
            let cipher = match name {
                "aesgcm" => Cipher::AesGcm(Gcm::new(&key).unwrap()),
                "aescbc" => Cipher::AesCbc(Cbc::new(key.to_vec()).unwrap()),
                _ => Cipher::Secretbox(Box::new(XSalsa20Poly1305::new(&key.into()))),
            };
            let value = cipher
                .decrypt(
                    &STANDARD.decode(data).unwrap(),
                    "/registry/secrets/default/a",
                )
                .unwrap();
            assert_eq!(
                value, br#"{"kind":"Secret","apiVersion":"v1"}"#,
                "line {number}"
            );
        }
    }
}
