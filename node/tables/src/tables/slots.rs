//! The table of a weighted list that is being edited (ADR 359). A backend's number of slots follows
//! from its own weight alone, so the table grows and shrinks with the list.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use skep_abi::{Backend, MaglevRow};
use skep_netmodel::{gcd, round_robin_size, weighted_round_robin};

use super::copies::Copies;
use crate::balancing::table_rows;
use crate::{Plan, Range};

/// The number of active backends with each weight.
pub(super) type Weights = BTreeMap<u16, u64>;

/// The ratio of slots to weight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scale {
    /// One slot for this much weight, which divides all weights.
    Exact(u16),
    /// Exact shares would take too many slots, so each backend's are rounded up.
    Rounded { slots: u64, weight: u64 },
}

#[derive(Debug, Default)]
pub(super) struct Slots {
    /// `None` while there is no table. Changes of backends then have no effect.
    pub(super) scale: Option<Scale>,
    /// The index of each slot's backend.
    owners: Vec<u16>,
    /// The same, as the index of a backend and one of its slots.
    by_owner: BTreeSet<(u16, u32)>,
    /// The number of slots that have been added, which seeds their positions.
    added: u64,
    pub(super) copies: Copies,
}

impl Scale {
    /// The scale for a list of `len` rows. `former` stays if it can, as a change needs a new table.
    pub(super) fn choose(former: Option<Self>, weights: &Weights, len: usize) -> Self {
        let size = u64::from(round_robin_size(len));
        let total: u64 = weights
            .iter()
            .map(|(weight, count)| u64::from(*weight) * count)
            .sum();
        let unit = weights.keys().copied().fold(0, gcd).max(1);
        let size_min = size - size / 4;
        let size_max = size + size / 4;

        match former {
            Some(Self::Exact(old)) if total / u64::from(gcd(old, unit)) <= size_max => {
                Self::Exact(gcd(old, unit))
            }
            Some(old @ Self::Rounded { slots, weight })
                if (size_min..=size_max).contains(&(total * slots / weight)) =>
            {
                old
            }
            _ if total / u64::from(unit) <= size => Self::Exact(unit),
            _ => Self::Rounded {
                slots: size,
                weight: total,
            },
        }
    }

    /// The slots of a backend with this weight.
    pub(super) fn slots(self, own: u16) -> u16 {
        match self {
            Self::Exact(unit) => own / unit,
            Self::Rounded { slots, weight } => (u64::from(own) * slots).div_ceil(weight) as u16,
        }
    }

    /// The slots of the whole table.
    pub(super) fn total(self, weights: &Weights) -> u64 {
        weights
            .iter()
            .map(|(weight, count)| u64::from(self.slots(*weight)) * count)
            .sum()
    }
}

impl Slots {
    pub(super) fn clear(&mut self) {
        *self = Self {
            copies: std::mem::take(&mut self.copies),
            ..Self::default()
        };
    }

    /// Computes the whole table.
    pub(super) fn fill(&mut self, scale: Scale, active: &[Backend]) {
        let counts = Vec::from_iter(active.iter().map(|row| scale.slots(row.weight)));
        self.scale = Some(scale);
        self.owners = weighted_round_robin(&counts)
            .take(counts.iter().copied().map(usize::from).sum())
            .collect();
        self.by_owner = self.owners.iter().copied().zip(0..).collect();
        self.copies.touch_all();
    }

    /// Scatters a new backend's slots, so that round robin does not give it its turns all at once.
    pub(super) fn add(&mut self, owner: usize, weight: u16) {
        for _ in 0..self.scale.map_or(0, |scale| scale.slots(weight)) {
            let last = self.owners.len();
            self.owners.push(owner as u16);
            self.added += 1;
            // This is one step of a Fisher-Yates shuffle. A hash stands in for randomness, as this
            // crate is pure.
            let at = BuildHasherDefault::<DefaultHasher>::default().hash_one(self.added) as usize
                % (last + 1);
            self.put(last, self.owners[at]);
            self.put(at, owner as u16);
        }
    }

    /// Removes a backend's slots, and follows the move of the row `last` into its place.
    pub(super) fn remove(&mut self, owner: usize, last: usize) {
        while let Some(hole) = self.slot_of(owner) {
            let end = self.owners.len() - 1;
            self.put(hole, self.owners[end]);
            self.by_owner.remove(&(self.owners[end], end as u32));
            self.owners.pop();
        }
        while let Some(at) = self.slot_of(last) {
            self.put(at, owner as u16);
        }
    }

    /// Brings an unused copy up to date. Returns its range and the number of slots.
    pub(super) fn plan_copy(&mut self, plan: &mut Plan) -> (Range, u32) {
        let len = self.owners.len();
        self.owners.shrink_to(4 * len);
        let (range, stale) = self.copies.pop(len.div_ceil(MaglevRow::SLOTS));
        for rows in stale {
            let slots =
                &self.owners[rows.start * MaglevRow::SLOTS..len.min(rows.end * MaglevRow::SLOTS)];
            plan.tables
                .push((range.base + rows.start as u32, table_rows(slots)));
        }
        (range, len as u32)
    }

    fn slot_of(&self, owner: usize) -> Option<usize> {
        self.by_owner
            .range((owner as u16, 0)..=(owner as u16, u32::MAX))
            .next_back()
            .map(|(_, at)| *at as usize)
    }

    fn put(&mut self, at: usize, owner: u16) {
        self.by_owner
            .remove(&(std::mem::replace(&mut self.owners[at], owner), at as u32));
        self.by_owner.insert((owner, at as u32));
        self.copies.touch(at / MaglevRow::SLOTS);
    }
}
