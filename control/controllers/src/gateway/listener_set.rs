//! ListenerSets (GEP-1713). Each has a part of its own, and tells its Gateway by its status which
//! ports it needs.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use jiff::Timestamp;
use parking_lot::Mutex;
use serde_json::json;

use super::api::{Gateway, Listener, ListenerSet};
use super::caches::{Caches, rank};
use super::condition::{Conditions, Problem, find, holds, items};
use super::key::Key;
use super::listeners::{self, Claims, Conflicts, Parent};
use super::write::{Write, changed, current_part, plan_part};
use crate::objects::{ObjectKey, namespace};

/// The ListenerSets that a Gateway allows, the oldest first. Further ones get the reason
/// `NotAllowed`.
#[doc(alias = "limit")]
const SETS_MAX: usize = 1_024;

/// The conflicts among the ListenerSets of each Gateway. One pass after an edit computes them for
/// all sets, so that the plan of a set reads no other.
#[derive(Default)]
pub(super) struct Precedence {
    /// The Gateways whose verdicts are up to date.
    current: Mutex<HashSet<ObjectKey>>,
    /// By Gateway and set.
    verdicts: Mutex<HashMap<ObjectKey, HashMap<ObjectKey, Verdict>>>,
}

#[derive(Clone, PartialEq)]
struct Verdict {
    version: (Option<String>, Option<i64>),
    /// `None` if the set is not allowed.
    conflicts: Option<Conflicts>,
}

impl Precedence {
    /// Call it before enqueueing the Gateway or a set.
    pub(super) fn invalidate(&self, gateway: &ObjectKey) {
        self.current.lock().remove(gateway);
    }

    /// Updates the verdicts for the Gateway of a key. Returns the sets whose verdict has changed.
    pub(super) fn observe(&self, caches: &Caches, key: &Key) -> Vec<Key> {
        let gateway = match key {
            Key::Gateway(key) => Some(key.clone()),
            Key::ListenerSet(key) => caches
                .sets
                .get(key)
                .map(|set| set.spec.parent_ref.key(&key.namespace)),
            _ => None,
        };
        let Some(gateway) = gateway.filter(|it| self.current.lock().insert(it.clone())) else {
            return Vec::new();
        };
        let old = self.verdicts.lock().remove(&gateway).unwrap_or_default();
        let Some(new) = caches.own_gateway(&gateway).map(|it| verdicts(caches, &it)) else {
            self.invalidate(&gateway);
            return Vec::new();
        };
        let changed = new
            .iter()
            .filter(|(set, verdict)| old.get(set) != Some(verdict));
        let changed = changed
            .map(|(set, _)| Key::ListenerSet(set.clone()))
            .filter(|other| other != key)
            .collect();
        self.verdicts.lock().insert(gateway, new);
        changed
    }

    fn get(&self, gateway: &Gateway, set: &ListenerSet) -> Option<Verdict> {
        let all = self.verdicts.lock();
        all.get(&ObjectKey::of(gateway))?
            .get(&ObjectKey::of(set))
            .filter(|it| it.version == version(set))
            .cloned()
    }
}

fn version(set: &ListenerSet) -> (Option<String>, Option<i64>) {
    (set.metadata.uid.clone(), set.metadata.generation)
}

fn verdicts(caches: &Caches, gateway: &Gateway) -> HashMap<ObjectKey, Verdict> {
    let entry = |set: &ListenerSet, conflicts| {
        (
            ObjectKey::of(set),
            Verdict {
                version: version(set),
                conflicts,
            },
        )
    };
    let sets = children(caches, gateway);
    let mut claims = Claims::default();
    let mut all: HashMap<_, _> = sets.iter().map(|set| entry(set, None)).collect();
    claims.add_all(&gateway.spec.listeners);
    let allowed = allowed(caches, sets)
        .into_iter()
        .filter_map(|parent| parent.set);
    all.extend(allowed.map(|set| entry(&set, Some(claims.add_all(&set.spec.listeners)))));
    all
}

/// The ListenerSets whose parent is this Gateway. The index also has their other references.
pub(super) fn children(caches: &Caches, gateway: &Gateway) -> Vec<Arc<ListenerSet>> {
    let key = ObjectKey::of(gateway);
    let mut sets = caches.sets_using.get(&format!("Gateway/{key}"));
    sets.retain(|set| set.spec.parent_ref.key(namespace(&**set)) == key);
    sets
}

