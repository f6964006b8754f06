//! Turns a Service's tiers into the states and weights of its backends on one node (ADR 355).

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use serde::Serialize;
use skep_balancing::{Prefer, WEIGHT_DEFAULT};

use crate::census::{Area, Areas, NodeId};
use crate::spec::{Backend, BackendState, Ejection};

/// Demand below this is a rounding error. The unit is the demand of one node.
const NEGLIGIBLE: f64 = 1e-9;

/// A backend's tier, as one node sees it. A tier gets the connections that those before it have no
/// capacity for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum BackendTier {
    /// On this node.
    Node,
    /// In this node's zone.
    Zone,
    /// Any other backend of the Service.
    Cluster,
    /// A backend of the backup Service.
    Backup,
}

/// The input from which the backends of a service port with tiers are computed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tiers {
    pub(crate) members: Vec<Member>,
    /// This node's areas.
    pub(crate) own: Areas,
    /// The ready nodes of the cluster.
    pub(crate) nodes: u32,
    pub(crate) prefer: Option<Prefer>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Member {
    /// With the state and the weight of its endpoint.
    pub(crate) backend: Backend,
    pub(crate) rank: Rank,
    pub(crate) node: NodeId,
    pub(crate) areas: Areas,
}

/// Only the first rank that has a healthy backend gets connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Rank {
    Selected,
    /// A backend of the Service that topology hints give to other nodes.
    HintedAway,
    Backup,
}

/// An active backend while demand is assigned.
struct Load {
    areas: Areas,
    /// Its unassigned capacity.
    spare: f64,
    /// The fraction of this node's connections that it gets.
    share: f64,
}

impl BackendTier {
    /// All tiers, in order.
    pub const ALL: [Self; 4] = [Self::Node, Self::Zone, Self::Cluster, Self::Backup];

    /// Its name in metrics and `skep net`.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Node => "node",
            Self::Zone => "zone",
            Self::Cluster => "cluster",
            Self::Backup => "backup",
        }
    }

    /// The fraction of new connections that each tier of a list gets. Empty if it has no tiers.
    pub fn shares(backends: impl IntoIterator<Item = Backend>) -> Vec<(Self, f64)> {
        let mut weights = BTreeMap::<Self, u64>::new();
        for Backend { tier, state, weight, .. } in backends {
            let Some(tier) = tier else { break };
            *weights.entry(tier).or_default() += if state == BackendState::Active { u64::from(weight) } else { 0 };
        }
        let total = weights.values().sum::<u64>().max(1) as f64;
        weights.into_iter().map(|(tier, weight)| (tier, weight as f64 / total)).collect()
    }
}

impl Tiers {
    /// The node that a backend's endpoint names.
    pub fn node_of(&self, backend: SocketAddr) -> Option<NodeId> {
        self.members.iter().find(|member| member.backend.end() == backend).map(|member| member.node)
    }

    /// The sorted list for the kernel. `failed` has the earliest failure first, and `capacity`
    /// gives a backend's weight during its slow start.
    pub(crate) fn backends(
        &self,
        failed: &[(SocketAddr, Ejection)],
        capacity: impl Fn(&Backend) -> u16,
    ) -> Vec<Backend> {
        let (serving, ejected) = self.plan_ejections(failed);
        let mut members = self.members.clone();
        for Member { backend, rank, .. } in members.iter_mut().filter(|it| it.is_active()) {
            match ejected.get(&backend.end()) {
                Some(reason) => backend.state = BackendState::Ejected(*reason),
                None if Some(*rank) == serving => backend.weight = capacity(backend),
                None => backend.state = BackendState::Standby,
            }
        }
        // A failed backend that stays in use could otherwise get all connections.
        if self.prefer.is_some() && ejected.len() == failed.len() {
            self.weigh(members.iter_mut().filter(|it| it.is_active()).collect());
        }
        let mut backends: Vec<Backend> = members.iter().map(|member| member.backend).collect();
        backends.sort_unstable();
        backends
    }

