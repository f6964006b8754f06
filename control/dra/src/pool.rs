//! The devices that a driver publishes together, in one or more slices.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, NodeSelector};
use k8s_openapi::api::resource::v1::{Device, ResourceSlice, ResourceSliceSpec};
use skep_kubernetes::Quantity;
use skep_kubernetes::nodeaffinity::selector_matches;

use crate::capacity::amount;

/// The names of a driver and of its pool.
pub(crate) type PoolId = (String, String);

/// The names of a set of counters and of a counter in it.
pub(crate) type CounterId<'a> = (&'a str, &'a str);

#[derive(Clone, Debug, Default)]
pub(crate) struct Pool {
    /// By name. Only slices of the latest generation count.
    slices: BTreeMap<String, Arc<ResourceSlice>>,
    generation: i64,
    pub(crate) state: PoolState,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum PoolState {
    #[default]
    Complete,
    /// The driver has not written all slices yet.
    Incomplete,
    /// A name occurs twice, or a device consumes a counter that does not exist.
    Invalid,
}

/// The nodes that can use a device.
#[derive(Clone, Copy)]
pub(crate) enum Reach<'a> {
    Node(&'a str),
    Selected(&'a NodeSelector),
    All,
}

impl<'a> Reach<'a> {
    pub(crate) fn of(slice: &'a ResourceSliceSpec, device: &'a Device) -> Self {
        let (name, selector) = match slice.per_device_node_selection {
            Some(true) => (&device.node_name, &device.node_selector),
            _ => (&slice.node_name, &slice.node_selector),
        };
        name.as_deref()
            .map(Self::Node)
            .or(selector.as_ref().map(Self::Selected))
            .unwrap_or(Self::All)
    }

    pub(crate) fn includes(self, node: &Node) -> bool {
        match self {
            Self::Node(name) => node.metadata.name.as_deref() == Some(name),
            Self::Selected(selector) => selector_matches(selector, node),
            Self::All => true,
        }
    }
}

impl Pool {
    /// Adds, replaces or removes a slice.
    pub(crate) fn set(&mut self, name: &str, slice: Option<Arc<ResourceSlice>>) {
        match slice {
            Some(slice) => self.slices.insert(name.to_owned(), slice),
            None => self.slices.remove(name),
        };
        self.generation = self
            .slices
            .values()
            .map(|slice| slice.spec.pool.generation)
            .max()
            .unwrap_or(0);
        self.state = self.check();
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.slices.is_empty()
    }

    fn check(&self) -> PoolState {
        let count = i64::try_from(self.current().count()).unwrap_or(i64::MAX);
        if self
            .current()
            .any(|slice| slice.pool.resource_slice_count != count)
        {
            return PoolState::Incomplete;
        }
        let mut devices = HashSet::new();
        let mut sets = HashSet::new();
        let counters = self.counters();
        let is_valid = self
            .devices()
            .all(|(_, device)| devices.insert(&device.name))
            && self
                .current()
                .flat_map(|slice| slice.shared_counters.iter().flatten())
                .all(|set| sets.insert(&set.name))
            && self
                .devices()
                .flat_map(|(_, device)| consumed_counters(device))
                .all(|(id, _)| counters.contains_key(&id));
        if is_valid {
            PoolState::Complete
        } else {
            PoolState::Invalid
        }
    }

    fn current(&self) -> impl Iterator<Item = &ResourceSliceSpec> {
        self.slices
            .values()
            .map(|slice| &slice.spec)
            .filter(|slice| slice.pool.generation == self.generation)
    }

    /// Ordered by slice name, which is how drivers express their preference.
    pub(crate) fn devices(&self) -> impl Iterator<Item = (&ResourceSliceSpec, &Device)> {
        self.current().flat_map(|slice| {
            slice
                .devices
                .iter()
                .flatten()
                .map(move |device| (slice, device))
        })
    }

    /// The counters that the partitions of a device share (KEP-4815).
    pub(crate) fn counters(&self) -> HashMap<CounterId<'_>, Quantity> {
        let sets = self
            .current()
            .flat_map(|slice| slice.shared_counters.iter().flatten());
        sets.flat_map(|set| {
            set.counters
                .iter()
                .map(|(name, counter)| ((&*set.name, &**name), amount(&counter.value)))
        })
        .collect()
    }

    /// The nodes that its devices name. `None` stands for devices of several nodes.
    pub(crate) fn nodes(&self) -> HashSet<Option<&str>> {
        let named = |reach| {
            if let Reach::Node(name) = reach {
                Some(name)
            } else {
                None
            }
        };
        self.devices()
            .map(|(slice, device)| named(Reach::of(slice, device)))
            .collect()
    }
}

/// The counters that a device consumes while it is allocated.
pub(crate) fn consumed_counters(
    device: &Device,
) -> impl Iterator<Item = (CounterId<'_>, Quantity)> {
    device.consumes_counters.iter().flatten().flat_map(|set| {
        set.counters
            .iter()
            .map(|(name, counter)| ((&*set.counter_set, &**name), amount(&counter.value)))
    })
}
