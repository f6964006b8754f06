//! The cluster's classes and devices, and their allocations.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use k8s_openapi::api::resource::v1::{
    AllocationResult, DeviceClass, DeviceRequestAllocationResult, DeviceTaintRule, ResourceSlice,
};
use parking_lot::Mutex;
use skep_kubernetes::Quantity;
use skep_kubernetes::resourceclaim::results;

use crate::capacity::amount;
use crate::pool::{Pool, PoolId};
use crate::selector::Selectors;
use crate::taint::Rules;

/// The classes and devices from which an [`Allocator`](crate::Allocator) chooses.
#[derive(Clone, Debug, Default)]
pub struct Inventory {
    classes: HashMap<String, Arc<DeviceClass>>,
    /// The pool of each slice, by the slice's name.
    slices: HashMap<String, PoolId>,
    pools: HashMap<PoolId, Pool>,
    /// The pools with devices of each node. The empty name holds pools with multi-node devices.
    by_node: HashMap<String, BTreeSet<PoolId>>,
    /// By claim UID.
    allocations: HashMap<String, Vec<DeviceRequestAllocationResult>>,
    /// By pool and device. A device is here as long as a claim has it, even if no slice does.
    usage: HashMap<PoolId, HashMap<String, Usage>>,
    pub(crate) rules: Rules,
    pub(crate) selectors: Arc<Mutex<Selectors>>,
}

/// The allocations of one device.
#[derive(Clone, Debug, Default)]
pub(crate) struct Usage {
    /// Allocations of the whole device.
    pub(crate) whole: i32,
    pub(crate) shares: i32,
    /// The total consumption of the shares.
    pub(crate) consumed: BTreeMap<String, Quantity>,
}

impl Inventory {
    /// Adds, replaces or removes a class.
    pub fn set_class(&mut self, name: &str, class: Option<Arc<DeviceClass>>) {
        match class {
            Some(class) => self.classes.insert(name.to_owned(), class),
            None => self.classes.remove(name),
        };
    }

    /// Adds, replaces or removes a DeviceTaintRule.
    pub fn set_rule(&mut self, name: &str, rule: Option<Arc<DeviceTaintRule>>) {
        self.rules.set(name, rule);
    }

    /// Adds, replaces or removes a slice.
    pub fn set_slice(&mut self, name: &str, slice: Option<Arc<ResourceSlice>>) {
        if let Some(id) = self.slices.remove(name) {
            self.change_pool(&id, name, None);
        }
        if let Some(slice) = slice {
            let id = (slice.spec.driver.clone(), slice.spec.pool.name.clone());
            self.change_pool(&id, name, Some(slice));
            self.slices.insert(name.to_owned(), id);
        }
    }

    fn change_pool(&mut self, id: &PoolId, name: &str, slice: Option<Arc<ResourceSlice>>) {
        let mut pool = self.pools.remove(id).unwrap_or_default();
        for node in pool.nodes().into_iter().map(Option::unwrap_or_default) {
            if self
                .by_node
                .get_mut(node)
                .is_some_and(|ids| ids.remove(id) && ids.is_empty())
            {
                self.by_node.remove(node);
            }
        }
        pool.set(name, slice);
        for node in pool.nodes() {
            self.by_node
                .entry(node.unwrap_or_default().to_owned())
                .or_default()
                .insert(id.clone());
        }
        if !pool.is_empty() {
            self.pools.insert(id.clone(), pool);
        }
    }

    /// Replaces the allocation of the claim with this UID.
    pub fn set_allocation(&mut self, uid: &str, allocation: Option<&AllocationResult>) {
        for result in self.allocations.remove(uid).unwrap_or_default() {
            self.count(&result, -1);
        }
        if let Some(allocation) = allocation {
            results(allocation)
                .iter()
                .for_each(|result| self.count(result, 1));
            self.allocations
                .insert(uid.to_owned(), results(allocation).to_vec());
        }
    }

    fn count(&mut self, result: &DeviceRequestAllocationResult, sign: i32) {
        // Admin access consumes nothing.
        if result.admin_access == Some(true) {
            return;
        }
        let id = (result.driver.clone(), result.pool.clone());
        let of_pool = self.usage.entry(id.clone()).or_default();
        let usage = of_pool.entry(result.device.clone()).or_default();
        *(if result.share_id.is_some() {
            &mut usage.shares
        } else {
            &mut usage.whole
        }) += sign;
        for (name, taken) in result.consumed_capacity.iter().flatten() {
            let sum = usage.consumed.entry(name.clone()).or_default();
            *sum = if sign > 0 {
                *sum + amount(taken)
            } else {
                *sum - amount(taken)
            };
        }
        if (usage.whole, usage.shares) == (0, 0) {
            of_pool.remove(&result.device);
        }
        if of_pool.is_empty() {
            self.usage.remove(&id);
        }
    }

    pub(crate) fn class(&self, name: &str) -> Option<&Arc<DeviceClass>> {
        self.classes.get(name)
    }

    /// The pools that may have devices for a node, in name order, with their usage.
    pub(crate) fn pools(
        &self,
        node: &str,
    ) -> impl Iterator<Item = (&Pool, Option<&HashMap<String, Usage>>)> {
        let ids: BTreeSet<&PoolId> = [node, ""]
            .into_iter()
            .filter_map(|name| self.by_node.get(name))
            .flatten()
            .collect();
        ids.into_iter()
            .filter_map(|id| Some((self.pools.get(id)?, self.usage.get(id))))
    }
}