    /// The rank that gets connections, and the backends to eject. At most half of that rank is
    /// ejected, unless a healthy backup stands behind it.
    fn plan_ejections(&self, failed: &[(SocketAddr, Ejection)]) -> (Option<Rank>, BTreeMap<SocketAddr, Ejection>) {
        let mut ejected: BTreeMap<_, _> = failed.iter().copied().collect();
        let ready = || self.members.iter().filter(|it| it.is_active());
        let healthy: BTreeSet<Rank> =
            ready().filter(|it| !ejected.contains_key(&it.backend.end())).map(|it| it.rank).collect();
        let serving = healthy.first().copied().or_else(|| ready().map(|it| it.rank).min());
        if !failed.is_empty() && (serving == Some(Rank::Backup) || !healthy.contains(&Rank::Backup)) {
            let own: BTreeSet<_> = ready().filter(|it| Some(it.rank) == serving).map(|it| it.backend.end()).collect();
            for (kept, _) in failed.iter().filter(|(end, _)| own.contains(end)).skip(own.len() / 2) {
                ejected.remove(kept);
            }
        }
        (serving, ejected)
    }

    /// Replaces capacities by weights. A backend without a share stands by.
    fn weigh(&self, active: Vec<&mut Member>) {
        let total: f64 = active.iter().map(|it| f64::from(it.backend.weight)).sum();
        let unit = f64::from(self.nodes) / total;
        let load = |it: &&mut Member| Load { areas: it.areas, spare: f64::from(it.backend.weight) * unit, share: 0.0 };
        let mut loads: Vec<Load> = active.iter().map(load).collect();
        let mut left = 1.0;
        let mut served = BTreeMap::new();
        if self.prefer == Some(Prefer::Node) {
            left = self.fill(&mut loads, |areas| areas.node, left, &mut served);
        }
        left = self.fill(&mut loads, |areas| areas.zone, left, &mut served);
        let spare = loads.iter().map(|load| load.spare).sum::<f64>().max(NEGLIGIBLE);
        loads.iter_mut().for_each(|load| load.share += left * load.spare / spare);

        let largest = loads.iter().map(|load| load.share).fold(NEGLIGIBLE, f64::max);
        let scale = total.max(loads.len() as f64 * f64::from(WEIGHT_DEFAULT)).min(f64::from(u16::MAX) / largest);
        for (member, load) in active.into_iter().zip(loads) {
            match (load.share * scale).round() as u16 {
                0 => member.backend.state = BackendState::Standby,
                weight => member.backend.weight = weight,
            }
        }
    }

    /// Assigns each area's demand to its own backends, as far as they have spare capacity. `left`
    /// and the result are this node's unassigned demand, and `served` each zone's assigned one.
    fn fill(
        &self,
        loads: &mut [Load],
        area_of: fn(Areas) -> Option<Area>,
        left: f64,
        served: &mut BTreeMap<Option<Area>, f64>,
    ) -> f64 {
        let mut spare = BTreeMap::<Option<Area>, f64>::new();
        loads.iter().for_each(|load| *spare.entry(area_of(load.areas)).or_default() += load.spare);
        let (before, mut assigned) = (std::mem::take(served), 0.0);
        for load in loads {
            let key @ Some(area) = area_of(load.areas) else { continue };
            let demand = (f64::from(area.nodes) - before.get(&key).copied().unwrap_or(0.0)).max(NEGLIGIBLE);
            let taken = load.spare * demand / spare.get(&key).map_or(demand, |spare| spare.max(demand));
            load.spare -= taken;
            *served.entry(load.areas.zone).or_default() += taken;
            if key == area_of(self.own) {
                load.share += left * taken / demand;
                assigned += left * taken / demand;
            }
        }
        left - assigned
    }
}

impl Member {
    pub(crate) fn is_active(&self) -> bool {
        self.backend.state == BackendState::Active
    }
}

#[cfg(test)]
mod tests;
