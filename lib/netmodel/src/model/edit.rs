//! Updates the specs of a large Service from its changed slices alone (ADR 357). The result is that
//! of the full computation, which takes over whenever a change may affect other backends.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::IpAddr;
use std::sync::Arc;

use super::{Change, Model, Outcome, is_split};
use crate::service::Port;
use crate::slice::Slice;
use crate::traffic::{Hints, Locality, Policy};
use crate::{Backend, BackendState, ObjectName, PortName, ServiceSpec};

/// A shorter list costs about as much as one full slice, and is always computed and written whole.
const EDITED_BACKENDS_MIN: usize = 128;

/// Two versions of a long list without a table, which differ only in some backends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Edit {
    /// The spec before.
    pub former: Arc<ServiceSpec>,
    /// The spec of a [`Change::Set`].
    pub next: Arc<ServiceSpec>,
    /// The backends that only `former` has, sorted. One whose state changes is also in `added`.
    pub removed: Vec<Backend>,
    /// The backends that only `next` has, sorted.
    pub added: Vec<Backend>,
}

/// A large Service as of its last computation. Only its slices have changed since.
#[derive(Debug)]
pub(super) struct Summary {
    /// The addresses of its endpoints. None is in the slices twice.
    addresses: HashSet<IpAddr>,
    /// For each port.
    hints: Vec<Hints>,
    /// The slices that have changed, as they were. A new one was empty.
    changed: BTreeMap<String, Slice>,
}

impl Model {
    /// Records a slice as it was before a change.
    pub(super) fn remember_slice(&mut self, service: &ObjectName, name: &str, former: Slice) {
        if let Some(summary) = self.summaries.get_mut(service) {
            summary.changed.entry(name.to_owned()).or_insert(former);
        }
    }

    /// The summary of a Service that has just been computed, if its specs can be edited.
    pub(super) fn summarize(&self, service: &ObjectName) -> Option<Summary> {
        let slices = self.slices.get(service)?.iter().map(|(_, slice)| slice);
        let len: usize = slices.clone().map(|slice| slice.addresses().len()).sum();
        // The quota does not count endpoints that no port uses.
        if len < EDITED_BACKENDS_MIN || len as u64 > self.quota.size(service) {
            return None;
        }
        let ports = &self.services.get(service)?.ports;
        let has_table = |port: &Port| port.options.algorithm.is_hashed() || port.options.has_tiers();
        if !self.specs.contains_key(service) || ports.iter().any(has_table) || slices.clone().any(Slice::has_weights) {
            return None;
        }
        let mut addresses = HashSet::with_capacity(len);
        slices.clone().flat_map(Slice::addresses).all(|address| addresses.insert(address)).then(|| {
            let hints = ports.iter().map(|port| Hints::of(slices.clone().flat_map(|slice| slice.backends(port))));
            Summary { addresses, hints: hints.collect(), changed: BTreeMap::new() }
        })
    }

    /// Applies the changed slices to the specs. `None` if that needs the full computation.
    pub(super) fn edit(&mut self, service: &ObjectName, mut summary: Summary) -> Option<Outcome> {
        let (edits, local) = self.plan_edits(service, &mut summary)?;
        let (mut outcome, specs) = (Outcome::default(), self.specs.get_mut(service)?);
        for (at, edit) in edits {
            specs[at] = Arc::clone(&edit.next);
            outcome.changes.push(Change::Set(Arc::clone(&edit.next)));
            let is_long = edit.former.backends.len().min(edit.next.backends.len()) >= EDITED_BACKENDS_MIN;
            outcome.edits.extend(is_long.then_some(edit));
        }
        if let Some(check) = self.health.get_mut(service).filter(|_| local != 0) {
            check.local = check.local.saturating_add_signed(local);
            outcome.health.push((service.clone(), Some(*check)));
        }
        self.summaries.insert(service.clone(), summary);
        Some(outcome)
    }

