//! Writes and reads the policy tables.

mod transaction;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, RandomState};
use std::net::{IpAddr, SocketAddr};
use std::sync::PoisonError;
use std::time::Instant;

use skep_abi::{
    ACTION_DENY, BLOCK_BITS_OWNER, BLOCK_OF_CLUSTER, Be16, BlockKey, BlockPrefix, EP_EGRESS, EP_INGRESS, Endpoint, Ip,
    Metric, NAME_POLICY, NODE_OWN, Name, NameKey, PEER_ANY_POD, PEER_ANYONE, PEER_OTHER_NODES, PEER_UNKNOWN_POD,
    POLICY_AUDIT, POLICY_BITS, POLICY_EGRESS, POLICY_INGRESS, PolicyEpoch, PolicyKey, PolicyPrefix, PolicyRow,
    PolicyRule, REMOTE_NODE, REMOTE_PODS, SUBJECT_NODE,
};
use skep_netmodel::{PolicyDelta, PolicyState, ServiceSpec};
use skep_tables::{
    Difference, IdentityEntry, PolicyDump, PolicyEntry, PolicyPlan, decode_identities, decode_policy, fits, rule_text,
    verify_node_addresses, verify_policy, verify_services,
};

use crate::clock::now_s;
use crate::datapath::State;
use crate::inspect::Maps;
use crate::migrate::TableSet;
use crate::{Applied, Datapath, Error, Inspector};

/// The flags that policies set.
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
        let _writer = self.policy_writer.lock().unwrap_or_else(PoisonError::into_inner);
        while !self.write_policy(&plan, state)? {}
        Ok(Applied { ops: plan.ops(), rows: plan.rows.len(), frontends: 0, took: start.elapsed() })
    }

    /// Replaces the policy in the kernel with this one.
    ///
    /// # Errors
    /// As for [`Datapath::apply_policy`].
    pub fn sync_policy(&self, state: &PolicyState) -> Result<Applied, Error> {
        let start = Instant::now();
        let _writer = self.policy_writer.lock().unwrap_or_else(PoisonError::into_inner);
        let plan = loop {
            let plan = PolicyPlan::of_state(state, &self.inspect().policy_dump()?);
            if self.write_policy(&plan, state)? {
                break plan;
            }
        };
        // Endpoints that come later get their flags from here, and some may have come meanwhile.
        let all = PolicyPlan::of_state(state, &PolicyDump::default());
        self.with_growth(|held, inspector| {
            held.enforced = all.endpoints.iter().copied().collect();
            set_flags(&inspector.maps, &all, !ENFORCED)
        })?;
        self.complete(TableSet::Policy)?;
        Ok(Applied { ops: plan.ops(), rows: plan.rows.len(), frontends: 0, took: start.elapsed() })
    }

    /// Applies a plan. `false` if a map had to grow, and nothing is committed. Services do not wait
    /// for the rows, whose maps nothing else writes or replaces.
    fn write_policy(&self, plan: &PolicyPlan, state: &PolicyState) -> Result<bool, Error> {
        let is_unsettled = self.with_growth(|held, inspector| {
            inspector.check_fit(state)?;
            before_commit(held, &inspector.maps, plan)
        })?;
        match if plan.versioned_changes() > 0 { self.inspect().maps.commit(plan) } else { Ok(()) } {
            Err(Error::Full(full)) => return self.grow(&mut self.state(), full).map(|()| false),
            committed => committed?,
        }
        self.with_growth(|held, inspector| after_commit(held, &inspector.maps, plan, is_unsettled))?;
        self.inspect().maps.clean_up(plan)?;
        self.with_growth(|_, inspector| remove_names(&inspector.maps, plan)).map(|()| true)
    }
}

impl Inspector {
    /// Ids of the policy tables, with their texts.
    ///
    /// # Errors
    /// The map cannot be read.
    pub fn policy_ids(&self) -> Result<Vec<(u32, String)>, Error> {
        let names = self.names(NAME_POLICY)?;
        // `RESOLVED` outlives the patterns, whose ids must not come to mean something else.
        let used: BTreeSet<u32> =
            self.maps.resolved.dump()?.into_iter().flat_map(|(_, value)| value.patterns).collect();
        let retired: Vec<_> =
            used.into_iter().filter(|id| *id != 0 && !names.contains_key(id)).map(|id| (id, String::new())).collect();
        Ok(names.into_iter().chain(retired).collect())
    }

