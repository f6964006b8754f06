//! External interfaces and node addresses.

use std::net::IpAddr;

use skep_abi::{NODE_OWN, NODE_POD};

use crate::{Datapath, Error, LinkSpec, attach, uplink};

impl Datapath {
    /// Sets the external interfaces. Call it in the node's network namespace.
    ///
    /// # Errors
    /// The first error, for example if an interface was just removed. The other interfaces are
    /// still configured, and the call can be retried.
    pub fn sync_links(&self, links: &[LinkSpec]) -> Result<(), Error> {
        let mut state = self.state();
        state.links = links.to_vec();
        let inspector = self.inspect();
        let table = &inspector.maps.links;
        let mut outcome = Ok(());
        for link in links {
            // The programs need the interface's addresses from the first packet on.
            outcome = outcome.and(table.put(&link.ifindex, &uplink::row(&state.config, link)));
        }
        // During a migration, interfaces keep the programs of the earlier version.
        if state.migration.is_none() {
            outcome = outcome.and(self.attach_points.attach_uplinks(&self.pins, &state));
        }
        let is_served = |ifindex: u32| links.iter().any(|link| link.ifindex == ifindex);
        attach::retain_uplinks(&self.pins, is_served)?;
        for (ifindex, _) in table.dump()? {
            if !is_served(ifindex) {
                table.delete(&ifindex)?;
            }
        }
        outcome
    }

    /// Sets the node's own addresses, which serve node ports.
    ///
    /// # Errors
    /// A map cannot be written.
    pub fn set_node_addresses(&self, addresses: &[IpAddr]) -> Result<(), Error> {
        let _one_at_a_time = self.state();
        let inspector = self.inspect();
        let table = &inspector.maps.node_addresses;
        for &address in addresses {
            table.put(&address.into(), &NODE_OWN)?;
        }
        for (held, kind) in table.dump()? {
            if kind == NODE_OWN && !addresses.contains(&held.into()) {
                table.delete(&held)?;
            }
        }
        Ok(())
    }

    /// Adds (`true`) or removes addresses of pods on this node managed by another CNI.
    ///
    /// # Errors
    /// A map cannot be written.
    pub fn change_foreign_pods(&self, changes: &[(IpAddr, bool)]) -> Result<(), Error> {
        let _one_at_a_time = self.state();
        let inspector = self.inspect();
        let table = &inspector.maps.node_addresses;
        for &(address, here) in changes {
            let key = address.into();
            // Pods with `hostNetwork` have the node's address.
            match table.get(&key)? {
                Some(NODE_OWN) => {}
                _ if here => table.put(&key, &NODE_POD)?,
                Some(_) => drop(table.delete(&key)?),
                None => {}
            }
        }
        Ok(())
    }

    /// As [`Datapath::change_foreign_pods`], with all addresses.
    ///
    /// # Errors
    /// A map cannot be written.
    pub fn sync_foreign_pods(&self, addresses: &[IpAddr]) -> Result<(), Error> {
        let held = self.inspect().maps.node_addresses.dump()?.into_iter();
        let pods = held.filter(|(_, kind)| *kind != NODE_OWN).map(|(address, _)| IpAddr::from(address));
        let stale = pods.filter(|address| !addresses.contains(address)).map(|address| (address, false));
        let changes: Vec<(IpAddr, bool)> = addresses.iter().map(|&address| (address, true)).chain(stale).collect();
        self.change_foreign_pods(&changes)
    }
}
