//! Changes `POLICY`, `BLOCKS` and `IDENTITIES` atomically (ADR 320).
//!
//! Each changed entry is first written with its value before and after. One write of
//! `POLICY_VERSION` then commits all of them. Entries to remove are deleted last.

use skep_abi::{
    BLOCKS, BlockPrefix, IDENTITIES, POLICY, POLICY_VERSION, Plain, PolicyPrefix, Versioned,
};
use skep_tables::PolicyPlan;

use crate::error::Error;
use crate::kernel::table::Table;
use crate::maps::Maps;

impl Maps {
    /// Commits the plan's changes of the three maps. After an error, programs still see the state
    /// before.
    pub(super) fn commit(&self, plan: &PolicyPlan) -> Result<(), Error> {
        let version = self.version()?;
        let wider_row = |key: &PolicyPrefix| {
            Some(PolicyPrefix {
                bits: key.bits.checked_sub(1)?,
                ..*key
            })
        };

        let wider_block = |key: &BlockPrefix| {
            Some(BlockPrefix {
                bits: key.bits.checked_sub(1)?,
                ..*key
            })
        };
        self[POLICY].stage(version, &plan.rows, &plan.removed_rows, wider_row)?;
        self[BLOCKS].stage(version, &plan.blocks, &plan.removed_blocks, wider_block)?;
        self[IDENTITIES].stage(version, &plan.peers, &plan.removed_peers, |_| None)?;
        self[POLICY_VERSION].put(&0, &(version + 1))
    }

    /// Deletes the entries that a committed plan has removed.
    pub(super) fn clean_up(&self, plan: &PolicyPlan) -> Result<(), Error> {
        plan.removed_rows
            .iter()
            .try_for_each(|key| self[POLICY].delete(key).map(drop))?;
        plan.removed_blocks
            .iter()
            .try_for_each(|key| self[BLOCKS].delete(key).map(drop))?;
        plan.removed_peers
            .iter()
            .try_for_each(|key| self[IDENTITIES].delete(key).map(drop))
    }

    /// Undoes a transaction that was not committed, so that the next one does not commit it.
    pub(super) fn roll_back(&self) -> Result<(), Error> {
        let version = self.version()?;
        self[POLICY].roll_back(version)?;
        self[BLOCKS].roll_back(version)?;
        self[IDENTITIES].roll_back(version)
    }
}

impl<K: Plain + Default + Ord, V: Copy + Default> Table<K, Versioned<V>>
where
    Versioned<V>: Plain,
{
    /// Writes the changes for the version after `version`. In a trie, an entry hides the shorter
    /// prefixes, so while it does not exist it has their value. `wider` removes a key's last bit.
    fn stage(
        &self,
        version: u64,
        written: &[(K, V)],
        removed: &[K],
        wider: fn(&K) -> Option<K>,
    ) -> Result<(), Error> {
        let change = |key: &K, after| {
            self.get_at(key, version).map(|before| Versioned {
                since: version + 1,
                before,
                after,
            })
        };

        let written = written
            .iter()
            .map(|(key, after)| Ok((*key, change(key, *after)?)));
        self.put_all(&written.collect::<Result<Vec<_>, Error>>()?)?;

        // Prefixes sort by their length, so the wider entries are already staged.
        let mut removed = removed.to_vec();
        removed.sort_unstable();
        removed.iter().try_for_each(|key| {
            let after = wider(key)
                .map(|wider| self.get_at(&wider, version + 1))
                .transpose()?;
            self.put(key, &change(key, after.unwrap_or_default())?)
        })
    }

    fn roll_back(&self, version: u64) -> Result<(), Error> {
        let mut staged = self.dump()?;
        staged.retain(|(_, value)| value.since > version);
        for (_, value) in &mut staged {
            value.after = value.before;
        }
        self.put_all(&staged)
    }
}
