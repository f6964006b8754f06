//! Updates the specs of a large Service from its changed slices alone (ADR 357). The result is that
//! of the full computation, which takes over whenever a change may affect other backends.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::IpAddr;
use std::sync::Arc;

use super::specs::lists_of;
use super::{Change, Model, Outcome};
use crate::adjust::Overlay;
use crate::candidates::{Candidates, SliceKey};
use crate::edit::{EDITED_BACKENDS_MIN, Edit, differences};
use crate::service::Port;
use crate::tiers::{Member, Tiers};
use crate::traffic::{Hints, Locality};
use crate::{Backend, BackendState, ObjectName, PortName, ServiceSpec};

/// A large Service as of its last computation. Only its and its backup's slices have changed since.
#[derive(Debug)]
pub(super) struct Summary {
    /// The addresses of its endpoints and its backup's. None is in the slices twice.
    addresses: HashSet<IpAddr>,
    /// For each port, with the number of the backup's backends.
    hints: Vec<(Hints, usize)>,
    own: Changed,
    backup: Changed,
}

/// The slices that have changed, as they were. `None` for a new one.
type Changed = BTreeMap<SliceKey, Option<Arc<Candidates>>>;

/// Some slices before and after a change.
type Versions<'a> = [Vec<&'a Candidates>; 2];

impl Model {
    /// Records a slice as it was before a change.
    pub(super) fn remember_slice(
        &mut self,
        service: &ObjectName,
        key: &SliceKey,
        former: Option<Candidates>,
    ) {
        if self.summaries.is_empty() {
            return;
        }
        let former = former.map(Arc::new);
        for user in self.tiering.backups.users(service).chain([service]) {
            if let Some(summary) = self.summaries.get_mut(user) {
                let changed = if user == service {
                    &mut summary.own
                } else {
                    &mut summary.backup
                };
                // After several deferred changes, the specs still reflect the oldest version.
                changed.entry(key.clone()).or_insert_with(|| former.clone());
            }
        }
    }

    /// The summary of a Service that has just been computed, if its specs can be edited.
    pub(super) fn summarize(&self, service: &ObjectName) -> Option<Summary> {
        let own = self.slices_of(service);
        let backup = self.tier_context(service).backup;
        let slices = own.iter().chain(backup);
        let len: usize = slices.clone().map(|slice| slice.addresses().len()).sum();
        // The quota does not count endpoints that no port uses.
        if len < EDITED_BACKENDS_MIN || len as u64 > self.quota.size(service) {
            return None;
        }

        // A Maglev table depends on all backends, and so do the weights that give clusters shares.
        let ports = &self.services.get(service)?.ports;
        if !self.specs.contains_key(service)
            || self.tier_context(service).clusters.is_some()
            || ports.iter().any(|port| port.options.algorithm.is_hashed())
        {
            return None;
        }

        let hints = ports.iter().map(|port| {
            let backups: usize = backup.iter().map(|slice| slice.backends_len(port)).sum();
            (
                Hints::of(own.iter().flat_map(|slice| slice.backends(port))),
                backups,
            )
        });

        // For an address in two slices, removing one would need the state of the other.
        let mut addresses = HashSet::with_capacity(len);
        let is_distinct = slices
            .flat_map(Candidates::addresses)
            .all(|address| addresses.insert(address));
        is_distinct.then(|| Summary {
            addresses,
            hints: hints.collect(),
            own: Changed::new(),
            backup: Changed::new(),
        })
    }

    /// Applies the changed slices to the specs. `None` if that needs the full computation.
    pub(super) fn edit(&mut self, service: &ObjectName, mut summary: Summary) -> Option<Outcome> {
        let (edits, local) = self.plan_edits(service, &mut summary)?;
        let mut outcome = Outcome::default();
        let specs = self.specs.get_mut(service)?;
        for (at, edit) in edits {
            specs[at] = Arc::clone(&edit.next);
            outcome.changes.push(Change::Set(Arc::clone(&edit.next)));
            // A short list is written whole.
            outcome.edits.extend(edit.is_long().then_some(edit));
        }

        if let Some(check) = self.health.get_mut(service).filter(|_| local != 0) {
            check.local = check.local.saturating_add_signed(local);
            outcome.health.push((service.clone(), Some(*check)));
        }
        self.summaries.insert(service.clone(), summary);
        Some(outcome)
    }