    /// The rules in the rows of `POLICY`.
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

    /// The rule that has denied a connection, as [`rule_text`] writes it. `reason` is a drop
    /// reason. With `is_audit`, the rule that would. `proto` is an IANA number.
    ///
    /// # Errors
    /// A map cannot be read.
    pub fn denying_rule(
        &self,
        (from, to, proto): (IpAddr, SocketAddr, u8),
        reason: Metric,
        is_audit: bool,
    ) -> Result<Option<String>, Error> {
        let (is_node, direction) = match reason {
            Metric::DropIngressPolicy => (false, POLICY_INGRESS),
            Metric::DropEgressPolicy => (false, POLICY_EGRESS),
            Metric::DropNodeIngressPolicy => (true, POLICY_INGRESS),
            Metric::DropNodeEgressPolicy => (true, POLICY_EGRESS),
            _ => return Ok(None),
        };
        let direction = direction | if is_audit { POLICY_AUDIT } else { 0 };
        let rows = self.matching_rows((from, to, proto), direction, is_node)?.into_iter().map(|(_, row)| row);
        let rule = rows.fold(PolicyRow::default(), PolicyRow::merge).decider();
        (rule.action() == ACTION_DENY).then(|| self.rule_text(rule, direction)).transpose()
    }

    pub(crate) fn rule_text(&self, rule: PolicyRule, direction: u8) -> Result<String, Error> {
        let name = self.maps.names.get(&NameKey { kind: NAME_POLICY, id: rule.policy })?.unwrap_or_default();
        Ok(rule_text(rule, name.as_str(), direction))
    }

    /// The rows that match a connection, as [`skep_logic::allows`] looks them up.
    pub(crate) fn matching_rows(
        &self,
        (from, to, proto): (IpAddr, SocketAddr, u8),
        direction: u8,
        is_node: bool,
    ) -> Result<Vec<(PolicyPrefix, PolicyRow)>, Error> {
        let (maps, version, port) = (&self.maps, self.maps.version()?, Be16::new(to.port()));
        let [own, addr] = if direction & POLICY_EGRESS == 0 { [to.ip(), from] } else { [from, to.ip()] }.map(Ip::from);
        let pod = maps.identities.get_at(&own, version)?;
        let (subject, namespace) = if is_node { (SUBJECT_NODE, 0) } else { (pod.identity, pod.namespace) };
        let block = |owner| {
            maps.blocks.get_at(&BlockPrefix { bits: BLOCK_BITS_OWNER + 128, key: BlockKey { owner, addr } }, version)
        };
        let peer = maps.identities.get_at(&addr, version)?;
        let mut peers = BTreeSet::from([PEER_ANYONE, peer.namespace, peer.identity, block(namespace)?]);
        peers.insert(match maps.remote_flags(addr)? & (REMOTE_PODS | REMOTE_NODE) {
            _ if peer.identity != 0 => PEER_ANY_POD,
            REMOTE_PODS => PEER_UNKNOWN_POD,
            REMOTE_NODE if maps.node_addresses.get(&addr)? != Some(NODE_OWN) => PEER_OTHER_NODES,
            _ => PEER_ANYONE,
        });
        if is_node || direction & POLICY_EGRESS != 0 {
            peers.insert(block(BLOCK_OF_CLUSTER)?);
            peers.extend(self.resolved_by(own, addr)?.into_iter().flat_map(|value| value.patterns_at(now_s())));
        }
        let mut rows = Vec::new();
        for peer in peers {
            let key = PolicyPrefix { bits: POLICY_BITS, key: PolicyKey { subject, peer, direction, proto, port } };
            rows.extend(maps.policy.get(&key)?.map(|row| (key, row.at(version))));
        }
        Ok(rows)
    }

