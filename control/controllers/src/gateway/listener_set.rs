//! ListenerSets (GEP-1713). Each has a part of its own, and tells its Gateway by its status which
//! ports it needs.

use std::sync::Arc;

use jiff::Timestamp;
use serde_json::json;

use super::api::{Gateway, Listener, ListenerSet};
use super::caches::{Caches, rank};
use super::condition::{Conditions, Problem, find, holds, items};
use super::key::Key;
use super::listeners::{self, Claims, Parent};
use super::write::{Write, changed, held_part, plan_part};
use crate::objects::ObjectKey;

/// The ListenerSets that a Gateway allows, the oldest first. Further ones get the reason
/// `NotAllowed`.
#[doc(alias = "limit")]
const SETS_MAX: usize = 1_024;

/// The allowed ListenerSets of a Gateway, in their order of precedence.
pub(super) fn allowed(caches: &Caches, gateway: &Gateway) -> Vec<Parent> {
    let mut sets = caches.sets_using.get(&format!("Gateway/{}", ObjectKey::of(gateway)));
    sets.sort_by_cached_key(|set| rank(&set.metadata));
    let parents = sets.into_iter().filter_map(|set| Parent::of_set(caches, set));
    parents.filter(|parent| parent.is_allowed(caches)).take(SETS_MAX).collect()
}

/// The listeners that the status of a ListenerSet reports as open.
pub(super) fn open(parent: &Parent) -> impl Iterator<Item = &Listener> {
    parent.listeners().iter().filter(|listener| {
        let mut all = parent.set.iter().flat_map(|set| items(&set.status["listeners"]));
        all.any(|it| {
            it["name"] == listener.name.as_str()
                && (holds(it, "Programmed") || find(it, "Programmed")["reason"] == "Pending")
        })
    })
}

pub(super) fn has_conflict(set: &ListenerSet) -> bool {
    items(&set.status["listeners"]).any(|listener| holds(listener, "Conflicted"))
}

/// Removes the part of a ListenerSet that has no Gateway of this controller, and first the status
/// that came with it.
fn plan_orphan(caches: &Caches, object: &ObjectKey, now: Timestamp) -> Vec<Write> {
    let key = Key::ListenerSet(object.clone());
    let orphan = |set: &Arc<ListenerSet>| caches.gateways.get(&set.spec.parent_ref.key(&object.namespace)).is_none();
    let status =
        caches.sets.get(object).filter(|set| orphan(set) && held_part(caches, &key).is_some()).and_then(|set| {
            let conditions = Conditions { held: &set.status, generation: set.metadata.generation, now };
            let own = ["Accepted", "Programmed"]
                .map(|kind| conditions.with(kind, false, "ParentNotAccepted", "the Gateway does not exist"));
            let status = changed(&set.status, json!({"conditions": conditions.list(own.into()), "listeners": []}))?;
            Some(Write::SetStatus(set, status))
        });
    status.into_iter().chain(plan_part(caches, &key, None)).collect()
}

pub(super) fn plan(caches: &Caches, object: &ObjectKey, now: Timestamp) -> Vec<Write> {
    let key = Key::ListenerSet(object.clone());
    let found = caches.sets.get(object).and_then(|set| Some((Parent::of_set(caches, set.clone())?, set)));
    let Some((parent, set)) = found else { return plan_orphan(caches, object, now) };
    let (siblings, mut claims) = (allowed(caches, &parent.gateway), Claims::default());
    let position = siblings.iter().position(|it| it.set.as_deref().map(ObjectKey::of).as_ref() == Some(object));
    claims.add_all(&parent.gateway.spec.listeners);
    for older in siblings.iter().take(position.unwrap_or(0)) {
        claims.add_all(older.listeners());
    }
    let message = format!("the Gateway's spec.allowedListeners must include this namespace, for up to {SETS_MAX} sets");
    let refusal = match position {
        None => Some(Problem::new("NotAllowed", message)),
        Some(_) => listeners::refusal(caches, &parent.gateway).map(|it| Problem::new("ParentNotAccepted", it.message)),
    };
    let (checked, part, _) =
        parent.check(caches, if position.is_some() { claims } else { Claims::default() }, refusal.is_none());
    let summary = parent.summarize(caches, &checked, now);
    let conditions = Conditions { held: &set.status, generation: set.metadata.generation, now };
    let closed = (!summary.is_open()).then(|| Problem::new("ListenersNotValid", "no listener is open"));
    let unprogrammed = refusal.as_ref().or(closed.as_ref()).or(summary.pending.as_ref());
    let own = vec![summary.accepted(&conditions, refusal.as_ref()), conditions.unless("Programmed", unprogrammed)];
    let status = changed(&set.status, json!({"conditions": conditions.list(own), "listeners": summary.listeners}));
    let mut writes = plan_part(caches, &key, Some(&part).filter(|part| !part.listeners.is_empty()));
    writes.extend(status.map(|status| Write::SetStatus(set, status)));
    writes
}
