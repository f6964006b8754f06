//! Writes and reads the policy tables.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, RandomState};
use std::net::IpAddr;
use std::time::Instant;

use skep_abi::{EP_EGRESS, EP_INGRESS, Endpoint, Ip, NAME_POLICY, Name, NameKey, PolicyEpoch};
use skep_netmodel::{PolicyDelta, PolicyState, ServiceSpec};
use skep_tables::{
    Difference, FlowEntry, IdentityEntry, PolicyDump, PolicyEntry, PolicyPlan, decode_flow, decode_identities,
    decode_policy, fits, verify_node_addresses, verify_policy, verify_services,
};

use crate::datapath::State;
use crate::flows::now_s;
use crate::inspect::Maps;
use crate::migrate::TableSet;
use crate::{Applied, Datapath, Error, Inspector};

/// The flags that policies set. Programs set others.
const ENFORCED: u32 = EP_INGRESS | EP_EGRESS;

impl Datapath {
    /// Applies a change of policy. `state` is the result.
    ///
    /// # Errors
    /// A map is full and cannot grow; then nothing has changed. Or a write fails, and
    /// [`Datapath::sync_policy`] must follow.
    pub fn apply_policy(&self, delta: &PolicyDelta, state: &PolicyState) -> Result<Applied, Error> {
        let start = Instant::now();
        let plan = PolicyPlan::of_delta(delta);
        self.with_growth(|held, inspector| {
            inspector.check_fit(state)?;
            write(held, &inspector.maps, &plan)
        })?;
        Ok(Applied { ops: plan.ops(), rows: plan.rows.len(), heads: 0, took: start.elapsed() })
    }

    /// Replaces the policy in the kernel with this one.
    ///
    /// # Errors
    /// As for [`Datapath::apply_policy`].
    pub fn sync_policy(&self, state: &PolicyState) -> Result<Applied, Error> {
        let start = Instant::now();
        let plan = self.with_growth(|held, inspector| {
            inspector.check_fit(state)?;
            let plan = PolicyPlan::of_state(state, &inspector.policy_dump()?);
            write(held, &inspector.maps, &plan)?;
            // Endpoints that come later get their flags from here.
            let flags = PolicyPlan::of_state(state, &PolicyDump::default()).endpoints;
            held.enforced = flags.into_iter().collect();
            Ok(plan)
        })?;
        self.complete(TableSet::Policy)?;
        Ok(Applied { ops: plan.ops(), rows: plan.rows.len(), heads: 0, took: start.elapsed() })
    }
}

impl Inspector {
    /// Ids of the policy tables, with their texts.
    ///
    /// # Errors
    /// The map cannot be read.
    pub fn policy_ids(&self) -> Result<Vec<(u32, String)>, Error> {
        Ok(self.names(NAME_POLICY)?.into_iter().collect())
    }

    /// Rows of allowed traffic.
    ///
    /// # Errors
    /// A map cannot be read.
    pub fn policy(&self) -> Result<Vec<PolicyEntry>, Error> {
        let hits = self.maps.policy_hits.dump_per_cpu()?.into_iter();
        let hits = hits.map(|(rule, per_cpu)| (rule, per_cpu.iter().sum())).collect();
        Ok(decode_policy(&self.policy_dump()?, &hits))
    }

    /// Pods and address blocks with their ids.
    ///
    /// # Errors
    /// A map cannot be read.
    pub fn identities(&self) -> Result<Vec<IdentityEntry>, Error> {
        Ok(decode_identities(&self.policy_dump()?))
    }

    /// Tracked flows.
    ///
    /// # Errors
    /// A map cannot be read.
    pub fn flows(&self) -> Result<Vec<FlowEntry>, Error> {
        let now_s = now_s();
        let cached = self.cached_flows()?.into_iter().map(|flow| (flow, false));
        let all = cached.chain(self.maps.ct.dump()?.into_iter().map(|flow| (flow, true)));
        let mut flows: Vec<FlowEntry> =
            all.filter_map(|((key, ct), in_ct)| decode_flow(&key, &ct, in_ct, now_s)).collect();
        flows.sort_by_key(|flow| (flow.source, flow.destination, flow.destination_port, flow.source_port));
        Ok(flows)
    }

