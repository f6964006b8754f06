//! The node's copy of the API objects that its pods need for a restart (ADR 335).
//!
//! It has the pods that have run, and their Secrets, ConfigMaps, RuntimeClasses and service links.
//! Objects are files in a tmpfs, so they outlive the daemon, but not a reboot. An object is cached
//! and watched for as long as an unfinished pod refers to it.

mod follow;
mod key;
mod store;
mod summary;
#[cfg(test)]
mod tests;

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt as _;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use self::key::Key;
pub(crate) use self::key::Kind;
use self::store::Store;
pub use self::summary::CacheSummary;
use crate::env::{ServiceLinks, Services};

/// The mount point of the tmpfs, in the kubelet's root directory.
pub const CACHE_DIR: &str = "api-cache";
/// The directory of the files. It exists only in the tmpfs, so writes fail if that is unmounted.
const FILES_DIR: &str = "v1";
/// The timeout of a read for which the cache has a fallback.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// The longest interval between updates of the service links and the summary.
const SAVE_INTERVAL: Duration = Duration::from_secs(10);

/// The cache. Clones share it.
#[derive(Clone)]
pub(crate) struct Cache {
    client: kube::Client,
    store: Arc<Mutex<Store>>,
    /// Whether the API server is reachable. Sent with each renewal of the node's Lease.
    online: watch::Sender<bool>,
}

impl Cache {
    /// Mounts the tmpfs, or adopts that of an earlier daemon. Watches run until `stop`.
    pub(crate) fn open(
        root_dir: &Path,
        client: kube::Client,
        stop: CancellationToken,
    ) -> io::Result<Self> {
        let mount_point = root_dir.join(CACHE_DIR);
        std::fs::create_dir_all(&mount_point)?;
        crate::volume::ensure_private_tmpfs(&mount_point, store::TMPFS_BYTES)?;
        Self::open_mounted(root_dir, client, stop)
    }

    fn open_mounted(
        root_dir: &Path,
        client: kube::Client,
        stop: CancellationToken,
    ) -> io::Result<Self> {
        let confirmed_at =
            CacheSummary::read(root_dir).map_or_else(|_| Timestamp::now(), |it| it.confirmed_at);
        let (store, watches) =
            Store::open(root_dir.join(CACHE_DIR).join(FILES_DIR), confirmed_at, stop)?;
        let cache = Self {
            client,
            store: Arc::new(Mutex::new(store)),
            online: watch::Sender::new(true),
        };
        cache.spawn(watches);
        Ok(cache)
    }

    /// Records a version of a pod, and caches the objects that it refers to.
    pub(crate) fn track(&self, pod: &Arc<Pod>, is_static: bool) {
        if crate::pod::terminal(pod) {
            return self.forget(&pod.uid().unwrap_or_default());
        }
        let watches = self.store.lock().track(pod, is_static);
        self.spawn(watches);
    }

    /// Drops a pod, and the objects that only it refers to.
    pub(crate) fn forget(&self, uid: &str) {
        self.store.lock().forget(uid);
    }

    /// Records whether a pod has its volumes and devices. The next daemon gets only such pods.
    pub(crate) fn set_prepared(&self, uid: &str, is_prepared: bool) {
        self.store.lock().set_prepared(uid, is_prepared);
    }

    /// Whether the pod's volumes and devices have been set up since the node booted.
    pub(crate) fn is_prepared(&self, uid: &str) -> bool {
        self.store.lock().is_prepared(uid)
    }

    /// The pods, except for static ones.
    pub(crate) fn pods(&self) -> Vec<Arc<Pod>> {
        self.store.lock().pods()
    }

    /// An object that a pod refers to, or `None` if it does not exist. A new pod's first read goes
    /// to the API, so that the pod sees every change that preceded its creation.
    pub(crate) async fn get<K: DeserializeOwned>(
        &self,
        pod: &Pod,
        kind: Kind,
        name: &str,
    ) -> anyhow::Result<Option<K>> {
        let Some(key) = Key::new(pod, kind, name) else {
            return Ok(None);
        };
        let found = self
            .store
            .lock()
            .look_up(&pod.uid().unwrap_or_default(), &key);
        let read = async {
            let json = follow::get(&self.client, &key).await?;
            self.store
                .lock()
                .put_unless_changed(&key, &json, found.generation);
            anyhow::Ok(json)
        };
        let json = match found.json {
            None => read.await?,
            Some(json) if !found.is_first && (found.is_current || !self.is_online()) => json,
            Some(json) => match tokio::time::timeout(READ_TIMEOUT, read).await {
                Ok(read) => read.unwrap_or(json),
                Err(_) => {
                    self.set_online(false);
                    json
                }
            },
        };
        Ok(skep_codec::from_slice(&json)?)
    }

    /// A pod's service links. Until Services are listed, these are the last daemon's.
    pub(crate) fn service_links(&self, pod: &Pod, services: &Services) -> ServiceLinks {
        self.links(&Key::service_links(pod), services)
    }

    fn links(&self, key: &Key, services: &Services) -> ServiceLinks {
        let current = || services.links(&key.namespace, key.has_namespace_links());
        if !services.is_listed() {
            let saved = self
                .store
                .lock()
                .read(key)
                .and_then(|json| serde_json::from_slice(&json).ok());
            return saved.unwrap_or_else(current);
        }
        let links = current();
        if let Ok(json) = serde_json::to_vec(&links) {
            self.store.lock().put(key, &json);
        }
        links
    }

    /// Records whether the API server has responded.
    pub(crate) fn set_online(&self, is_online: bool) {
        if is_online {
            self.store.lock().contacted_at = Timestamp::now();
        }
        self.online
            .send_if_modified(|it| std::mem::replace(it, is_online) || is_online);
    }

    pub(crate) fn is_online(&self) -> bool {
        *self.online.borrow()
    }

    /// Saves the service links and the summary periodically. Never returns.
    pub(crate) async fn save(&self, services: &Services) {
        let mut online = self.online.subscribe();
        loop {
            let keys = self.store.lock().keys(Kind::ServiceLinks);
            for key in keys {
                self.links(&key, services);
                tokio::task::yield_now().await;
            }
            let is_online = *online.borrow_and_update();
            self.store
                .lock()
                .save_summary(is_online && services.is_listed());
            tokio::select! {
                _ = tokio::time::timeout(SAVE_INTERVAL, online.changed()) => {}
                () = services.synced(), if !services.is_listed() => {}
            }
        }
    }

    fn spawn(&self, watches: Vec<(Key, CancellationToken)>) {
        for (key, stop) in watches {
            tokio::spawn(stop.run_until_cancelled_owned(follow::run(self.clone(), key)));
        }
    }
}
