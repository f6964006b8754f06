//! Keeps the slices of each Service, and the addresses of the endpoints on this node.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::{Model, Outcome, missing, object_name};
use crate::ObjectName;
use crate::candidates::{Candidates, SliceKey};
use crate::slice::Slice;

/// What the slices of a Service say about its pods.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServicePods {
    /// The addresses of all, whether they are starting, ready or terminating.
    pub addresses: BTreeSet<IpAddr>,
    /// The addresses of the backends on this node.
    pub local: BTreeSet<IpAddr>,
    /// Their target ports, of any protocol.
    pub ports: BTreeSet<u16>,
}

impl Model {
    /// The pods of a Service.
    pub fn pods_of(&self, service: &ObjectName) -> ServicePods {
        let mut pods = ServicePods::default();
        for slice in self.slices_of(service) {
            pods.addresses
                .extend(slice.addresses().chain(slice.unready()));
            pods.local.extend(slice.local());
            pods.ports.extend(slice.port_numbers());
        }
        pods
    }

    /// The Service to which a known slice belongs.
    pub fn service_of_slice(&self, slice: &ObjectName) -> Option<&ObjectName> {
        self.slice_service.get(slice)
    }

    /// Adds or updates an EndpointSlice.
    pub fn upsert_slice(&mut self, slice: &Slice) -> Outcome {
        let mut problems = Vec::new();
        if object_name("EndpointSlice", &slice.metadata, &mut problems).is_none() {
            return Outcome {
                problems,
                ..Outcome::default()
            };
        }
        problems.extend(slice.problems());

        let name = slice.name();
        let decoded = Candidates::new(name.name.as_str().into(), slice, &self.node);
        let service = slice.service_name().filter(|_| !slice.skips_proxy);
        let mut outcome = Outcome {
            problems,
            ..Outcome::default()
        };
        // Added before the old slice is removed, so that addresses in both do not change.
        if service.is_some() {
            self.add_local(&decoded, &mut outcome.local);
        }
        let former = self.unlink_slice(&name, &mut outcome.local);

        // If the label has changed, the slice leaves one Service and joins another.
        let mut touched: BTreeSet<ObjectName> = former.into_iter().collect();
        if let Some(service) = service {
            self.remember_slice(&service, &decoded.key, None);
            let slices = self.slices.entry(service.clone()).or_default();
            let at = slices.partition_point(|it| it.key < decoded.key);
            // Most Services have one slice, and there are many Services.
            slices.reserve_exact(1);
            slices.insert(at, decoded);
            self.slice_service.insert(name, service.clone());
            touched.insert(service);
        }

        for service in &touched {
            outcome.extend(self.refresh_slices(service));
        }
        for service in &touched {
            outcome.extend(self.refresh_backed(service));
        }
        outcome
    }

    /// Removes an EndpointSlice.
    pub fn remove_slice(&mut self, name: &ObjectName) -> Outcome {
        let mut outcome = Outcome::default();
        if let Some(service) = self.unlink_slice(name, &mut outcome.local) {
            outcome.extend(self.refresh_slices(&service));
            outcome.extend(self.refresh_backed(&service));
        }
        outcome
    }

    /// Removes all EndpointSlices that are not listed, after a relist.
    pub fn retain_slices(&mut self, listed: &[ObjectName]) -> Outcome {
        let mut all = Outcome::default();
        for name in missing(self.slice_service.keys(), listed) {
            all.extend(self.remove_slice(&name));
        }
        all
    }

    /// Sets the node's zone, which a cloud or an administrator may give it at any time.
    pub fn replace_zone(&mut self, zone: Option<String>) -> Outcome {
        let mut all = Outcome::default();
        if self.node.zone == zone {
            return all;
        }
        self.node.zone = zone;

        let mut hinted = BTreeSet::new();
        for (service, slices) in &mut self.slices {
            for slice in slices {
                if slice.set_zone(self.node.zone.as_ref()) {
                    hinted.insert(service.clone());
                }
            }
        }

        for service in &hinted {
            all.extend(self.refresh(service));
        }
        all
    }

    /// The slices of a Service, sorted by key.
    pub(super) fn slices_of(&self, service: &ObjectName) -> &[Candidates] {
        self.slices.get(service).map_or(&[], Vec::as_slice)
    }

    fn unlink_slice(
        &mut self,
        name: &ObjectName,
        local: &mut Vec<(IpAddr, bool)>,
    ) -> Option<ObjectName> {
        let service = self.slice_service.remove(name)?;
        let key = SliceKey::from(name.name.as_str());
        if let Some(slices) = self.slices.get_mut(&service) {
            let former = slices
                .binary_search_by(|it| it.key.cmp(&key))
                .map(|at| slices.remove(at));
            if slices.is_empty() {
                self.slices.remove(&service);
            }
            if let Ok(former) = former {
                self.remove_local(&former, local);
                self.remember_slice(&service, &key, Some(former));
            }
        }
        Some(service)
    }

    fn add_local(&mut self, slice: &Candidates, changes: &mut Vec<(IpAddr, bool)>) {
        for address in slice.local() {
            let slices = self.local.entry(address).or_default();
            *slices += 1;
            if *slices == 1 {
                changes.push((address, true));
            }
        }
    }

    fn remove_local(&mut self, slice: &Candidates, changes: &mut Vec<(IpAddr, bool)>) {
        for address in slice.local() {
            let left = self.local.get(&address).map_or(0, |slices| slices - 1);
            if left > 0 {
                self.local.insert(address, left);
            } else {
                self.local.remove(&address);
                changes.push((address, false));
            }
        }
    }
}