    /// Differences between the policy tables and a state.
    ///
    /// # Errors
    /// A map cannot be read.
    pub fn verify_policy(&self, state: &PolicyState) -> Result<Vec<Difference>, Error> {
        Ok(verify_policy(state, &self.policy_dump()?))
    }

    /// Differences between the service tables and the services.
    ///
    /// # Errors
    /// A map cannot be read.
    pub fn verify_services<'a>(
        &self,
        specs: impl IntoIterator<Item = &'a ServiceSpec>,
    ) -> Result<Vec<Difference>, Error> {
        Ok(verify_services(specs, &self.dump()?))
    }

    /// Differences between the node's addresses in the table and the real ones.
    ///
    /// # Errors
    /// The map cannot be read.
    pub fn verify_node_addresses(&self, addresses: &[IpAddr]) -> Result<Vec<Difference>, Error> {
        Ok(verify_node_addresses(addresses, &self.node_addresses()?))
    }

    fn policy_dump(&self) -> Result<PolicyDump, Error> {
        let maps = &self.maps;
        let peers = maps.identities.dump()?.into_iter();
        let endpoints = maps.endpoints.dump()?.into_iter();
        Ok(PolicyDump {
            names: self.names(NAME_POLICY)?.into_iter().collect::<BTreeMap<_, _>>(),
            rows: maps.policy.dump()?.into_iter().collect(),
            peers: peers.map(|(address, peer)| (address, (peer.identity, peer.namespace))).collect(),
            blocks: maps.blocks.dump()?.into_iter().collect(),
            endpoints: endpoints
                .map(|(address, endpoint)| (IpAddr::from(address), endpoint.flags & ENFORCED))
                .collect(),
        })
    }

    fn check_fit(&self, state: &PolicyState) -> Result<(), Error> {
        let (policy, identities, blocks) =
            (self.maps.policy.info()?, self.maps.identities.info()?, self.maps.blocks.info()?);
        let capacity = |map| match map {
            "POLICY" => policy.max_entries,
            "IDENTITIES" => identities.max_entries,
            _ => blocks.max_entries,
        };
        Ok(fits(state, capacity)?)
    }
}

/// Writes the fields of a plan in their order. The generation comes last, so that flows are
/// evaluated again by the new tables.
fn write(state: &mut State, maps: &Maps, plan: &PolicyPlan) -> Result<(), Error> {
    let key = |id| NameKey { kind: NAME_POLICY, id };
    let names: Vec<_> = plan.names.iter().map(|(id, name)| (key(*id), Name::new(name))).collect();
    maps.names.put_all(&names)?;
    maps.policy.put_all(&plan.rows)?;
    maps.blocks.put_all(&plan.blocks)?;
    maps.identities.put_all(&plan.peers)?;
    for address in &plan.removed_peers {
        maps.identities.delete(address)?;
    }
    for &(address, flags) in &plan.endpoints {
        state.enforced.insert(address, flags);
        let slot = Ip::from(address);
        if let Some(held) = maps.endpoints.get(&slot)? {
            let flags = flags | held.flags & !ENFORCED;
            maps.endpoints.put(&slot, &Endpoint { flags, ..held })?;
        }
    }
    for address in &plan.removed_endpoints {
        state.enforced.remove(address);
    }
    for block in &plan.removed_blocks {
        maps.blocks.delete(block)?;
    }
    for row in &plan.removed_rows {
        maps.policy.delete(row)?;
    }
    if plan.changes() > 0 {
        let held = maps.policy_state.get(&0)?.unwrap_or_default();
        // The seed never changes, because flow lookups depend on it.
        let seed = if held.seed == 0 { RandomState::new().hash_one(()) as u32 | 1 } else { held.seed };
        maps.policy_state.put(&0, &PolicyEpoch { generation: held.generation.wrapping_add(1), seed })?;
    }
    for &id in &plan.removed_names {
        maps.names.delete(&key(id))?;
    }
    if !plan.removed_names.is_empty() {
        let gone: BTreeSet<u32> = plan.removed_names.iter().copied().collect();
        for (rule, _) in maps.policy_hits.dump_per_cpu()? {
            if gone.contains(&rule.policy) {
                maps.policy_hits.delete(&rule)?;
            }
        }
    }
    Ok(())
}