    /// The edits by the index of their spec, and the change in the number of active local backends.
    fn plan_edits(
        &self,
        service: &ObjectName,
        summary: &mut Summary,
    ) -> Option<(BTreeMap<usize, Edit>, isize)> {
        let decoded = self.services.get(service)?;
        let specs = self.specs.get(service)?;
        let context = self.tier_context(service);
        let changed = [&mut summary.own, &mut summary.backup].map(std::mem::take);
        let own = versions(&changed[0], self.slices_of(service));
        let backup = versions(&changed[1], context.backup);

        let is_refused = self.oversized.contains(service) || self.quota.refusal(service).is_some();
        let both = [0, 1].map(|version: usize| [&own[version][..], &backup[version][..]].concat());
        if is_refused || !summary.replace_addresses(&both) {
            return None;
        }

        let mut edits = BTreeMap::new();
        let mut local = [BTreeSet::new(), BTreeSet::new()];
        for (port, (hints, backups)) in decoded.ports.iter().zip(&mut summary.hints) {
            let own = candidates(&own, port);
            let backup = candidates(&backup, port);
            let before = (*hints, *backups);
            *backups = *backups + backup[1].len() - backup[0].len();
            // Other hints would select differently among the unchanged backends too.
            if !hints.replace(own.each_ref().map(|all| Hints::of(all.iter().copied()))) {
                return None;
            }

            // The health check counts the backup's backends while the Service has no active one.
            let serving = if hints.has_active() { &own } else { &backup };
            for (local, all) in local.iter_mut().zip(serving) {
                let here = all.iter().filter(|(one, locality)| {
                    one.state == BackendState::Active && locality.is_local()
                });
                local.extend(here.map(|(one, _)| one.address));
            }

            for list in lists_of(decoded, port) {
                let name = PortName {
                    external: list.is_external,
                    ..port.name.clone()
                };
                // Other Services may have taken all its frontends.
                let Ok(at) = specs.binary_search_by(|spec| spec.name.cmp(&name)) else {
                    continue;
                };
                let edit = if let Some(tiers) = &specs[at].tiers {
                    let ranking = context.ranking(port, list, hints, *backups);
                    // A new ranking changes every member.
                    if ranking != context.ranking(port, list, &before.0, before.1) {
                        return None;
                    }
                    let members = [0, 1]
                        .map(|at: usize| context.members(ranking, hints, &own[at], &backup[at]));
                    edit_tiers(
                        &specs[at],
                        tiers,
                        &differences(&members.map(BTreeSet::from_iter)),
                    )
                } else {
                    let parts = own.each_ref().map(|it| {
                        BTreeSet::from_iter(hints.select(list.policy, it.iter().copied()))
                    });
                    (parts[0] != parts[1]).then(|| Edit::new(&specs[at], differences(&parts), None))
                };
                edits.extend(edit.map(|edit| (at, edit)));
            }
        }
        Some((
            edits,
            local[1].len().cast_signed() - local[0].len().cast_signed(),
        ))
    }
}

impl Summary {
    /// Returns whether the addresses are still distinct, and enough for a summary.
    fn replace_addresses(&mut self, [before, after]: &Versions<'_>) -> bool {
        for address in before.iter().flat_map(|slice| slice.addresses()) {
            self.addresses.remove(&address);
        }
        // A Service that was scaled down gives back its memory, without a rehash for each change.
        self.addresses.shrink_to(4 * self.addresses.len());
        after
            .iter()
            .flat_map(|slice| slice.addresses())
            .all(|address| self.addresses.insert(address))
            && self.addresses.len() >= EDITED_BACKENDS_MIN
    }
}

fn versions<'a>(changed: &'a Changed, slices: &'a [Candidates]) -> Versions<'a> {
    let current =
        |key: &SliceKey| Some(&slices[slices.binary_search_by(|it| it.key.cmp(key)).ok()?]);
    [
        changed.values().flatten().map(|slice| &**slice).collect(),
        changed.keys().filter_map(current).collect(),
    ]
}

fn candidates(versions: &Versions<'_>, port: &Port) -> [Vec<(Backend, Locality)>; 2] {
    versions.each_ref().map(|slices| {
        slices
            .iter()
            .flat_map(|slice| slice.backends(port))
            .collect()
    })
}

/// Removes and adds members. `None` if there are none.
fn edit_tiers(
    former: &Arc<ServiceSpec>,
    tiers: &Tiers,
    members: &[Vec<Member>; 2],
) -> Option<Edit> {
    let ends = BTreeSet::from_iter(members.iter().flatten().map(|member| member.backend.end()));
    if ends.is_empty() {
        return None;
    }
    let next = tiers.edited(members);
    let none = Overlay::default();
    let [before, after] = Tiers::compare([(tiers, &none), (&next, &none)], ends.clone());
    // A member that has changed is listed even if its backend has not; see `Edit::removed`.
    let changed = [(&before, &after), (&after, &before)].map(|(own, other)| {
        own.iter()
            .filter(|it| ends.contains(&it.end()) || !other.contains(*it))
            .copied()
            .collect()
    });
    Some(Edit::new(former, changed, Some(Arc::new(next))))
}

#[cfg(test)]
mod tests;
