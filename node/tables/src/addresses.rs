//! Wildcard entries for service IPs. An IP has one as long as a service has a port there.

use std::collections::{BTreeMap, BTreeSet};

use skep_abi::{Ip, SVC_ADDRESS, Svc, SvcKey};

use crate::Plan;

/// Number of services by address, and the addresses that have an entry in the kernel.
#[derive(Debug, Default)]
pub(crate) struct Addresses {
    frontends: BTreeMap<Ip, u32>,
    held: BTreeSet<Ip>,
    /// Addresses that changed since the last plan.
    touched: BTreeSet<Ip>,
}

impl Addresses {
    /// Adopts an entry of the kernel.
    pub(crate) fn adopt(&mut self, addr: Ip) {
        self.held.insert(addr);
    }

    /// A service port was added at an address.
    pub(crate) fn add_frontend(&mut self, addr: Ip) {
        *self.frontends.entry(addr).or_default() += 1;
        self.touched.insert(addr);
    }

    /// A service port was removed from an address.
    pub(crate) fn remove_frontend(&mut self, addr: Ip) {
        self.touched.insert(addr);
        if let Some(count) = self.frontends.get_mut(&addr) {
            *count -= 1;
            if *count == 0 {
                self.frontends.remove(&addr);
            }
        }
    }

    /// The next plan checks all addresses.
    pub(crate) fn touch_all(&mut self) {
        self.touched.extend(self.frontends.keys().chain(&self.held));
    }

    pub(crate) fn has(&self, addr: &Ip) -> bool {
        self.held.contains(addr)
    }

    pub(crate) fn len(&self) -> usize {
        self.held.len()
    }

    /// Plans the changes since the last call.
    pub(crate) fn plan_changes(&mut self, plan: &mut Plan) {
        for addr in std::mem::take(&mut self.touched) {
            let key = SvcKey::address(addr);
            if self.frontends.contains_key(&addr) {
                if self.held.insert(addr) {
                    plan.frontends.push((key, Svc { flags: SVC_ADDRESS, ..Svc::default() }));
                }
            } else if self.held.remove(&addr) {
                plan.removed_frontends.push(key);
            }
        }
    }
}
