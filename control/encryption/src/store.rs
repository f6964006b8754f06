//! The store as the API server uses it.

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use bytes::Bytes;
use futures::stream::{BoxStream, StreamExt};
use skep_store::{
    Event, Op, Range, RangeResult, Revision, Statistics, Storage, StoreError, Txn, TxnResult,
    WatchBatch,
};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use crate::encryption::{ENCRYPTED, Encryption};

/// The interval at which KMS plugins are polled for their current key, as upstream.
const REFRESH: Duration = Duration::from_secs(60);
/// The interval while a plugin is unavailable.
const RETRY: Duration = Duration::from_secs(10);

/// A handle of the store that encrypts what it writes and decrypts what it reads. Clones share one
/// store and its keys.
#[derive(Clone)]
pub struct Store {
    store: Arc<dyn Storage>,
    keys: Arc<Keys>,
}

struct Keys {
    active: ArcSwap<Encryption>,
    refresher: ArcSwap<Option<AbortOnDropHandle<()>>>,
    /// Notifies of new keys. Holds whether all KMS plugins work.
    healthy: watch::Sender<bool>,
}

/// The provider of a stored value, e.g. `secretbox key "main"`. `None` if it is not encrypted.
#[must_use]
pub fn encrypted_by(value: &[u8]) -> Option<String> {
    let rest = value.strip_prefix(ENCRYPTED)?;
    let mut parts = rest
        .splitn(4, |byte| *byte == b':')
        .map(String::from_utf8_lossy);
    let scheme = parts.next()?;
    let _ = parts.next();
    let name = parts.next().unwrap_or_default();
    Some(if scheme == "kms" {
        format!("KMS plugin {name:?}")
    } else {
        format!("{scheme} key {name:?}")
    })
}

impl<S: Storage> From<S> for Store {
    /// Without keys: all values are stored as they are.
    fn from(store: S) -> Self {
        let keys = Keys {
            active: ArcSwap::default(),
            refresher: ArcSwap::new(Arc::new(None)),
            healthy: watch::Sender::new(true),
        };
        Self {
            store: Arc::new(store),
            keys: Arc::new(keys),
        }
    }
}

impl Store {
    /// Waits for the current keys of KMS plugins. While a plugin is unavailable, its values cannot
    /// be read or written.
    pub async fn new(store: impl Storage, encryption: Encryption) -> Self {
        let new = Self::from(store);
        new.replace(encryption).await;
        new
    }

    /// Replaces all keys. Stored values keep theirs until they are written again.
    pub async fn replace(&self, encryption: Encryption) {
        let encryption = Arc::new(encryption);
        let healthy = refresh(&encryption).await;
        self.keys.active.store(Arc::clone(&encryption));
        self.keys.healthy.send_replace(healthy);
        let task = encryption.plugins().next().is_some().then(|| {
            AbortOnDropHandle::new(tokio::spawn(follow(
                Arc::clone(&encryption),
                self.keys.healthy.clone(),
            )))
        });
        self.keys.refresher.store(Arc::new(task));
    }

    /// Whether all KMS plugins work.
    #[must_use]
    pub fn is_healthy(&self) -> bool {
        *self.keys.healthy.borrow()
    }

    /// Notifies when values may have become readable.
    #[must_use]
    pub fn key_changes(&self) -> watch::Receiver<bool> {
        self.keys.healthy.subscribe()
    }

    /// As [`Storage::txn`]. Values in the result are as they are stored.
    ///
    /// # Errors
    /// As [`Storage::txn`], and [`StoreError::Failed`] if a KMS plugin is unavailable.
    pub async fn txn(&self, mut txn: Txn) -> Result<TxnResult, StoreError> {
        {
            let keys = self.keys.active.load();
            for op in txn.success.iter_mut().chain(&mut txn.failure) {
                if let Op::Put { key, value, .. } = op {
                    *value = keys
                        .encrypt(key, value)
                        .map_err(|reason| failed("encrypt", key, &reason))?;
                }
            }
        }
        self.store.txn(txn).await
    }

