//! Writes the policy tables.

mod hits;
mod transaction;

use std::collections::BTreeSet;
use std::hash::{BuildHasher as _, RandomState};
use std::time::Instant;

use skep_abi::{
    CONFIG, DOMAINS, ENDPOINTS, Endpoint, EndpointFlags, Ip, NAME_POLICY, NAMES, Name, NameKey,
    POLICY_HITS, POLICY_STATE, PolicyEpoch,
};
use skep_netmodel::{PolicyDelta, PolicyState};
use skep_tables::{PolicyDump, PolicyPlan, fits};

use crate::datapath::ids::record_ids;
use crate::datapath::{Applied, Datapath, State};
use crate::error::Error;
use crate::loader::migrate::TableSet;
use crate::maps::Maps;

impl Datapath {
    /// Applies a change of policy. `state` is the result.
    ///
    /// # Errors
    /// A map is full and cannot grow; then nothing has changed. Or a write fails, and
    /// [`Datapath::sync_policy`] must follow.
    pub fn apply_policy(&self, delta: &PolicyDelta, state: &PolicyState) -> Result<Applied, Error> {
        let start = Instant::now();
        let plan = PolicyPlan::of_delta(delta);
        let _writer = self.policy_writer.lock();
        // Each failed round has made a map larger.
        while !self.write_policy(&plan, state)? {}
        Ok(Applied {
            ops: plan.ops(),
            rows: plan.rows.len(),
            frontends: 0,
            took: start.elapsed(),
        })
    }

    /// Replaces the policy in the kernel with this one.
    ///
    /// # Errors
    /// As for [`Datapath::apply_policy`].
    pub fn sync_policy(&self, state: &PolicyState) -> Result<Applied, Error> {
        let start = Instant::now();
        let _writer = self.policy_writer.lock();
        let plan = loop {
            let plan = PolicyPlan::of_state(state, &self.inspect().policy_dump()?);
            if self.write_policy(&plan, state)? {
                break plan;
            }
        };

        // New endpoints get their flags from `enforced`, and some may have been added meanwhile.
        let all = PolicyPlan::of_state(state, &PolicyDump::default());
        self.with_growth(|locked, inspector| {
            locked.enforced = all.endpoints.iter().copied().collect();
            set_flags(&inspector.maps, &all, !EndpointFlags::POLICY)
        })?;
        self.complete(TableSet::Policy)?;
        Ok(Applied {
            ops: plan.ops(),
            rows: plan.rows.len(),
            frontends: 0,
            took: start.elapsed(),
        })
    }

    /// Applies a plan. Returns `false` if a map had to grow; nothing is committed then.
    ///
    /// The rows are written without the state's lock, so that Services do not wait for them.
    /// Nothing else writes or replaces their maps.
    fn write_policy(&self, plan: &PolicyPlan, state: &PolicyState) -> Result<bool, Error> {
        let is_unsettled = self.with_growth(|locked, inspector| {
            check_fit(&inspector.maps, state)?;
            record_ids(inspector, NAME_POLICY, &plan.names, &plan.removed_names)?;
            before_commit(locked, &inspector.maps, plan)
        })?;

        if plan.versioned_changes() > 0 {
            match self.inspect().maps.commit(plan) {
                // Removed entries stay until after the commit, so a map can be full although the
                // new state fits.
                Err(Error::Full(full)) => {
                    self.grow(&mut self.state(), full)?;
                    return Ok(false);
                }
                committed => committed?,
            }
        }

        self.with_growth(|locked, inspector| {
            after_commit(locked, &inspector.maps, plan, is_unsettled)
        })?;
        self.inspect().maps.clean_up(plan)?;
        self.with_growth(|_, inspector| remove_names(&inspector.maps, plan))?;

        // The policy is enforced all the same, and programs add counters while there is room.
        if let Err(error) = hits::ensure_counters(&self.inspect().maps, &plan.rows, &state.names) {
            tracing::warn!(%error, "failed to add hit counters; some rules may not be counted");
        }
        Ok(true)
    }
}

fn check_fit(maps: &Maps, state: &PolicyState) -> Result<(), Error> {
    fits(state, |map| maps.raw(map).capacity())
}

