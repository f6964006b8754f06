//! The work that the pods of all namespaces share on a node.

use std::sync::{LazyLock, OnceLock};

use parking_lot::Mutex;
use skep_fair::{FairPool, Permit};
use skep_shares::Ledger;

pub(crate) static PULLS: Pool = Pool::new(skep_shares::IMAGE_PULLS);
pub(crate) static PULLS_OF_IMAGE: Pool = Pool::new(skep_shares::PULLS_OF_IMAGE);
pub(crate) static STARTS: Pool = Pool::new(skep_shares::CONTAINER_STARTS);
pub(crate) static PAYLOADS: Pool = Pool::new(skep_shares::VOLUME_PAYLOADS);
pub(crate) static OBJECT_LISTS: Pool = Pool::new(skep_shares::OBJECT_LISTS);
pub(crate) static RSA_KEYS: Pool = Pool::new(skep_shares::RSA_KEYS);

/// The watches of each namespace. They last for minutes, so nobody waits for one.
static OBJECT_WATCHES: LazyLock<Mutex<Ledger<String>>> =
    LazyLock::new(|| Mutex::new(Ledger::new(skep_shares::OBJECT_WATCHES)));

/// A pool that refuses nobody: the limits of pods bound its waiters.
pub(crate) struct Pool {
    limits: skep_shares::Pool,
    pool: OnceLock<FairPool>,
}

/// A watch of a Secret or a ConfigMap, which is charged to its namespace until it is dropped.
pub(crate) struct WatchPermit(String);

impl Pool {
    const fn new(limits: skep_shares::Pool) -> Self {
        Self {
            limits,
            pool: OnceLock::new(),
        }
    }

    /// Waits for the namespace's turn, which lasts until the result is dropped.
    pub(crate) async fn acquire(&self, namespace: &str) -> Option<Permit> {
        let pool = self.pool.get_or_init(|| FairPool::new(self.limits));
        pool.acquire(namespace).await.ok()
    }
}

impl WatchPermit {
    /// `None` if the namespace has used up its share.
    pub(crate) fn take(namespace: &str) -> Option<Self> {
        let is_taken = OBJECT_WATCHES.lock().take(namespace.to_owned(), 1);
        is_taken.then(|| Self(namespace.to_owned()))
    }
}

impl Drop for WatchPermit {
    fn drop(&mut self) {
        OBJECT_WATCHES.lock().release(&self.0, 1);
    }
}
