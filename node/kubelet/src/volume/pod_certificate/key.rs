//! Generates the private keys of pod certificates. ring lacks P-521, and cannot generate RSA keys,
//! so the crate `rsa` does that.

use std::sync::Arc;

use anyhow::{Result, anyhow, bail};
use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};
use rcgen::{
    CertificateParams, DistinguishedName, KeyPair, PKCS_ECDSA_P256_SHA256, PKCS_ECDSA_P384_SHA384,
};
use ring::rand::SystemRandom;
use rsa::pkcs8::EncodePrivateKey as _;
use tokio_util::task::AbortOnDropHandle;

use crate::pools::RSA_KEYS;

/// An Ed25519 key in version 1 of PKCS#8, up to its seed (RFC 8410, 7). ring writes version 2,
/// which OpenSSL 3.0 cannot read.
const ED25519_PREFIX: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";

/// A key that is generated in the background. Dropping it gives up its place in the queue.
pub(super) type NextKey = Shared<BoxFuture<'static, Result<Arc<Key>, String>>>;

/// A private key and an empty PKCS#10 request that it has signed, both in DER.
pub(super) struct Key {
    pub(super) pkcs8: Vec<u8>,
    pub(super) request: Vec<u8>,
}

pub(super) fn generate(namespace: &str, key_type: &str) -> NextKey {
    let namespace = namespace.to_owned();
    let key_type = key_type.to_owned();
    let task = AbortOnDropHandle::new(tokio::spawn(async move {
        let turn = if key_type.starts_with("RSA") {
            RSA_KEYS.acquire(&namespace).await
        } else {
            None
        };
        let generated = tokio::task::spawn_blocking(move || {
            let _turn = turn;
            generate_blocking(&key_type)
        });
        generated.await?
    }));
    let key = async move {
        let key: Result<Key> = task.await.unwrap_or_else(|error| Err(error.into()));
        key.map(Arc::new)
            .map_err(|error| format!("failed to generate a key: {error:#}"))
    };
    key.boxed().shared()
}

fn generate_blocking(key_type: &str) -> Result<Key> {
    let pkcs8 = match key_type {
        "RSA3072" => generate_rsa(3072)?,
        "RSA4096" => generate_rsa(4096)?,
        "ECDSAP256" => KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?.serialize_der(),
        "ECDSAP384" => KeyPair::generate_for(&PKCS_ECDSA_P384_SHA384)?.serialize_der(),
        "ED25519" => {
            let seed = ring::rand::generate::<[u8; 32]>(&SystemRandom::new());
            [
                ED25519_PREFIX,
                &seed
                    .map_err(|_| anyhow!("the system has no random numbers"))?
                    .expose(),
            ]
            .concat()
        }
        other => bail!(
            "keyType {other} is not supported; use ECDSAP256, ECDSAP384, ED25519, RSA3072 or RSA4096"
        ),
    };
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    let request = params
        .serialize_request(&KeyPair::try_from(pkcs8.as_slice())?)?
        .der()
        .to_vec();
    Ok(Key { pkcs8, request })
}

fn generate_rsa(bits: usize) -> Result<Vec<u8>> {
    let key = rsa::PrivateKey::new(&mut rand::rng(), bits).map_err(|error| anyhow!("{error}"))?;
    Ok(key
        .to_pkcs8_der()
        .map_err(|error| anyhow!("{error}"))?
        .as_bytes()
        .to_vec())
}