/// Writes the names, and enforces each endpoint in the directions of both the old and the new
/// state. Returns whether the last transaction was incomplete.
fn before_commit(state: &mut State, maps: &Maps, plan: &PolicyPlan) -> Result<bool, Error> {
    let key = |id| NameKey {
        kind: NAME_POLICY,
        id,
    };
    let names: Vec<_> = plan
        .names
        .iter()
        .map(|(id, name)| (key(*id), Name::new(name)))
        .collect();
    maps[NAMES].put_all(&names)?;
    let domains = plan
        .domains
        .iter()
        .map(|(pattern, id)| (Name::new(pattern), *id));
    maps[DOMAINS].put_all(&Vec::from_iter(domains))?;

    // An earlier daemon or a failed write may have left staged entries or an old generation.
    let is_unsettled = !std::mem::take(&mut state.is_policy_settled);
    if is_unsettled {
        maps.roll_back()?;
    }

    set_flags(maps, plan, EndpointFlags::all())?;
    plan.endpoints
        .iter()
        .for_each(|&(address, flags)| *state.enforced.entry(address).or_default() |= flags);
    // The node has no rows unless a policy selects it, and would be isolated without them.
    plan.node.map_or(Ok(()), |flags| {
        set_node_flags(state, maps, flags & state.config.node_policy())
    })?;
    Ok(is_unsettled)
}

/// Sets the final flags, and then increments the generation, so that programs evaluate open flows
/// against the new tables.
fn after_commit(
    state: &mut State,
    maps: &Maps,
    plan: &PolicyPlan,
    is_unsettled: bool,
) -> Result<(), Error> {
    plan.node
        .map_or(Ok(()), |flags| set_node_flags(state, maps, flags))?;
    set_flags(maps, plan, !EndpointFlags::POLICY)?;
    state.enforced.extend(plan.endpoints.iter().copied());

    for address in &plan.removed_endpoints {
        state.enforced.remove(address);
    }
    if plan.changes() > 0 || is_unsettled {
        let epoch = maps[POLICY_STATE].get(&0)?.unwrap_or_default();

        // The seed never changes, because counters are found by it.
        let seed = if epoch.seed == 0 {
            RandomState::new().hash_one(()) as u32 | 1
        } else {
            epoch.seed
        };
        maps[POLICY_STATE].put(
            &0,
            &PolicyEpoch {
                generation: epoch.generation.wrapping_add(1),
                seed,
            },
        )?;
    }

    state.is_policy_settled = true;
    Ok(())
}

fn remove_names(maps: &Maps, plan: &PolicyPlan) -> Result<(), Error> {
    for pattern in &plan.removed_domains {
        maps[DOMAINS].delete(&Name::new(pattern))?;
    }

    for &id in &plan.removed_names {
        maps[NAMES].delete(&NameKey {
            kind: NAME_POLICY,
            id,
        })?;
    }

    // Hit counters are keyed by rule, so finding those of a policy needs a scan.
    if !plan.removed_names.is_empty() {
        let gone: BTreeSet<u32> = plan.removed_names.iter().copied().collect();
        for (rule, _) in maps[POLICY_HITS].dump_per_cpu()? {
            if gone.contains(&rule.policy) {
                maps[POLICY_HITS].delete(&rule)?;
            }
        }
    }
    Ok(())
}

fn set_node_flags(state: &mut State, maps: &Maps, flags: EndpointFlags) -> Result<(), Error> {
    state.config.set_node_policy(flags);
    maps[CONFIG].put(&0, &state.config)
}

/// Sets each endpoint's flags from the plan, preserving the bits in `kept`.
fn set_flags(maps: &Maps, plan: &PolicyPlan, kept: EndpointFlags) -> Result<(), Error> {
    for &(address, flags) in &plan.endpoints {
        let slot = Ip::from(address);
        if let Some(current) = maps[ENDPOINTS]
            .get(&slot)?
            .filter(|endpoint| endpoint.flags != flags | endpoint.flags & kept)
        {
            maps[ENDPOINTS].put(
                &slot,
                &Endpoint {
                    flags: flags | current.flags & kept,
                    ..current
                },
            )?;
        }
    }
    Ok(())
}
