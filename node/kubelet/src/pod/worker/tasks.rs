//! The long tasks that run beside a pod's worker, by key: a container's name, or a part of the pod.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use tokio::task::{AbortHandle, JoinError, JoinSet};

use super::{Failure, PodKey};

/// The running tasks, and how the last task of each key failed.
#[derive(Default)]
pub(super) struct Tasks {
    pub(super) running: JoinSet<FinishedTask>,
    busy: BTreeMap<String, AbortHandle>,
    /// The keys of the tasks that stop a container.
    pub(super) stopping: BTreeSet<String>,
    pub(super) failures: BTreeMap<String, Failure>,
}

/// The result of a finished task.
pub(super) struct FinishedTask {
    key: String,
    failure: Option<Failure>,
}

impl Tasks {
    pub(super) fn spawn(
        &mut self,
        key: &str,
        work: impl Future<Output = Option<Failure>> + Send + 'static,
    ) {
        let done = key.to_owned();
        let handle = self.running.spawn(async move {
            FinishedTask {
                key: done,
                failure: work.await,
            }
        });
        self.busy.insert(key.to_owned(), handle);
    }

    pub(super) fn finish(&mut self, pod: &PodKey, done: Result<FinishedTask, JoinError>) {
        let done = match done.map_err(JoinError::try_into_panic) {
            Ok(done) => done,
            // The task may have left shared state half updated, so the whole worker starts anew.
            Err(Ok(panic)) => std::panic::resume_unwind(panic),
            // An aborted task is no longer in `busy`.
            Err(Err(_)) => return,
        };
        self.busy.remove(&done.key);
        self.stopping.remove(&done.key);
        if let Some(mut failure) = done.failure {
            crate::event::truncate(&mut failure.message);
            tracing::info!(
                %pod,
                part = done.key,
                reason = failure.reason,
                message = failure.message,
                "pod action failed"
            );
            self.failures.insert(done.key, failure);
        } else {
            self.failures.remove(&done.key);
        }
    }

    pub(super) fn abort_stops(&mut self) {
        for key in std::mem::take(&mut self.stopping) {
            if let Some(handle) = self.busy.remove(&key) {
                handle.abort();
            }
        }
    }

    pub(super) fn is_busy(&self, key: &str) -> bool {
        self.busy.contains_key(key)
    }

    pub(super) fn is_idle(&self) -> bool {
        self.busy.is_empty()
    }

    pub(super) fn keys(&self) -> BTreeSet<String> {
        self.busy.keys().cloned().collect()
    }

    /// The keys of the tasks that stop no container. If one names a container, it starts it.
    pub(super) fn starting(&self) -> BTreeSet<String> {
        self.busy
            .keys()
            .filter(|key| !self.stopping.contains(*key))
            .cloned()
            .collect()
    }

    pub(super) fn retry_times(&self, now: Timestamp) -> BTreeMap<String, Timestamp> {
        // The clock may have been set back since a failure.
        let past = self
            .failures
            .iter()
            .filter(|(_, failure)| failure.since <= now);
        past.map(|(key, failure)| (key.clone(), failure.retry_at))
            .collect()
    }
}