    /// As [`Storage::range`]. A value that cannot be decrypted stays as it is stored:
    /// [`encrypted_by`] recognizes it.
    ///
    /// # Errors
    /// The store is unavailable, or the revision is compacted or in the future.
    pub async fn range(&self, range: Range) -> Result<RangeResult, StoreError> {
        let mut result = self.store.range(range).await?;
        for kv in result
            .kvs
            .iter_mut()
            .filter(|kv| kv.value.starts_with(ENCRYPTED))
        {
            match self.decrypt(&kv.key, &kv.value).await {
                Ok(value) => kv.value = value,
                Err(error) => tracing::debug!(%error, "unreadable value"),
            }
        }
        Ok(result)
    }

    /// As [`Storage::statistics`].
    #[must_use]
    pub fn statistics(&self) -> Option<Statistics> {
        self.store.statistics()
    }

    /// As [`Storage::read_index`].
    ///
    /// # Errors
    /// The store is unavailable.
    pub async fn read_index(&self) -> Result<Revision, StoreError> {
        self.store.read_index().await
    }

    /// As [`Storage::watch`]. Events have no previous values. The stream ends with an
    /// error when a value cannot be decrypted.
    pub fn watch(
        &self,
        start: Bytes,
        end: Option<Bytes>,
        from: Revision,
    ) -> BoxStream<'static, Result<WatchBatch, StoreError>> {
        let store = self.clone();
        let batches = self.store.watch(start, end, from);
        let decrypt = move |batch: Result<WatchBatch, StoreError>| {
            let store = store.clone();
            async move {
                let mut batch = batch?;
                for event in &mut batch.events {
                    let (Event::Put { prev, .. } | Event::Delete { prev, .. }) = event;
                    *prev = None;
                    if let Event::Put { kv, .. } = event
                        && kv.value.starts_with(ENCRYPTED)
                    {
                        kv.value = store.decrypt(&kv.key, &kv.value).await?;
                    }
                }
                Ok(batch)
            }
        };
        batches.then(decrypt).boxed()
    }

    /// Whether a value should be written again because of its key, although nothing else changes.
    ///
    /// # Errors
    /// The value cannot be read from the store.
    pub async fn has_old_key(&self, key: &Bytes) -> Result<bool, StoreError> {
        if !self.keys.active.load().covers(key) {
            return Ok(false);
        }
        let found = self
            .store
            .range(Range {
                start: key.clone(),
                ..Range::default()
            })
            .await?;
        let keys = self.keys.active.load();
        Ok(found
            .kvs
            .first()
            .is_some_and(|kv| !keys.is_current(key, &kv.value)))
    }

    async fn decrypt(&self, key: &[u8], stored: &[u8]) -> Result<Bytes, StoreError> {
        let keys = self.keys.active.load_full();
        keys.decrypt(key, stored)
            .await
            .map_err(|reason| failed("decrypt", key, &reason))
    }
}

fn failed(what: &str, key: &[u8], reason: &str) -> StoreError {
    StoreError::Failed {
        reason: format!("cannot {what} {}: {reason}", String::from_utf8_lossy(key)),
    }
}

/// Whether all plugins respond.
async fn refresh(encryption: &Encryption) -> bool {
    let mut healthy = true;
    for plugin in encryption.plugins() {
        if let Err(error) = plugin.refresh().await {
            tracing::error!(
                plugin = plugin.name,
                error,
                "KMS plugin health check failed"
            );
            healthy = false;
        }
    }
    healthy
}

async fn follow(encryption: Arc<Encryption>, healthy: watch::Sender<bool>) {
    loop {
        let before = *healthy.borrow();
        tokio::time::sleep(if before { REFRESH } else { RETRY }).await;
        check(&encryption, &healthy).await;
    }
}

/// Notifies if the plugins' health has changed, or if one now decrypts a key that it did not
/// before. A plugin can fail between two health checks.
pub(crate) async fn check(encryption: &Encryption, healthy: &watch::Sender<bool>) {
    let now = refresh(encryption).await;
    let mut has_new_key = false;
    for plugin in encryption.plugins().filter(|_| now) {
        has_new_key |= plugin.retry_failed().await;
    }
    healthy.send_if_modified(|before| std::mem::replace(before, now) != now || has_new_key);
}
