//! The state of a [`ServiceMap`] in the kernel, and plans that change it.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt::Debug;

use skep_abi::Plain as _;
use skep_netmodel::{Protocol, ServiceSpec};

use super::ServiceMap;
use crate::plan::{Full, MapChanges, Plan};
use crate::raw::{MapDump, RawEntry};

/// The entries that a map has in the kernel.
#[derive(Debug)]
pub(super) struct Entries<M: ServiceMap> {
    capacity: u32,
    values: HashMap<M::Key, M::Value>,
    /// The keys that each service has asked for. Another service may have taken one over since.
    by_service: HashMap<u32, Vec<M::Key>>,
}

/// [`Entries`] without their types. `changed` has the id and the new spec of services.
pub(crate) trait AnyEntries: Debug + Send + Sync {
    /// The ids of the services that have entries.
    fn services(&self) -> Vec<u32>;

    /// Checks that the map has room for the changes.
    fn check_room(&self, changed: &[(u32, &ServiceSpec)]) -> Result<(), Full>;

    /// Adds the entries of the changed services to a plan, and deletes those of the services that
    /// the plan removes.
    fn plan_changes(&mut self, changed: &[(u32, &ServiceSpec)], plan: &mut Plan);
}

impl<M: ServiceMap> Entries<M> {
    pub(super) fn restore(dump: &MapDump) -> Self {
        let values: HashMap<_, _> = dump
            .entries
            .iter()
            .filter_map(RawEntry::decode::<M>)
            .collect();
        let mut by_service = HashMap::<u32, Vec<_>>::new();

        for (key, value) in &values {
            by_service
                .entry(M::owner(key, value))
                .or_default()
                .push(*key);
        }

        Self {
            capacity: dump.capacity,
            values,
            by_service,
        }
    }
}

impl<M: ServiceMap> AnyEntries for Entries<M> {
    fn services(&self) -> Vec<u32> {
        self.by_service.keys().copied().collect()
    }

    fn check_room(&self, changed: &[(u32, &ServiceSpec)]) -> Result<(), Full> {
        let added = changed
            .iter()
            .flat_map(|(id, spec)| M::entries(spec, *id))
            .filter(|(key, _)| !self.values.contains_key(key));

        // New entries are written before old ones are deleted, so both need room.
        let needed = self.values.len() + added.count();
        Full::check(M::SPEC.name, self.capacity, needed)
    }

    fn plan_changes(&mut self, changed: &[(u32, &ServiceSpec)], plan: &mut Plan) {
        let mut stale = BTreeSet::new();
        for id in changed.iter().map(|(id, _)| id).chain(&plan.removed_names) {
            let keys = self.by_service.remove(id).unwrap_or_default();
            let is_own = |key: &M::Key| {
                let value = self.values.get(key);
                value.is_some_and(|value| M::owner(key, value) == *id)
            };
            stale.extend(keys.into_iter().filter(is_own));
        }

        let mut desired = BTreeMap::new();
        for &(id, spec) in changed {
            for (key, value) in M::entries(spec, id) {
                self.by_service.entry(id).or_default().push(key);
                desired.insert(key, (value, spec.protocol));
            }
        }

        let mut written = Vec::new();
        for (key, (value, protocol)) in desired {
            // An entry that moves to another service is replaced, so that it is never missing.
            stale.remove(&key);
            if self.values.insert(key, value) != Some(value) {
                written.push(RawEntry::encode::<M>(&key, &value));
                plan.writes_udp_entries |= protocol == Protocol::Udp;
            }
        }

        for key in &stale {
            self.values.remove(key);
        }

        if !written.is_empty() || !stale.is_empty() {
            plan.service_maps.push(MapChanges {
                map: const { &M::SPEC },
                order: M::ORDER,
                written,
                removed: stale.iter().map(|key| key.as_bytes().to_vec()).collect(),
            });
        }
    }
}
