//! Sets counters close to their maximum, so that `./x soak --aged` sees them wrap.

use std::collections::BTreeSet;
use std::os::fd::AsFd as _;
use std::sync::atomic::Ordering::SeqCst;

use skep_abi::{
    ATTEMPTS, Attempt, CONNTRACK, CtState, CtStatus, Map, NAME_POLICY, NAMES, Name, POLICY_STATE,
    PolicyEpoch, RECENT_GAP_ROW, RECENT_PER_MINUTE_MAX, RECENT_RATES, ROUND_ROBIN, SVC_STATS,
    WRITES,
};

use crate::error::{Context as _, Error};
use crate::inspect::Inspector;
use crate::inspect::ids::last_id_key;
use crate::kernel::mapped::MappedRows;
use crate::kernel::sys;
use crate::kernel::table::Table;

/// A counter that was at its maximum has wrapped once it is below this.
const HALF: u32 = 1 << 31;

/// A counter of the datapath with fewer than 64 bits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wrapping {
    /// The next id of the policy tables. Only a starting daemon reads it.
    PolicyIds,
    /// The generation of the policy.
    PolicyGeneration,
    /// The writes to sealed maps.
    Writes,
    /// The serial numbers of the free rows of `CONNTRACK`.
    RowSerials,
    /// The positions of round robin.
    RoundRobin,
    /// The buckets of the Services' latency histograms.
    LatencyBuckets,
    /// The clock of outlier detection: all rows were taken just before it wrapped.
    OutlierClock,
    /// The clock of the flow history: all senders reached their limit just before it wrapped.
    HistoryClock,
}

/// Tells whether a counter has wrapped since [`Inspector::age`].
pub type HasWrapped = Box<dyn Fn(&Inspector) -> Result<bool, Error>>;

impl Inspector {
    /// Sets a counter close to its maximum, for tests.
    ///
    /// # Errors
    /// A map cannot be read or written.
    pub fn age(&self, counter: Wrapping) -> Result<HasWrapped, Error> {
        let maps = &self.maps;
        Ok(match counter {
            Wrapping::PolicyIds => {
                let last = Name::new(&(u32::MAX - 4).to_string());
                maps[NAMES].put(&last_id_key(NAME_POLICY), &last)?;
                let before = self.names(NAME_POLICY)?;
                Box::new(move |now| {
                    let new = now
                        .names(NAME_POLICY)?
                        .into_keys()
                        .filter(|id| !before.contains_key(id));
                    Ok(new.map(|id| id < HALF).collect::<BTreeSet<_>>().len() == 2)
                })
            }
            Wrapping::PolicyGeneration => {
                let epoch = maps[POLICY_STATE].get(&0)?.unwrap_or_default();
                maps[POLICY_STATE].put(
                    &0,
                    &PolicyEpoch {
                        generation: u32::MAX,
                        ..epoch
                    },
                )?;
                Box::new(|now| {
                    Ok(now.maps[POLICY_STATE]
                        .get(&0)?
                        .is_some_and(|state| state.generation < HALF))
                })
            }
            Wrapping::Writes => {
                let writes = MappedRows::open(&self.pins, &WRITES, true)?;
                writes.word(0, 0).fetch_or(u64::MAX << 32, SeqCst);
                // No write may be left in progress.
                Box::new(move |_| Ok(writes.word(0, 0).load(SeqCst).rotate_left(32) < HALF.into()))
            }
            Wrapping::RowSerials => {
                let rows = MappedRows::open(&self.pins, &CONNTRACK, true)?;
                let last = |bits| {
                    let status = CtStatus {
                        serial: u16::MAX - 1,
                        ..CtStatus::from_bits(bits)
                    };
                    (status.state == CtState::FREE).then_some(status.to_bits())
                };
                let is_aged =
                    |row: &u32| rows.word(*row, 0).try_update(SeqCst, SeqCst, last).is_ok();
                let aged: Vec<u32> = (0..rows.len()).filter(is_aged).collect();
                Box::new(move |_| {
                    Ok(aged
                        .iter()
                        .filter_map(|row| rows.get(*row))
                        .any(|it| it.status.serial < 1 << 15))
                })
            }
            Wrapping::RoundRobin => {
                let aged: Vec<u32> = maps[ROUND_ROBIN]
                    .dump()?
                    .into_iter()
                    .map(|(id, _)| id)
                    .collect();
                aged.iter()
                    .try_for_each(|id| maps[ROUND_ROBIN].put(id, &u32::MAX))?;
                Box::new(move |now| {
                    Ok(now.maps[ROUND_ROBIN]
                        .dump()?
                        .iter()
                        .any(|(id, at)| aged.contains(id) && *at < HALF))
                })
            }
            Wrapping::LatencyBuckets => {
                let map = self.pins.require_map(&SVC_STATS)?;
                let mut aged = Vec::new();
                for (id, mut per_cpu) in maps[SVC_STATS].dump_per_cpu()? {
                    per_cpu
                        .iter_mut()
                        .for_each(|stats| stats.latency.fill(u32::MAX));
                    sys::update(map.as_fd(), &id, per_cpu.as_slice())
                        .context(|| "write map SVC_STATS".to_owned())?;
                    aged.push(id);
                }
                Box::new(move |now| {
                    let all = now.maps[SVC_STATS]
                        .dump_per_cpu()?
                        .into_iter()
                        .filter(|(id, _)| aged.contains(id));
                    Ok(all
                        .flat_map(|(_, per_cpu)| per_cpu)
                        .flat_map(|stats| stats.latency)
                        .any(|count| count < HALF))
                })
            }

            // No backend has an even tag.
            Wrapping::OutlierClock => self.backdate(
                ATTEMPTS,
                ATTEMPTS.entries,
                Attempt {
                    tag: 2,
                    since_ms: u32::MAX,
                },
            )?,
            Wrapping::HistoryClock => self.backdate(
                RECENT_RATES,
                RECENT_GAP_ROW,
                u32::MAX << 16 | RECENT_PER_MINUTE_MAX,
            )?,
        })
    }

    /// The kernel's clock cannot be set, so this dates rows to its previous period. Programs only
    /// replace such a row if they see it as old.
    fn backdate<M: Map<Key = u32, Value: Default + PartialEq>>(
        &self,
        map: M,
        len: u32,
        old: M::Value,
    ) -> Result<HasWrapped, Error> {
        let table = Table::open(&self.pins, map)?;
        table.put_all(&(0..len).map(|row| (row, old)).collect::<Vec<_>>())?;
        Ok(Box::new(move |_| {
            Ok(table
                .dump()?
                .iter()
                .any(|(row, value)| *row < len && *value != old))
        }))
    }
}