    fn policy_dump(&self) -> Result<PolicyDump, Error> {
        let (maps, version) = (&self.maps, self.maps.version()?);
        let peers = maps.identities.dump_at(version)?;
        let endpoints = maps.endpoints.dump()?.into_iter();
        Ok(PolicyDump {
            names: self.names(NAME_POLICY)?.into_iter().collect::<BTreeMap<_, _>>(),
            rows: maps.policy.dump_at(version)?.collect(),
            peers: peers.map(|(address, peer)| (address, (peer.identity, peer.namespace))).collect(),
            domains: maps.domains.dump()?.into_iter().map(|(name, id)| (name.as_str().to_owned(), id)).collect(),
            blocks: maps.blocks.dump_at(version)?.collect(),
            node: self.config()?.node_policy(),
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

/// Around the commit, endpoints are enforced in the directions of both states. Returns whether the
/// last transaction was incomplete.
fn before_commit(state: &mut State, maps: &Maps, plan: &PolicyPlan) -> Result<bool, Error> {
    let key = |id| NameKey { kind: NAME_POLICY, id };
    let names: Vec<_> = plan.names.iter().map(|(id, name)| (key(*id), Name::new(name))).collect();
    maps.names.put_all(&names)?;
    maps.domains.put_all(&plan.domains.iter().map(|(pattern, id)| (Name::new(pattern), *id)).collect::<Vec<_>>())?;
    // An earlier daemon, or a write that failed, may also have ended before the generation.
    let is_unsettled = !std::mem::take(&mut state.is_policy_settled);
    if is_unsettled {
        maps.roll_back()?;
    }
    set_flags(maps, plan, !0)?;
    plan.endpoints.iter().for_each(|&(address, flags)| *state.enforced.entry(address).or_default() |= flags);
    // The node has no rows unless a policy selects it, and would be isolated without them.
    plan.node.map_or(Ok(()), |flags| set_node_flags(state, maps, flags & state.config.node_policy()))?;
    Ok(is_unsettled)
}

/// The generation follows the commit, so that flows are evaluated again by the new tables.
fn after_commit(state: &mut State, maps: &Maps, plan: &PolicyPlan, is_unsettled: bool) -> Result<(), Error> {
    plan.node.map_or(Ok(()), |flags| set_node_flags(state, maps, flags))?;
    set_flags(maps, plan, !ENFORCED)?;
    state.enforced.extend(plan.endpoints.iter().copied());
    for address in &plan.removed_endpoints {
        state.enforced.remove(address);
    }
    if plan.changes() > 0 || is_unsettled {
        let held = maps.policy_state.get(&0)?.unwrap_or_default();
        // The seed never changes, because counters are found by it.
        let seed = if held.seed == 0 { RandomState::new().hash_one(()) as u32 | 1 } else { held.seed };
        maps.policy_state.put(&0, &PolicyEpoch { generation: held.generation.wrapping_add(1), seed })?;
    }
    state.is_policy_settled = true;
    Ok(())
}

fn remove_names(maps: &Maps, plan: &PolicyPlan) -> Result<(), Error> {
    for pattern in &plan.removed_domains {
        maps.domains.delete(&Name::new(pattern))?;
    }
    for &id in &plan.removed_names {
        maps.names.delete(&NameKey { kind: NAME_POLICY, id })?;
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

fn set_node_flags(state: &mut State, maps: &Maps, flags: u32) -> Result<(), Error> {
    state.config.set_node_policy(flags);
    maps.config.put(&0, &state.config)
}

/// Gives the plan's endpoints their flags, and of those that they have the ones in `kept`.
fn set_flags(maps: &Maps, plan: &PolicyPlan, kept: u32) -> Result<(), Error> {
    for &(address, flags) in &plan.endpoints {
        let slot = Ip::from(address);
        if let Some(held) = maps.endpoints.get(&slot)?.filter(|held| held.flags != flags | held.flags & kept) {
            maps.endpoints.put(&slot, &Endpoint { flags: flags | held.flags & kept, ..held })?;
        }
    }
    Ok(())
}
