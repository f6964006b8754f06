//! The keys of an OpenID issuer, and the signatures of its tokens.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use http::{Request, StatusCode};
use http_body_util::{BodyExt, Limited};
use ring::signature::{
    self, ECDSA_P256_SHA256_FIXED, ECDSA_P384_SHA384_FIXED, ED25519, RsaParameters,
    RsaPublicKeyComponents, UnparsedPublicKey, VerificationAlgorithm,
};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::cache::Cache;
use crate::extension::{Address, ExtensionClients, ExtensionServer, Http, Trust};
use crate::response;

const TIMEOUT: Duration = Duration::from_secs(10);
const DOCUMENT_LEN_MAX: usize = 1 << 20;
/// The key refresh interval, so that withdrawn keys are noticed.
const REFRESH: Duration = Duration::from_secs(600);
/// The retry interval until keys are loaded. Also the minimum interval between fetches caused by
/// tokens with an unknown key.
const RETRY: Duration = Duration::from_secs(10);

/// The public keys of an issuer.
pub(super) struct IssuerKeys {
    clients: ExtensionClients,
    trust: Trust,
    issuer: String,
    discovery_url: String,
    keys: ArcSwapOption<Vec<Jwk>>,
    /// Incremented when the keys change.
    generation: AtomicU64,
    /// When a token last caused a fetch.
    fetched: Mutex<Option<Instant>>,
}

#[derive(Deserialize)]
struct Discovery {
    issuer: String,
    jwks_uri: String,
}

#[derive(Deserialize)]
struct JwkSet {
    keys: Vec<Value>,
}

/// A public key (RFC 7517). Fields that its type lacks are empty.
#[derive(Default, Deserialize, PartialEq)]
#[serde(default)]
struct Jwk {
    kty: String,
    kid: String,
    crv: String,
    #[serde(rename = "use")]
    purpose: String,
    n: String,
    e: String,
    x: String,
    y: String,
}

#[derive(Deserialize)]
struct Head {
    alg: String,
    #[serde(default)]
    kid: String,
}

fn decode(part: &str) -> Option<Vec<u8>> {
    URL_SAFE_NO_PAD.decode(part).ok()
}

/// The claims of a token, before its signature is verified.
pub(super) fn unverified_claims(token: &str) -> Option<Value> {
    let mut parts = token.split('.');
    let _ = parts.next()?;
    let claims = parts.next()?;
    let _ = parts.next()?;
    if parts.next().is_some() {
        None
    } else {
        serde_json::from_value(skep_json::parse(&decode(claims)?).ok()?).ok()
    }
}

impl Jwk {
    /// Checks a signature. Only algorithms that fit the type of the key are accepted.
    fn verify(&self, algorithm: &str, message: &[u8], signature: &[u8]) -> Option<bool> {
        let rsa = |parameters: &'static RsaParameters| {
            let key = RsaPublicKeyComponents {
                n: decode(&self.n)?,
                e: decode(&self.e)?,
            };
            Some(key.verify(parameters, message, signature).is_ok())
        };
        let other = |kind: &'static dyn VerificationAlgorithm, curve: &str, key: Vec<u8>| {
            (self.crv == curve).then(|| {
                UnparsedPublicKey::new(kind, key)
                    .verify(message, signature)
                    .is_ok()
            })
        };
        let point = || Some([vec![4], decode(&self.x)?, decode(&self.y)?].concat());
        match (self.kty.as_str(), algorithm) {
            ("RSA", "RS256") => rsa(&signature::RSA_PKCS1_2048_8192_SHA256),
            ("RSA", "RS384") => rsa(&signature::RSA_PKCS1_2048_8192_SHA384),
            ("RSA", "RS512") => rsa(&signature::RSA_PKCS1_2048_8192_SHA512),
            ("RSA", "PS256") => rsa(&signature::RSA_PSS_2048_8192_SHA256),
            ("RSA", "PS384") => rsa(&signature::RSA_PSS_2048_8192_SHA384),
            ("RSA", "PS512") => rsa(&signature::RSA_PSS_2048_8192_SHA512),
            ("EC", "ES256") => other(&ECDSA_P256_SHA256_FIXED, "P-256", point()?),
            ("EC", "ES384") => other(&ECDSA_P384_SHA384_FIXED, "P-384", point()?),
            ("OKP", "EdDSA") => other(&ED25519, "Ed25519", decode(&self.x)?),
            _ => None,
        }
    }
}

