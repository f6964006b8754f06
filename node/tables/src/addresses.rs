//! Wildcard entries for service IPs. An IP has one as long as a service has a port there.

use std::collections::{HashMap, HashSet};

use skep_abi::{Svc, SvcFlags, SvcKey};

use crate::Plan;

/// Number of services by address, and the addresses that have an entry in the kernel.
#[derive(Debug, Default)]
pub(crate) struct Addresses {
    frontends: HashMap<SvcKey, u32>,
    written: HashSet<SvcKey>,
    /// Addresses that changed since the last plan.
    touched: Vec<SvcKey>,
}

impl Addresses {
    /// Adopts an entry of the kernel.
    pub(crate) fn adopt(&mut self, key: SvcKey) {
        self.written.insert(key);
    }

    /// A service port was added at an address.
    pub(crate) fn add_frontend(&mut self, key: SvcKey) {
        *self.frontends.entry(key).or_default() += 1;
        self.touched.push(key);
    }

    /// A service port was removed from an address.
    pub(crate) fn remove_frontend(&mut self, key: SvcKey) {
        self.touched.push(key);
        if let Some(count) = self.frontends.get_mut(&key) {
            *count -= 1;
            if *count == 0 {
                self.frontends.remove(&key);
            }
        }
    }

    /// The next plan checks all addresses.
    pub(crate) fn touch_all(&mut self) {
        self.touched
            .extend(self.frontends.keys().chain(&self.written));
    }

    pub(crate) fn has(&self, key: &SvcKey) -> bool {
        self.written.contains(key)
    }

    pub(crate) fn len(&self) -> usize {
        self.written.len()
    }

    /// Plans the changes since the last call.
    pub(crate) fn plan_changes(&mut self, plan: &mut Plan) {
        // Addresses may come from a hash map, and plans must be deterministic.
        self.touched.sort_unstable();
        for key in std::mem::take(&mut self.touched) {
            if self.frontends.contains_key(&key) {
                if self.written.insert(key) {
                    plan.frontends.push((
                        key,
                        Svc {
                            flags: SvcFlags::ADDRESS,
                            ..Svc::default()
                        },
                    ));
                }
            } else if self.written.remove(&key) {
                plan.removed_frontends.push(key);
            }
        }
    }
}

/// The wildcard entry for the address of a frontend with these flags. A node port has none.
pub(crate) fn wildcard(frontend: &SvcKey, flags: SvcFlags) -> Option<SvcKey> {
    match flags & (SvcFlags::NODE_PORT | SvcFlags::EXTERNAL) {
        kind if kind.is_empty() => Some(SvcKey::address(frontend.addr)),
        SvcFlags::EXTERNAL => Some(SvcKey::external_address(frontend.addr)),
        _ => None,
    }
}
