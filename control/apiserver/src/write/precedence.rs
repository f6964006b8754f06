//! Lets nodes and the control plane win conflicts. Otherwise a user who keeps updating an object
//! could keep its status, binding or deletion from being written. This covers one server's writes.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::request::UserInfo;

/// How long a user's write waits for a node or the control plane to retry a write of the same
/// object after a conflict. Then it continues.
#[doc(alias = "limit")]
const PRECEDENCE_TIMEOUT: Duration = Duration::from_secs(5);

/// The objects whose writes are being retried with precedence, by their keys in the store.
#[derive(Default)]
pub(crate) struct Precedence(Mutex<HashMap<Bytes, Weak<watch::Sender<()>>>>);

/// Makes users' writes of an object wait until it is dropped.
pub(super) type Guard = Arc<watch::Sender<()>>;

impl Precedence {
    /// Call this before each attempt reads the object, and keep the guard until the next one.
    pub(super) async fn enter(&self, user: &UserInfo, key: Bytes, is_retry: bool) -> Option<Guard> {
        let mut released = {
            let mut retried = self.0.lock();
            let current = retried.get(&key).and_then(Weak::upgrade);
            if is_retry && user.account().is_system() {
                let guard = current.unwrap_or_default();
                retried.retain(|_, guard| guard.strong_count() > 0);
                retried.insert(key, Arc::downgrade(&guard));
                return Some(guard);
            }
            current.filter(|_| !user.account().is_system())?.subscribe()
        };
        drop(tokio::time::timeout(PRECEDENCE_TIMEOUT, released.changed()).await);
        None
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_user_waits_only_while_a_node_retries_the_same_object() {
        let node = UserInfo::authenticated("system:node:a", &["system:nodes"]);
        let user = UserInfo::anonymous();
        let precedence = Precedence::default();
        assert!(precedence.enter(&user, "a".into(), true).await.is_none());
        assert!(precedence.enter(&node, "a".into(), false).await.is_none());
        let guard = precedence.enter(&node, "a".into(), true).await;
        let mut waiting = precedence.enter(&user, "a".into(), false).boxed();
        assert!(waiting.as_mut().now_or_never().is_none());
        assert!(
            precedence
                .enter(&user, "b".into(), false)
                .now_or_never()
                .is_some()
        );
        drop(guard);
        assert!(waiting.now_or_never().is_some());
    }
}
