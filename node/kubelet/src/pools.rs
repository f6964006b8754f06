//! The work that the pods of all namespaces share on a node.

use std::sync::LazyLock;

use skep_fair::{FairPool, Permit, PoolLimits};

/// Concurrent image pulls of one namespace on a node. All together have eight times as many.
/// Further ones wait.
#[doc(alias = "limit")]
const NAMESPACE_PULLS_MAX: usize = 16;
/// Concurrent calls of one namespace to create or start a container on a node. All together have
/// four times as many. Further ones wait.
#[doc(alias = "limit")]
const NAMESPACE_STARTS_MAX: usize = 16;
/// The Secrets and ConfigMaps of one namespace that a node watches. All together have three times
/// as many. Further ones are read once a minute, and for each start while the API is up.
#[doc(alias = "limit")]
const NAMESPACE_WATCHES_MAX: usize = 300;

pub(crate) static PULLS: Pool = Pool::new::<{ 8 * NAMESPACE_PULLS_MAX }, NAMESPACE_PULLS_MAX>();
/// By namespace and image, so that the replicas of one workload leave pulls to the others.
pub(crate) static PULLS_OF_IMAGE: Pool = Pool::new::<{ usize::MAX }, { NAMESPACE_PULLS_MAX / 4 }>();
pub(crate) static STARTS: Pool = Pool::new::<{ 4 * NAMESPACE_STARTS_MAX }, NAMESPACE_STARTS_MAX>();
/// The payloads of generated volumes that are in memory.
pub(crate) static PAYLOADS: Pool = Pool::new::<4, 2>();
pub(crate) static OBJECT_WATCHES: Pool =
    Pool::new::<{ 3 * NAMESPACE_WATCHES_MAX }, NAMESPACE_WATCHES_MAX>();
/// The lists that precede these watches.
pub(crate) static OBJECT_LISTS: Pool = Pool::new::<16, 4>();
/// RSA keys take seconds of CPU time.
pub(crate) static RSA_KEYS: Pool = Pool::new::<1, 1>();

/// A pool that refuses nobody: the limits of pods bound its waiters.
pub(crate) struct Pool(LazyLock<FairPool>);

impl Pool {
    const fn new<const TOTAL: usize, const NAMESPACE: usize>() -> Self {
        Self(LazyLock::new(|| {
            FairPool::new(PoolLimits {
                permits: TOTAL,
                tenant_permits: NAMESPACE,
                tenant_waiters: usize::MAX,
            })
        }))
    }

    /// Waits for the namespace's turn, which lasts until the result is dropped.
    pub(crate) async fn acquire(&self, namespace: &str) -> Option<Permit> {
        self.0.acquire(namespace).await.ok()
    }
}
