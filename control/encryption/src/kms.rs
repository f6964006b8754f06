//! KMS plugins, version 2 (KEP-3299). A plugin encrypts the seed of the keys, not the values.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use parking_lot::Mutex;
use prost::Message;
use ring::hkdf::{HKDF_SHA256, Prk};
use skep_clock::InstantExt as _;
use tokio::time::Instant;
use tonic::transport::{Channel, Endpoint};

use crate::cipher::{CipherError, Gcm, random};
use crate::configuration;
use crate::envelope::{DekSource, EncryptedObject};
use crate::v2::key_management_service_client::KeyManagementServiceClient;
use crate::v2::{DecryptRequest, EncryptRequest, StatusRequest};

const KEY_LEN: usize = 32;
/// The part of a value from which its key is derived, together with the seed.
const INFO_LEN: usize = 32;
/// The maximum size of a plugin's encrypted seed and key ID, in bytes.
const ANSWER_LEN_MAX: usize = 1024;
/// How long a seed is used without a successful status call, as upstream.
const SEED_TTL: Duration = Duration::from_secs(180);
/// Maximum number of cached seeds and keys. Each server start creates one.
const SEEDS_LEN_MAX: usize = 4_096;
/// How many failed keys are retried at each health check.
const FAILED_LEN_MAX: usize = 64;

/// A plugin behind a unix socket.
pub(crate) struct Kms {
    pub name: String,
    client: KeyManagementServiceClient<Channel>,
    /// The key for new values.
    current: ArcSwapOption<Current>,
    /// Decrypted keys, by their encrypted form.
    known: Mutex<HashMap<Vec<u8>, Arc<DataKey>>>,
    /// Keys that the plugin has failed to decrypt, by `cache_key`.
    failed: Mutex<HashMap<Vec<u8>, EncryptedObject>>,
}

struct Current {
    key: Arc<DataKey>,
    /// The start of each value: everything but its data.
    envelope: EncryptedObject,
    until: Instant,
}

enum DataKey {
    /// Each value has a key that is derived from the seed.
    Seed(Prk),
    /// All values have this key. Upstream wrote such values before 1.29.
    Key(Gcm),
}

impl DataKey {
    fn new(source: DekSource, plain: &[u8]) -> Option<Self> {
        match source {
            DekSource::AesGcmKey => Gcm::new(plain).map(Self::Key),
            DekSource::HkdfSha256XnonceAesGcmSeed if plain.len() < KEY_LEN => None,
            DekSource::HkdfSha256XnonceAesGcmSeed => {
                Some(Self::Seed(Prk::new_less_safe(HKDF_SHA256, plain)))
            }
        }
    }

    fn decrypt(&self, data: &[u8], path: &str) -> Result<Vec<u8>, CipherError> {
        match self {
            Self::Key(key) => key.decrypt(data, path.as_bytes()),
            Self::Seed(seed) => {
                let (info, data) = data.split_first_chunk::<INFO_LEN>().ok_or(CipherError)?;
                derive(seed, info)?.decrypt(data, path.as_bytes())
            }
        }
    }
}

fn derive(seed: &Prk, info: &[u8; INFO_LEN]) -> Result<Gcm, CipherError> {
    let mut key = [0; KEY_LEN];
    let info = [&info[..]];
    seed.expand(&info, HKDF_SHA256)
        .and_then(|made| made.fill(&mut key))
        .map_err(|_| CipherError)?;
    Gcm::new(&key).ok_or(CipherError)
}

impl Kms {
    pub(crate) fn new(configuration: &configuration::Kms) -> Result<Self, String> {
        let socket = configuration
            .endpoint
            .strip_prefix("unix://")
            .unwrap_or(&configuration.endpoint);
        let endpoint =
            Endpoint::from_shared(format!("unix:{socket}")).map_err(|error| error.to_string())?;
        let timeout = configuration.timeout();
        let channel = endpoint
            .connect_timeout(timeout)
            .timeout(timeout)
            .connect_lazy();
        Ok(Self {
            name: configuration.name.clone(),
            client: KeyManagementServiceClient::new(channel),
            current: ArcSwapOption::empty(),
            known: Mutex::default(),
            failed: Mutex::default(),
        })
    }

    /// Asks the plugin for its current key. If it is a new one, it encrypts a new seed.
    pub(crate) async fn refresh(&self) -> Result<(), String> {
        let mut client = self.client.clone();
        let until = Instant::now().plus(SEED_TTL);
        let status = client
            .status(StatusRequest {})
            .await
            .map_err(|status| describe(&status))?
            .into_inner();
        if status.healthz != "ok" {
            return Err(format!("unhealthy status {:?}", status.healthz));
        }
        if !["v2", "v2beta1"].contains(&status.version.as_str()) {
            return Err(format!(
                "unsupported version {:?}, expected v2",
                status.version
            ));
        }
        if let Some(current) = self.current.load_full()
            && current.envelope.key_id == status.key_id
        {
            let Current { key, envelope, .. } = &*current;
            let next = Current {
                key: Arc::clone(key),
                envelope: envelope.clone(),
                until,
            };
            self.current.store(Some(Arc::new(next)));
            return Ok(());
        }
        let seed = random::<KEY_LEN>().map_err(|error| error.to_string())?;
        let request = EncryptRequest {
            plaintext: seed.to_vec(),
            uid: uuid::Uuid::new_v4().to_string(),
        };
        let answer = client
            .encrypt(request)
            .await
            .map_err(|status| describe(&status))?
            .into_inner();
        for (what, len) in [
            ("ciphertext", answer.ciphertext.len()),
            ("key_id", answer.key_id.len()),
        ] {
            if len == 0 || len > ANSWER_LEN_MAX {
                return Err(format!(
                    "{what} has {len} bytes, expected 1 to {ANSWER_LEN_MAX}"
                ));
            }
        }
        if answer.key_id != status.key_id {
            return Err(
                "key_id of the encrypt response differs from that of the status".to_owned(),
            );
        }
        let source = DekSource::HkdfSha256XnonceAesGcmSeed;
        let envelope = EncryptedObject {
            encrypted_data: Vec::new(),
            key_id: answer.key_id,
            encrypted_dek_source: answer.ciphertext,
            annotations: answer.annotations,
            encrypted_dek_source_type: source.into(),
        };
        let key = Arc::new(DataKey::Seed(Prk::new_less_safe(HKDF_SHA256, &seed)));
        self.remember(&envelope, &key);
        tracing::info!(plugin = self.name, "KMS plugin key changed");
        self.current.store(Some(Arc::new(Current {
            key,
            envelope,
            until,
        })));
        Ok(())
    }