    /// The edits by the index of their spec, and the change in the number of active local backends.
    fn plan_edits(&self, service: &ObjectName, summary: &mut Summary) -> Option<(BTreeMap<usize, Edit>, isize)> {
        let (decoded, slices) = (self.services.get(service)?, self.slices.get(service)?);
        let (specs, changed) = (self.specs.get(service)?, std::mem::take(&mut summary.changed));
        let current = |name| Some(&slices[slices.binary_search_by(|(held, _)| held.cmp(name)).ok()?].1);
        let versions: [Vec<&Slice>; 2] = [changed.values().collect(), changed.keys().filter_map(current).collect()];
        let is_refused = self.oversized.contains(service) || self.quota.refusal(service).is_some();
        if is_refused || !summary.replace_addresses(&versions) || versions[1].iter().any(|it| it.has_weights()) {
            return None;
        }
        let (mut edits, mut local) = (BTreeMap::new(), [BTreeSet::new(), BTreeSet::new()]);
        for (port, hints) in decoded.ports.iter().zip(&mut summary.hints) {
            let candidates = versions.each_ref().map(|all| Vec::from_iter(all.iter().flat_map(|it| it.backends(port))));
            if !hints.replace(candidates.each_ref().map(|all| Hints::of(all.iter().copied()))) {
                return None;
            }
            for (local, all) in local.iter_mut().zip(&candidates) {
                let here = all.iter().filter(|(one, place)| one.state == BackendState::Active && place.is_local());
                local.extend(here.map(|(one, _)| one.address));
            }
            let is_split = is_split(decoded, port);
            for policy in [Policy::Cluster, Policy::Local].into_iter().filter(|it| is_split || *it == port.internal) {
                let name = PortName { external: is_split && policy == port.external, ..port.name.clone() };
                // Other Services may have taken all its frontends.
                let Ok(at) = specs.binary_search_by(|spec| spec.name.cmp(&name)) else { continue };
                edits.extend(Edit::of(&specs[at], hints, policy, &candidates).map(|edit| (at, edit)));
            }
        }
        Some((edits, local[1].len().cast_signed() - local[0].len().cast_signed()))
    }
}

impl Summary {
    /// Returns whether the addresses are still distinct, and enough for a summary.
    fn replace_addresses(&mut self, [before, after]: &[Vec<&Slice>; 2]) -> bool {
        for address in before.iter().flat_map(|slice| slice.addresses()) {
            self.addresses.remove(&address);
        }
        self.addresses.shrink_to(4 * self.addresses.len());
        after.iter().flat_map(|slice| slice.addresses()).all(|address| self.addresses.insert(address))
            && self.addresses.len() >= EDITED_BACKENDS_MIN
    }
}

impl Edit {
    /// `candidates` are those of the changed slices, before and after. `None` if the spec stays.
    fn of(
        former: &Arc<ServiceSpec>,
        hints: &Hints,
        policy: Policy,
        candidates: &[Vec<(Backend, Locality)>; 2],
    ) -> Option<Self> {
        let [before, after] =
            candidates.each_ref().map(|it| BTreeSet::from_iter(hints.select(policy, it.iter().copied())));
        if before == after {
            return None;
        }
        let (mut backends, mut rest) = (Vec::with_capacity(former.backends.len() + after.len()), &former.backends[..]);
        let (mut removed, mut added) = (Vec::new(), Vec::new());
        for backend in before.symmetric_difference(&after) {
            let (lower, higher) = rest.split_at(rest.partition_point(|held| held < backend));
            backends.extend_from_slice(lower);
            rest = higher.strip_prefix(&[*backend]).unwrap_or(higher);
            if rest.len() < higher.len() {
                removed.push(*backend);
            } else {
                added.push(*backend);
                backends.push(*backend);
            }
        }
        backends.extend_from_slice(rest);
        let (name, frontends, sources) = (former.name.clone(), former.frontends.clone(), former.sources.clone());
        // The port had endpoints, and so it still has: see `Hints::replace`.
        let remote_only = backends.is_empty();
        let next = ServiceSpec { name, frontends, backends, remote_only, sources, tiers: None, ..**former };
        Some(Self { former: Arc::clone(former), next: Arc::new(next), removed, added })
    }
}

#[cfg(test)]
mod tests;
