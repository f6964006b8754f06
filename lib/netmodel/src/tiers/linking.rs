//! Gives each cluster its share of a Service's connections (ADR 425).

use std::collections::{BTreeMap, BTreeSet};

use skep_balancing::WEIGHT_DEFAULT;

use super::{Class, NEGLIGIBLE, Rank};
use crate::adjust::{Outages, RECOVERY_STEPS};
use crate::slice::ClusterId;
use crate::spec::{Backend, BackendState};

/// The least sum of all backends' weights. Shares in percent are then exact for most counts.
const WEIGHTS_SUM_MIN: f64 = 12_000.0;

/// How the tiers of a port use several clusters.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Linking {
    /// The weights of the clusters of [`Rank::Selected`]. Without any, all backends count alike.
    pub(crate) shares: BTreeMap<ClusterId, u16>,
    /// A UDP flow keeps any listed backend, so it would never leave a cluster that has lost its
    /// share.
    pub(crate) lists_only_used: bool,
}

impl Linking {
    /// Whether the kernel gets a backend.
    pub(super) fn lists(&self, backend: &Backend) -> bool {
        !self.lists_only_used
            || matches!(
                backend.state,
                BackendState::Active | BackendState::Terminating
            )
    }

    /// The weights of the classes that get connections. `classes` has the healthy ones.
    pub(super) fn weigh(
        &self,
        classes: &BTreeMap<Class, usize>,
        serving: Rank,
        outages: &Outages,
    ) -> BTreeMap<Class, u16> {
        let recovered = |class: &Class| match outages.get(&class.cluster) {
            Some(&steps @ 1..) => f64::from(steps) / f64::from(RECOVERY_STEPS),
            _ => 1.0,
        };
        let sum = |fractions: &BTreeMap<Class, f64>| -> f64 {
            let of_classes = fractions.iter();
            of_classes.map(|(it, each)| each * classes[it] as f64).sum()
        };

        let mut fractions = self.fractions(classes, serving);
        for (class, fraction) in &mut fractions {
            *fraction *= recovered(class);
        }

        // What recovering clusters do not take yet stays with the rank that stood in for them.
        let recovering = fractions.keys().filter(|it| recovered(it) < 1.0).count();
        let next = classes.keys().map(|it| it.rank).find(|it| *it > serving);
        if let Some(next) = next.filter(|_| recovering == fractions.len()) {
            let left = 1.0 - sum(&fractions);
            let others = self.fractions(classes, next).into_iter();
            fractions.extend(others.map(|(class, fraction)| (class, fraction * left)));
        }

        // With equal weights, the kernel needs no table.
        let clusters = BTreeSet::from_iter(fractions.keys().map(|class| class.cluster));
        if clusters.len() == 1 || (self.shares.is_empty() && recovering == 0) {
            return fractions.into_keys().map(|it| (it, it.capacity)).collect();
        }

        let backends: usize = fractions.keys().map(|class| classes[class]).sum();
        let total = WEIGHTS_SUM_MIN.max(backends as f64 * f64::from(WEIGHT_DEFAULT));
        let largest = fractions.values().copied().fold(NEGLIGIBLE, f64::max);
        let scale = (total / sum(&fractions)).min(f64::from(u16::MAX) / largest);
        let weight = |(class, fraction): (Class, f64)| (class, (fraction * scale).round() as u16);
        let weights = fractions.into_iter().map(weight);
        weights.map(|(class, it)| (class, it.max(1))).collect()
    }

    /// The fraction of a rank's connections that one backend of each of its classes gets.
    fn fractions(&self, classes: &BTreeMap<Class, usize>, rank: Rank) -> BTreeMap<Class, f64> {
        let of_rank = || classes.iter().filter(|(class, _)| class.rank == rank);
        let mut capacities = BTreeMap::<ClusterId, f64>::new();
        for (class, count) in of_rank() {
            *capacities.entry(class.cluster).or_default() +=
                f64::from(class.capacity) * *count as f64;
        }

        let share = |cluster: &ClusterId| {
            let weight = self.shares.get(cluster).copied();
            weight.map_or(capacities[cluster], f64::from)
        };
        let total: f64 = capacities.keys().map(share).sum();
        let fraction = |class: &Class| {
            let of_cluster = f64::from(class.capacity) / capacities[&class.cluster];
            of_cluster * share(&class.cluster) / total
        };
        of_rank().map(|(it, _)| (*it, fraction(it))).collect()
    }
}