    pub(crate) fn encrypt(&self, value: &[u8], path: &str) -> Result<Vec<u8>, String> {
        let current = self.current.load();
        let Some(Current { key, envelope, .. }) = current
            .as_deref()
            .filter(|current| Instant::now() < current.until)
        else {
            return Err(format!("KMS plugin {:?} is unavailable", self.name));
        };
        let DataKey::Seed(seed) = &**key else {
            return Err(CipherError.to_string());
        };
        let seal = || {
            let info = random::<INFO_LEN>()?;
            Ok([
                &info[..],
                &derive(seed, &info)?.encrypt(value, path.as_bytes())?,
            ]
            .concat())
        };
        let encrypted_data = seal().map_err(|error: CipherError| error.to_string())?;
        Ok(EncryptedObject {
            encrypted_data,
            ..envelope.clone()
        }
        .encode_to_vec())
    }

    pub(crate) async fn decrypt(&self, data: &[u8], path: &str) -> Result<Vec<u8>, String> {
        let object = EncryptedObject::decode(data).map_err(|error| error.to_string())?;
        let known = self.known.lock().get(&cache_key(&object)).cloned();
        let key = match known {
            Some(key) => key,
            None => self.unwrap_key(&object).await?,
        };
        key.decrypt(&object.encrypted_data, path)
            .map_err(|error| error.to_string())
    }

    /// Lets the plugin decrypt the key of a value.
    async fn unwrap_key(&self, object: &EncryptedObject) -> Result<Arc<DataKey>, String> {
        let request = DecryptRequest {
            ciphertext: object.encrypted_dek_source.clone(),
            uid: uuid::Uuid::new_v4().to_string(),
            key_id: object.key_id.clone(),
            annotations: object.annotations.clone(),
        };
        let answer = self.client.clone().decrypt(request).await;
        let answer = answer.map_err(|status| {
            let error = describe(&status);
            let mut failed = self.failed.lock();
            let envelope = EncryptedObject {
                encrypted_data: Vec::new(),
                ..object.clone()
            };
            if failed.len() < FAILED_LEN_MAX && failed.insert(cache_key(object), envelope).is_none()
            {
                tracing::warn!(
                    plugin = self.name,
                    error,
                    "KMS plugin failed to decrypt; objects are unreadable until it succeeds"
                );
            }
            format!("KMS plugin {:?}: {error}", self.name)
        })?;
        let source = DekSource::try_from(object.encrypted_dek_source_type)
            .map_err(|error| error.to_string())?;
        let key = DataKey::new(source, &answer.into_inner().plaintext);
        let key = Arc::new(key.ok_or_else(|| CipherError.to_string())?);
        self.remember(object, &key);
        Ok(key)
    }

    /// Asks again for the keys that the plugin has failed to decrypt. Returns whether it got any.
    pub(crate) async fn retry_failed(&self) -> bool {
        let failed = std::mem::take(&mut *self.failed.lock());
        let mut has_new_key = false;
        for envelope in failed.values() {
            has_new_key |= self.unwrap_key(envelope).await.is_ok();
        }
        has_new_key
    }

    /// Whether the plugin's current key has encrypted a value.
    pub(crate) fn is_current(&self, data: &[u8]) -> bool {
        let key_id = EncryptedObject::decode(data).map(|object| object.key_id);
        let current = self.current.load();
        // Without a current key, nothing can be re-encrypted.
        current
            .as_deref()
            .is_none_or(|current| key_id.is_ok_and(|id| id == current.envelope.key_id))
    }

    fn remember(&self, object: &EncryptedObject, key: &Arc<DataKey>) {
        let mut known = self.known.lock();
        if known.len() >= SEEDS_LEN_MAX {
            known.clear();
        }
        known.insert(cache_key(object), Arc::clone(key));
    }
}

fn cache_key(object: &EncryptedObject) -> Vec<u8> {
    let kind = object.encrypted_dek_source_type.to_be_bytes();
    [
        &kind[..],
        &object.encrypted_dek_source,
        object.key_id.as_bytes(),
    ]
    .concat()
}

fn describe(status: &tonic::Status) -> String {
    format!(
        "rpc error: code = {:?} desc = {}",
        status.code(),
        status.message()
    )
}

#[cfg(test)]
mod tests;
