//! The cluster's devices and their allocations, both stored in the API and in flight.

use std::collections::HashMap;
use std::sync::{Arc, Once};

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::resource::v1::{
    AllocationResult, DeviceClass, DeviceTaintRule, ResourceClaim, ResourceSlice,
};
use kube::ResourceExt as _;
use parking_lot::{RwLock, RwLockReadGuard};
use skep_dra::{Allocator, Error, Inventory};
use skep_informer::{Informer, Watchable};
use skep_kubernetes::resourceclaim::allocation;
use tokio::sync::watch;

use crate::handle::Handle;

/// Shared by all profiles.
pub(super) struct Ledger {
    pub(super) claims: Informer<ResourceClaim>,
    classes: Informer<DeviceClass>,
    slices: Informer<ResourceSlice>,
    rules: Informer<DeviceTaintRule>,
    books: RwLock<LedgerState>,
    /// Handlers miss objects that predate them, and get the initial list only after it counts as
    /// synced. The first reader therefore adds all objects.
    is_filled: Once,
    /// Signals each change of a claim.
    pub(super) changes: watch::Sender<()>,
}

#[derive(Default)]
pub(super) struct LedgerState {
    pub(super) inventory: Inventory,
    /// Allocations that are chosen but not written yet, by claim UID.
    in_flight: HashMap<String, AllocationResult>,
}

impl LedgerState {
    pub(super) fn is_in_flight(&self, claim: &ResourceClaim) -> bool {
        claim
            .metadata
            .uid
            .as_ref()
            .is_some_and(|uid| self.in_flight.contains_key(uid))
    }
}

impl Ledger {
    pub(super) fn of(handle: &Handle) -> Arc<Self> {
        let shared = handle.shared(|| {
            let ledger = Arc::new(Self {
                claims: handle.informer(),
                classes: handle.informer(),
                slices: handle.informer(),
                rules: handle.informer(),
                books: RwLock::default(),
                is_filled: Once::new(),
                changes: watch::Sender::new(()),
            });
            ledger.follow(handle, Self::enter_claim);
            ledger.follow(handle, Self::enter_class);
            ledger.follow(handle, Self::enter_slice);
            ledger.follow(handle, Self::enter_rule);
            ledger
        });
        Arc::clone(&*shared)
    }

    /// `enter` reads the informer again, because two changes may be reported in any order.
    fn follow<K>(self: &Arc<Self>, handle: &Handle, enter: fn(&Self, &K))
    where
        K: Watchable<DynamicType = ()> + k8s_openapi::Resource,
    {
        let ledger = Arc::downgrade(self);
        handle.informer::<K>().on_change(move |change| {
            let Some(ledger) = ledger.upgrade() else {
                return;
            };
            let replaced = change
                .old
                .iter()
                .filter(|old| change.new.as_ref().is_none_or(|new| new.uid() != old.uid()));
            replaced
                .chain(&change.new)
                .for_each(|object| enter(&ledger, object));
        });
        handle.watch::<K>();
    }

    /// Call it only when the informers are synced.
    pub(super) fn read(&self) -> RwLockReadGuard<'_, LedgerState> {
        self.is_filled.call_once(|| {
            self.claims
                .all()
                .iter()
                .for_each(|claim| self.enter_claim(claim));
            self.classes
                .all()
                .iter()
                .for_each(|class| self.enter_class(class));
            self.slices
                .all()
                .iter()
                .for_each(|slice| self.enter_slice(slice));
            self.rules
                .all()
                .iter()
                .for_each(|rule| self.enter_rule(rule));
        });
        self.books.read()
    }

    fn enter_class(&self, class: &DeviceClass) {
        let name = class.name_any();
        let mut books = self.books.write();
        books
            .inventory
            .set_class(&name, self.classes.get("", &name));
    }

    fn enter_slice(&self, slice: &ResourceSlice) {
        let name = slice.name_any();
        let mut books = self.books.write();
        books.inventory.set_slice(&name, self.slices.get("", &name));
    }

    fn enter_rule(&self, rule: &DeviceTaintRule) {
        let name = rule.name_any();
        let mut books = self.books.write();
        books.inventory.set_rule(&name, self.rules.get("", &name));
    }

    fn enter_claim(&self, claim: &ResourceClaim) {
        let uid = claim.uid().unwrap_or_default();
        let mut books = self.books.write();
        let LedgerState {
            inventory,
            in_flight,
        } = &mut *books;
        let latest = self.latest(claim);
        inventory.set_allocation(
            &uid,
            latest
                .as_deref()
                .and_then(allocation)
                .or(in_flight.get(&uid)),
        );
        self.changes.send_replace(());
    }

    /// The current version of the claim, unless it was deleted.
    pub(super) fn latest(&self, claim: &ResourceClaim) -> Option<Arc<ResourceClaim>> {
        let found = self
            .claims
            .get(&claim.namespace().unwrap_or_default(), &claim.name_any());
        found.filter(|found| found.metadata.uid == claim.metadata.uid)
    }

    /// Chooses devices on a node, and keeps them from other claims until
    /// [`Ledger::end_reservation`].
    pub(super) fn reserve(
        &self,
        allocator: &Allocator,
        node: &Node,
    ) -> Result<Vec<AllocationResult>, Error> {
        let chosen = allocator.allocate(&self.read().inventory, node)?;
        for (claim, allocation) in allocator.claims().iter().zip(&chosen) {
            self.books
                .write()
                .in_flight
                .insert(claim.uid().unwrap_or_default(), allocation.clone());
            self.enter_claim(claim);
        }
        Ok(chosen)
    }

    /// Ends the reservation: from now on, only the claim's status determines its devices.
    pub(super) fn end_reservation(&self, claim: &ResourceClaim) {
        self.books
            .write()
            .in_flight
            .remove(&claim.uid().unwrap_or_default());
        self.enter_claim(claim);
    }
}
