//! Invariants that must hold after each step.

mod applied;
mod leader;
mod log;
mod watch;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use skep_raft::{EntryId, MemberState, NodeId};
use skep_store::StoreError;
use thiserror::Error;

use self::applied::Applied;
use self::log::Logs;
use crate::cluster::{Cluster, Life};
use crate::watcher::Received;

/// An invariant that does not hold.
#[derive(Debug, Error)]
#[error("{invariant}: {detail}")]
pub(crate) struct Violation {
    /// The invariant, as a sentence.
    pub(crate) invariant: &'static str,
    pub(crate) detail: String,
}

impl Violation {
    pub(crate) fn of(invariant: &'static str) -> impl Fn(String) -> Violation {
        move |detail| Violation { invariant, detail }
    }
}

/// The cluster's known history, to compare with each member.
#[derive(Default)]
pub(crate) struct Invariants {
    received: Mutex<Vec<Received>>,
    reported: Mutex<Option<Violation>>,
}

#[derive(Default)]
struct Checked {
    /// The start and the state of each member at its last check.
    members: BTreeMap<NodeId, (u32, MemberState)>,
    logs: Logs,
    applied: Applied,
}

impl Invariants {
    /// Checks a batch of a watch after the current step.
    pub(crate) fn received(&self, received: Received) {
        self.received.lock().push(received);
    }

    /// Ends the simulation after the current step, because a client noticed something.
    pub(crate) fn report(&self, violation: Violation) {
        self.reported.lock().get_or_insert(violation);
    }

    /// Checks after each step until one fails.
    pub(crate) async fn watch_over(self: Arc<Self>, cluster: Arc<Cluster>) -> Violation {
        let mut checked = Checked::default();
        loop {
            cluster.network.trace.news.notified().await;
            // Time moves on when nobody has anything left to do.
            tokio::time::sleep(Duration::from_millis(1)).await;
            if let Err(violation) = self.check(&mut checked, &cluster.running()) {
                return violation;
            }
        }
    }

    fn check(&self, checked: &mut Checked, running: &[Life]) -> Result<(), Violation> {
        if let Some(violation) = self.reported.lock().take() {
            return Err(violation);
        }
        let mut states = BTreeMap::new();
        for life in running {
            match life.store.inspect() {
                Ok(state) => states.insert(life.id, state),
                Err(StoreError::Stopped) => continue,
                Err(error) => {
                    return Err(Violation::of("members do not fail")(format!(
                        "member {}: {error}",
                        life.id
                    )));
                }
            };
        }
        leader::check(&states).map_err(Violation::of("a majority follows at most one leader"))?;
        for life in running {
            if let Some(state) = states.remove(&life.id) {
                checked.check_member(life, state)?;
            }
        }
        // A member may have shown a revision and crashed before this check. Others will have it
        // later.
        let newest = checked.applied.newest_revision();
        let mut waiting = self.received.lock();
        waiting
            .extract_if(.., |received| received.batch.revision <= newest)
            .try_for_each(|received| watch::check(&checked.applied.changes, &received))
            .map_err(Violation::of("watches have every change once"))
    }
}

impl Checked {
    fn check_member(&mut self, life: &Life, state: MemberState) -> Result<(), Violation> {
        let last = self
            .members
            .get(&life.id)
            .filter(|(start, _)| *start == life.start)
            .map(|(_, state)| state);
        if last == Some(&state) {
            return Ok(());
        }
        let mut previous: Option<EntryId> = last.and_then(|last| last.applied);
        let from = previous.map_or(0, |id| id.index + 1);
        let entries = life.store.log_from(from);
        let entries =
            entries.map_err(|error| Violation::of("logs can be read")(error.to_string()))?;
        // A snapshot may have taken the place of the entries that follow the last checked one.
        let is_applied = |index| state.applied.is_some_and(|applied| index <= applied.index);
        if entries
            .first()
            .is_some_and(|first| first.id.index > from && is_applied(first.id.index - 1))
        {
            previous = None;
        }
        for entry in &entries {
            let fits = self.logs.check(previous, entry);
            fits.map_err(|detail| {
                Violation::of("logs match")(format!("member {}: {detail}", life.id))
            })?;
            previous = Some(entry.id);
        }
        let applied = self.applied.check(&state, &entries);
        applied.map_err(|detail| {
            Violation::of("members apply the same")(format!("member {}: {detail}", life.id))
        })?;
        self.members.insert(life.id, (life.start, state));
        Ok(())
    }
}