/// The allowed ones among the [`children`] of a Gateway, in their order of precedence.
pub(super) fn allowed(caches: &Caches, mut sets: Vec<Arc<ListenerSet>>) -> Vec<Parent> {
    sets.sort_by_cached_key(|set| rank(&set.metadata));
    let parents = sets
        .into_iter()
        .filter_map(|set| Parent::of_set(caches, set));
    parents
        .filter(|parent| parent.is_allowed(caches))
        .take(SETS_MAX)
        .collect()
}

/// The listeners that the status of a ListenerSet reports as open.
pub(super) fn open(parent: &Parent) -> impl Iterator<Item = &Listener> {
    parent.listeners().iter().filter(|listener| {
        let mut all = parent
            .set
            .iter()
            .flat_map(|set| items(&set.status["listeners"]));
        all.any(|it| {
            it["name"] == listener.name.as_str()
                && (holds(it, "Programmed") || find(it, "Programmed")["reason"] == "Pending")
        })
    })
}

/// Removes the part of a ListenerSet that has no Gateway of this controller, and first the status
/// that came with it.
fn plan_orphan(caches: &Caches, object: &ObjectKey, now: Timestamp) -> Vec<Write> {
    let key = Key::ListenerSet(object.clone());
    let orphan = |set: &Arc<ListenerSet>| {
        caches
            .gateways
            .get(&set.spec.parent_ref.key(&object.namespace))
            .is_none()
    };
    let status = caches
        .sets
        .get(object)
        .filter(|set| orphan(set) && current_part(caches, &key).is_some())
        .and_then(|set| {
            let conditions = Conditions {
                previous: &set.status,
                generation: set.metadata.generation,
                now,
            };
            let own = ["Accepted", "Programmed"].map(|kind| {
                conditions.with(
                    kind,
                    false,
                    "ParentNotAccepted",
                    "the Gateway does not exist",
                )
            });
            let status = changed(
                &set.status,
                json!({"conditions": conditions.list(own.into()), "listeners": []}),
            )?;
            Some(Write::SetStatus(set, status))
        });
    status
        .into_iter()
        .chain(plan_part(caches, &key, None))
        .collect()
}

pub(super) fn plan(caches: &Caches, object: &ObjectKey, now: Timestamp) -> Vec<Write> {
    let key = Key::ListenerSet(object.clone());
    let found = caches
        .sets
        .get(object)
        .and_then(|set| Some((Parent::of_set(caches, set.clone())?, set)));
    let Some((parent, set)) = found else {
        return plan_orphan(caches, object, now);
    };
    // A set that was edited after the observation is enqueued again.
    let Some(Verdict { conflicts, .. }) = caches.precedence.get(&parent.gateway, &set) else {
        return Vec::new();
    };
    let message = format!(
        "the Gateway's spec.allowedListeners must include this namespace, for up to {SETS_MAX} sets"
    );
    let refusal = match conflicts {
        None => Some(Problem::new("NotAllowed", message)),
        Some(_) => listeners::refusal(caches, &parent.gateway)
            .map(|it| Problem::new("ParentNotAccepted", it.message)),
    };
    let (checked, part, _) = parent.check(caches, conflicts, refusal.is_none());
    let summary = parent.summarize(caches, &checked, now);
    let conditions = Conditions {
        previous: &set.status,
        generation: set.metadata.generation,
        now,
    };
    let closed =
        (!summary.is_open()).then(|| Problem::new("ListenersNotValid", "no listener is open"));
    let unprogrammed = refusal
        .as_ref()
        .or(closed.as_ref())
        .or(summary.pending.as_ref());
    let own = vec![
        summary.accepted(&conditions, refusal.as_ref()),
        conditions.unless("Programmed", unprogrammed),
    ];
    let status = changed(
        &set.status,
        json!({"conditions": conditions.list(own), "listeners": summary.listeners}),
    );
    let mut writes = plan_part(
        caches,
        &key,
        Some(&part).filter(|part| !part.listeners.is_empty()),
    );
    writes.extend(status.map(|status| Write::SetStatus(set, status)));
    writes
}