impl IssuerKeys {
    pub(super) fn new(
        issuer: &str,
        discovery_url: Option<&str>,
        bundle: &str,
        cache: &Arc<Cache>,
    ) -> Self {
        let usual = || {
            format!(
                "{}/.well-known/openid-configuration",
                issuer.trim_end_matches('/')
            )
        };
        Self {
            clients: ExtensionClients::new(cache, None),
            trust: Trust::Bundle(bundle.as_bytes().to_vec()),
            issuer: issuer.to_owned(),
            discovery_url: discovery_url.map_or_else(usual, str::to_owned),
            keys: ArcSwapOption::empty(),
            generation: AtomicU64::new(0),
            fetched: Mutex::default(),
        }
    }

    /// Keeps the keys up to date.
    pub(super) async fn follow(self: Arc<Self>) {
        loop {
            if let Err(error) = self.fetch().await {
                tracing::error!(
                    issuer = self.issuer,
                    error,
                    "failed to fetch OIDC issuer keys; retrying"
                );
            }
            tokio::time::sleep(if self.keys.load().is_some() {
                REFRESH
            } else {
                RETRY
            })
            .await;
        }
    }

    async fn fetch(&self) -> Result<(), String> {
        let discovery: Discovery = self.get(&self.discovery_url).await?;
        if discovery.issuer != self.issuer {
            return Err(format!(
                "{} names the issuer {:?}",
                self.discovery_url, discovery.issuer
            ));
        }
        let set: JwkSet = self.get(&discovery.jwks_uri).await?;
        // A key of an unknown type does not invalidate the others.
        let keys = set
            .keys
            .into_iter()
            .filter_map(|key| serde_json::from_value(key).ok());
        let keys: Vec<Jwk> = keys.filter(|key: &Jwk| key.purpose != "enc").collect();
        if self.keys.load().as_deref() != Some(&keys) {
            self.keys.store(Some(Arc::new(keys)));
            self.generation.fetch_add(1, Ordering::Release);
        }
        Ok(())
    }

    /// A token that was verified is verified again when this changes.
    pub(super) fn generation(&self) -> u64 {
        self.generation.load(Ordering::Acquire)
    }

    async fn get<T: DeserializeOwned>(&self, url: &str) -> Result<T, String> {
        let server = ExtensionServer {
            address: Address::Url(url.to_owned()),
            trust: self.trust.clone(),
        };
        let request = Request::get(url)
            .header("accept", "application/json")
            .body(response::full(Bytes::new()));
        let request = request.map_err(|error| format!("{url}: {error}"))?;
        let fetch = async {
            let answer = self.clients.send(&server, request, Http::V1).await?;
            let code = answer.status();
            let body = Limited::new(answer.into_body(), DOCUMENT_LEN_MAX)
                .collect()
                .await;
            let body = body.map_err(|error| error.to_string())?.to_bytes();
            match code {
                StatusCode::OK => serde_json::from_slice(&body).map_err(|error| error.to_string()),
                code => Err(format!("server returned {code}")),
            }
        };
        let fetched = tokio::time::timeout(TIMEOUT, fetch)
            .await
            .unwrap_or_else(|_| Err("timed out".to_owned()));
        fetched.map_err(|error| format!("{url}: {error}"))
    }

    /// Verifies the signature of a token. Fetches the keys if the token has a new one.
    pub(super) async fn verify(&self, token: &str) -> Result<(), String> {
        if self.keys.load().is_none() {
            return Err("authenticator not initialized".to_owned());
        }
        if self.is_signed(token) {
            return Ok(());
        }
        let mut fetched = self.fetched.lock().await;
        if fetched.is_none_or(|at| at.elapsed() > RETRY) {
            let done = self.fetch().await;
            *fetched = Some(Instant::now());
            done?;
        }
        drop(fetched);
        if self.is_signed(token) {
            Ok(())
        } else {
            Err("failed to verify id token signature".to_owned())
        }
    }

    fn is_signed(&self, token: &str) -> bool {
        let Some((message, signature)) = token.rsplit_once('.') else {
            return false;
        };
        let head: Option<Head> = message
            .split('.')
            .next()
            .and_then(decode)
            .and_then(|head| serde_json::from_value(skep_json::parse(&head).ok()?).ok());
        let (Some(head), Some(signature), Some(keys)) =
            (head, decode(signature), self.keys.load_full())
        else {
            return false;
        };
        let mut fitting = keys
            .iter()
            .filter(|key| head.kid.is_empty() || key.kid.is_empty() || key.kid == head.kid);
        fitting.any(|key| key.verify(&head.alg, message.as_bytes(), &signature) == Some(true))
    }
}
