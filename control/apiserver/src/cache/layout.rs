//! Resources that are kept in stores of their own, as with upstream's `--etcd-servers-overrides`.
//! Each store is a shard of the watch cache, with its own revisions. One sequence for all stores
//! would need a write to one for each write to another.

use std::collections::HashMap;
use std::sync::Arc;

use skep_registry::{Registry, Resource};

use crate::object;

/// These stay in the main store. Their writes are conditions or parts of other objects'
/// transactions, or the network stream needs them as of one revision.
const IN_MAIN_STORE: [&str; 9] = [
    "customresourcedefinitions",
    "endpointslices",
    "ipaddresses",
    "namespaces",
    "networkpolicies",
    "nodes",
    "pods",
    "resourcequotas",
    "services",
];

/// No decision about another resource depends on these, so other requests do not wait for their
/// stores.
const INDEPENDENT: [&str; 2] = ["events", "leases"];

/// A store for some built-in resources.
#[derive(Clone)]
pub struct StoreOverride {
    /// Each as `group/resource`, such as `coordination.k8s.io/leases` or `/events`.
    pub resources: Vec<String>,
    /// The store.
    pub store: Arc<dyn skep_store::Storage>,
}

/// The index of a store. Overrides follow the main store in their order.
pub(crate) type Shard = usize;
pub(crate) const MAIN: Shard = 0;

/// A resource as it was given, and why it cannot have its own store.
type Refused = (String, String);

/// The shard of each resource.
#[derive(Default)]
pub(crate) struct Layout {
    /// By slot. Only for resources outside the main store.
    shards: HashMap<usize, Shard>,
    /// For each override: whether requests for other resources depend on it.
    is_shared: Vec<bool>,
}

impl Layout {
    pub(crate) fn new(overrides: &[StoreOverride], registry: &Registry) -> Result<Self, Refused> {
        let mut layout = Self::default();
        for (index, StoreOverride { resources, .. }) in overrides.iter().enumerate() {
            let mut is_shared = false;
            for name in resources {
                let refused = |reason: &str| (name.clone(), reason.to_owned());
                let is_named = |it: &&Arc<Resource>| {
                    it.is_stored() && name.split_once('/') == Some((&it.group, &it.plural))
                };
                let resource = registry.resources().iter().find(is_named).ok_or_else(|| {
                    refused(
                        "expected a built-in resource as GROUP/RESOURCE, such as /events or \
                         coordination.k8s.io/leases",
                    )
                })?;
                if IN_MAIN_STORE.contains(&&*resource.plural) {
                    return Err(refused(&format!(
                        "these must be in the main store: {}",
                        IN_MAIN_STORE.join(", ")
                    )));
                }
                is_shared |= !INDEPENDENT.contains(&&*resource.plural);
                // All versions, and Events in both their groups, are the same stored objects.
                for same in registry
                    .resources()
                    .iter()
                    .filter(|it| object::prefix(it) == object::prefix(resource))
                {
                    if layout
                        .shards
                        .insert(same.slot, index + 1)
                        .is_some_and(|other| other != index + 1)
                    {
                        return Err(refused("it has two stores"));
                    }
                }
            }
            layout.is_shared.push(is_shared);
        }
        Ok(layout)
    }

    /// The number of shards.
    pub(crate) fn len(&self) -> usize {
        self.is_shared.len() + 1
    }

    pub(crate) fn shard(&self, slot: usize) -> Shard {
        self.shards.get(&slot).copied().unwrap_or(MAIN)
    }

    /// The shards with objects on which authorization and admission may depend.
    pub(crate) fn shared(&self) -> impl Iterator<Item = Shard> {
        [true]
            .into_iter()
            .chain(self.is_shared.iter().copied())
            .enumerate()
            .filter(|(_, is)| *is)
            .map(|(shard, _)| shard)
    }
}
